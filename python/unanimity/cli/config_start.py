"""Finds what the start of a service would reject, without contacting a server or writing a file."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

from .. import _engine
from .._base.journal_address import checked_journal, is_postgres_journal
from .._config import CoordinationConfig
from .._config.node import check_authentication, has_cluster
from .._coordination.builders import (
    alerting_of,
    consensus_of,
    event_bus_of,
    journal_of,
    lock_manager_of,
)
from .._exceptions import ConfigError
from .._operate.control.endpoint import parse_listen, tokens_of


def start_errors(config: CoordinationConfig) -> Iterator[tuple[str, ConfigError]]:
    """Yield each error once, with the section of the configuration that causes it."""
    seen = set()
    for section, check in _CHECKS:
        try:
            check(config)
        except ConfigError as error:
            if str(error) not in seen:
                seen.add(str(error))
                yield section, error


def _journal(config: CoordinationConfig) -> None:
    if (given := journal_of(config)) is None or (journal := checked_journal(given)) == "memory:":
        return
    if is_postgres_journal(journal):
        _engine.postgres_schemas(journal, "the journal")
    elif Path(journal).is_dir():
        raise ConfigError(f"the journal {journal} is a folder", hint="name a file in that folder")
    elif _is_another_file(journal):
        raise ConfigError(f"{journal} is not a journal", hint="set journal to another path")
    elif not (folder := Path(journal).parent).is_dir() and not _is_created(folder, config):
        raise ConfigError(f"the journal's folder {folder} does not exist", hint="create it first")


def _is_another_file(journal: str) -> bool:
    try:
        with Path(journal).open("rb") as file:
            return file.read(16) not in (b"", b"SQLite format 3\0")
    except OSError:
        return False


def _is_created(folder: Path, config: CoordinationConfig) -> bool:
    """Whether the node creates this folder before the journal is opened."""
    data_dir = config.data_dir if has_cluster(config) else None
    return data_dir is not None and Path(data_dir).absolute().is_relative_to(folder)


def _authentication(config: CoordinationConfig) -> None:
    if has_cluster(config):
        check_authentication(config)


def _node(config: CoordinationConfig) -> None:
    if (node := consensus_of(config)) is not None:
        node._native.check()
        folder = Path(node.data_dir or "")
        if file := next((it for it in (folder, *folder.parents) if it.is_file()), None):
            raise ConfigError(f"{file} is a file", hint="set data_dir to a folder")


def _locks(config: CoordinationConfig) -> None:
    from .._backends.locks.native import NativeLockManager

    if config.lock_manager.backend != "raft":
        manager = lock_manager_of(config)
        if isinstance(manager, NativeLockManager):
            # This parses the address. The manager would connect on first use.
            manager.for_service()


def _bus(config: CoordinationConfig) -> None:
    from .._backends.events.buses import NatsEventBus, PostgresEventBus

    bus = event_bus_of(config, journal_of(config))
    if isinstance(bus, (NatsEventBus, PostgresEventBus)):
        bus._native()


def _control(config: CoordinationConfig) -> None:
    if config.control.listen is not None:
        tokens_of(config)
        tokens_of(config, "control.read_token")
        parse_listen(config.control.listen)


_CHECKS: tuple[tuple[str, Callable[[CoordinationConfig], object]], ...] = (
    ("journal", _journal),
    ("secret", _authentication),
    ("consensus", _node),
    ("lock_manager", _locks),
    ("event_bus", _bus),
    ("monitoring.alerts", alerting_of),
    ("control", _control),
)
