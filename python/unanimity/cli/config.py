"""The commands `config check` and `config show`, and the `--config` option of other commands.

They open nothing and change nothing. Invariant: secrets are redacted in all output.
"""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Callable
from dataclasses import asdict
from typing import Any

from .._base.formatting import plain
from .._config import CoordinationConfig
from .._config.node import (
    check_authentication,
    cluster_keeps_journal,
    data_dir_of,
    durability_warnings,
    has_cluster,
)
from .._config.view import config_view
from .._coordination.builders import (
    alerting_of,
    consensus_of,
    event_bus_of,
    journal_of,
    lock_manager_of,
)
from .._exceptions import ConfigError
from .._views.text import text_of
from .output import print_json
from .services import CLUSTER, node_folder

_CANNOT_START = "a service cannot start with this configuration alone"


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
    except ConfigError as error:
        if not error.problems:
            raise
        if arguments.json:
            print_json(
                {"file": arguments.file, "problems": [*map(asdict, error.problems)], "notes": []}
            )
        else:
            print(*map(plain, error.problems), sep="\n")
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


def notes_on(config: CoordinationConfig, *, lacking: str | None = _CANNOT_START) -> list[str]:
    """Return notes about a configuration that is valid but may not work as intended.

    `lacking` introduces each setting that a service would need. With None, those are left out.
    """
    notes = []
    if config.database.connection_string is not None and cluster_keeps_journal(config):
        notes.append(
            "data_dir is set, so the cluster stores the journal and no journal tables are "
            "created in the database; for a new cluster to keep its journal in the database "
            "instead, set journal to the database's address"
        )
    factories: list[Callable[[], Any]] = [
        lambda: check_authentication(config) if has_cluster(config) else None,
        lambda: consensus_of(config),
        lambda: lock_manager_of(config) if config.lock_manager.backend != "raft" else None,
        lambda: event_bus_of(config, journal_of(config)),
        lambda: alerting_of(config),
    ]
    for make in factories if lacking else ():
        try:
            make()
        except ConfigError as error:
            notes.append(f"{lacking}: {error}")
    return list(dict.fromkeys(notes))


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
