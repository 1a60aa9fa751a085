"""A block covers the work that it starts, and the holder of a lock is the task."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from contextvars import copy_context

import pytest

from servers.lock_backends import KINDS, fresh, make_manager
from unanimity import (
    CoordinationService,
    DeadlockDetected,
    LocalLockManager,
    LockTimeout,
    MemoryStore,
    Participant,
    Saga,
    TransactionAborted,
    durable,
    sync,
)
from unanimity.testing import faults, memory_service
from waiting import until


class CustomManager:
    def __init__(self):
        inner = LocalLockManager()
        self.acquire_lock, self.release_lock = inner.acquire_lock, inner.release_lock
        self.check_lock_status = inner.check_lock_status


@pytest.mark.parametrize("manager", [LocalLockManager, CustomManager])
@pytest.mark.parametrize("shared", [False, True])
@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_a_lock_of_any_name_is_kept_for_unfinished_work(manager, shared, is_cancelled):
    bank, has_begun, may_end = Participant("bank"), asyncio.Event(), asyncio.Event()

    @bank.operation("pay")
    async def pay(request):
        has_begun.set()
        await may_end.wait()

    saga = Saga("payment")
    saga.step("bank", "pay", {}, compensation=None)
    service = CoordinationService({"bank": bank}, journal="memory:", lock_manager=manager())
    async with service, service.lock("outer"):
        async with service.lock("customer", shared=shared):
            caller = asyncio.create_task(saga.run(service))
            await has_begun.wait()
            if is_cancelled:
                caller.cancel()
                await asyncio.wait([caller])
        try:
            # Even the task that held the lock must wait.
            with pytest.raises(LockTimeout):
                await service.lock("customer", timeout_seconds=0).__aenter__()
        finally:
            may_end.set()
        async with service.lock("customer"):
            assert (await service.get_coordination_status("payment")).success


@durable.workflow
async def waits() -> None:
    await durable.receive("never", int)


async def test_a_lock_is_not_kept_for_a_workflow_run():
    async with CoordinationService({}, journal="memory:", workflows=[waits]) as service:
        async with service.lock("customer"):
            await service.start_workflow(waits, id="run")
        assert not await service.locks("customer")


def block(service, key):
    return service.lock(f"bank/{key}", timeout_seconds=30)


@asynccontextmanager
async def key_lock(service, key):
    async with service.transaction() as tx:
        await tx.lock("bank", key)
        yield


@asynccontextmanager
async def both(service, key):
    async with service.lock(fresh()), key_lock(service, key):
        yield


@asynccontextmanager
async def write(service, key):
    async with service.transaction(timeout_seconds=30) as tx:
        tx.on("bank").put(key, 1)
        yield


@pytest.mark.parametrize("kind", KINDS)
async def test_a_deadlock_of_two_tasks_has_one_victim_however_they_lock(kind, request):
    async def cross(outer, inner):
        async def transfer(first, second):
            try:
                async with outer(service, first):
                    holders.append(first)
                    await until(lambda: len(holders) == 2)
                    async with inner(service, second):
                        pass
            except (DeadlockDetected, TransactionAborted) as error:
                return error.code.rpartition(".")[2]
            return "done"

        keys, holders = [fresh(), fresh()], []
        return sorted(await asyncio.gather(transfer(*keys), transfer(*reversed(keys))))

    ways = [(block, block), (block, write), (block, key_lock), (key_lock, block), (both, block)]
    async with (
        make_manager(kind, request) as locks,
        CoordinationService(
            {"bank": MemoryStore()}, journal="memory:", lock_manager=locks
        ) as service,
    ):
        assert await asyncio.gather(*(cross(*it) for it in ways)) == [["deadlock", "done"]] * 5
    async with make_manager(kind, request) as locks:
        assert not await locks.check_lock_status("bank")


def test_a_deadlock_of_two_threads_has_one_victim():
    def transfer(first, second):
        with block(service, first):
            both_hold.wait(60)
            with block(service, second):
                pass

    both_hold = threading.Barrier(2)
    with sync.CoordinationService({}, journal="memory:") as service, ThreadPoolExecutor(2) as pool:
        calls = [pool.submit(transfer, *keys) for keys in ("ab", "ba")]
        assert {type(it.exception()) for it in calls} == {DeadlockDetected, type(None)}


async def test_tasks_that_start_in_one_block_exclude_each_other():
    async with memory_service(["bank"]) as service, service.lock("outer"), service.lock("inner"):
        with pytest.raises(LockTimeout):
            await asyncio.create_task(service.lock("inner", timeout_seconds=0).__aenter__())


@pytest.mark.parametrize("kind", KINDS)
async def test_a_cancelled_request_is_gone_before_its_requesters_next_one(kind, request):
    async with make_manager(kind, request) as locks:
        for _ in range(10):
            first, second = fresh(), fresh()
            asking = asyncio.create_task(locks.acquire_lock(first, "exclusive", "ann"))
            await asyncio.sleep(0)
            if asking.cancel():
                await asyncio.wait([asking])
                async with locks.lock(second, "exclusive", "ann"):
                    assert await locks.check_lock_status(first) == []


async def test_the_tokens_of_a_journal_file_do_not_depend_on_the_clock(tmp_path):
    async def token():
        service = CoordinationService({}, journal=tmp_path / "j.db")
        async with service, service.lock("job") as lock:
            return lock.fencing_token

    # The first format of the limit, from a server whose clock was in the year 2128.
    await token()
    (tmp_path / "j.db-log" / "locks.tokens").write_text("5000000000000000")
    assert 5_000_000_000_000_000 <= await token() < await token()


async def put(service, key):
    async with write(service, key):
        pass


async def test_a_shared_lock_is_not_kept_for_a_transaction_that_waits_for_it():
    async def is_waiting():
        return len(await service.locks("bank/ann")) == 2

    async with CoordinationService({"bank": MemoryStore()}, journal="memory:") as service:
        async with service.lock("bank/ann", shared=True):
            writing = asyncio.create_task(put(service, "ann"))
            await until(is_waiting)
        await writing
        assert await service.stores["bank"].get("ann") == 1


async def test_a_downgraded_lock_does_not_let_its_block_write():
    locks = LocalLockManager()
    service = CoordinationService({"bank": MemoryStore()}, journal="memory:", lock_manager=locks)
    async with service, block(service, "a") as held:
        await locks.downgrade(held, "shared")
        assert (await locks.acquire_lock("bank/a", "shared", "reader")).acquired
        with pytest.raises(TransactionAborted, match="deadlock"):
            await put(service, "a")


async def test_a_key_lock_inside_a_block_of_that_key_is_a_deadlock():
    async with memory_service(["bank"]) as service, block(service, "ann"):
        with pytest.raises(DeadlockDetected):
            await key_lock(service, "ann").__aenter__()


async def test_waiting_for_a_lock_that_is_kept_for_a_transaction_is_no_deadlock():
    service = CoordinationService({"bank": MemoryStore()}, journal="memory:")
    with faults(service) as injected:
        held = injected.hold("commit:bank")
        async with service, service.lock("outer"):
            async with service.lock("customer"):
                writing = asyncio.create_task(put(service, "ann"))
                await held.reached()
            try:
                with pytest.raises(LockTimeout):
                    await service.lock("customer", timeout_seconds=1.5).__aenter__()
            finally:
                held.release()
            await writing


def test_a_thread_that_inherits_the_context_of_a_block_is_another_holder():
    service = sync.CoordinationService({}, journal="memory:")
    with service, ThreadPoolExecutor(1) as pool, service.lock("job"):
        waiting = pool.submit(
            copy_context().run, service.lock("job", timeout_seconds=1.5).__enter__
        )
        assert type(waiting.exception()) is LockTimeout


@pytest.mark.parametrize("kind", KINDS)
async def test_a_nested_shared_block_leaves_the_outer_lock_held(kind, request):
    name = fresh()
    async with (
        make_manager(kind, request) as locks,
        memory_service(["bank"], lock_manager=locks) as service,
        service.lock(name, shared=True) as outer,
    ):
        async with service.lock(name, shared=True):
            pass
        assert [it.lock_id for it in await service.locks(name)] == [outer.lock_id]
