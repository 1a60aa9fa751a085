"""The five coordination types in the original deployment, and an append on PostgreSQL alone.

The deployment has three services in as many processes. Each runs a Raft node, and they share a
journal in PostgreSQL and locks in ZooKeeper. The callers are in the leader's process. The stores
only count their calls, so that only the coordination is measured.

Invariant: a run fails unless the three processes together did the work of every request once.
"""

from __future__ import annotations

import asyncio
import importlib
import itertools
import json
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

from cluster import IDS, addresses, await_leader, node_of
from measure import Case, Row, main, run_callers
from plain_stores import coordination_id

from unanimity import (
    AbortResult,
    CommitResult,
    CoordinationRequest,
    CoordinationService,
    CoordinationType,
    PrepareResult,
    TransactionState,
    ZooKeeperLockManager,
)

_STORES = ("facts", "index")
_STEPS = (*_STORES, _STORES[0])
_PROJECTION = "totals"
_WAIT_SECONDS_MAX = 60


@dataclass(frozen=True)
class Kind:
    """A kind of request."""

    type: CoordinationType
    targets: tuple[str, ...]
    """The store of each operation."""
    consistency: str = "strong"
    projects_elsewhere: bool = False


_KINDS = {
    "two-phase commit": Kind(CoordinationType.TWO_PHASE_COMMIT, _STORES),
    "orchestrated saga": Kind(CoordinationType.SAGA_ORCHESTRATION, _STEPS),
    "choreographed saga": Kind(CoordinationType.SAGA_CHOREOGRAPHY, _STEPS),
    "event sourcing": Kind(CoordinationType.EVENT_SOURCING, (_PROJECTION,)),
    "event sourcing, remote projection": Kind(
        CoordinationType.EVENT_SOURCING, (_PROJECTION,), projects_elsewhere=True
    ),
    "eventual consistency": Kind(CoordinationType.EVENTUAL_CONSISTENCY, _STORES),
}
_APPEND = Kind(CoordinationType.EVENT_SOURCING, (_PROJECTION,), "eventual")


class Store:
    """Takes part in transactions, sagas and eventual changes."""

    compensable_operations = ("add",)

    def __init__(self, name: str) -> None:
        """Start without calls."""
        self.store_name, self.applied = name, 0
        self._vote, self._done = PrepareResult(name, "COMMIT"), CommitResult(name, "SUCCESS")

    async def prepare_transaction(self, request: object) -> PrepareResult:
        """Vote to commit."""
        return self._vote

    async def commit_transaction(self, transaction_id: str) -> CommitResult:
        """Count the change."""
        self.applied += 1
        return self._done

    async def abort_transaction(self, transaction_id: str) -> AbortResult:
        """Do nothing."""
        return AbortResult(self.store_name, "SUCCESS")

    async def execute_operation(self, request: object) -> CommitResult:
        """Count the change."""
        self.applied += 1
        return self._done

    async def compensate_operation(self, request: object) -> CommitResult:
        """Take the change back."""
        self.applied -= 1
        return self._done


class Projection:
    """Counts events."""

    position = applied = 0

    async def apply_event(self, event: Any) -> None:
        """Count the event."""
        self.position = event.global_position
        self.applied += 1


def _stores(kind: Kind) -> dict[str, Store | Projection]:
    return {name: Projection() if name == _PROJECTION else Store(name) for name in kind.targets}


class Requests:
    """Submits requests of one kind. Concurrent requests never share a key or a stream."""

    def __init__(self, service: CoordinationService, kind: Kind, callers: int) -> None:
        """Create a key for each caller."""
        self._service, self._kind = service, kind
        self._keys = [f"key-{caller}" for caller in range(callers)]
        self._versions: Counter[str] = Counter()
        self._numbers = itertools.count()

    @property
    def count(self) -> int:
        """The number of requests that have succeeded."""
        return self._versions.total()

    async def submit(self) -> None:
        """Run one request."""
        kind, key, number = self._kind, self._keys.pop(), next(self._numbers)
        operations = [{"store": it, "type": "add", **self._fields(key)} for it in kind.targets]
        names = list(dict.fromkeys(kind.targets))
        result = await self._service.coordinate_transaction(
            CoordinationRequest(
                coordination_id(number), kind.type, names, operations, 300, kind.consistency, {}
            )
        )
        is_finished = kind is _APPEND or result.final_state is TransactionState.COMMITTED
        if not (result.success and is_finished):
            raise RuntimeError(f"a request is {result.final_state}: {result.error_message}")
        self._versions[key] += 1
        self._keys.append(key)

    def _fields(self, key: str) -> dict[str, object]:
        if self._kind.type is CoordinationType.EVENT_SOURCING:
            return {"stream": key, "data": {"amount": 1}, "expected_version": self._versions[key]}
        if self._kind.type is CoordinationType.SAGA_CHOREOGRAPHY:
            return {"key": key, "amount": 1, "compensation": True}
        return {"key": key, "amount": 1}


