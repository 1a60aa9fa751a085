"""Locates a deployment's journal, given its configuration or an address.

Invariant: no setting that only a node or a service needs is required.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from ..._base.journal_address import checked_journal, is_postgres_journal, shown_journal
from ..._base.paths import is_dir
from ..._config import CoordinationConfig, config_of, partial_config
from ..._config.node import has_cluster
from ..._config.node_directory import default_directory
from ..._coordination.builders import journal_of
from ..._coordination.service import DEFAULT_JOURNAL
from ..._engine import node_addresses
from ..._exceptions import ConfigError

# These often refer to variables and files that only the services have.
_OPTIONAL = (
    *("node_id", "listen", "secret", "secret_file", "tls"),
    *("control", "monitoring", "event_bus"),
)


@dataclass(frozen=True)
class Deployment:
    """The location of a journal, and the configuration of its services."""

    journal: str | None
    """A file or a PostgreSQL address. None if a cluster stores the journal."""
    node_folders: tuple[str, ...]
    """Where the nodes of that cluster may have their data on this machine."""
    config: CoordinationConfig
    is_configured: bool
    """False if only the journal was given, so that a missing setting proves nothing."""

    @property
    def label(self) -> str:
        """The journal's location without secrets."""
        return "a cluster" if self.journal is None else shown_journal(self.journal)

    @property
    def database(self) -> str | None:
        """The journal's address, if it is in PostgreSQL."""
        return self.journal if self.journal and is_postgres_journal(self.journal) else None


def locate(source: object, overrides: Mapping[str, Any]) -> Deployment:
    """Interpret the arguments of an `Inspector`."""
    if isinstance(source, (Mapping, CoordinationConfig)):
        return _configured(config_of(source, overrides), Path.cwd())
    if not isinstance(source, (str, os.PathLike)):
        raise TypeError(
            "source must be the path of a YAML file, a configuration, or the address of a "
            f"journal, got {type(source).__name__}"
        )
    address = _checked(source)
    is_path = not is_postgres_journal(address)
    if is_path and Path(address).suffix.lower() in (".yaml", ".yml"):
        return _configured(partial_config(address, overrides, _OPTIONAL), Path(address).parent)
    config = CoordinationConfig.from_mapping({}, environment={}, arguments=overrides)
    if is_path and is_dir(address):
        return Deployment(None, (address,), config, is_configured=False)
    return Deployment(address, (), config, is_configured=False)


def _configured(config: CoordinationConfig, folder: Path) -> Deployment:
    journal = journal_of(config)
    if journal is not None or not has_cluster(config):
        return Deployment(_checked(journal or DEFAULT_JOURNAL), (), config, is_configured=True)
    if config.data_dir is not None:
        return Deployment(None, (_checked(config.data_dir),), config, is_configured=True)
    # The name of a default directory identifies its cluster, wherever it is found.
    nodes = config.consensus.cluster_nodes
    folders = (
        str(base / default_directory(config.cluster, node, nodes).relative_to(Path.cwd()))
        for base in dict.fromkeys((Path.cwd(), folder))
        for node, _ in node_addresses(nodes)
    )
    return Deployment(None, tuple(folders), config, is_configured=True)


def _checked(journal: object) -> str:
    address = checked_journal(journal)
    if address == "memory:":
        raise ConfigError(
            "a journal in memory cannot be inspected from outside its service",
            hint="call service.overview() and service.history() instead",
        )
    return address
