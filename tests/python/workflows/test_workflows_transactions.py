"""Transactions in workflows are executed once and compensated once, despite failures."""

from __future__ import annotations

import asyncio
import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from unanimity import (
    ConfigError,
    CoordinationService,
    InvalidUse,
    MemoryStore,
    PrepareRequest,
    SqliteStore,
    TransactionError,
    durable,
    sync,
)
from unanimity._workflows.worker import transaction_attempts
from unanimity.testing import memory_service
from waiting import until
from workflow_journals import short_backoff  # noqa: F401

MANY = 100
done: list[Any] = []


@pytest.fixture(autouse=True)
def _nothing_done() -> None:
    done.clear()


def run(scenario: Any) -> None:
    asyncio.run(asyncio.wait_for(scenario, 60))


def service_in(folder: Path, *workflows: Any, **options: Any) -> CoordinationService:
    stores = {"rows": SqliteStore(folder / "rows.db")}
    return CoordinationService(stores, journal=folder / "j.db", workflows=workflows, **options)


def book(tx: Any, entry: object) -> None:
    tx.on("rows").execute("CREATE TABLE IF NOT EXISTS entries (entry)")
    tx.on("rows").execute("INSERT INTO entries VALUES (?)", [entry])


def booked(folder: Path) -> list[Any]:
    with closing(sqlite3.connect(folder / "rows.db")) as rows:
        rows.execute("CREATE TABLE IF NOT EXISTS entries (entry)")
        return [entry for (entry,) in rows.execute("SELECT entry FROM entries")]


@durable.step
async def note(what: str) -> None:
    done.append(what)


# ---- once ----------------------------------------------------------------------------------------


def test_a_call_after_many_failed_transactions_is_found_on_replay(tmp_path: Path) -> None:
    sold_out = set(range(MANY))

    @durable.transaction()
    async def take(tx: Any, shelf: int) -> int:
        if shelf in sold_out:
            raise LookupError(shelf)
        book(tx, shelf)
        return shelf

    @durable.workflow
    async def search() -> int:
        for shelf in range(MANY + 1):
            try:
                found = await take(shelf)
            except LookupError:
                continue
            await note("found")
            await durable.receive("go on")
            return found
        raise AssertionError

    async def begin() -> None:
        async with service_in(tmp_path, search) as service:
            await service.start_workflow(search, id="search")
            await until(lambda: done)

    async def end() -> None:
        async with service_in(tmp_path, search) as service:
            await service.send("search", "go on")
            assert await service.get_workflow("search").result() == MANY

    run(begin())
    sold_out.clear()
    run(end())
    assert (booked(tmp_path), done) == ([MANY], ["found"])


def test_a_transaction_that_overtakes_many_slow_ones_is_done_once(tmp_path: Path) -> None:
    count, is_slow = MANY, True

    @durable.transaction()
    async def store(tx: Any, number: int) -> None:
        if is_slow and number < count - 1:
            await asyncio.Event().wait()
        done.append(number)
        book(tx, number)

    @durable.workflow
    async def store_all() -> None:
        async def the_last() -> None:
            await store(count - 1)
            await note("the last one is stored")

        await asyncio.gather(*map(store, range(count - 1)), the_last())

    async def begin() -> None:
        async with service_in(tmp_path, store_all) as service:
            await service.start_workflow(store_all, id="all")
            await until(lambda: "the last one is stored" in done)

    async def end() -> None:
        async with service_in(tmp_path, store_all) as service:
            await service.get_workflow("all").result()

    run(begin())
    is_slow = False
    run(end())
    assert sorted(booked(tmp_path)) == list(range(count))
    assert done.count(count - 1) == 1


class Hanging(MemoryStore):
    """A store that votes only after `votes` is set."""

    votes = False

    async def prepare_transaction(self, request: Any) -> Any:
        done.append("asked")
        await until(lambda: self.votes)
        return await super().prepare_transaction(request)


def test_abandoned_transactions_are_not_retried_on_replay(tmp_path: Path) -> None:
    stock = Hanging()

    async def put(key: str) -> None:
        async with durable.transaction() as tx:
            tx.on("stock").put(key, 1)

    @durable.workflow
    async def impatient() -> None:
        all_of = asyncio.gather(*map(put, "abcd"), return_exceptions=True)
        await durable.receive("give up")
        all_of.cancel()
        await note("given up")
        await durable.receive("go on")
        await note("ended")

    async def live(message: str, is_ready: Any) -> None:
        options = {"journal": tmp_path / "journal.db", "workflows": [impatient]}
        async with CoordinationService({"stock": stock}, **options) as service:
            started = await service.start_workflow(impatient, id="impatient")
            await until(is_ready)
            await started.send(message)
            for number in range(4):
                while not (await service.describe(f"impatient//{number}")).decision:
                    await asyncio.sleep(0.005)
            stock.votes = True
            await until(lambda: done[-1] != "asked")
            if message == "go on":
                await started.result()
                assert [await stock.get(key) for key in "abcd"] == [None] * 4

    run(live("give up", lambda: done.count("asked") == 4))
    stock = Hanging()
    stock.votes = True
    run(live("go on", lambda: True))
    assert done == [*["asked"] * 4, "given up", "ended"]


