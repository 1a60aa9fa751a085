"""A joining start's message belongs to that start, whatever becomes of the key's open run."""

from __future__ import annotations

import asyncio
import tracemalloc
from datetime import datetime, timedelta, timezone
from pathlib import Path
from typing import Any

import pytest

from unanimity import CoordinationService, durable
from unanimity._workflows.declarations.streams import has_host
from unanimity._workflows.worker import service_workflows
from unanimity.testing import memory_service, skip_time
from waiting import PATIENCE, until
from workflow_journals import NewService, on_one_journal, shows, until_suspended
from workflow_journals import on_journal as on_journal
from workflow_journals import quick_suspension as quick_suspension


class Rude(Exception):
    pass


@durable.workflow(key="user", join=True, timeout_seconds=600)
async def chat(user: str, start: str) -> list[Any]:
    heard = [start]
    try:
        while (text := await durable.receive("says")) != "bye":
            if text == "think":
                await durable.publish("state", "thinking")
                if await durable.receive("verdict") == "rude":
                    raise Rude
            heard.append(text)
    except asyncio.CancelledError:
        if start == "tidy":
            await durable.receive("cleaned")
        raise
    return heard


async def say(service: CoordinationService, id: str, *texts: Any, workflow: Any = chat) -> Any:
    async with service.transaction() as tx:
        tx.start_workflow(workflow, "ann", id, id=id)
        for number, text in enumerate(texts):
            tx.send(id, "says", text, id=f"{id} {number}")
    assert (await service.wait_for(tx.coordination_id, PATIENCE)).code is None
    return service.get_workflow(id)


async def until_it_has(run: Any, id: str) -> None:
    async def has_it() -> bool:
        return any(it.id == id for it in (await run.describe()).messages)

    await until(has_it, id)


async def until_it_has_or_refuses(service: CoordinationService, run_id: str, id: str) -> None:
    """Wait for a cancelled run. A process without its code may keep others from joining it."""

    async def is_settled() -> bool:
        records = await service._workflows.internals.run_records(run_id)
        return f'"id":"{id}"' in records or '"stage":"paused"' in records

    await until(is_settled, id)


async def busy(service: CoordinationService, *ids: str) -> list[Any]:
    """Start a run that reads nothing for now, and these starts, whose messages it has."""
    runs = [await say(service, "first", "think")]
    await shows(runs[0], "verdict")
    for id in ids:
        runs.append(await say(service, id, id))
        await until_it_has(runs[0], f"{id} 0")
    return runs


async def dropped(service: CoordinationService) -> list[str]:
    return [it.coordination_id for it in await service.stuck() if it.kind == "dropped"]


async def test_the_start_of_an_unread_message_follows_a_failed_run(on_journal: NewService) -> None:
    async with on_journal(workflows=[chat]) as service:
        first, *others = await busy(service, "a", "b", "bye")
        assert await others[1].latest("state") == "thinking"
        await first.send("verdict", "rude")
        assert [await it.result(PATIENCE) for it in others] == [["a", "a", "b"]] * 3
        assert [(await it.describe()).joined for it in others] == [None, "a", "a"]
        with pytest.raises(Rude):
            await first.result(PATIENCE)
        assert not await dropped(service)


@on_one_journal
@pytest.mark.usefixtures("quick_suspension")
async def test_suspended_starts_keep_their_messages_across_a_restart(
    on_journal: NewService,
) -> None:
    async with on_journal(workflows=[chat]) as service:
        await busy(service, "a", "bye")
        await until_suspended(service, "a", "bye", "unanimity.queue/unanimity.keys chat")
    async with on_journal(workflows=[chat]) as service:
        await service.send("first", "verdict", "rude")
        assert await service.get_workflow("bye").result(PATIENCE) == ["a", "a"]


async def test_a_start_ends_as_joined_once_its_message_is_read() -> None:
    async with memory_service(workflows=[chat]) as service:
        first, second = await busy(service, "a")
        assert await second.send("says", "plain")
        third = await say(service, "b", "b")
        await first.send("verdict", "fine")
        for run in (second, third):
            await service.wait_for(run.id, PATIENCE)
            assert (await run.describe()).joined == "first"
        await first.send("says", "bye")
        assert await second.result(PATIENCE) == ["first", "think", "a", "plain", "b"]