class Member:
    """One of the two other services, which exits when its stdin closes."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        """Take its process."""
        self._process, self.pid = process, process.pid

    async def applied(self) -> int:
        """Return the number of changes in its stores. The first call starts its service."""
        assert self._process.stdin is not None and self._process.stdout is not None
        self._process.stdin.write(b"\n")
        return int(await self._process.stdout.readline())

    async def close(self) -> None:
        """Stop it."""
        assert self._process.stdin is not None
        self._process.stdin.close()
        await self._process.wait()


@asynccontextmanager
async def _members(arguments: Sequence[object]) -> AsyncIterator[list[Member]]:
    members = []
    try:
        for name in IDS[1:]:
            command = ("-m", "cases.deployment_types", json.dumps([name, *arguments]))
            pipe = asyncio.subprocess.PIPE
            process = await asyncio.create_subprocess_exec(
                sys.executable, *command, stdin=pipe, stdout=pipe
            )
            members.append(Member(process))
        yield members
    finally:
        await asyncio.gather(*(it.close() for it in members))


async def _serve(name: str, subject: str, nodes: list[str], folder: str, *servers: str) -> None:
    kind = _KINDS[subject]
    stores = _stores(kind)
    async with node_of(name, nodes, folder) as node, ZooKeeperLockManager(servers[1]) as locks:
        await asyncio.to_thread(sys.stdin.readline)
        async with CoordinationService(stores, node, locks, journal=servers[0]) as service:
            if kind.projects_elsewhere:
                await _await_projection(service)
            print(0, flush=True)
            while await asyncio.to_thread(sys.stdin.readline):
                print(sum(it.applied for it in stores.values()), flush=True)


async def _await_projection(service: CoordinationService) -> None:
    while not await service.projections():
        await asyncio.sleep(0.05)


async def _await_subscribers(journal: str, requests: Requests) -> None:
    """Run sagas until all services use the bus, which each does once it has seen an open saga."""
    asyncpg: Any = importlib.import_module("asyncpg")
    connection = await asyncpg.connect(journal)
    deadline = time.monotonic() + _WAIT_SECONDS_MAX
    await requests.submit()
    while await connection.fetchval("SELECT count(*) FROM bus_sessions") < len(IDS):
        if time.monotonic() > deadline:
            raise RuntimeError("the other services have not subscribed to the bus")
        await requests.submit()
    await connection.close()


async def in_deployment(kind: Kind, case: Case) -> Row:
    """Measure one kind of request. The CPU time is that of all three services."""
    journal, ensemble = case.databases
    nodes, folder, stores = addresses(), str(case.folder), _stores(kind)
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        members = await enter(_members([case.subject, nodes, folder, journal, ensemble]))
        node = await enter(node_of(IDS[0], nodes, folder))
        locks = await enter(ZooKeeperLockManager(ensemble))
        await await_leader(node, IDS[0])

        async def elsewhere() -> list[int]:
            return await asyncio.gather(*(it.applied() for it in members))

        # The service that starts first gets the projection.
        if kind.projects_elsewhere:
            await elsewhere()
        service = await enter(CoordinationService(stores, node, locks, journal=journal))
        if _PROJECTION in stores:
            await _await_projection(service)
        await elsewhere()

        requests = Requests(service, kind, case.callers)
        if kind.type is CoordinationType.SAGA_CHOREOGRAPHY:
            await _await_subscribers(journal, requests)
        row = await run_callers(case, lambda _: requests.submit(), [it.pid for it in members])
        here, there = sum(it.applied for it in stores.values()), sum(await elsewhere())
    if here + there != requests.count * len(kind.targets):
        raise RuntimeError(f"{requests.count} requests made {here + there} changes")
    if _PROJECTION in stores and (here if kind.projects_elsewhere else there):
        raise RuntimeError("the projection ran in the wrong process")
    return row


async def append(case: Case) -> Row:
    """One service on PostgreSQL. Its projection runs in the background, and is not awaited."""
    projection = Projection()
    async with CoordinationService({_PROJECTION: projection}, journal=case.databases[0]) as service:
        requests = Requests(service, _APPEND, case.callers)
        row = await run_callers(case, lambda _: requests.submit())
        deadline = time.monotonic() + _WAIT_SECONDS_MAX
        while projection.applied < requests.count and time.monotonic() < deadline:
            await asyncio.sleep(0.05)
    if projection.applied != requests.count:
        raise RuntimeError(f"{projection.applied} of {requests.count} events were projected")
    return row


if __name__ == "__main__":
    if sys.argv[1].startswith("["):
        asyncio.run(_serve(*json.loads(sys.argv[1])))
    else:
        subjects = {name: partial(in_deployment, kind) for name, kind in _KINDS.items()}
        main({**subjects, "unanimity": append})