async def test_a_run_with_a_bug_waits_for_the_cleanup_of_its_other_task() -> None:
    handlers: list[Any] = [None]

    async def hold() -> None:
        try:
            await durable.receive("never")
        finally:
            async with durable.transaction() as tx:
                tx.on("stock").put("lamp", "released")

    async def outer() -> None:
        await hold()

    @durable.workflow
    async def mistaken() -> None:
        holding = asyncio.ensure_future(outer())
        await note("begun")
        handlers[0]()
        await holding

    async with memory_service(["stock"], workflows=[mistaken]) as service:
        started = await service.start_workflow(mistaken)
        with pytest.raises(TypeError):
            await started.result()
        await started.cancel()
        handlers[0] = list
        await started.retry()
        await service.wait_for(started.id, 60)
        assert await service.stores["stock"].get("lamp") == "released"


def test_a_transaction_that_waits_for_a_lock_ends_with_its_run() -> None:
    @durable.workflow
    async def mistaken() -> None:
        async def put() -> None:
            async with durable.transaction() as tx:
                tx.on("stock").put("lamp", 1)

        putting = asyncio.ensure_future(put())
        await note("begun")
        raise_a_mistake: Any = None
        await asyncio.gather(putting, raise_a_mistake())

    async def scenario() -> None:
        async with memory_service(["stock"], workflows=[mistaken]) as service:
            async with service.lock("stock/lamp"):
                started = await service.start_workflow(mistaken, id="mistaken")
                with pytest.raises(TypeError):
                    await started.result()
                await started.cancel()
                with pytest.raises(durable.WorkflowCancelled):
                    await started.result()
                assert "mistaken//1" not in await service.list_active_coordinations()
            assert await service.stores["stock"].get("lamp") is None

    run(scenario())


def test_a_transaction_waits_for_an_unreachable_store(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transaction_attempts, "_ATTEMPTS", 1)
    monkeypatch.setattr(transaction_attempts, "_OUTAGE_SECONDS", (0.001, 0.001))

    class Away(MemoryStore):
        async def prepare_transaction(self, request: Any) -> Any:
            done.append("asked")
            if len(done) < 12:
                raise ConnectionError("nobody listens")
            return await super().prepare_transaction(request)

    @durable.workflow
    async def patient() -> None:
        async with durable.transaction() as tx:
            tx.on("stock").put("lamp", 1)

    async def scenario() -> None:
        async with memory_service({"stock": Away()}, workflows=[patient]) as service:
            await (await service.start_workflow(patient)).result()
            assert (len(done), await service.stores["stock"].get("lamp")) == (12, 1)

    run(scenario())


# ---- undone --------------------------------------------------------------------------------------


async def refund(tx: Any, amount: int, *, result: str) -> None:
    book(tx, f"refund {amount} of {result}")


@durable.transaction(compensation=refund)
async def charge(tx: Any, card: str, amount: int) -> str:
    book(tx, f"charge {amount}")
    if card == "empty":
        raise ValueError("the card is empty")
    return f"payment of {durable.run_id()}"


@durable.workflow
async def sale(card: str) -> None:
    async with durable.transaction(name="reserve") as tx:
        book(tx, "reserve")
        book(tx.compensation, "release")
    await charge(card, 90)
    await note("charged")
    raise LookupError(await durable.receive("trouble"))


ALL_UNDONE = ["reserve", "charge 90", "refund 90 of payment of sale", "release"]


@pytest.mark.parametrize(
    ("card", "end", "expected"),
    [
        ("4711", "error", ALL_UNDONE),
        ("4711", "cancel", ALL_UNDONE),
        ("4711", "operator", ALL_UNDONE),
        ("empty", "", ["reserve", "release"]),
    ],
)
def test_transactions_are_compensated_in_reverse_order(
    tmp_path: Path, card: str, end: str, expected: list[str]
) -> None:
    async def scenario() -> None:
        async with service_in(tmp_path, sale) as service:
            started = await service.start_workflow(sale, card, id="sale")
            await until(lambda: done or not end)
            if end == "error":
                await started.send("trouble", "no courier")
            elif end == "cancel":
                await started.cancel("the customer left")
            elif end == "operator":
                await service.resolve("sale", "abort", "the shop has closed")
            with pytest.raises((LookupError, ValueError, durable.WorkflowCancelled)):
                await started.result()

    run(scenario())
    assert booked(tmp_path) == expected


