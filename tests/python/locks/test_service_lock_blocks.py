"""A block of `service.lock` never ends normally if another may have run at the same time."""

import asyncio
from contextlib import nullcontext, suppress
from contextvars import copy_context

import pytest

from unanimity import (
    CoordinationService,
    InvalidRequest,
    InvalidUse,
    JournalError,
    LocalLockManager,
    LockLost,
    LockTimeout,
    TransactionAborted,
    sync,
)
from unanimity.testing import faults, memory_service
from waiting import until


async def test_a_block_that_outlasts_its_service_has_lost_its_lock(tmp_path):
    service = CoordinationService({}, journal=tmp_path / "journal.db", workflows=[])
    with pytest.raises(LockLost):
        async with service.lock("job"):
            await service.close()


async def test_an_empty_name_is_rejected():
    async with memory_service([]) as service:
        with pytest.raises(InvalidRequest, match="empty"):
            async with service.lock(""):
                pass


async def test_one_lock_object_serves_one_block_at_a_time(tmp_path):
    async with CoordinationService({}, journal=tmp_path / "journal.db", workflows=[]) as service:
        lock = service.lock("job")

        async def enter():
            async with lock:
                return "entered"

        async with lock:
            with pytest.raises(InvalidUse, match="again for each block"):
                await asyncio.create_task(enter())
        assert await enter() == "entered"


async def test_a_lock_outlasts_its_block_until_a_cancelled_transaction_has_finished():
    async def deposit():
        async with service.lock("bank/ann"), service.transaction("first") as tx:
            tx.on("bank").put("ann", 1)
            tx.on("log").put("ann", 1)

    service = memory_service(["bank", "log"])
    with faults(service) as injected:
        held = injected.hold("commit:bank")
        async with service:
            first = asyncio.create_task(deposit())
            await held.reached()
            first.cancel()
            await asyncio.wait([first])
            with pytest.raises(LockTimeout):
                async with service.lock("bank/ann", timeout_seconds=0):
                    pass
            held.release()
            async with service.lock("bank/ann"):
                assert await service.stores["bank"].get("ann") == 1


def test_a_thread_does_not_wait_for_its_own_lock():
    with sync.CoordinationService({"bank": sync.MemoryStore()}, journal="memory:") as service:
        with service.lock("job"), pytest.raises(InvalidUse, match="already holds"):
            service.lock("job", timeout_seconds=0).__enter__()
        with pytest.raises(InvalidUse, match="already holds"):
            service.retry("pay", lambda _: service.retry("pay", lambda _: None))
        with service.lock("job", timeout_seconds=0):
            assert service.retry("pay", lambda _: 1) == 1


@pytest.mark.parametrize("is_lost", [False, True])
async def test_a_block_that_leaves_a_transaction_running_reports_a_lost_lock(is_lost):
    async def deposit():
        async with service.transaction("first") as tx:
            tx.on("bank").put("ann", 1)
            tx.on("log").put("ann", 1)

    locks = LocalLockManager()
    service = memory_service(["bank", "log"], lock_manager=locks)
    with faults(service) as injected:
        held = injected.hold("commit:bank")
        async with service:
            with pytest.raises(LockLost) if is_lost else nullcontext():
                async with service.lock("bank/ann") as lock:
                    first = asyncio.create_task(deposit())
                    await held.reached()
                    first.cancel()
                    await asyncio.wait([first])
                    if is_lost:
                        await locks.release_lock(lock.lock_id, lock.requester_id)
            held.release()
            async with service.lock("bank/ann"):
                pass


async def test_an_abort_does_not_advise_a_new_id_if_the_journal_cannot_be_read(monkeypatch):
    async def deposit():
        async with service.transaction("first") as tx:
            tx.on("bank").put("ann", 1)

    async def is_aborted():
        with suppress(InvalidRequest):
            return await service.abort_coordination("first", "by an operator")

    async def unavailable(*_):
        raise JournalError("the journal is unavailable")

    async with memory_service(["bank"]) as service:
        monkeypatch.setattr(type(service), "_status_of", unavailable)
        outside = copy_context()
        async with service.lock("bank/ann"):
            waiting = outside.run(asyncio.create_task, deposit())
            await until(is_aborted)
            with pytest.raises(TransactionAborted, match=r"with the same id$"):
                await waiting


async def test_a_lock_is_kept_for_its_transaction_while_the_journal_is_unavailable(monkeypatch):
    async def deposit():
        async with service.lock("bank/ann"), service.transaction("first") as tx:
            tx.on("bank").put("ann", 1)
            tx.on("log").put("ann", 1)

    async def end_of(self, coordination_id):
        waits.append(coordination_id)
        if len(waits) == 1:
            raise JournalError("the journal is unavailable")
        return await original(self, coordination_id)

    service, waits = memory_service(["bank", "log"]), []
    original = type(service)._end_of
    monkeypatch.setattr(type(service), "_end_of", end_of)
    with faults(service) as injected:
        held = injected.hold("commit:bank")
        async with service:
            first = asyncio.create_task(deposit())
            await held.reached()
            first.cancel()
            held.release()
            await asyncio.wait([first])
            async with service.lock("bank/ann"):
                assert waits == ["first", "first"]
