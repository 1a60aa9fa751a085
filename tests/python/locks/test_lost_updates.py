"""What a block has read under `tx.lock` stays current until its transaction has finished."""

import asyncio
import json
import os
import signal
import subprocess
import sys
from contextlib import AsyncExitStack, suppress

import pytest

import forked
import suite
from crash import increment_program
from crash.increment_program import increment
from oracles.block_counter import Counter, service_of
from servers import lock_backends
from servers.journal_databases import journal_dsn
from servers.lock_backends import fresh, lock_ensemble, make_manager
from servers.server_places import free_ports
from unanimity import InvalidUse, LocalLockManager, MemoryStore
from waiting import until, wait_until_stopped

# From the block's last check of its lock to the record that protects the engine's own.
POINTS = ["before_take:locks", "after_take:locks", "before_record:begin"]
CASES = [
    *((manager, point) for point in POINTS for manager in ("postgres", "zookeeper")),
    *(("raft", point) for point in POINTS[:2]),
]


def options_of(manager, request, folder):
    """The options of the services that share the locks. The last one is frozen."""
    if manager == "raft":
        nodes = [f"{id}=127.0.0.1:{port}" for id, port in zip("abc", free_ports(3), strict=True)]
        return [
            {"consensus_service": ["RaftConsensusService", [id, nodes, 1000, 100], place]}
            for id in "abc"
            for place in [{"data_dir": str(folder / id)}]
        ]
    dsn, timeout = journal_dsn(request.getfixturevalue("postgres")), {"session_timeout_ms": 2000}
    if manager == "postgres":
        locks = ["PostgresLockManager", [dsn], timeout]
    else:
        locks = ["ZooKeeperLockManager", [lock_ensemble(request), f"/test/{fresh()}"], timeout]
    return [{"journal": dsn, "lock_manager": locks}] * 2


@pytest.mark.skipif(sys.platform == "win32", reason="platform: it needs signals")
@pytest.mark.sampled(every=8)
@pytest.mark.parametrize(("manager", "point"), CASES)
async def test_a_process_that_freezes_while_it_submits_overwrites_nothing(
    manager, point, request, tmp_path
):
    counter = Counter(tmp_path)
    *others, frozen = options_of(manager, request, tmp_path)
    words = [sys.executable, increment_program.__file__, tmp_path, json.dumps(frozen)]
    environment = os.environ | {"PYTHONPATH": suite.python_path(), "UNANIMITY_STOP_AT": point}
    services = [service_of({"counter": counter}, it) for it in others]
    async with AsyncExitStack() as stack:
        process = forked.Popen(words, env=environment, stdout=subprocess.PIPE, text=True)
        stack.enter_context(process)
        stack.callback(process.kill)
        for service in services:
            for part in filter(None, (service.lock_manager, service.consensus)):
                stack.push_async_callback(part.close)
            stack.push_async_callback(service.close)
        await asyncio.gather(*(it.start() for it in services))
        await asyncio.to_thread(wait_until_stopped, process.pid)

        await increment(services[0], "first")
        process.send_signal(signal.SIGCONT)
        outcome = (await asyncio.to_thread(process.stdout.readline)).strip()
        await increment(services[0], "second")

    assert counter.writes() == {"first": 1, "second": 2}
    assert outcome != "committed"


@pytest.mark.parametrize("manager", [*lock_backends.KINDS, "host"])
async def test_a_caller_that_is_cancelled_while_it_submits_overwrites_nothing(
    manager, request, make_service, tmp_path
):
    counter = Counter(tmp_path)
    locks = None if manager == "host" else make_manager(manager, request)

    async def cancelled(id, turns):
        def cancel(left):
            loop.call_soon(cancel, left - 1) if left else task.cancel()

        loop, task = asyncio.get_running_loop(), asyncio.current_task()
        with suppress(asyncio.CancelledError):
            await increment(service, id, after_read=lambda: cancel(turns))

    async def is_idle():
        return not await service.locks("counter/n")

    async with make_service({"counter": counter}, lock_manager=locks) as service:
        for turns in range(12):
            await asyncio.gather(
                *(cancelled(f"cancelled-{turns}-{it}", turns) for it in range(3)),
                increment(service, f"patient-{turns}"),
            )
        await until(is_idle)
    if locks is not None:
        await locks.close()

    values = list(counter.writes().values())
    assert values == list(range(1, len(values) + 1))


@pytest.mark.parametrize("level", ["strong", "session", "SESSION"])
async def test_the_lock_of_a_cancelled_caller_lasts_until_its_commit(level, make_service, tmp_path):
    counter = Counter(tmp_path)

    async def is_waiting():
        return second.done() or "waiting" in [it.state for it in await service.locks("counter/n")]

    async with make_service({"counter": counter}) as service:
        counter.is_open.clear()
        first = asyncio.ensure_future(increment(service, "first", consistency_level=level))
        await counter.is_called.wait()
        first.cancel()
        await asyncio.wait([first])
        counter.is_called.clear()
        second = asyncio.ensure_future(increment(service, "second", consistency_level=level))
        await until(lambda: counter.is_called.is_set() or is_waiting())
        counter.is_open.set()
        await second
    assert counter.writes() == {"first": 1, "second": 2}


async def test_a_lease_lasts_while_the_transaction_waits_for_its_other_keys(make_service):
    store, locks = MemoryStore(), LocalLockManager(lease_seconds=1)
    async with locks, make_service({"s": store}, lock_manager=locks) as service:
        await locks.acquire_lock("s/z", "exclusive", "other", lease_seconds=2)
        async with service.transaction() as tx:
            await tx.lock(store, "a")
            tx.on(store).put("a", 1)
            tx.on(store).put("z", 1)
        assert await store.get("a") == 1


async def test_a_lock_that_is_granted_after_its_block_is_released(make_service):
    async def is_queued():
        return len(await service.locks("s/k")) == 2

    async with make_service({"s": MemoryStore()}) as service:
        async with service.transaction() as holder:
            await holder.lock("s", "k")
            with pytest.raises(KeyError):
                async with service.transaction() as tx:
                    late = asyncio.ensure_future(tx.lock("s", "k"))
                    await until(is_queued)
                    raise KeyError
        with pytest.raises(InvalidUse):
            await late
        async with service.transaction() as tx:
            await tx.lock("s", "k", timeout_seconds=30)
