"""With `join=True`, a key has one open run, and no accepted message goes unread."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from datetime import datetime, timezone
from pathlib import Path
from typing import Any

import pytest

import suite
from oracles.joined_messages import play
from unanimity import (
    ConfigError,
    CoordinationService,
    CoordinationType,
    InvalidRequest,
    durable,
    sync,
)
from unanimity._coordination.internals import Internals
from unanimity.sync import durable as sync_durable
from unanimity.testing import memory_service, skip_time
from waiting import PATIENCE, until
from workflow_journals import NewService, on_one_journal, shows
from workflow_journals import on_journal as on_journal

REMOTE = durable.remote("chat")


class Rude(Exception):
    pass


@durable.workflow(key="user", join=True)
async def chat(user: str) -> list[Any]:
    heard = []
    while (text := await durable.receive("says")) != "bye":
        if text == "rude":
            raise Rude
        heard.append(text)
        await durable.publish("heard", text)
    return heard


async def say(
    service: CoordinationService, id: str, *texts: Any, workflow: Any = chat, **options: Any
) -> Any:
    async with service.transaction(**options) as tx:
        tx.start_workflow(workflow, "ann", id=id)
        for number, text in enumerate(texts):
            tx.send(id, "says", text, id=f"{id} {number}")
    assert (await service.wait_for(tx.coordination_id, PATIENCE)).code is None
    return service.get_workflow(id)


async def dropped(service: CoordinationService) -> list[str]:
    return [it.coordination_id for it in await service.stuck() if it.kind == "dropped"]


async def test_handles_and_messages_go_to_the_open_run_of_their_key(on_journal: NewService) -> None:
    values = ["a", (b"\0", "\0"), datetime.now(timezone.utc), "d"]
    async with on_journal(workflows=[chat]) as service:
        first = await say(service, "first", values[0])
        other = await service.start_workflow(chat, "bob")
        for _ in range(2):
            second = await say(service, "second", *values[1:3], workflow=REMOTE)
        third = await service.start_workflow(chat, "ann")
        for run in (third, first):
            assert await run.send("says", "d", id="repeated")
        await say(service, "last", "bye")
        assert [await it.result(PATIENCE) for it in (first, second, third)] == [values] * 3
        assert await third.latest("heard") == "d"
        assert (await third.describe()).joined == "first"
        assert not await third.send("says", "late")

        await say(service, "last", "bye")
        assert await (await say(service, "next", "e", "bye")).result(PATIENCE) == ["e"]
        assert await (await service.start_workflow(REMOTE, "bob")).cancel()
        with pytest.raises(durable.WorkflowCancelled):
            await other.result(PATIENCE)
        assert not await dropped(service)


@pytest.mark.parametrize("workflow", [chat, REMOTE])
async def test_an_unread_message_calls_the_function_again(workflow: Any) -> None:
    async with memory_service(workflows=[chat]) as service:
        run = await say(service, "first", "a", "bye", "b", "bye", "c", "bye", workflow=workflow)
        assert await run.result(PATIENCE) == ["c"]
        assert [it.value async for it in run.follow("heard")] == ["a", "b", "c"]
        assert (await run.describe()).arguments == {"user": "ann"}


@on_one_journal
async def test_a_message_is_read_although_the_idle_time_has_passed_without_a_worker(
    on_journal: NewService,
) -> None:
    @durable.workflow(key="user", join=True, queue=durable.Queue("chats", max_running=1))
    async def idle(user: str) -> Any:
        with suppress(TimeoutError):
            return await durable.receive("says", timeout_seconds=600)

    async with on_journal(workflows=[idle]) as service:
        await shows(await say(service, "first", workflow=idle), "says")
    async with on_journal(workflows=[]) as web:
        # This also puts the sender's clock ahead of the worker's.
        await skip_time(web, 6_000)
        assert await web.send("first", "says", "hello")
    async with on_journal(workflows=[idle]) as service:
        assert await service.get_workflow("first").result(PATIENCE) == "hello"


@on_one_journal
@pytest.mark.parametrize("is_known", [True, pytest.param(False, marks=pytest.mark.long)])
async def test_starts_without_a_worker_keep_their_order(
    on_journal: NewService, is_known: bool
) -> None:
    texts = [*range(suite.sized(gate=6, long=100)), "bye"]
    async with on_journal(workflows=[chat] if is_known else []):
        pass
    async with on_journal(workflows=[]) as web:
        for number, text in enumerate(texts):
            workflow = chat if is_known and number % 2 else REMOTE
            run = await say(web, f"run-{-number}", text, workflow=workflow)
        async with on_journal(workflows=[chat]), on_journal(workflows=[chat]):
            assert await run.result(PATIENCE) == texts[:-1]


@pytest.mark.parametrize("kind", ["TWO_PHASE_COMMIT", "EVENTUAL_CONSISTENCY"])
@pytest.mark.parametrize("workflow", [chat, REMOTE])
async def test_a_run_cannot_finish_between_the_start_and_the_message_of_a_transaction(
    monkeypatch: pytest.MonkeyPatch, workflow: Any, kind: str
) -> None:
    async with memory_service(workflows=[chat]) as service:
        first = await say(service, "first", "a")
        start = service._workflows.start_with_commit

        async def start_and_stall(*arguments: Any) -> None:
            assert await start(*arguments) is None
            await service.wait_for("second", PATIENCE)
            await first.send("says", "bye", id="bye")
            await first.result(PATIENCE)

        monkeypatch.setattr(service._workflows, "start_with_commit", start_and_stall)
        await say(
            service, "second", "b", workflow=workflow, coordination_type=CoordinationType[kind]
        )
        assert await first.result(PATIENCE) == ["a", "b"]
        assert not await dropped(service)


@pytest.mark.parametrize(("topic", "generation"), [("says", 3), ("other", 1)])
async def test_a_function_that_never_reads_its_message_ends(topic: str, generation: int) -> None:
    @durable.workflow(join=True)
    async def deaf(user: str, is_last: bool = False) -> None:
        if not is_last:
            task = asyncio.ensure_future(durable.receive(topic))
            await asyncio.sleep(0)
            task.cancel()
            await durable.continue_as_new(deaf, user, True)

    async with memory_service(workflows=[deaf]) as service:
        run = await say(service, "first", "a", workflow=deaf)
        await run.result(PATIENCE)
        assert (await run.describe()).generation == generation
        assert await dropped(service) == ["first//unread"]


async def test_a_restart_has_the_arguments_of_the_start_and_the_topics_of_all_generations() -> None:
    @durable.workflow(join=True)
    async def pairs(user: str, *items: int) -> None:
        if len(items) < 2:
            await durable.continue_as_new(pairs, user, *items, await durable.receive("says"))
        await durable.publish("pairs", items)

    async with memory_service(workflows=[pairs]) as service:
        run = await say(service, "first", *range(6), workflow=pairs)
        assert [it.value async for it in run.follow("pairs")] == [(0, 1), (2, 3), (4, 5)]


async def test_a_timeout_of_zero_reads_the_messages_that_are_waiting() -> None:
    @durable.workflow(join=True)
    async def drain(user: str) -> list[int]:
        items = []
        with suppress(TimeoutError):
            while True:
                items.append(await durable.receive("says", timeout_seconds=0))
        return items

    async with memory_service(workflows=[drain]) as service:
        assert await (await say(service, "first", 1, 2, workflow=drain)).result(PATIENCE) == [1, 2]


@on_one_journal
async def test_a_remote_handle_cancels_the_open_run_and_no_start_joins_its_cleanup(
    on_journal: NewService,
) -> None:
    @durable.workflow(name="chat", key="user", join=True)
    async def tidy(user: str) -> Any:
        try:
            return await durable.receive("says")
        except asyncio.CancelledError:
            await durable.receive("cleaned")
            raise

    async with on_journal(workflows=[tidy]), on_journal(workflows=[]) as web:
        first = await say(web, "first", workflow=REMOTE)
        await shows(first, "says")
        assert await (await web.start_workflow(REMOTE, "ann")).cancel()
        await shows(first, "cleaned")
        run = await say(web, "next", "a", workflow=REMOTE)
        await shows(run, "previous run of its key")
        await first.send("cleaned")
        assert await run.result(PATIENCE) == "a"


@on_one_journal
async def test_no_run_joins_a_start_whose_arguments_do_not_fit(on_journal: NewService) -> None:
    async with on_journal(workflows=[chat]) as service:
        malformed = await service.start_workflow(REMOTE, "ann", unknown=1)
        await shows(malformed, "parked")
        run = await say(service, "next", "a", "bye", workflow=REMOTE)
        await shows(run, "previous run of its key")
        await malformed.cancel()
        assert await run.result(PATIENCE) == ["a"]


async def test_a_failed_run_reports_its_messages_and_its_rerun_waits_for_the_key() -> None:
    async with memory_service(workflows=[chat]) as service:
        failed = await say(service, "failed", "rude", "unread")
        with pytest.raises(Rude):
            await failed.result(PATIENCE)
        assert await dropped(service) == ["failed//unread"]
        await say(service, "open", "a")
        rerun = await failed.rerun()
        await shows(rerun, "previous run of its key")
        assert await (await say(service, "last", "bye")).result(PATIENCE) == ["a"]
        with pytest.raises(Rude):
            await rerun.result(PATIENCE)


async def test_no_run_joins_one_that_is_being_compensated() -> None:
    is_undoing = asyncio.Event()
    may_end = asyncio.Event()

    async def release() -> None:
        is_undoing.set()
        await may_end.wait()

    @durable.step(compensation=release)
    async def reserve() -> None: ...

    @durable.workflow(key="user", join=True)
    async def booking(user: str) -> list[Any]:
        await reserve()
        return await chat.function(user)

    async with memory_service(workflows=[booking]) as service:
        await say(service, "failed", "rude", workflow=booking)
        await is_undoing.wait()
        run = await say(service, "next", "a", "bye", workflow=durable.remote("booking"))
        await shows(run, "previous run of its key")
        may_end.set()
        assert await run.result(PATIENCE) == ["a"]


@on_one_journal
async def test_an_erasure_removes_the_messages_in_joined_runs(
    on_journal: NewService, tmp_path: Path
) -> None:
    async with on_journal(workflows=[chat]) as service:
        for id, text in enumerate(["a secret", "another secret", "bye"]):
            run = await say(service, f"run-{id}", text)
        await run.result(PATIENCE)
        assert (await service.erase("ann", {})).is_complete
    assert not [it for it in tmp_path.rglob("*") if it.is_file() and b"secret" in it.read_bytes()]


def test_the_blocking_api_joins() -> None:
    @sync_durable.workflow(key="user", join=True)
    def pair(user: str) -> list[int]:
        return [sync_durable.receive("says") for _ in range(2)]

    with sync.CoordinationService({}, journal="memory:", workflows=[pair]) as service:
        first = service.start_workflow(pair, "ann")
        with service.transaction() as tx:
            tx.start_workflow(pair, "ann", id="second")
            tx.send("second", "says", 0)
        assert service.start_workflow(pair, "ann").send("says", 1)
        assert first.result(PATIENCE) == [0, 1]


@pytest.mark.parametrize("options", [{"replace": True}, {"debounce_seconds": 1}, {"join": "user"}])
def test_conflicting_options_fail_at_the_definition(options: dict[str, Any]) -> None:
    with pytest.raises(ConfigError, match=r"join of chat\(\)"):
        durable.workflow(**{"join": True, **options})(chat.function)


@on_one_journal
async def test_delays_and_children_are_rejected(on_journal: NewService) -> None:
    @durable.workflow
    async def parent() -> None:
        await chat("ann")

    with pytest.raises(InvalidRequest, match="or join"):
        chat.options(start_at=datetime.now(timezone.utc))
    async with on_journal(workflows=[chat, parent]) as service:
        await shows(await service.start_workflow(parent), "cannot be a child")


@pytest.mark.parametrize(
    ("on_journal", "is_large"),
    [
        ("file", False),
        *(pytest.param(it, True, marks=pytest.mark.long) for it in ("file", "postgres")),
    ],
    indirect=["on_journal"],
)
async def test_each_message_is_read_once_or_reported_while_processes_are_killed(
    on_journal: Any, tmp_path: Path, is_large: bool
) -> None:
    messages = suite.sized(gate=600, long=20_000) if is_large else 48
    size = {"messages": messages, "keys": max(3, messages // 100), "kills": 10 if is_large else 1}
    counts = await play(tmp_path, on_journal.keywords["journal"], seed=suite.seed(), **size)
    print(counts)
    assert counts["runs"] < counts["read"]


@pytest.mark.long
async def test_the_check_detects_a_function_that_is_not_called_again(tmp_path: Path) -> None:
    size = {"messages": 480, "keys": 20, "kills": 1}
    with pytest.raises(AssertionError, match="never read"):
        await play(
            tmp_path, str(tmp_path / "j.db"), seed=suite.seed(), worker="faulty-worker", **size
        )


async def test_a_run_that_is_cancelled_after_its_return_does_not_complete_with_unread_messages(
    tmp_path: Path,
) -> None:
    journal = tmp_path / "journal.db"

    @durable.workflow(key="user", join=True)
    async def idle(user: str) -> None:
        with suppress(TimeoutError):
            while True:
                await durable.receive("says", timeout_seconds=3600)

    async with CoordinationService({}, journal=journal, workflows=[idle]) as worker:
        await shows(await worker.start_workflow(idle, "ann", id="r"), "says")
    async with CoordinationService({}, journal=journal, workflows=[chat]) as web:
        await skip_time(web, 7200)
        assert await web.send("r", "says", "late")
        assert await web.get_workflow("r").cancel()
    # The next worker finds the timeout, the message and the cancellation together.
    async with CoordinationService({}, journal=journal, workflows=[idle]) as worker:
        with pytest.raises(durable.WorkflowCancelled):
            await worker.get_workflow("r").result(PATIENCE)
        assert await dropped(worker) == []


async def test_a_start_succeeds_if_its_run_is_removed_before_it_returns(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with memory_service(workflows=[chat]) as service:
        keep_place = service._workflows._keep_place

        async def is_removed() -> bool:
            await Internals(service).remove_finished(0)
            return await service.describe("first") is None

        async def finish_first(request: Any) -> None:
            await service.send("first", "says", "bye")
            await until(is_removed)
            await keep_place(request)

        monkeypatch.setattr(service._workflows, "_keep_place", finish_first)
        await service.start_workflow(chat, "ann", id="first")
        assert await service.describe("first") is None


async def test_no_topic_overtakes_the_backlog_of_a_later_generation(tmp_path: Path) -> None:
    @durable.workflow(key="user", join=True)
    async def collect(user: str, generation: int = 0) -> list[int]:
        async def read() -> None:
            while True:
                items.append(await durable.receive("item"))

        if not generation:
            await durable.continue_as_new(collect, user, 1)
        items: list[int] = []
        reading = asyncio.create_task(read())
        await durable.receive("close")
        reading.cancel()
        return items

    journal = tmp_path / "journal.db"
    async with CoordinationService({}, journal=journal, workflows=[collect]) as service:
        await shows(await service.start_workflow(collect, "ann", id="run"), "close")
    async with CoordinationService({}, journal=journal, workflows=[]) as service:
        for item in range(40):
            await service.send("run", "item", item)
        await service.send("run", "close")
    async with CoordinationService({}, journal=journal, workflows=[collect]) as service:
        assert await service.get_workflow("run").result(PATIENCE) == list(range(40))
