"""Locates a deployment's journal, given its configuration or an address.

Invariant: no setting that only a node or a service needs is required.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from ..._base.journal_address import checked_journal, is_postgres_journal
from ..._base.paths import is_dir, is_file
from ..._config import CoordinationConfig, config_of, partial_config
from ..._config.node import has_cluster
from ..._config.node_directory import default_directory
from ..._coordination.builders import journal_of
from ..._coordination.service import DEFAULT_JOURNAL
from ..._engine import node_addresses
from ..._exceptions import ConfigError
from ..control.deployment import Deployment

# These often refer to variables and files that only the services have.
_OPTIONAL = (
    *("node_id", "listen", "secret", "secret_file", "tls"),
    *("control", "monitoring", "event_bus"),
)


def locate(source: object, overrides: Mapping[str, Any]) -> tuple[Deployment, bool]:
    """Interpret the arguments of an `Inspector`.

    The flag is False if only the journal was given, so that a missing setting proves nothing.
    """
    if isinstance(source, (Mapping, CoordinationConfig)):
        return _configured(config_of(source, overrides), Path.cwd()), True
    if not isinstance(source, (str, os.PathLike)):
        raise TypeError(
            "source must be the path of a YAML file, a configuration, or the address of a "
            f"journal, got {type(source).__name__}"
        )
    address = _checked(source)
    is_path = not is_postgres_journal(address)
    if is_path and Path(address).suffix.lower() in (".yaml", ".yml"):
        config = partial_config(address, overrides, _OPTIONAL)
        return _configured(config, Path(address).parent), True
    config = CoordinationConfig.from_mapping({}, environment={}, arguments=overrides)
    if is_path and is_dir(address):
        return _at(None, (address,), config), False
    return _at(address, (), config), False


def _configured(config: CoordinationConfig, folder: Path) -> Deployment:
    journal = journal_of(config)
    if journal is not None or not has_cluster(config):
        return _at(_checked(journal or DEFAULT_JOURNAL), (), config)
    if config.data_dir is not None:
        return _at(None, (_checked(config.data_dir),), config)
    # The name of a default directory identifies its cluster, wherever it is found.
    nodes = config.consensus.cluster_nodes
    folders = (
        str(base / default_directory(config.cluster, node, nodes).relative_to(Path.cwd()))
        for base in dict.fromkeys((Path.cwd(), folder))
        for node, _ in node_addresses(nodes)
    )
    return _at(None, tuple(folders), config)


def _at(journal: str | None, folders: tuple[str, ...], config: CoordinationConfig) -> Deployment:
    deployment = Deployment(journal, folders, config, prefers_services=True)
    nodes = (it for it in folders if is_file(Path(it, "node.json")))
    deployment.options = (("journal", next(nodes, deployment.label)),)
    return deployment


def _checked(journal: object) -> str:
    address = checked_journal(journal)
    if address == "memory:":
        raise ConfigError(
            "a journal in memory cannot be inspected from outside its service",
            hint="call service.overview() and service.history() instead",
        )
    return address