async def test_sends_to_open_starts_keep_their_order_from_any_process(
    on_journal: NewService,
) -> None:
    async with on_journal(workflows=[chat]) as worker:
        # The last start joins only when the others have finished joining.
        await busy(worker, "a", "b", "c")
    # No worker is alive, so that the order cannot come from prompt forwarding.
    async with on_journal(workflows=[]) as sender:
        for number in range(10):
            assert await sender.send("ba"[number % 2], "says", number)
        assert await sender.send("a", "says", "bye")
    async with on_journal(workflows=[chat]) as worker:
        await worker.send("first", "verdict", "fine")
        heard = await worker.get_workflow("first").result(PATIENCE)
    assert heard == ["first", "think", "a", "b", "c", *range(10)]


async def test_sends_and_later_starts_do_not_overtake_messages_that_a_start_has_not_forwarded(
    on_journal, monkeypatch
):
    async def has_no_host_yet(workflows, run_id):
        return False

    async with on_journal(workflows=[chat]) as worker:
        await busy(worker, "a", "b")
    async with on_journal(workflows=[]) as sender:
        assert await sender.send("a", "says", 0)
        with monkeypatch.context() as patch:
            patch.setattr(service_workflows, "has_host", has_no_host_yet)
            assert await sender.send("a", "says", 1)
        for number in (2, 3):
            assert await sender.send("a", "says", number)
        assert await sender.send("first", "says", 4)
        await say(sender, "c", 5)
    async with on_journal(workflows=[chat]) as worker:
        await worker.send("first", "verdict", "fine")
        for start in ("a", "c"):
            await worker.wait_for(start, PATIENCE)
        await worker.send("first", "says", "bye")
        heard = await worker.get_workflow("first").result(PATIENCE)
    assert heard == ["first", "think", "a", "b", *range(6)]


@durable.workflow
async def review(document: str) -> str:
    return await durable.receive("verdict")


@on_one_journal
@pytest.mark.parametrize("is_queued", [False, True])
async def test_a_send_does_not_read_the_arguments_of_its_run(
    on_journal: NewService, is_queued: bool
) -> None:
    document = "x" * 2_000_000
    async with on_journal(workflows=[review]) as worker:
        start_at = datetime.now(timezone.utc) + timedelta(days=1) if is_queued else None
        run = await worker.start_workflow(review.options(start_at=start_at), document)
        if not is_queued:
            await shows(run, "verdict")
    async with on_journal(workflows=[chat]) as sender:
        await sender.send(run.id, "note", 0)
        tracemalloc.start()
        try:
            assert await sender.send(run.id, "note", 1)
            _, peak = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
    assert peak < len(document) / 2


