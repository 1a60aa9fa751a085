"""Runs with equal ids or seeds stay separate, and a cancellation reaches every run."""

import asyncio
import random
import sqlite3
from contextlib import closing

import httpx
import pytest

from unanimity import CoordinationService, Permanent, durable
from unanimity._workflows.declarations.transaction_operations import Inbox
from unanimity.testing import memory_service
from user_code.workflow_log import empty_log as empty_log
from user_code.workflow_log import log, note, reserve
from waiting import until
from workflow_journals import on_journal as on_journal
from workflow_journals import on_one_journal, variants
from workflow_journals import short_backoff as short_backoff


async def state_of(run):
    return (await run.describe()).state


@durable.workflow
async def board(count):
    return [await durable.receive("score") for _ in range(count)]


@durable.workflow
async def nothing():
    pass


@durable.workflow
async def seeded(name, by_state):
    ids = []
    for turn in range(2):
        if by_state:
            durable.random().setstate(random.Random(42).getstate())
        else:
            durable.random().seed(42)
        async with durable.transaction() as tx:
            tx.send("board", "score", f"{name} {turn}")
        child = await durable.start_child(nothing)
        ids += [str(durable.uuid4()), child.id.rpartition("-")[2]]
        assert durable.random().random() == random.Random(42).random()
    return [*ids, await durable.receive("end")]


@pytest.mark.parametrize("by_state", [False, True])
async def test_generated_ids_do_not_depend_on_the_seed(tmp_path, by_state):
    def service():
        journal = str(tmp_path / "journal.db")
        return CoordinationService({}, journal=journal, workflows=[board, seeded, nothing])

    async with service() as first:
        scores = await first.start_workflow(board, 4, id="board")
        for name in "ab":
            await first.start_workflow(seeded, name, by_state, id=name)
        assert sorted(await scores.result(timeout=30)) == ["a 0", "a 1", "b 0", "b 1"]
    ids = []
    async with service() as second:
        for name in "ab":
            await second.send(name, "end", name)
            ids += await second.get_workflow(name).result(timeout=30)
    assert len(set(ids)) == 10


@durable.workflow
async def bill_child(amount):
    await note(amount)
    return amount


@durable.workflow
async def bill(part):
    if part == "child":
        return await bill_child(10)
    if part == "chosen":
        return await bill_child.options(id="chosen")(10)
    async with durable.transaction() as tx:
        tx.start_workflow(nothing, id="other")


@pytest.mark.parametrize("part", ["child", "chosen", "transaction"])
async def test_a_run_rejects_a_part_of_an_earlier_run_with_its_id(tmp_path, part):

    journal, workflows = str(tmp_path / "journal.db"), [bill, bill_child, nothing]
    async with CoordinationService({}, journal=journal, workflows=workflows) as service:
        await (await service.start_workflow(bill, part, id="ann")).result(timeout=30)
    # Earlier releases could remove a run and keep its parts.
    with closing(sqlite3.connect(journal)) as tables, tables:
        for table in ("coordination_transactions", "coordination_operations"):
            tables.execute(f"DELETE FROM {table} WHERE coordination_id = 'ann'")
        for table in ("workflow_runs", "workflow_records"):
            tables.execute(f"DELETE FROM {table} WHERE run_id = 'ann'")
    async with CoordinationService({}, journal=journal, workflows=workflows) as service:
        run = await service.start_workflow(bill, part, id="ann")

        async def has_stopped():
            return await state_of(run) in ("parked", "failed", "completed")

        await until(has_stopped)
        described = await run.describe()
        assert described.state == ("failed" if part == "chosen" else "parked")
        assert ("already in use" if part == "chosen" else "earlier run") in described.message


@durable.workflow(key="name", replace=True)
async def replacing(name, version):
    await note(version)


@durable.workflow(key="name", debounce_seconds=0.001)
async def debounced(name, version):
    await note(version)


@variants("workflow", replacing, debounced)
async def test_an_older_start_loses_although_it_is_recorded_last(on_journal, workflow, monkeypatch):
    is_decided, may_continue, commit = asyncio.Event(), asyncio.Event(), Inbox.commit_transaction

    async def delayed(self, transaction_id):
        if transaction_id == "save-1":
            is_decided.set()
            await may_continue.wait()
        return await commit(self, transaction_id)

    monkeypatch.setattr(Inbox, "commit_transaction", delayed)
    async with on_journal(workflows=[workflow]) as service:

        async def save(version):
            async with service.transaction(f"save-{version}") as tx:
                tx.start_workflow(workflow, "report", version, id=f"index-{version}")

        older = asyncio.ensure_future(save(1))
        await is_decided.wait()
        await save(2)
        await service.get_workflow("index-2").result(timeout=30)
        may_continue.set()
        await older
        await service.wait_for("index-1", 30)
    assert log == [2]


provider = durable.Queue("provider", max_running=1)


@durable.step(queue=provider, pivot=True)
async def charge(who):
    log.append(f"charge {who}")
    await until(lambda: "provider responds" in log)


@durable.workflow
async def order(who, charges):
    await reserve(who)
    try:
        await asyncio.gather(*(charge(who) for _ in range(charges))) if charges else await charge(
            who
        )
    except asyncio.CancelledError:
        await durable.receive("leave")
        raise


