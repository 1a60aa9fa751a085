"""A user-defined store has its errors logged promptly, is closed once, and never blocks exit."""

from __future__ import annotations

import asyncio
import logging
import subprocess
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from ledger import Ledger, request
from unanimity import (
    AbortResult,
    CommitResult,
    CoordinationService,
    Participant,
    PrepareResult,
    TransactionState,
)
from unanimity._stores import errors
from unanimity.staged import StagedStore
from unanimity.stores import FileStore, SqliteStore

Make = Callable[..., CoordinationService]
PUT = {"store": "left", "type": "put", "key": "a", "value": 1}


@pytest.fixture(autouse=True)
def nothing_logged_yet(monkeypatch: pytest.MonkeyPatch) -> None:
    """Reset the deduplication, so that an error from an earlier test is logged again."""
    monkeypatch.setattr(errors, "_logged", {})


def of_stores(caplog: pytest.LogCaptureFixture) -> list[logging.LogRecord]:
    return [record for record in caplog.records if record.name == "unanimity.stores"]


class Slips(Ledger):
    """A store with a bug in one method, which the test later fixes."""

    def __init__(self, method: str, error: Exception) -> None:
        super().__init__("left")
        self.slips, self.raised, self.tries = method, error, 0

    async def _slip(self, method: str) -> None:
        if self.slips == method:
            self.tries += 1
            raise self.raised

    async def prepare_transaction(self, asked: Any) -> PrepareResult:
        await self._slip("prepare")
        return await super().prepare_transaction(asked)

    async def commit_transaction(self, transaction_id: str) -> CommitResult:
        await self._slip("commit")
        return await super().commit_transaction(transaction_id)

    async def abort_transaction(self, transaction_id: str) -> AbortResult:
        await self._slip("abort")
        return await super().abort_transaction(transaction_id)


@pytest.mark.parametrize("error", [KeyError("vectr"), ConnectionError("away")])
@pytest.mark.parametrize("method", ["prepare", "commit", "abort"])
def test_the_first_error_of_a_method_is_logged_at_once_with_its_traceback(
    make_service: Make, caplog: pytest.LogCaptureFixture, method: str, error: Exception
) -> None:
    left, right = Slips(method, error), Ledger("right")
    if method == "abort":
        right.answer = PrepareResult("right", "ABORT", "no room")

    async def scenario() -> None:
        async with make_service({"left": left, "right": right}) as service:
            asked = asyncio.ensure_future(service.coordinate_transaction(request("t1")))
            while not of_stores(caplog):
                await asyncio.sleep(0.001)
            if method == "commit":
                while left.tries < 3:
                    await asyncio.sleep(0.001)
                status = await service.get_coordination_status("t1")
                assert str(error) in str(status.error_message)
                assert str(error) in str((await service.describe("t1")).timeline())
                # The decision is final, so it is delivered as soon as possible.
            left.slips = ""
            result = await asked
            assert result.success is (method == "commit"), result

    asyncio.run(scenario())
    (record,) = of_stores(caplog)
    assert record.exc_info is not None and record.exc_info[1] is error
    assert record.exc_info[2] is not None
    assert (vars(record)["store"], vars(record)["coordination_id"]) == ("left", "t1")
    is_mistake = isinstance(error, KeyError)
    assert record.levelno == (logging.ERROR if is_mistake else logging.WARNING)


def test_the_caller_does_not_wait_for_a_commit_with_a_bug(make_service: Make) -> None:
    left = Slips("commit", KeyError("vectr"))

    async def scenario() -> None:
        endless = {"timeouts": {"commit_phase_timeout_seconds": 3_600}}
        stores = {"left": left, "right": Ledger("right")}
        async with make_service(stores, config=endless) as service:
            asked = request("t1", timeout_seconds=3_600)
            result = await service.coordinate_transaction(asked)
            # The transaction is committed, and delivery continues.
            assert result.success and result.final_state is TransactionState.COMMITTING
            assert "KeyError: 'vectr'" in str(result.error_message)
            left.slips = ""
            assert (await service.wait_for("t1")).final_state is TransactionState.COMMITTED
            assert left.tries >= 1

    asyncio.run(scenario())