def test_invalid_compensations_are_reported_with_a_hint() -> None:
    with pytest.raises(ConfigError, match="needs 'price'"):
        durable.transaction(compensation=lambda tx, price: None)(charge.function)

    @durable.workflow
    async def confused() -> None:
        async with durable.transaction(compensation=refund):
            pass

    async def scenario() -> None:
        async with memory_service(workflows=[confused]) as service:
            with pytest.raises(InvalidUse, match=r"tx\.compensation"):
                await (await service.start_workflow(confused)).result()

    run(scenario())


# ---- interaction with other features -------------------------------------------------------------


@pytest.mark.parametrize("module", [durable, sync.durable])
async def test_the_decorator_needs_no_parentheses(tmp_path: Path, module: Any) -> None:
    @module.transaction
    async def first(tx: Any, entry: int) -> int:
        book(tx, entry)
        return entry + 1

    @module.transaction
    def second(tx: Any, entry: int) -> None:
        book(tx, entry)

    @durable.workflow
    async def both() -> None:
        await second(await first(1))

    async with service_in(tmp_path, both) as service:
        await (await service.start_workflow(both)).result()
    assert booked(tmp_path) == [1, 2]


@pytest.mark.parametrize("module", [durable, sync.durable])
@pytest.mark.parametrize("decorator", ["workflow", "step", "transaction"])
def test_a_positional_name_is_rejected_with_the_correct_form(module: Any, decorator: str) -> None:
    with pytest.raises(ConfigError, match="must be a function, got 'pay'; pass a name as name="):
        getattr(module, decorator)("pay")


def test_a_plain_function_locks_and_enlists_without_await(tmp_path: Path) -> None:
    stock, rows = sync.MemoryStore(), sync.SqliteStore(tmp_path / "rows.db", last_resource="auto")

    @sync.durable.transaction()
    def count(tx: Any) -> int:
        tx.lock(stock, "count")
        number = (stock.get("count") or 0) + 1
        tx.on(stock).put("count", number)
        return number

    @sync.durable.transaction()
    def write(tx: Any, number: int) -> None:
        connection = sqlite3.connect(tmp_path / "rows.db", check_same_thread=False)
        connections.append(connection)
        tx.enlist(connection)
        connection.execute("INSERT INTO entries VALUES (?)", [number])

    @sync.durable.workflow
    def visit() -> None:
        write(count())

    connections: list[sqlite3.Connection] = []
    assert booked(tmp_path) == []
    stores = {"stock": stock, "rows": rows}
    with sync.CoordinationService(stores, journal=tmp_path / "j.db", workflows=[visit]) as service:
        for started in [service.start_workflow(visit) for _ in range(5)]:
            started.result(timeout=60)
    for connection in connections:
        connection.close()
    assert sorted(booked(tmp_path)) == [1, 2, 3, 4, 5]


def test_the_journal_value_limit_does_not_apply_to_runs(tmp_path: Path) -> None:
    @durable.workflow
    async def echo(text: str) -> str:
        return text + await durable.receive("more")

    async def scenario() -> None:
        config = {"journal_values_max_bytes": 100}
        async with service_in(tmp_path, echo, config=config) as service:
            async with service.transaction() as tx:
                tx.start_workflow(echo, "a" * 1000, id="echo")
            async with service.transaction() as tx:
                tx.send("echo", "more", "b" * 1000)
            assert await service.get_workflow("echo").result() == "a" * 1000 + "b" * 1000

    run(scenario())


def test_the_store_name_workflows_is_reserved() -> None:
    with pytest.raises(ConfigError, match="store name 'workflows' is reserved"):
        memory_service(["workflows"], workflows=[sale])


def test_a_service_from_a_configuration_has_workflows(tmp_path: Path) -> None:
    async def scenario() -> None:
        config, stores = {"journal": "memory:"}, {"rows": SqliteStore(tmp_path / "rows.db")}
        async with CoordinationService.from_config(config, stores, workflows=[sale]) as service:
            with pytest.raises(ValueError, match="the card is empty"):
                await (await service.start_workflow(sale, "empty")).result()

    run(scenario())


@pytest.mark.parametrize("by", ["a run", "retry"])
def test_a_transaction_that_a_store_has_committed_is_not_retried_under_another_id(by: str) -> None:
    async def count(tx: Any) -> None:
        tx.on("stock").put("lamp", 2)

    @durable.workflow
    async def once() -> None:
        await durable.transaction()(count)()

    async def scenario() -> None:
        # As after a restore, the journal does not know what the store has committed.
        stock, id = MemoryStore(), "once" if by == "retry" else "once//0"
        put = {"type": "put", "key": "lamp", "value": 1}
        await stock.prepare_transaction(PrepareRequest(id, [put], 30))
        await stock.commit_transaction(id)
        async with memory_service({"stock": stock}, workflows=[once]) as service:
            with pytest.raises(TransactionError, match="committed"):
                if by == "retry":
                    await service.retry("once", count)
                else:
                    await (await service.start_workflow(once, id="once")).result()
            assert await stock.get("lamp") == 1

    run(scenario())
