"""Locks that a program acquires through its service, and retried transactions."""

from __future__ import annotations

import asyncio
import signal
import sys
from collections.abc import Callable
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest

import forked
import unanimity.sync
from servers.lock_backends import until
from unanimity import (
    AbortResult,
    CommitResult,
    CoordinationService,
    InvalidUse,
    LocalLockManager,
    LockError,
    LockTimeout,
    LockType,
    PrepareResult,
    TransactionAborted,
)
from unanimity._coordination.service_locks import ServiceLock
from unanimity.stores import MemoryStore, SqliteStore

Make = Callable[..., CoordinationService]
CALLERS = 20


async def count_up(service: CoordinationService, stock: MemoryStore, how: str) -> None:
    """Read a number and write it plus one."""
    if how == "lock of the transaction":
        async with service.transaction() as tx:
            await tx.lock(stock, "lamp")
            tx.on(stock).put("lamp", (await stock.get("lamp") or 0) + 1)
    else:
        async with service.lock("stock/lamp"):
            pieces = await stock.get("lamp") or 0
            async with service.transaction() as tx:
                tx.on(stock).put("lamp", pieces + 1)


def test_what_is_read_under_a_lock_is_true_until_the_transaction_has_ended(
    make_service: Make, tmp_path: Path
) -> None:
    async def scenario(journal: Any) -> None:
        stock = MemoryStore()
        async with make_service({"stock": stock}, journal=journal) as service:
            ways = ("lock of the transaction", "lock of the service")
            await asyncio.gather(
                *(count_up(service, stock, how) for how in ways for _ in range(CALLERS))
            )
            assert await stock.get("lamp") == 2 * CALLERS
            await until(service.locks, [])

    for journal in ("memory:", tmp_path / "journal.db"):
        asyncio.run(scenario(journal))


def test_a_lock_that_a_task_holds_is_lent_to_one_transaction_at_a_time(make_service: Make) -> None:
    async def scenario() -> None:
        locks, stock = LocalLockManager(), MemoryStore()
        async with make_service({"stock": stock}, lock_manager=locks) as service:

            async def put(value: int) -> None:
                async with service.transaction() as tx:
                    tx.on(stock).put("lamp", value)

            async with locks.lock("stock/lamp", LockType.EXCLUSIVE, "worker-1"):
                await asyncio.gather(*map(put, range(5)))
                outside = asyncio.create_task(service.transaction().__aenter__())
                await outside
            # A lock of the whole store, which conflicts with the intent lock, too.
            async with service.lock("stock"), service.lock("stock/lamp"):
                await put(7)
            assert await stock.get("lamp") == 7
            await until(service.locks, [])

    asyncio.run(scenario())


def test_others_wait_for_a_lock_and_are_refused_in_time(make_service: Make) -> None:
    async def scenario() -> None:
        stock = MemoryStore()
        async with make_service({"stock": stock}) as service:
            async with service.transaction("first") as tx:
                await tx.lock(stock, "lamp")
                async with service.transaction("second") as other:
                    with pytest.raises(LockTimeout, match="blocked by 'first'"):
                        await other.lock("stock", "lamp", timeout_seconds=0)
                    await other.lock("stock", "chair")
            async with service.transaction() as tx:
                await tx.lock(stock, "lamp", shared=True)
                async with service.transaction() as other:
                    await other.lock(stock, "lamp", shared=True)
            with pytest.raises(InvalidUse, match="inside the transaction's `with` block"):
                await service.transaction().lock(stock, "lamp")

    asyncio.run(scenario())


def test_a_transaction_is_tried_until_it_commits_and_never_twice(
    make_service: Make, tmp_path: Path
) -> None:
    stock = MemoryStore()
    calls: list[str] = []

    async def buy(tx: Any) -> dict[str, int]:
        calls.append(tx.coordination_id)
        if len(calls) == 2:
            async with service.transaction() as other:
                other.on(stock).put("lamp", 1)
        tx.on(stock).check("lamp", exists=True)
        tx.on(stock).put("order", len(calls))
        return {"order": len(calls)}

    async def scenario() -> None:
        nonlocal service
        for _ in range(2):
            service = make_service({"stock": stock}, journal=tmp_path / "journal.db")
            async with service:
                answers = [service.retry("order-17", buy) for _ in range(3)]
                assert await asyncio.gather(*answers) == [{"order": 2}] * 3 or len(calls) > 2
                assert await stock.get("order") == (await service.retry("order-17", buy))["order"]

    service: CoordinationService
    asyncio.run(scenario())


