"""The commands `config check` and `config show`, and the `--config` option of other commands.

They open nothing and change nothing. Invariant: secrets are redacted in all output.
"""

from __future__ import annotations

from argparse import Namespace
from dataclasses import asdict
from typing import Any

from .._base.formatting import plain
from .._config import CoordinationConfig
from .._config.node import (
    cluster_keeps_journal,
    data_dir_of,
    durability_warnings,
    has_cluster,
)
from .._config.view import config_view
from .._coordination.builders import journal_of
from .._exceptions import ConfigError, ConfigProblem
from .._views.text import text_of
from .config_start import start_errors
from .output import print_json
from .services import CLUSTER, node_folder


def config_verb(arguments: Namespace) -> int:
    """Check a configuration file, or show the effective settings."""
    return _check(arguments) if arguments.what == "check" else _show(arguments)


def take_config(arguments: Namespace) -> None:
    """Take the journal from `--config`, unless `--journal` is also given."""
    config = CoordinationConfig.from_yaml(arguments.config)
    arguments.settings = config
    if arguments.journal is None:
        # Commands that must open the journal reject a cluster journal later.
        default = CLUSTER if has_cluster(config) else "unanimity.db"
        arguments.journal = journal_of(config) or default
        node_folder.set(data_dir_of(config))


def take_environment(arguments: Namespace) -> None:
    """Take the journal from the environment, as the library does without a configuration file."""
    arguments.journal = journal_of(CoordinationConfig.from_mapping({})) or arguments.journal


def _check(arguments: Namespace) -> int:
    try:
        config = CoordinationConfig.from_yaml(arguments.file)
        problems = [_problem(arguments.file, *found) for found in start_errors(config)]
    except ConfigError as error:
        if not error.problems:
            raise
        problems = list(error.problems)
    if problems:
        if arguments.json:
            print_json({"file": arguments.file, "problems": [*map(asdict, problems)], "notes": []})
        else:
            print(*map(plain, problems), sep="\n")
        return 1
    notes = notes_on(config)
    warnings = [f"warning: {what}; {remedy}" for what, remedy in durability_warnings(config)]
    if arguments.json:
        print_json({"file": arguments.file, "problems": [], "notes": warnings + notes})
    else:
        given = sum(setting.where != "default" for setting in config.settings())
        verdict = "valid, but see below" if warnings or notes else "no problems found"
        print(f"{plain(arguments.file)}: {given} settings, {verdict}")
        for warning in warnings:
            print(warning)
        for note in notes:
            print(f"note: {plain(note)}")
    return 0


def _problem(file: str, section: str, error: ConfigError) -> ConfigProblem:
    hint = error.hint or ""
    message = str(error).removesuffix(f"; {hint}")
    return ConfigProblem(file, None, section, message, hint, f"{file}: {error}")


def notes_on(config: CoordinationConfig) -> list[str]:
    """Return notes about a configuration that is valid but may not work as intended."""
    if config.database.connection_string is None or not cluster_keeps_journal(config):
        return []
    return [
        "data_dir is set, so the cluster stores the journal and no journal tables are "
        "created in the database; for a new cluster to keep its journal in the database "
        "instead, set journal to the database's address"
    ]


def _show(arguments: Namespace) -> int:
    config = CoordinationConfig.from_yaml(arguments.file)
    if arguments.json:
        print_json(_rows(config) if arguments.origin else config.to_mapping())
        return 0
    print(text_of(config_view(config, with_origin=arguments.origin)))
    return 0


def _rows(config: CoordinationConfig) -> list[dict[str, Any]]:
    return [
        {
            "key": setting.key,
            "value": setting.shown,
            "origin": setting.origin,
            "where": setting.where,
            "line": setting.line,
            "through": setting.through,
        }
        for setting in config.settings()
    ]
