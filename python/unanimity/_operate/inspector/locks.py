"""Reads a deployment's locks: from their server, from its services, or else from its journal.

Invariant: a result that may be incomplete has a note that says why.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from dataclasses import dataclass
from sys import maxsize
from typing import cast

from ..._backends.locks import LockInfo
from ..._backends.locks.native import NativeLockManager
from ..._backends.locks.views import LockTable, WaitGraph
from ..._config import CoordinationConfig
from ..._coordination.builders import is_shared, lock_manager_of
from ..._engine import read_postgres_locks
from ..._exceptions import LockError
from .reading import Reading


@dataclass(frozen=True)
class Locks:
    """The holders and waiters, and the requesters that block each waiter."""

    infos: list[LockInfo]
    waits: dict[str, list[str]]
    note: str | None = None

    def table(self) -> LockTable:
        """Return the holders and the waiters."""
        table = LockTable(self.infos)
        table.note = self.note
        return table

    def graph(self) -> WaitGraph:
        """Return the wait-for graph, unless it might hide a deadlock."""
        if self.note is not None:
            raise LockError(f"the wait-for graph is unknown: {self.note}")
        return WaitGraph(self.waits, self.table().wants())


def read_locks(reading: Reading) -> Locks:
    """Read the locks from the best available source."""
    config = reading.deployment.config
    if config.lock_manager.backend == "postgres":
        own = config.lock_manager.postgres.connection_string
        return _in_postgres(own or config.database.connection_string)
    if is_shared(config):
        return asyncio.run(_on_server(config))
    if services := reading.services().values():
        return _merged(Locks(it.locks(), it.waits()["waits"]) for it in services)
    found = [Locks(reading.reader.locks(), {})]
    if (database := reading.deployment.database) is not None:
        found.insert(0, _in_postgres(database))
    note = (
        "waiters and locks outside transactions may be missing, because no service on this "
        "machine is responding; pass a configuration that names the lock server"
    )
    return _merged(found, note)


def _in_postgres(dsn: str) -> Locks:
    found = read_postgres_locks(dsn)
    return Locks(found["locks"], dict(found["waits"].take(maxsize)))


async def _on_server(config: CoordinationConfig) -> Locks:
    async with cast(NativeLockManager, lock_manager_of(config)) as manager:
        return Locks(await manager.list_locks(), await manager.wait_for_graph())


def _merged(sources: Iterable[Locks], note: str | None = None) -> Locks:
    """Combine sources that may list the same locks. The first to list a lock wins."""
    infos: list[LockInfo] = []
    waits: dict[str, list[str]] = {}
    for source in sources:
        known = {(it.resource_id, it.requester_id) for it in infos}
        infos += [it for it in source.infos if (it.resource_id, it.requester_id) not in known]
        waits = source.waits | waits
    return Locks(infos, waits, note)