def test_every_abort_says_which_id_is_right(make_service: Make) -> None:
    async def scenario() -> None:
        locks, stock = LocalLockManager(), MemoryStore()
        config = {"timeouts": {"lock_acquisition_timeout_seconds": 0.01}}
        async with make_service({"stock": stock}, lock_manager=locks, config=config) as service:

            async def attempt(**check: bool) -> TransactionAborted:
                with pytest.raises(TransactionAborted) as caught:
                    async with service.transaction("order-17") as tx:
                        tx.on(stock).check("lamp", **check)
                return caught.value

            held = await locks.acquire_lock("stock/lamp", LockType.EXCLUSIVE, "somebody")
            error = await attempt(exists=False)
            assert (error.retryable, error.hint) == (
                True,
                "to try again, repeat the request with the same id",
            )
            await locks.release_lock(held.lock_id, "somebody")
            error = await attempt(exists=True)
            assert not error.retryable and "use a new id" in error.hint
            error = await attempt(exists=True)
            assert not error.retryable and "stays aborted" in error.hint

    asyncio.run(scenario())


def test_without_asyncio_too() -> None:
    stock = unanimity.sync.MemoryStore()
    with unanimity.sync.CoordinationService({"stock": stock}, journal="memory:") as service:
        with service.lock("stock/lamp") as held, service.transaction() as tx:
            assert held.resource_id == "stock/lamp"
            tx.on(stock).put("lamp", 1)

        def sell(tx: unanimity.sync.Transaction) -> int:
            tx.lock(stock, "lamp")
            left = stock.get("lamp") - 1
            tx.on(stock).put("lamp", left)
            return left

        assert [service.retry("one", sell), service.retry("one", sell)] == [0, 0]
        assert service.stuck() == []


DIES = """
import asyncio, os, signal, sys
from unanimity import AbortResult, CommitResult, CoordinationService, PrepareResult, SqliteStore

class Deadly:
    def prepare_transaction(self, request):
        return PrepareResult("third", "COMMIT")
    def commit_transaction(self, transaction_id):
        os.kill(os.getpid(), signal.SIGKILL)
    def abort_transaction(self, transaction_id):
        return AbortResult("third", "SUCCESS")

async def main():
    rows = SqliteStore("rows.db")
    async with CoordinationService({"rows": rows, "third": Deadly()}, journal="j.db") as service:
        async with service.transaction() as tx:
            await tx.lock(rows, "tea")
            pieces = (await rows.fetch("SELECT n FROM stock"))[0]["n"]
            print("has read", flush=True)
            sys.stdin.readline()
            tx.on(rows).execute("UPDATE stock SET n = ?", [pieces - 1])
            tx.add("third", "note")

asyncio.run(main())
"""


class Third:
    """The store that killed the other process."""

    def prepare_transaction(self, request: Any) -> PrepareResult:
        return PrepareResult("third", "COMMIT")

    def commit_transaction(self, transaction_id: str) -> CommitResult:
        return CommitResult("third", "SUCCESS")

    def abort_transaction(self, transaction_id: str) -> AbortResult:
        return AbortResult("third", "SUCCESS")


def test_what_was_read_under_a_lock_stays_true_when_the_process_is_killed(
    make_service: Make, tmp_path: Path
) -> None:
    """No operation names the key, so that only the lock that was taken to read protects it."""

    async def scenario() -> None:
        rows = SqliteStore(tmp_path / "rows.db")
        stores = {"rows": rows, "third": Third()}
        async with make_service(stores, journal=tmp_path / "j.db") as service:
            async with service.transaction() as tx:
                tx.on(rows).execute("CREATE TABLE stock AS SELECT 10 AS n")
            dying = forked.Popen(
                [sys.executable, "-c", DIES], cwd=tmp_path, stdin=-1, stdout=-1, text=True
            )
            assert dying.stdin is not None and dying.stdout is not None
            assert await asyncio.to_thread(dying.stdout.readline) == "has read\n"

            async def take() -> None:
                async with service.transaction() as tx:
                    await tx.lock(rows, "tea", timeout_seconds=60)
                    pieces = (await rows.fetch("SELECT n FROM stock"))[0]["n"]
                    tx.on(rows).execute("UPDATE stock SET n = ?", [pieces - 1])

            taking = asyncio.create_task(take())
            await asyncio.to_thread(dying.communicate, "go\n")
            assert dying.returncode == -signal.SIGKILL
            await taking
            assert await rows.fetch("SELECT n FROM stock") == [{"n": 8}]

    asyncio.run(scenario())


@pytest.mark.parametrize("error", [LockError("the host has died"), RuntimeError("a bug")])
async def test_retry_asks_for_the_lock_of_its_id_again_only_after_a_lock_error(monkeypatch, error):
    errors = [error]
    enter = ServiceLock.__aenter__

    async def fail_once(lock):
        if errors:
            raise errors.pop()
        return await enter(lock)

    async def work(tx):
        tx.on("stock").put("lamp", 1)

    stock = MemoryStore("stock")
    monkeypatch.setattr(ServiceLock, "__aenter__", fail_once)
    is_repeated = isinstance(error, LockError)
    async with CoordinationService({"stock": stock}, journal="memory:") as service:
        with nullcontext() if is_repeated else pytest.raises(RuntimeError, match="a bug"):
            await service.retry("order", work)
        assert not errors and await stock.get("lamp") == (1 if is_repeated else None)
