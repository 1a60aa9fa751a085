"""A repeat waits under the name of its original, which must not look like a deadlock."""

import asyncio
from contextlib import AsyncExitStack

import pytest

from servers.journal_databases import journal_dsn
from servers.lock_backends import fresh, make_manager, until
from unanimity import (
    CoordinationRequest,
    CoordinationService,
    CoordinationType,
    LockType,
    OperationResult,
)


class Gated:
    compensable_operations = ("add",)

    def __init__(self):
        self.gate = asyncio.Event()

    async def execute_operation(self, request):
        await self.gate.wait()
        return OperationResult("gated", "SUCCESS")

    compensate_operation = execute_operation


@pytest.mark.parametrize("kind", ["postgres", "zookeeper", "raft"])
async def test_the_repeat_of_a_partly_delivered_change_closes_no_cycle(kind, request, postgres):
    stores = {f"{it}-{fresh()}": Gated() for it in ("east", "west")}
    (east, delivered), (west, slow) = stores.items()
    journal, change, saga = journal_dsn(postgres), fresh(), fresh()

    def submit(service, id, kind=CoordinationType.EVENTUAL_CONSISTENCY):
        operations = [{"store": it, "type": "add", "key": "k"} for it in stores]
        asked = CoordinationRequest(id, kind, [*stores], operations, 60, consistency_level="strong")
        return asyncio.create_task(service.coordinate_transaction(asked))

    async with AsyncExitStack() as stack:
        services, managers = [], []
        for _ in range(2):
            locks = await stack.enter_async_context(make_manager(kind, request))
            managers.append(locks)
            service = CoordinationService(stores, lock_manager=locks, journal=journal)
            services.append(await stack.enter_async_context(service))
        stack.callback(slow.gate.set)

        def claims(store, *states):
            return until(lambda: locks.check_lock_status(f"{store}/k"), states)

        tasks = [submit(services[0], change)]
        await claims(west, "held")
        delivered.gate.set()
        await claims(east)
        tasks.append(submit(services[0], saga, CoordinationType.SAGA_ORCHESTRATION))
        await claims(west, "held", "waiting")
        tasks.append(submit(services[1], change))
        await claims(east, "held", "waiting")
        for manager in managers:
            await a_search_has_run(manager)
        waits = await locks.wait_for_graph()
        assert change in waits[saga]
        assert change not in waits
        slow.gate.set()
        assert [it.code for it in await asyncio.gather(*tasks)] == [None] * 3


async def a_search_has_run(locks):
    """Causes a real deadlock, and waits for its detection."""
    names = [fresh(), fresh()]
    for name in names:
        await locks.acquire_lock(name, LockType.EXCLUSIVE, name)
    waits = [
        asyncio.create_task(locks.acquire_lock(other, LockType.EXCLUSIVE, name, 60))
        for name, other in zip(names, reversed(names), strict=True)
    ]
    await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
    for name in names:
        await locks.release_all(name)
    await asyncio.gather(*waits, return_exceptions=True)
    for name in names:
        await locks.release_all(name)
