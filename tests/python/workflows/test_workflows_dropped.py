"""A transaction's starts and messages happen, are rejected with it, or are listed as dropped."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from itertools import permutations
from pathlib import Path
from typing import Any

import pytest

from operating import cli_process
from unanimity import (
    CoordinationRequest,
    CoordinationResult,
    CoordinationService,
    CoordinationType,
    InvalidRequest,
    SqliteStore,
    TransactionAborted,
    durable,
)
from unanimity._coordination.internals import Internals
from unanimity._engine import DROPPED_ID
from unanimity._operate.control.handler import source_of
from waiting import PATIENCE, until
from workflow_journals import NewService, on_one_journal, until_suspended
from workflow_journals import on_journal as on_journal
from workflow_journals import quick_suspension as quick_suspension


@durable.workflow
async def order(user: str) -> int:
    return await durable.receive("payment", int)


@pytest.fixture
async def service(tmp_path: Path) -> AsyncIterator[CoordinationService]:
    stores = {"users": SqliteStore(tmp_path / "users.db")}
    async with CoordinationService(
        stores, journal=tmp_path / "journal.db", workflows=[order]
    ) as it:
        async with it.transaction() as tx:
            tx.on("users").execute("CREATE TABLE users (id TEXT, subject TEXT)")
        yield it


async def sign_up(
    service: CoordinationService, id: str, message_id: str | None = None, workflow: Any = order
) -> CoordinationResult:
    async with service.transaction() as tx:
        if "users" in service.stores:
            tx.on("users").execute("INSERT INTO users VALUES ('ann', 'ann')")
        tx.start_workflow(workflow, "ann", id=id)
        tx.send(id, "payment", 90, id=message_id)
    assert await service.get_workflow(id).result(PATIENCE) == 90
    return tx.result


async def pay(service: CoordinationService, id: str, **options: Any) -> CoordinationResult:
    async with service.transaction(id, **options) as tx:
        tx.send("order-1", "payment", 5)
    return tx.result


async def dropped(service: CoordinationService) -> dict[str, str]:
    return {it.coordination_id: it.why for it in await service.stuck() if it.kind == "dropped"}


@pytest.mark.parametrize(
    "workflow", [order, pytest.param(durable.remote("order"), marks=pytest.mark.long)]
)
async def test_an_erased_run_is_rejected_with_its_transaction_and_a_new_id_works(
    service: CoordinationService, workflow: Any
) -> None:
    await sign_up(service, "order-1", workflow=workflow)
    assert (await service.erase("ann", {"users": "users.id"})).is_complete
    with pytest.raises(TransactionAborted, match=r"was erased.*new id"):
        await sign_up(service, "order-1", workflow=workflow)
    with pytest.raises(InvalidRequest, match="has returned, use a new id"):
        await service.start_workflow(workflow, "ann", id="order-1")
    assert not await service.stores["users"].fetch("SELECT * FROM users")
    await sign_up(service, "order-2", workflow=workflow)


@pytest.mark.long
@pytest.mark.parametrize("workflows", list(permutations([order, durable.remote("order")])))
async def test_an_erased_run_is_rejected_if_only_one_start_is_remote(
    service: CoordinationService, workflows: tuple[Any, Any]
) -> None:
    await sign_up(service, "order-1", workflow=workflows[0])
    assert (await service.erase("ann", {"users": "users.id"})).is_complete
    with pytest.raises(TransactionAborted, match="was erased"):
        await sign_up(service, "order-1", workflow=workflows[1])


@on_one_journal
async def test_a_finished_run_is_started_and_messaged_only_as_a_repeat(
    on_journal: NewService,
) -> None:
    async with on_journal(workflows=[order]) as service:
        await sign_up(service, "order-1", "first")
        with pytest.raises(TransactionAborted, match=r"already finished.*new id"):
            await sign_up(service, "order-1", "second")
        assert (await sign_up(service, "order-1", "first")).code is None
        assert not await dropped(service)


@pytest.mark.usefixtures("quick_suspension")
async def test_a_late_message_commits_and_is_listed_until_it_is_dismissed(
    on_journal: NewService,
) -> None:
    async with on_journal(workflows=[order]) as service:
        await sign_up(service, "order-1")
        for id in ("pay-1", "pay-1", "pay-2"):
            result = await pay(service, id)
            assert result.success
            assert (result.code, result.operations_failed) == ("transaction.dropped", 1)
            assert "the run 'order-1' had already finished" in result.error_message
        await until_suspended(service, DROPPED_ID)
    async with on_journal(workflows=[order]) as service:
        assert list(await dropped(service)) == ["pay-1", "pay-2"]
        assert not await service.queues()
        assert (await service.resolve("pay-1", "commit", "refunded")).success
        await Internals(service).remove_finished(0)
        assert list(await dropped(service)) == ["pay-2"]
        assert (await service.resolve("pay-2", "commit", "refunded")).success
        assert not await service.stuck()


@pytest.mark.long
async def test_the_console_and_the_command_line_dismiss_dropped_work(
    service: CoordinationService, tmp_path: Path
) -> None:
    await sign_up(service, "order-1")
    await pay(service, "pay-1")
    await pay(service, "pay-2")
    source = source_of(service, asyncio.get_running_loop())
    await asyncio.to_thread(source.resolve, "pay-1", "commit", "refunded")
    await service.close()
    journal = "--journal", str(tmp_path / "journal.db")
    assert "unanimity resolve pay-2 commit" in cli_process.run("stuck", *journal).stdout
    done = cli_process.run("resolve", "pay-2", "commit", "--reason", "refunded", *journal)
    assert "was dismissed" in done.stdout
    assert cli_process.run("stuck", *journal).returncode == 0


@pytest.mark.parametrize(("user", "count"), [("bob", 2), ("ann", 0)])
async def test_an_id_that_other_work_takes_after_the_vote_gets_neither_run_nor_message(
    service: CoordinationService, monkeypatch: pytest.MonkeyPatch, user: str, count: int
) -> None:
    start = service._workflows.start_with_commit

    async def start_second(*arguments: Any) -> str | None:
        await service.start_workflow(durable.remote("order"), user, id="order-1")
        return await start(*arguments)

    monkeypatch.setattr(service._workflows, "start_with_commit", start_second)
    async with service.transaction() as tx:
        tx.start_workflow(order, "ann", id="order-1")
        tx.send("order-1", "payment", 90)
    assert tx.result.operations_failed == count
    assert bool(await dropped(service)) == bool(count)
    await service.send("order-1", "payment", 1)
    assert await service.get_workflow("order-1").result(PATIENCE) == (1 if count else 90)


async def test_a_run_that_is_removed_right_after_its_start_is_not_listed(
    service: CoordinationService, monkeypatch: pytest.MonkeyPatch
) -> None:
    start = service._workflows.start

    async def is_removed() -> bool:
        await Internals(service).remove_finished(0)
        return await service.describe("order-1") is None

    async def start_and_finish(*arguments: Any) -> CoordinationResult:
        result = await start(*arguments)
        await service.send("order-1", "payment", 90)
        await until(is_removed)
        return result

    monkeypatch.setattr(service._workflows, "start", start_and_finish)
    async with service.transaction() as tx:
        tx.start_workflow(order, "ann", id="order-1")
    assert (tx.result.operations_failed, await dropped(service)) == (0, {})


async def test_a_late_eventual_message_is_listed(service: CoordinationService) -> None:
    await sign_up(service, "order-1")
    await pay(service, "pay-1", coordination_type=CoordinationType.EVENTUAL_CONSISTENCY)
    await service.wait_for("pay-1", PATIENCE)
    assert list(await dropped(service)) == ["pay-1//pay-1:0"]


async def test_an_unreadable_message_is_listed(service: CoordinationService) -> None:
    await service.start_workflow(order, "ann", id="order-1")
    await service.send("order-1", "payment", "ninety")
    await until(lambda: dropped(service))
    await service.resolve("order-1//skipped", "commit", "sent again")
    assert not await dropped(service)


async def test_an_erasure_removes_the_dropped_work_of_its_runs(
    service: CoordinationService,
) -> None:
    await sign_up(service, "order-1")
    await pay(service, "pay-1")
    await service.erase("ann", {"users": "users.id"})
    assert not await dropped(service)

    async def is_gone() -> bool:
        return "order-1" not in await Internals(service).run_records(DROPPED_ID)

    await until(is_gone)


async def test_a_message_that_arrives_during_the_last_step_is_listed(
    on_journal: NewService,
) -> None:
    is_sent = asyncio.Event()

    @durable.step
    async def ship() -> None:
        await is_sent.wait()

    @durable.workflow
    async def shipping() -> None:
        await ship()

    async with on_journal(workflows=[shipping]) as service:
        run = await service.start_workflow(shipping, id="order-1")
        await pay(service, "pay-1")
        is_sent.set()
        await run.result(PATIENCE)
        assert "'payment' (1)" in (await dropped(service))["order-1//unread"]
        await service.resolve("order-1//unread", "commit", "refunded")
        assert not await dropped(service)


async def test_an_eventual_message_does_not_go_to_another_run_with_the_id(
    service: CoordinationService,
) -> None:
    run = await service.start_workflow(order, "bob", id="order-1")
    async with service.transaction(
        "t", coordination_type=CoordinationType.EVENTUAL_CONSISTENCY
    ) as tx:
        tx.start_workflow(order, "ann", id="order-1")
        tx.send("order-1", "payment", 90)
    await service.wait_for("t", PATIENCE)
    assert len(await dropped(service)) == 2
    await service.send("order-1", "payment", 1)
    assert await run.result(PATIENCE) == 1


async def test_an_eventual_start_of_a_finished_or_erased_run_is_rejected(
    service: CoordinationService,
) -> None:
    async def start_and_pay(id: str) -> None:
        async with service.transaction(
            id, coordination_type=CoordinationType.EVENTUAL_CONSISTENCY
        ) as tx:
            tx.on("users").execute("INSERT INTO users VALUES ('ann', 'ann')")
            tx.start_workflow(order, "ann", id="order-1")
            tx.send("order-1", "payment", 5)
        await service.wait_for(id, PATIENCE)

    for _ in range(2):
        await start_and_pay("first")
        await service.get_workflow("order-1").result(PATIENCE)
    with pytest.raises(InvalidRequest, match=r"already finished.*new id"):
        await start_and_pay("second")
    await service.erase("ann", {"users": "users.id"})
    with pytest.raises(InvalidRequest, match=r"was erased.*new id"):
        await start_and_pay("third")
    assert not await service.stores["users"].fetch("SELECT * FROM users")


async def test_a_late_message_in_the_format_of_an_earlier_release_is_listed(
    service: CoordinationService,
) -> None:
    await sign_up(service, "order-1", "read")
    for id in ("read", "late"):
        fields = {"run": "order-1", "message_id": id, "topic": "payment", "value": 5}
        operations = [{"store": "workflows", "type": "message", **fields}]
        kind = CoordinationType.EVENTUAL_CONSISTENCY
        await service.coordinate_transaction(
            CoordinationRequest(id, kind, ["workflows"], operations)
        )
        await service.wait_for(id, PATIENCE)
    assert list(await dropped(service)) == ["late//late:0"]
