"""Reads a deployment's locks: from their server, from its services, or else from its journal.

Invariant: a result that may be incomplete has a note that says why.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from sys import maxsize
from typing import TYPE_CHECKING, TypeVar, cast

from ..._backends.locks import LockInfo
from ..._backends.locks.managers import PostgresLockManager
from ..._backends.locks.native import NativeLockManager
from ..._backends.locks.services import ServiceRecord, note_of_unlisted, parse, processes_of
from ..._backends.locks.views import LockTable, WaitGraph
from ..._coordination.builders import is_shared, lock_manager_of
from ..._engine import read_postgres_locks
from ..._exceptions import InvalidRequest, JournalError, LockError, UnanimityError
from .stuck import open_coordinations

if TYPE_CHECKING:
    from .deployment import Deployment, Service

_Answer = TypeVar("_Answer")
_NO_SERVICE = (
    "waiters and locks outside transactions may be missing, because no service on this machine is "
    "responding"
)
_SILENT = (
    "the locks and waiters of a live process may be missing, because it is not responding here"
)
NO_JOURNAL = "only the configured lock server is shown, because the journal cannot be read"


@dataclass(frozen=True)
class Locks:
    """The holders and waiters, and the requesters that block each waiter."""

    infos: list[LockInfo]
    waits: dict[str, list[str]]
    note: str | None = None
    processes: dict[str, str] = field(default_factory=dict)
    failure: str | None = None
    """Why a service that was asked has not reported its waiters."""

    def table(self, resource_id: str | None = None) -> LockTable:
        """Return the holders and the waiters, or only those of one resource."""
        table = LockTable(it for it in self.infos if resource_id in (None, it.resource_id))
        table.note = self.note
        table.processes = self.processes
        return table

    @property
    def is_complete(self) -> bool:
        """Whether no waiter can be missing, so that the graph hides no deadlock."""
        return self.note in (None, NO_JOURNAL)

    def graph(self) -> WaitGraph:
        """Return the wait-for graph."""
        graph = WaitGraph(self.waits, self.table().wants())
        graph.processes = self.processes
        return graph


def read_locks(deployment: Deployment, server: NativeLockManager | None) -> Locks:
    """Read the locks from `server`, or else from the best available source."""
    config = deployment.config
    if server is None and config is not None and is_shared(config):
        server = cast(NativeLockManager, lock_manager_of(config))
    if server is not None:
        return _on_server(deployment, server)
    reader, records = deployment.reader, _records(deployment)
    readable = {it.instance for it in records if it.kind == "postgres"}
    if services := deployment.responding():
        found = _merged(map(_of_service, services.values()))
        # Every service of a cluster knows all of its locks.
        silent = {} if deployment.journal is None else deployment.service_processes()
        known = {*readable, *services, *(it.instance for it in records if it.kind == "raft")}
        if found.note or silent.keys() - known:
            return _merged([found, Locks(reader.locks(), {}, _SILENT)])
        return found
    database = deployment.database
    found = Locks([], {}) if database is None else _in_postgres(database)
    # A recorded address is only named, because here it may belong to another server.
    note = note_of_unlisted(it for it in records if not it.is_default)
    if note is not None:
        note += "; pass a configuration that names it"
    elif deployment.service_processes().keys() - readable:
        note = _NO_SERVICE
    if note is not None or not records:
        found = _merged([found, Locks(reader.locks(), {})])
    return replace(found, note=note, processes=_processes(deployment, found, records))


def _records(deployment: Deployment) -> list[ServiceRecord]:
    return parse(deployment.reader.services() or ())


def _processes(
    deployment: Deployment, locks: Locks, records: list[ServiceRecord]
) -> dict[str, str]:
    """Name the processes of the requesters, with the owners that the journal records."""
    found = open_coordinations(deployment.reader) if records and locks.infos else []
    owners = {it.coordination_id: it.owner for it in found}
    return processes_of({it.requester_id for it in locks.infos}, records, owners)


def _on_server(deployment: Deployment, server: NativeLockManager) -> Locks:
    """Add the holders' processes and the other lock managers, if the journal can be read."""
    if isinstance(server, PostgresLockManager):
        # Opening the manager would create its tables.
        found = _in_postgres(server._dsn)
    else:
        found = asyncio.run(_of_manager(server))
    try:
        records = _records(deployment)
        processes = _processes(deployment, found, records)
    except JournalError:
        return replace(found, note=NO_JOURNAL)
    note = note_of_unlisted(it for it in records if it.kind != server._kind)
    return replace(found, note=note, processes=processes)


def _of_service(service: Service) -> Locks:
    """Ask for both parts, because a custom manager may be able to report only one of them."""
    try:
        waits, failure = _if_supported(service.waits)
        infos, error = _if_supported(service.locks)
    except LockError:
        raise
    except UnanimityError as raised:
        # The service has just exited, or its event loop is blocked.
        return Locks([], {}, str(raised), failure=str(raised))
    found = waits or {"waits": {}}
    note = error or failure or found.get("note")
    return Locks(infos or [], found["waits"], note, found.get("processes", {}), failure)


def _if_supported(query: Callable[[], _Answer]) -> tuple[_Answer | None, str | None]:
    try:
        return query(), None
    except InvalidRequest as error:
        return None, str(error)


def _in_postgres(dsn: str) -> Locks:
    found = read_postgres_locks(dsn)
    return Locks(found["locks"], dict(found["waits"].take(maxsize)))


async def _of_manager(server: NativeLockManager) -> Locks:
    async with server as manager:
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
            found.failure or source.failure,
        )
    return found