@pytest.mark.parametrize("charges", [0, 2], ids=["awaited", "gathered"])
@on_one_journal
async def test_a_cancelled_run_never_calls_a_pivot_that_is_still_queued(on_journal, charges):
    async with on_journal(workflows=[order]) as service:
        await service.start_workflow(order, "ann", 0, id="ann")
        await until(lambda: "charge ann" in log)
        run = await service.start_workflow(order, "bob", charges, id="bob")

        async def waiting():
            return sum(queue.waiting for queue in await service.queues())

        await until(waiting)
        assert await run.cancel("the customer left")

        async def is_cleaning_up():
            return "leave" in ((await run.describe()).waits_for or "")

        await until(is_cleaning_up)
        log.append("provider responds")
        await service.get_workflow("ann").result(timeout=30)
    # The next service replays the withdrawal.
    async with on_journal(workflows=[order]) as service:
        await service.send("bob", "leave")
        with pytest.raises(durable.WorkflowCancelled, match="the customer left"):
            await service.get_workflow("bob").result(timeout=30)
    assert "charge bob" not in log


@pytest.mark.parametrize(
    ("errors", "state"),
    [
        ([None, None], "parked"),
        ([httpx.ReadTimeout("slow"), ValueError("HTTP 500")], "parked"),
        ([ConnectionResetError(), ConnectionRefusedError()], "parked"),
        ([httpx.ConnectTimeout("down"), ConnectionRefusedError()], "failed"),
        ([None, Permanent("declined")], "failed"),
    ],
    ids=["its own timeout", "one timeout", "reset", "never sent", "rejected at last"],
)
async def test_a_pivot_that_may_have_succeeded_is_parked(errors, state):
    left = list(errors)

    @durable.step(pivot=True, max_retries=1, timeout_seconds=0.01)
    async def pay():
        if (error := left.pop(0)) is None:
            await asyncio.Future()
        raise error

    @durable.workflow
    async def purchase():
        await reserve("lamp")
        await pay()

    async with memory_service(workflows=[purchase]) as service:
        run = await service.start_workflow(purchase)

        async def has_stopped():
            return await state_of(run) in ("parked", "failed")

        await until(has_stopped)
        assert await state_of(run) == state
        assert len(log) == (1 if state == "parked" else 2)


async def test_a_loop_of_generations_that_never_waits_can_be_cancelled(on_journal):
    @durable.workflow
    async def spin(turn):
        await durable.continue_as_new(turn + 1)

    async with on_journal(workflows=[spin]) as service:
        run = await service.start_workflow(spin, 0)
        assert await run.cancel("enough")
        with pytest.raises(durable.WorkflowCancelled, match="enough"):
            await run.result(timeout=30)


@pytest.mark.parametrize("is_aborted", [False, True])
async def test_a_stopped_run_does_not_retry_a_pivot_that_was_only_refused(is_aborted):
    async def refund():
        log.append("refund")

    @durable.step(pivot=True, compensation=refund)
    async def pay():
        log.append("refused")
        raise durable.RetryAfter(3600)

    @durable.workflow
    async def purchase():
        await reserve("lamp")
        await pay()

    async with memory_service(workflows=[purchase]) as service:
        run = await service.start_workflow(purchase)
        await until(lambda: "refused" in log)
        if is_aborted:
            assert await service.abort_coordination(run.id, "too slow")
        else:
            assert await run.cancel("too slow")
        with pytest.raises(durable.WorkflowCancelled, match="too slow"):
            await run.result(timeout=30)
    assert log == ["lamp", "refused", "undo lamp"]


async def test_a_pivot_that_asks_for_a_retry_after_a_timeout_is_in_doubt():
    @durable.step(pivot=True)
    async def pay():
        log.append("pay")
        if log.count("pay") == 1:
            await until(lambda: "cancelled" in log)
            raise durable.RetryAfter(0) from TimeoutError()

    @durable.workflow
    async def purchase():
        await reserve("lamp")
        await pay()

    async with memory_service(workflows=[purchase]) as service:
        run = await service.start_workflow(purchase)
        await until(lambda: "pay" in log)
        assert await run.cancel("too slow")
        log.append("cancelled")
        await run.result(timeout=30)
    assert log == ["lamp", "pay", "cancelled", "pay"]


@pytest.mark.parametrize("succeeds", [False, True])
async def test_a_queued_pivot_of_a_cancelled_run_depends_on_the_one_that_was_called(succeeds):
    @durable.step(queue=provider, pivot=True, max_retries=1)
    async def pay(card):
        log.append(card)
        await until(lambda: "cancelled" in log)
        if card == "first" and not (succeeds and log.count(card) == 2):
            raise ValueError("try again")

    @durable.workflow
    async def purchase():
        await asyncio.gather(pay("first"), pay("second"))

    async with memory_service(workflows=[purchase]) as service:
        run = await service.start_workflow(purchase)
        await until(lambda: log)
        assert await run.cancel("the customer left")
        log.append("cancelled")
        assert (await service.wait_for(run.id, 30)).success == succeeds
    assert log == ["first", "cancelled", "first", *["second"] * succeeds]


async def test_a_pivot_that_a_shutdown_has_interrupted_is_in_doubt(tmp_path):
    @durable.step(pivot=True, max_retries=1)
    async def pay():
        log.append("pay")
        if log.count("pay") == 1:
            await asyncio.Future()
        raise ConnectionRefusedError

    @durable.workflow
    async def purchase():
        await reserve("lamp")
        await pay()

    journal = str(tmp_path / "journal.db")
    async with CoordinationService({}, journal=journal, workflows=[purchase]) as service:
        await service.start_workflow(purchase, id="order")
        await until(lambda: "pay" in log)
        await service.close(timeout=0.1)
    async with CoordinationService({}, journal=journal, workflows=[purchase]) as service:
        run = service.get_workflow("order")

        async def has_stopped():
            return await state_of(run) in ("parked", "failed")

        await until(has_stopped)
    assert "undo lamp" not in log
