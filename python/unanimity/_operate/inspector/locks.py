"""Reads a deployment's locks: from their server, from its services, or else from its journal.

Invariant: a result that may be incomplete has a note that says why.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from sys import maxsize
from typing import cast

from ..._backends.locks import LockInfo
from ..._backends.locks.native import NativeLockManager
from ..._backends.locks.services import ServiceRecord, holders_in, note_of_unlisted, parse
from ..._backends.locks.views import LockTable, WaitGraph
from ..._config import CoordinationConfig
from ..._coordination.builders import is_shared, lock_manager_of
from ..._engine import JournalReader, read_postgres_locks
from ..._exceptions import JournalError, LockError
from ..control.client import ServiceClient
from .reading import Reading

_NO_SERVICE = (
    "waiters and locks outside transactions may be missing, because no service on this machine is "
    "responding"
)
_SILENT = (
    "the locks and waiters of a live process may be missing, because it is not responding here"
)
_NO_JOURNAL = "only the configured lock server is shown, because the journal cannot be read"


@dataclass(frozen=True)
class Locks:
    """The holders and waiters, and the requesters that block each waiter."""

    infos: list[LockInfo]
    waits: dict[str, list[str]]
    note: str | None = None
    processes: dict[str, str] = field(default_factory=dict)

    def table(self) -> LockTable:
        """Return the holders and the waiters."""
        table = LockTable(self.infos)
        table.note = self.note
        table.processes = self.processes
        return table

    def graph(self) -> WaitGraph:
        """Return the wait-for graph, unless it might hide a deadlock."""
        if self.note not in (None, _NO_JOURNAL):
            raise LockError(f"the wait-for graph is unknown: {self.note}")
        graph = WaitGraph(self.waits, self.table().wants())
        graph.processes = self.processes
        return graph


def read_locks(reading: Reading) -> Locks:
    """Read the locks from the best available source."""
    config = reading.deployment.config
    if is_shared(config):
        return _with_records(reading, _on_server(config))
    records = _records(reading)
    readable = {it.instance for it in records if it.kind == "postgres"}
    if services := reading.services():
        found = _merged(map(_of_service, services.values()))
        # Every service of a cluster knows all of its locks.
        silent = {} if reading.deployment.journal is None else reading.service_processes()
        known = {*readable, *services, *(it.instance for it in records if it.kind == "raft")}
        return replace(found, note=found.note or _SILENT) if silent.keys() - known else found
    database = reading.deployment.database
    found = Locks([], {}) if database is None else _in_postgres(database)
    # A recorded address is only named, because here it may belong to another server.
    note = note_of_unlisted(it for it in records if not it.is_default)
    if note is not None:
        note += "; pass a configuration that names it"
    elif reading.service_processes().keys() - readable:
        note = _NO_SERVICE
    if note is not None or not records:
        found = _merged([found, Locks(reading.reader.locks(), {})])
    return replace(found, note=note, processes=holders_in(reading.reader, found.infos, records))


def _records(reading: Reading) -> list[ServiceRecord]:
    reader = reading.reader
    return parse(reader.services()) if isinstance(reader, JournalReader) else []


def _with_records(reading: Reading, found: Locks) -> Locks:
    """Add the holders' processes and the other lock managers, if the journal can be read."""
    try:
        records = _records(reading)
        processes = holders_in(reading.reader, found.infos, records)
    except JournalError:
        return replace(found, note=_NO_JOURNAL)
    kind = reading.deployment.config.lock_manager.backend or "zookeeper"
    note = note_of_unlisted(it for it in records if it.kind != kind)
    return replace(found, note=note, processes=processes)


def _of_service(service: ServiceClient) -> Locks:
    found = service.waits()
    # Earlier releases report only the waits.
    return Locks(service.locks(), found["waits"], found.get("note"), found.get("processes", {}))


def _on_server(config: CoordinationConfig) -> Locks:
    if config.lock_manager.backend != "postgres":
        return asyncio.run(_in_zookeeper(config))
    own = config.lock_manager.postgres.connection_string
    return _in_postgres(own or config.database.connection_string)


def _in_postgres(dsn: str) -> Locks:
    found = read_postgres_locks(dsn)
    return Locks(found["locks"], dict(found["waits"].take(maxsize)))


async def _in_zookeeper(config: CoordinationConfig) -> Locks:
    async with cast(NativeLockManager, lock_manager_of(config)) as manager:
        return Locks(await manager.list_locks(), await manager.wait_for_graph())


def _merged(sources: Iterable[Locks]) -> Locks:
    """Combine sources that may list the same locks. The first to list a lock wins."""
    found = Locks([], {})
    for source in sources:
        known = {(it.resource_id, it.requester_id) for it in found.infos}
        new = [it for it in source.infos if (it.resource_id, it.requester_id) not in known]
        found = Locks(
            found.infos + new,
            source.waits | found.waits,
            found.note or source.note,
            source.processes | found.processes,
        )
    return found
