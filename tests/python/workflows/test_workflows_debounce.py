"""Later starts of a key join or replace earlier ones."""

import asyncio
from datetime import datetime, timedelta, timezone
from unittest.mock import Mock

import pytest

from unanimity import durable
from unanimity._workflows.declarations.transaction_operations import Inbox
from unanimity.testing import memory_service, skip_time
from user_code.workflow_log import empty_log as empty_log
from user_code.workflow_log import log, note, reserve
from waiting import PATIENCE, until
from workflow_journals import next_due, on_one_journal
from workflow_journals import on_journal as on_journal
from workflow_journals import quick_suspension as quick_suspension
from workflow_journals import short_backoff as short_backoff


@durable.workflow(key="user", debounce_seconds=3000, debounce_max_seconds=9000)
async def summarize(user, turn, messages=0):
    await note((user, turn))
    await durable.publish("turn", turn)
    return [turn] + [await durable.receive("says") for _ in range(messages)]


@durable.step(pivot=True)
async def go_live():
    pass


@durable.workflow(key="source", replace=True)
async def index(source, version, is_final=False):
    await reserve(version)
    if is_final:
        await go_live()
    await durable.sleep(3600)
    await note(f"done {version}")


async def test_the_readers_of_a_burst_share_one_walk_along_it(monkeypatch):
    async with memory_service(workflows=[summarize]) as service:
        runs = [await service.start_workflow(summarize, "ann", turn) for turn in range(40)]
        await skip_time(service, 3000)
        await runs[-1].result()
        reads = [Mock(wraps=service._workflows.call), Mock(wraps=service._describe)]
        monkeypatch.setattr(service._workflows, "call", reads[0])
        monkeypatch.setattr(service, "_describe", reads[1])
        assert set(await asyncio.gather(*(it.latest("turn") for it in runs))) == {39}
        assert sum(it.call_count for it in reads) <= 8 * len(runs)


async def test_every_id_leads_to_the_run_with_the_newest_arguments(on_journal, quick_suspension):
    async with on_journal(workflows=[summarize]) as service:
        for turn in range(3):
            await service.start_workflow(summarize, "ann", turn, 3, id=f"turn-{turn}")
            assert await service.send(f"turn-{turn % 2}", "says", f"word {turn}")
        await service.start_workflow(summarize, "bob", 7)
    async with on_journal(workflows=[summarize]) as service:
        await skip_time(service, 3000)
        for turn in range(3):
            run = await service.start_workflow(summarize, "ann", turn, 3, id=f"turn-{turn}")
            assert await run.result() == [2, "word 0", "word 1", "word 2"]
            assert (
                [it.value async for it in run.follow("turn")] == [await run.latest("turn")] == [2]
            )
        assert [it.id async for it in service.list_workflows(state="joined")] == [
            "turn-1",
            "turn-0",
        ]
    assert sorted(log) == [("ann", 2), ("bob", 7)]


async def test_endless_starts_fire_at_the_maximum():
    async with memory_service(workflows=[summarize]) as service:
        for turn in range(11):
            await service.start_workflow(summarize, "ann", turn)
            await skip_time(service, 2000)
    assert log == [("ann", 4), ("ann", 9)]


async def test_a_start_during_a_run_waits_for_its_end():
    async with memory_service(workflows=[summarize]) as service:
        first = await service.start_workflow(summarize, "ann", 0, 1)
        for turn in (1, 2):
            await skip_time(service, 20_000)
            last = await service.start_workflow(summarize, "ann", turn)
        assert log == [("ann", 0)]
        await first.send("says")
        assert await last.result() == [2]
    assert log == [("ann", 0), ("ann", 2)]


async def test_a_cancellation_reaches_the_joined_run_but_not_a_later_start():
    async with memory_service(workflows=[summarize]) as service:
        runs = [await service.start_workflow(summarize, "ann", turn) for turn in (0, 1)]
        await next_due(service)
        assert await runs[0].cancel("no need")
        await service.start_workflow(summarize, "ann", 2)
        await skip_time(service, 3000)
        for run in runs:
            with pytest.raises(durable.WorkflowCancelled, match="no need"):
                await run.result()
    assert log == [("ann", 2)]


@on_one_journal
async def test_a_replaced_run_is_undone_first_or_completes(on_journal):
    @durable.workflow
    async def parent():
        try:
            await index("a", 1)
        except durable.WorkflowCancelled as error:
            return str(error)

    async with on_journal(workflows=[index, parent]) as service:
        run = await service.start_workflow(parent)
        await next_due(service)
        for version in (2, 3, 4):
            await service.start_workflow(index, "a", version, True, id=f"v{version}")
            await next_due(service)
        await skip_time(service, 8000)
        assert "replaced by the run 'v2'" in await run.result()
    assert log == [1, "undo 1", 2, "done 2", 4, "done 4"]


