"""`coordinate_transaction` on PostgreSQL, ZooKeeper and Raft, beside two hand-written scripts.

A transaction locks a key in each of two Python stores, and increments both by two-phase commit. The
layout is PostgreSQL alone, unless the case also gets a ZooKeeper. The scripts have no Raft nodes,
because a conditional UPDATE decides for them, and their locks end with their process.
"""

from __future__ import annotations

import asyncio
import importlib
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from functools import partial
from typing import Any, NamedTuple

from cluster import cluster_with_pids
from measure import Case, Row, main, run_callers
from plain_stores import coordination_id

from cases.deployment_locks import PipelinedLocks
from cases.deployment_scripts import INDEX_PLANS, PlainScript, TunedScript
from unanimity import (
    AbortResult,
    CommitResult,
    CoordinationRequest,
    CoordinationService,
    CoordinationType,
    PrepareResult,
    ZooKeeperLockManager,
)

NAMES = ["facts", "index"]
Operations = list[dict[str, Any]]
Transact = Callable[[str, Operations], Awaitable[None]]
Stores = dict[str, "CountingStore"]
Opener = Callable[[Case, Stores, AsyncExitStack], Awaitable["System"]]


class System(NamedTuple):
    """A subject that has started."""

    transact: Transact
    helpers: Sequence[int] = ()
    """The ids of its other processes."""


class CountingStore:
    """Reads in the prepare phase and writes in the commit phase, so it needs the locks."""

    def __init__(self, name: str) -> None:
        """Start without values."""
        self.store_name = name
        self.values: Counter[str] = Counter()
        self._staged: dict[str, dict[str, int]] = {}
        self._vote, self._done = PrepareResult(name, "COMMIT"), CommitResult(name, "SUCCESS")

    async def prepare_transaction(self, request: Any) -> PrepareResult:
        """Compute the new values."""
        new = {it["key"]: self.values[it["key"]] + it["amount"] for it in request.operations}
        self._staged[request.transaction_id] = new
        return self._vote

    async def commit_transaction(self, transaction_id: str) -> CommitResult:
        """Write the new values."""
        for key, value in self._staged.pop(transaction_id, {}).items():
            self.values[key] = value
        return self._done

    async def abort_transaction(self, transaction_id: str) -> AbortResult:
        """Forget the new values."""
        self._staged.pop(transaction_id, None)
        return AbortResult(self.store_name, "SUCCESS")


async def ours(case: Case, stores: Stores, stack: AsyncExitStack) -> System:
    """A service with default settings. With ZooKeeper, it also leads a cluster of three nodes."""
    journal, *ensemble = case.databases
    node = locks = None
    followers: list[int] = []
    if ensemble:
        node, followers = await stack.enter_async_context(cluster_with_pids(case.folder))
        locks = await stack.enter_async_context(ZooKeeperLockManager(ensemble[0]))
    service = CoordinationService(stores, node, locks, journal=journal)
    await stack.enter_async_context(service)

    async def transact(id: str, operations: Operations) -> None:
        kind = CoordinationType.TWO_PHASE_COMMIT
        request = CoordinationRequest(id, kind, NAMES, operations, 300, "strong", {})
        (await service.coordinate_transaction(request)).raise_for_state()

    return System(transact, followers)


async def plain(case: Case, stores: Stores, stack: AsyncExitStack) -> System:
    """A pool of 20 connections, with kazoo's locks or advisory locks."""

    async def keep_state(_: object) -> None:
        """Replace the pool's reset, which would cost a round trip."""

    asyncpg: Any = importlib.import_module("asyncpg")
    pool = asyncpg.create_pool(case.databases[0], min_size=5, max_size=20, reset=keep_state)
    script = PlainScript(stores, await stack.enter_async_context(pool))
    await script.create_table()
    if len(case.databases) == 1:
        return System(script.with_advisory_locks)
    return System(script.with_kazoo(_kazoo(case, stack), stack, case.callers))


async def tuned(case: Case, stores: Stores, stack: AsyncExitStack) -> System:
    """Group commit on one connection, and pipelined requests to ZooKeeper."""
    asyncpg: Any = importlib.import_module("asyncpg")
    connection = await asyncpg.connect(case.databases[0], server_settings=INDEX_PLANS)
    stack.push_async_callback(connection.close)
    locks = await PipelinedLocks.connect(case.databases[1])
    stack.push_async_callback(locks.close)
    script = TunedScript(stores, connection, locks)
    await script.create_table()
    stack.callback(asyncio.ensure_future(script.write()).cancel)
    return System(script.transact)


def _kazoo(case: Case, stack: AsyncExitStack) -> Any:
    client = importlib.import_module("kazoo.client").KazooClient(case.databases[1], timeout=30)
    client.start()
    stack.callback(client.close)
    stack.callback(client.stop)
    return client


async def measured(opener: Opener, is_hot: bool, case: Case) -> Row:
    """Run a subject, and check that it has lost no update."""
    stores = {name: CountingStore(name) for name in NAMES}
    keys = ["hot" if is_hot else f"key-{caller}" for caller in range(case.callers)]
    done = 0

    async def increment(number: int) -> None:
        nonlocal done
        key = keys.pop()
        operations = [{"store": it, "type": "add", "key": key, "amount": 1} for it in NAMES]
        await transact(coordination_id(number), operations)
        keys.append(key)
        done += 1

    async with AsyncExitStack() as stack:
        transact, helpers = await opener(case, stores, stack)
        row = await run_callers(case, increment, helpers)
    if any(store.values.total() != done for store in stores.values()):
        raise RuntimeError("an update was lost")
    return row


if __name__ == "__main__":
    main(
        {
            name + suffix: partial(measured, opener, bool(suffix))
            for name, opener in {"unanimity": ours, "by hand": plain, "tuned": tuned}.items()
            for suffix in ("", ", one key")
        }
    )