class Slow(Ledger):
    """A store whose commits block until `opened` is set."""

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self.opened = asyncio.Event()

    async def commit_transaction(self, transaction_id: str) -> CommitResult:
        await self.opened.wait()
        return await super().commit_transaction(transaction_id)


def test_the_caller_waits_for_every_store_without_a_bug(make_service: Make) -> None:
    async def scenario() -> None:
        left, right = Slips("commit", KeyError("vectr")), Slow("right")
        async with make_service({"left": left, "right": right}) as service:
            asked = asyncio.ensure_future(service.coordinate_transaction(request("t1")))
            while left.tries < 5:
                await asyncio.sleep(0.001)
            assert not asked.done()
            right.opened.set()
            assert (await asked).success and right.values == {"k": 1}
            left.slips = ""
            await service.wait_for("t1")

    asyncio.run(scenario())


def test_a_step_exception_is_logged_unless_it_is_permanent(
    make_service: Make, caplog: pytest.LogCaptureFixture
) -> None:
    from unanimity import Permanent, Saga

    shop = Participant("shop")

    @shop.operation("slip")
    def slip(asked: Any) -> None:
        raise TypeError("no such thing")

    @shop.operation("refuse")
    def refuse(asked: Any) -> None:
        raise Permanent("sold out")

    async def scenario() -> None:
        async with make_service({"shop": shop}) as service:
            for kind in ("refuse", "slip"):
                saga = Saga(kind)
                saga.pivot("shop", kind, max_retries=0)
                assert not (await saga.run(service)).success

    asyncio.run(scenario())
    assert [record.exc_info[0] for record in of_stores(caplog)] == [TypeError]


@pytest.mark.parametrize("is_async", [True, False])
@pytest.mark.parametrize("raises", [True, False])
def test_a_store_is_closed_once_even_if_close_raises(
    make_service: Make, caplog: pytest.LogCaptureFixture, is_async: bool, raises: bool
) -> None:
    closed: list[Any] = []

    def end(name: str) -> None:
        closed.append((name, threading.current_thread() is threading.main_thread()))
        if raises:
            raise OSError(f"{name} is stuck")

    class Plain(Ledger):
        def close(self) -> None:
            end(self.store_name)

    class Waits(Ledger):
        async def close(self) -> None:
            await asyncio.sleep(0)
            end(self.store_name)

    kind = Waits if is_async else Plain

    async def scenario() -> None:
        left = kind("left")
        service = make_service({"left": left, "again": left, "right": kind("right")})
        async with service:
            await service.coordinate_transaction(request("t1", "left", operations=[PUT]))
            assert closed == []
        await service.close()

    asyncio.run(scenario())
    assert sorted(closed) == [("left", is_async), ("right", is_async)]
    assert len([r for r in caplog.records if "is stuck" in r.getMessage()]) == 2 * raises


def test_a_shared_store_is_closed_with_its_last_service(make_service: Make, tmp_path: Path) -> None:
    class Mine(Ledger):
        closed = 0

        def close(self) -> None:
            self.closed += 1

    async def scenario() -> None:
        store = Mine("left")
        first, second = make_service({"left": store}), make_service({"left": store})
        await first.start()
        await second.start()
        await first.close()
        assert store.closed == 0
        await second.close()
        assert store.closed == 1
        never_started = make_service({"left": Mine("left")})
        await never_started.close()
        assert never_started.stores["left"].closed == 1

    asyncio.run(scenario())


def test_a_staged_store_can_be_reused_by_the_next_service(
    make_service: Make, tmp_path: Path
) -> None:
    values: dict[str, Any] = {}

    class Values(StagedStore):
        def read(self, key: str) -> Any:
            return values.get(key)

        def write(self, key: str, value: Any) -> None:
            values[key] = value

        def delete(self, key: str) -> None:
            values.pop(key, None)

    store = Values(tmp_path / "staging.db", name="left")

    async def scenario(name: str) -> None:
        async with make_service({"left": store}) as service:
            asked = request(name, "left", operations=[{**PUT, "key": name}])
            assert (await service.coordinate_transaction(asked)).success

    for name in ("a", "b"):
        asyncio.run(scenario(name))
    assert values == {"a": 1, "b": 1}