@pytest.mark.parametrize("on_journal", ["file", "postgres"], indirect=True)
async def test_a_send_looks_for_a_host_only_if_its_run_has_one(
    on_journal: NewService, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked: list[str] = []

    async def noting(workflows: Any, run_id: str) -> bool:
        asked.append(run_id)
        return await has_host(workflows, run_id)

    async with on_journal(workflows=[chat]) as worker:
        await busy(worker, "a", "b")
    monkeypatch.setattr(service_workflows, "has_host", noting)
    async with on_journal(workflows=[]) as sender:
        for run_id in ("first", "a", "first"):
            assert await sender.send(run_id, "says", "hello")
    assert asked == ["a"]


@pytest.mark.parametrize("joins_again", [False, True])
async def test_a_repeated_message_for_an_open_start_is_read_once(
    joins_again: bool, on_journal: NewService
) -> None:
    async with on_journal(workflows=[chat]) as service:
        first, *others = await busy(service, *(["think", "a"] if joins_again else ["think"]))
        assert await others[-1].send("verdict", "rude", id="once")
        with pytest.raises(Rude):
            await first.result(PATIENCE)
        await shows(others[0], "verdict")
        if joins_again:
            await until_it_has(others[0], "a 0")
        assert await others[-1].send("verdict", "rude", id="once")
        await others[-1].send("verdict", "fine")
        if joins_again:
            await service.wait_for("a", PATIENCE)
        assert await others[-1].send("verdict", "rude", id="once")
        for topic, text in ("says", "think"), ("verdict", "fine"), ("says", "bye"):
            await others[-1].send(topic, text)
        heard = ["think", "think", *["a"] * joins_again, "think"]
        assert await others[-1].result(PATIENCE) == heard
        assert not await others[-1].send("verdict", "rude", id="once")


async def test_a_plain_message_stays_listed_and_a_rerun_gets_no_returned_one() -> None:
    async with memory_service(workflows=[chat]) as service:
        first, second = await busy(service, "bye")
        await first.send("says", "plain", id="plain")
        await first.send("verdict", "rude")
        assert await second.result(PATIENCE) == ["bye"]
        await service.wait_for("first", PATIENCE)
        assert (await first.describe()).unread == {"says": 1}
        rerun = await first.rerun()
        await service.wait_for(rerun.id, PATIENCE)
        ids = {it.id for it in (await rerun.describe()).messages}
        assert "plain" in ids
        assert "bye 0" not in ids


async def test_a_run_that_times_out_leaves_the_full_time_to_the_next() -> None:
    async with memory_service(workflows=[chat]) as service:
        first, second = await busy(service, "a")
        await skip_time(service, 601)
        with pytest.raises(durable.WorkflowTimedOut):
            await first.result(PATIENCE)
        await shows(second, "says")
        await skip_time(service, 500)
        await second.send("says", "bye")
        assert await second.result(PATIENCE) == ["a", "a"]


@on_one_journal
@pytest.mark.parametrize("is_remote", [False, True])
async def test_the_timeout_of_a_start_with_a_message_waits_for_a_worker(
    on_journal: NewService, is_remote: bool
) -> None:
    called = durable.remote("chat").options(timeout_seconds=600) if is_remote else chat
    async with on_journal(workflows=[chat]):
        pass
    async with on_journal(workflows=[]) as web:
        first = await say(web, "a", "a", workflow=called)
        await say(web, "b", "b", workflow=called)
        if not is_remote:
            # Only a run that has the key is lent messages.
            await until_it_has(first, "b 0")
        await until_suspended(web, "a")
        # This is the time at which a process without the code would cancel the run.
        assert (await web._describe("a"))._run["deadline"] is None
        outage_end = datetime.now(timezone.utc)
        async with on_journal(workflows=[chat]):
            await shows(first, "says")
            assert (await first.describe()).deadline >= outage_end + timedelta(seconds=600)
            last = await say(web, "bye", "bye", workflow=called)
            assert await last.result(PATIENCE) == ["a", "a", "b"]


@pytest.mark.parametrize("continues", [False, True])
async def test_a_restart_has_the_full_time_but_a_continuation_does_not(continues: bool) -> None:
    @durable.workflow(key="user", join=True, timeout_seconds=600)
    async def sync(user: str, start: str) -> Any:
        text = await durable.receive("says")
        await durable.sleep(400)
        if continues:
            await durable.continue_as_new(sync, user, start)
        return text

    async with memory_service(workflows=[sync]) as service:
        run = await say(service, "first", 1, 2, 3, workflow=sync)
        await skip_time(service, 1_300)
        if continues:
            with pytest.raises(durable.WorkflowTimedOut):
                await run.result(PATIENCE)
        else:
            assert await run.result(PATIENCE) == 3


@pytest.mark.parametrize("through", [0, 1])
async def test_messages_before_a_cancellation_stay_listed(through: int) -> None:
    async with memory_service(workflows=[chat]) as service:
        runs = await busy(service, "a")
        assert await runs[through].cancel()
        later = await say(service, "bye", "bye")
        for run in runs:
            with pytest.raises(durable.WorkflowCancelled):
                await run.result(PATIENCE)
        assert await later.result(PATIENCE) == ["bye"]
        assert await dropped(service) == ["first//unread"]


@on_one_journal
async def test_a_start_after_a_cancellation_that_no_worker_has_seen_begins_a_run(
    on_journal: NewService,
) -> None:
    async with on_journal(workflows=[chat]) as service:
        await shows(await say(service, "tidy"), "says")
    async with on_journal(workflows=[]) as web:
        first = web.get_workflow("tidy")
        assert await first.cancel()
        second = await say(web, "a", "a", "bye")
        await until_it_has_or_refuses(web, "tidy", "a 1")
        async with on_journal(workflows=[chat]):
            await first.send("cleaned")
            assert await second.result(PATIENCE) == ["a", "a"]
        assert not await dropped(web)


async def test_a_backlog_is_read_in_order_without_being_copied(on_journal: NewService) -> None:
    @durable.workflow(key="user", join=True)
    async def one(user: str, start: str) -> None:
        await durable.publish("read", text := await durable.receive("says"))
        if text in ("think", 5):
            await durable.receive("verdict")

    async with on_journal(workflows=[one]) as service:
        run = await say(service, "first", "think", workflow=one)
        await shows(run, "verdict")
        await say(service, "many", *range(50), workflow=one)
        await until_it_has(run, "many 49")
        await run.send("verdict")

        async def is_halfway() -> bool:
            return await run.latest("read") == 5

        await until(is_halfway)
        records = await service._workflows.internals.run_records("first")
        assert '"imported"' not in records
        assert records.count('"delivered"') < 20
    async with on_journal(workflows=[one]) as service:
        run = service.get_workflow("first")
        await run.send("verdict")
        assert [it.value async for it in run.follow("read")] == ["think", *range(50)]
        await service.get_workflow("many").result(PATIENCE)
        assert not await dropped(service)


async def test_an_erasure_reports_the_run_that_has_returned_a_message(
    on_journal: NewService, tmp_path: Path
) -> None:
    async with on_journal(workflows=[chat]) as service:
        (first,) = await busy(service)
        labelled = chat.options(labels={"subject": "robert"})
        second = await say(service, "second", "a secret", "bye", workflow=labelled)
        await until_it_has(first, "second 1")
        await first.send("verdict", "rude")
        await second.result(PATIENCE)
        assert (await service.erase("robert", {})).locations == ["journal/first"]
        assert (await service.erase("robert", {}, confirmed=["journal/first"])).journal
    # A node keeps erased records in its log until that is truncated.
    log = tmp_path / "node" / "log"
    files = [it for it in tmp_path.rglob("*") if it.is_file() and it.parent != log]
    assert not [it for it in files if b"secret" in it.read_bytes()]


@pytest.mark.parametrize(("verdict", "later"), [("fine", [2]), ("rude", [1])])
async def test_an_open_start_follows_the_run_that_has_its_message(
    verdict: str, later: list[int]
) -> None:
    async with memory_service(workflows=[chat]) as service:
        (first,) = await busy(service)
        second = await say(service, "a", "think")
        items = second.follow("state")
        assert (await asyncio.wait_for(anext(items), PATIENCE)).position == 1
        await first.send("verdict", verdict)
        assert [(await asyncio.wait_for(anext(items), PATIENCE)).position] == later
        await second.send("verdict", "fine")
        await second.send("says", "bye")
        assert [it async for it in items] == []


@on_one_journal
async def test_an_open_start_does_not_follow_a_cancelled_run(on_journal: NewService) -> None:
    async with on_journal(workflows=[chat]) as service:
        first = await say(service, "tidy", "think")
        await shows(first, "verdict")
    async with on_journal(workflows=[]) as web:
        assert await web.get_workflow("tidy").cancel()
        second = await say(web, "a", "bye")
        await until_it_has_or_refuses(web, "tidy", "a 0")
        item = asyncio.ensure_future(anext(second.follow("state"), None))
        async with on_journal(workflows=[chat]):
            await web.send("tidy", "cleaned")
            assert await asyncio.wait_for(item, PATIENCE) is None