async def test_a_later_start_replaces_a_run_with_a_later_start_time():
    async with memory_service(workflows=[index]) as service:
        for version, days in ((1, 3), (2, 1)):
            at = datetime.now(timezone.utc) + timedelta(days=days)
            await service.start_workflow(index.options(start_at=at), "a", version)
        await skip_time(service, 3600)
        assert log == []
        await skip_time(service, 4 * 86_400)
    assert log == [2, "done 2"]


async def test_a_loop_with_a_pivot_is_replaced_at_its_next_generation():
    @durable.workflow(replace=True)
    async def subscription(plan):
        await go_live()
        await reserve(plan)
        await durable.sleep(3600)
        await durable.continue_as_new(subscription, plan)

    async with memory_service(workflows=[subscription]) as service:
        for plan in ("old", "new"):
            await service.start_workflow(subscription, plan, id=plan)
            await skip_time(service, 4000)
        assert log == ["old", "old", "new"]
        with pytest.raises(durable.WorkflowCancelled, match="replaced"):
            await service.get_workflow("old").result()


@durable.workflow(key="source", replace=True)
async def store(source, version):
    if version == 1 and not log:
        raise ValueError("an outage")
    await note(version)


@durable.workflow
async def upload(source, version):
    await store(source, version)


@pytest.mark.parametrize("how", ["child", "one transaction"])
async def test_the_rerun_of_an_older_start_does_not_replace_a_newer_one(how):
    async with memory_service(workflows=[store, upload]) as service:
        if how == "child":
            with pytest.raises(ValueError, match="an outage"):
                await (await service.start_workflow(upload, "doc", 1, id="1")).result()
            await service.start_workflow(upload, "doc", 2, id="2")
        else:
            async with service.transaction() as tx:
                for version in (1, 2):
                    tx.start_workflow(store, "doc", version, id=str(version))
        await service.get_workflow("2").result()
        with pytest.raises(durable.WorkflowCancelled):
            await (await service.get_workflow("1").rerun()).result()
    assert log == [2]


async def test_a_remote_start_has_the_time_of_its_transactions_decision(monkeypatch):
    apply, may_apply = Inbox.commit_transaction, asyncio.Event()

    async def late(self, id):
        await note("decided")
        await may_apply.wait()
        return await apply(self, id)

    async def start_first():
        async with service.transaction() as tx:
            tx.on("cache").put("doc", 1)
            tx.start_workflow(durable.remote("store"), "doc", 1, id="1")

    monkeypatch.setattr(Inbox, "commit_transaction", late)
    async with memory_service(["cache"], workflows=[store]) as service:
        first = asyncio.create_task(start_first())
        await until(lambda: log)
        await (await service.start_workflow(store, "doc", 2)).result()
        may_apply.set()
        await first
        with pytest.raises(durable.WorkflowCancelled):
            await service.get_workflow("1").result()
    assert log == ["decided", 2]


@durable.workflow(key="user", debounce_seconds=0.01)
async def reply(user, turn):
    await note(turn)


@pytest.mark.parametrize("on_journal", ["file", "postgres"], indirect=True)
async def test_a_message_is_listed_if_the_newer_run_has_finished(on_journal, monkeypatch):
    apply, may_apply = Inbox.commit_transaction, asyncio.Event()

    async def late(self, id):
        await note("decided")
        await may_apply.wait()
        return await apply(self, id)

    async def start_first():
        async with sender.transaction() as tx:
            tx.start_workflow(durable.remote("reply"), "ann", 1, id="1")

    monkeypatch.setattr(Inbox, "commit_transaction", late)
    async with on_journal(workflows=[]) as sender:
        first = asyncio.create_task(start_first())
        await until(lambda: log)
        async with on_journal(workflows=[reply]) as worker:
            await (await worker.start_workflow(reply, "ann", 2)).result()
        may_apply.set()
        await first
        assert await sender.send("1", "says", "hello")
    async with on_journal(workflows=[reply]) as worker:
        await worker.wait_for("1", PATIENCE)
        (dropped,) = [it for it in await worker.stuck() if it.kind == "dropped"]
    assert log == ["decided", 2]
    assert "'says'" in str(dropped)


async def test_a_rerun_keeps_a_start_time_that_has_not_come():
    async with memory_service(workflows=[upload, store]) as service:
        later = upload.options(start_at=datetime.now(timezone.utc) + timedelta(days=5))
        run = await service.start_workflow(later, "doc", 2)
        await run.cancel()
        with pytest.raises(durable.WorkflowCancelled):
            await run.result()
        rerun = await run.rerun()
        await skip_time(service, 4 * 86_400)
        assert log == []
        await skip_time(service, 2 * 86_400)
        await rerun.result()