HANGS = """
import asyncio, sys, threading
from unanimity import CommitResult, AbortResult, CoordinationService, PrepareResult
class Hangs:
    def prepare_transaction(self, request):
        return PrepareResult("hangs", "COMMIT")
    def commit_transaction(self, transaction_id):
        return CommitResult("hangs", "SUCCESS")
    def abort_transaction(self, transaction_id):
        return AbortResult("hangs", "SUCCESS")
    def close(self):
        pass
began = threading.Event()
def hang(self, *_):
    began.set()
    threading.Event().wait()
setattr(Hangs, sys.argv[1], hang)
async def main():
    service = CoordinationService({"hangs": Hangs()}, journal="memory:")
    async def one():
        async with service.transaction(timeout_seconds=60) as tx:
            tx.add("hangs", "work")
    task = asyncio.ensure_future(one())
    while not began.is_set():
        await asyncio.sleep(0.001)
    task.cancel()
    await service.close(timeout=0)
asyncio.run(main())
print("the end")
"""


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("method", ["prepare_transaction", "commit_transaction"])
def test_a_hung_sync_method_does_not_block_exit(method: str, tmp_path: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-c", HANGS, method],
        capture_output=True,
        text=True,
        cwd=tmp_path,
        timeout=120,
    )
    assert (done.returncode, done.stdout, done.stderr) == (0, "the end\n", "")


def test_runners_bypass_the_loops_task_factory(make_service: Make) -> None:
    """An eager factory would nest one runner inside another indefinitely."""
    made: list[str] = []

    def factory(loop: asyncio.AbstractEventLoop, work: Any, **more: Any) -> asyncio.Task[Any]:
        made.append(work.__qualname__)
        return asyncio.Task(work, loop=loop, **more)

    async def scenario() -> None:
        asyncio.get_running_loop().set_task_factory(factory)
        async with make_service({"left": Ledger("left")}) as service:
            asked = request("t1", "left", operations=[PUT])
            assert (await service.coordinate_transaction(asked)).success

    asyncio.run(scenario())
    assert not any("_runner" in name for name in made)


@pytest.mark.skipif(
    sys.version_info < (3, 12), reason="platform: eager tasks came with Python 3.12"
)
def test_coordinations_work_with_eager_tasks(make_service: Make) -> None:
    class Slow(Ledger):
        async def prepare_transaction(self, asked: Any) -> PrepareResult:
            await asyncio.sleep(0.01)
            return await super().prepare_transaction(asked)

    async def scenario() -> None:
        asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)
        async with make_service({"left": Slow("left"), "right": Slow("right")}) as service:

            async def one(number: int) -> None:
                async with service.transaction() as tx:
                    tx.add("left", "put", key=str(number), value=1)
                    tx.add("right", "put", key=str(number), value=1)

            await asyncio.gather(*map(one, range(400)))

    asyncio.run(scenario())


@pytest.mark.parametrize("closed", [0, 1])
async def test_a_built_in_store_stays_open_for_the_service_that_shares_it(tmp_path, closed):
    rows, files = SqliteStore(tmp_path / "rows.db"), FileStore(tmp_path / "files")
    stores, journal = {"rows": rows, "files": files}, tmp_path / "journal.db"
    services = [CoordinationService(stores, journal=journal) for _ in range(2)]
    for service in services:
        await service.start()
    await services.pop(closed).close()
    async with services[0] as service:
        async with service.transaction() as tx:
            tx.on(rows).execute("CREATE TABLE t AS SELECT 1 AS a")
            tx.on(files).put("a", "1")
        assert (await rows.fetch("SELECT a FROM t"), await files.get("a")) == ([{"a": 1}], b"1")
