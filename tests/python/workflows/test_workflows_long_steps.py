"""Heartbeats, checkpoints, `durable.info()`, and the options of one call."""

from __future__ import annotations

import asyncio
import gc
import logging
import signal
import sys
import threading
import time
import weakref
from contextlib import suppress
from datetime import date
from pathlib import Path
from typing import Any

import pytest

import forked
from operating.console_client import Outline, console
from unanimity import ConfigError, InvalidUse, durable
from unanimity._runtime import attempt
from unanimity._workflows.replay.context_variables import CURRENT_TASK
from unanimity.testing import memory_service, skip_time
from waiting import PATIENCE, until
from workflow_journals import NewService, on_one_journal, shows, variants
from workflow_journals import on_journal as on_journal
from workflow_journals import short_backoff as short_backoff

STYLES = pytest.mark.parametrize("style", ["sync", "thread"])


def workflow_of(function: Any, style: str = "sync", **options: Any) -> Any:
    """Return a workflow with one step, which may pass the function to a thread."""

    async def in_thread() -> Any:
        return await asyncio.to_thread(function)

    step = durable.step(name="work", **options)(in_thread if style == "thread" else function)

    @durable.workflow
    async def job() -> Any:
        return await step()

    return job


async def result_of(workflow: Any) -> Any:
    async with memory_service(workflows=[workflow]) as service:
        return await (await service.start_workflow(workflow)).result(PATIENCE)


@pytest.mark.parametrize(
    "on_journal", ["file", pytest.param("postgres", marks=pytest.mark.long)], indirect=True
)
def test_an_export_survives_two_deployments_and_a_kill(on_journal: Any) -> None:
    def pages(ending: str, last: int) -> list[int]:
        arguments = [on_journal.keywords["journal"], ending, str(last)]
        command = [sys.executable, "-m", "user_code.long_export", *arguments]
        done = forked.run(command, capture_output=True, text=True, timeout=2 * PATIENCE)
        assert done.returncode == (-signal.SIGKILL if ending == "kill" else 0), done.stderr
        return list(map(int, done.stdout.split()))

    assert pages("close", 249) == list(range(250))
    assert pages("close", 499) == list(range(250, 500))
    assert pages("kill", 749) == list(range(500, 750))
    assert pages("finish", -1) == list(range(730, 1_000))


@variants("style", "sync", "thread")
async def test_a_retry_has_the_checkpoint_and_a_rerun_has_none(
    on_journal: NewService, style: str
) -> None:
    seen = []

    def work() -> None:
        seen.append((durable.info().attempt, durable.info().checkpoint))
        for day in range(1, 29):
            cursor = {"day": date(2030, len(seen), day), "password": "hunter2-hunter2"}
            durable.heartbeat(cursor)
            cursor.clear()
        durable.heartbeat()
        raise ValueError("broken")

    job = workflow_of(work, style, max_retries=1)
    async with on_journal(workflows=[job]) as service:
        run = await service.start_workflow(job)
        await service.wait_for(run.id)
        found = await run.describe()
        assert not found.streams and "2030-02-28" in str(found) and "hunter2" not in str(found)
        assert len([it async for it in run.follow("unanimity.checkpoints")]) < 10
        await service.wait_for((await run.rerun()).id)
    days = [(number, cursor and cursor["day"]) for number, cursor in seen]
    assert days == [(1, None), (2, date(2030, 1, 28)), (1, None), (2, date(2030, 3, 28))]


@on_one_journal
async def test_the_console_shows_the_deadline_and_the_checkpoint(on_journal: Any) -> None:
    def work() -> None:
        durable.heartbeat("<img src=page-7>")
        raise ValueError("broken")

    def read_page() -> Outline:
        with console(Path(on_journal.keywords["journal"])) as ask:
            return Outline(ask("/run", id="job"))

    job = workflow_of(work, max_retries=0)
    async with on_journal(workflows=[job]) as service:
        await service.start_workflow(job.options(timeout_seconds=3_600), id="job")
        await service.wait_for("job")
    page = await asyncio.to_thread(read_page)
    assert "deadline" in page.text and 'work: "<img src=page-7>"' in page.text
    assert not page.bad


@STYLES
async def test_a_cancellation_stops_a_loop_before_its_compensation(style: str) -> None:
    log = []

    def work() -> None:
        log.append("begin")
        try:
            while True:
                with suppress(Exception):
                    durable.heartbeat(1)
                time.sleep(0.005)
        finally:
            log.append("end")

    job = workflow_of(work, style, compensation=lambda: log.append(durable.info().checkpoint))
    async with memory_service(workflows=[job]) as service:
        run = await service.start_workflow(job)
        await until(lambda: log)
        await run.cancel("stop")
        with pytest.raises(durable.WorkflowCancelled):
            await run.result(PATIENCE)
    assert log == ["begin", "end", None]


@STYLES
@pytest.mark.parametrize("beats", [True, False])
async def test_an_overdue_thread_is_listed_and_stops_at_its_heartbeat(
    style: str, beats: bool, caplog: pytest.LogCaptureFixture
) -> None:
    released = threading.Event()

    def work() -> str:
        released.wait(PATIENCE)
        if beats:
            durable.heartbeat("last")
        return "late"

    job = workflow_of(work, style, timeout_seconds=0.3, max_retries=0)
    async with memory_service(workflows=[job]) as service:
        run = await service.start_workflow(job)
        await until(lambda: service.stuck(after_seconds=0))
        (listed,) = await service.stuck(after_seconds=0)
        assert listed.coordination_id == run.id and listed.why in caplog.text
        released.set()
        if beats or style == "thread":
            with pytest.raises(TimeoutError, match=r"work\(\) took more than 0.3 s"):
                await run.result(PATIENCE)
        else:
            assert await run.result(PATIENCE) == "late"
        assert (await run.describe()).steps[0].checkpoint == ("last" if beats else None)
        assert not await service.stuck(after_seconds=0)


@pytest.mark.parametrize("first", ["cancellation", "timeout"])
async def test_a_timeout_and_a_cancellation_let_a_step_clean_up(first: str) -> None:
    tasks = []
    log = []

    async def work() -> None:
        tasks.append(running := CURRENT_TASK.get())
        try:
            await asyncio.Event().wait()
        finally:
            log.append("cleaning")
            await until(lambda: running.attempt.must_stop and running.heartbeats.has_timed_out)
            log.append("clean")

    job = workflow_of(work, timeout_seconds=1_000, compensation=lambda: log.append("undo"))
    async with memory_service(workflows=[job]) as service:
        run = await service.start_workflow(job)
        await until(lambda: tasks)
        if first == "timeout":
            tasks[0].heartbeats.skip(1_000)
            await until(lambda: log)
        await run.cancel("stop")
        await until(lambda: log)
        tasks[0].heartbeats.skip(1_000)
        with pytest.raises(durable.WorkflowCancelled):
            await run.result(PATIENCE)
    assert log == ["cleaning", "clean", "undo"]


async def test_each_heartbeat_restarts_the_timeout_on_the_test_clock() -> None:
    pages: asyncio.Queue[int] = asyncio.Queue()

    async def work() -> Any:
        while durable.info().attempt == 1:
            durable.heartbeat(await pages.get())
        return durable.info().checkpoint

    job = workflow_of(work, timeout_seconds=1_000)
    async with memory_service(workflows=[job]) as service:
        run = await service.start_workflow(job)
        for page, seconds in enumerate([700, 700, 1_100]):
            pages.put_nowait(page)
            await skip_time(service, seconds)
        assert await run.result(PATIENCE) == 2


async def test_a_read_only_step_abandons_a_limited_number_of_threads(monkeypatch: Any) -> None:
    monkeypatch.setattr(attempt, "ABANDONED_MAX", 2)
    released = threading.Event()
    calls = []

    def work() -> None:
        calls.append(None)
        released.wait(2 * PATIENCE)

    job = workflow_of(work, "thread", read_only=True, timeout_seconds=0.1, max_retries=1_000)
    async with memory_service(workflows=[job]) as service:

        async def is_awaited() -> bool:
            return any("waiting for" in it.why for it in await service.stuck(after_seconds=0))

        run = await service.start_workflow(job)
        await until(is_awaited)
        count = len(calls)
        released.set()
        await run.result(PATIENCE)
    assert count == 3


def test_abandoned_threads_do_not_fill_the_default_executor(monkeypatch: Any) -> None:
    # The executor then has five threads.
    for name in ("cpu_count", "process_cpu_count"):
        monkeypatch.setattr(f"os.{name}", lambda: 1, raising=False)
    released = threading.Event()
    calls = []

    def work() -> None:
        calls.append(None)
        if len(calls) <= 6:
            released.wait(2 * PATIENCE)

    job = workflow_of(work, "thread", read_only=True, timeout_seconds=0.05, max_retries=100)

    async def main() -> None:
        try:
            await result_of(job)
        finally:
            released.set()

    asyncio.run(main())


@pytest.mark.parametrize("style", ["sync", "thread", "async", "timeout"])
@pytest.mark.parametrize("error", [ValueError, ConnectionError, KeyError])
async def test_a_failed_attempt_releases_its_variables(style: str, error: type[Exception]) -> None:
    documents: weakref.WeakSet[Any] = weakref.WeakSet()

    def work() -> None:
        documents.add(_document := threading.Event())
        raise error("unknown format")

    async def work_async() -> None:
        documents.add(_document := threading.Event())
        await asyncio.sleep(PATIENCE if style == "timeout" else 0)
        work()

    function = work if style in ("sync", "thread") else work_async
    seconds = 0.01 if style == "timeout" else PATIENCE
    job = workflow_of(function, style, max_retries=1, permanent=KeyError, timeout_seconds=seconds)
    # The records that pytest captures would keep the tracebacks.
    logging.disable()
    gc.disable()
    try:
        async with memory_service(workflows=[job]) as service:
            await service.wait_for((await service.start_workflow(job)).id)
            await until(lambda: not documents, "the release")
    finally:
        gc.enable()
        logging.disable(logging.NOTSET)


@pytest.mark.parametrize("is_async", [True, False])
async def test_a_failed_transaction_releases_its_variables(is_async: bool) -> None:
    documents: weakref.WeakSet[Any] = weakref.WeakSet()

    def work(tx: Any) -> None:
        documents.add(_document := threading.Event())
        raise ValueError("unknown format")

    async def work_async(tx: Any) -> None:
        work(tx)

    book = durable.transaction(work_async if is_async else work)

    @durable.workflow
    async def job() -> None:
        await book()

    logging.disable()
    gc.disable()
    try:
        with pytest.raises(ValueError, match="unknown format"):
            await result_of(job)
        await until(lambda: not documents, "the release")
    finally:
        gc.enable()
        logging.disable(logging.NOTSET)


@on_one_journal
async def test_info_is_the_same_after_a_restart(on_journal: NewService) -> None:
    seen = []

    def note() -> None:
        seen.append(durable.info())

    step = durable.step(compensation=note)(note)

    @durable.transaction
    async def book(tx: Any) -> None:
        note()

    @durable.workflow
    async def job() -> None:
        durable.info().labels.clear()
        note()
        await step()
        await book()
        await durable.receive("never")

    labels = {"tenant": "ann"}
    async with on_journal(workflows=[job]) as service:
        await shows(await service.start_workflow(job.options(labels=labels), id="job"), "never")
    async with on_journal(workflows=[job]) as service:
        await service.get_workflow("job").cancel("stop")
        await service.wait_for("job")
    steps = [None, "note", "book", None, "note"]
    assert seen == [durable.WorkflowInfo("job", labels, it, it and 1) for it in steps]


async def test_a_step_that_is_called_as_a_function_has_no_checkpoints() -> None:
    @durable.step
    async def inner() -> Any:
        durable.heartbeat("inner")
        return durable.info().checkpoint

    async def outer() -> Any:
        durable.heartbeat("outer")
        found = await inner(), durable.info().checkpoint
        if durable.info().attempt == 1:
            raise durable.RetryAfter(0)
        return found

    assert await inner() is None
    assert await result_of(workflow_of(outer)) == (None, "outer")


async def test_mistakes_fail_at_the_call() -> None:
    for function in (durable.info, durable.heartbeat):
        with pytest.raises(InvalidUse, match="only inside"):
            function()
    with pytest.raises(InvalidUse, match="checkpoint"):
        await result_of(workflow_of(lambda: durable.heartbeat(threading.Lock())))
    with pytest.raises(InvalidUse, match="limit"):
        await result_of(workflow_of(lambda: durable.heartbeat("x" * 2**21)))
    with pytest.raises(InvalidUse, match="reserved"):
        await result_of(workflow_of(lambda: durable.publish("unanimity.checkpoints", 1)))
    for name in ("timeout_seconds", "max_retries", "backoff"):
        for value in (-1, "3", float("nan"), True):
            with pytest.raises(ConfigError, match=name):
                ACTIONS.act.options(**{name: value})
            with pytest.raises(ConfigError, match=name):
                durable.step(**{name: value})(result_of)


class Actions:
    undone = 0

    def undo(self) -> None:
        self.undone += 1

    @durable.step(compensation=undo, max_retries=1)
    async def act(self, seconds: float) -> None:
        await asyncio.sleep(seconds)
        raise ValueError(durable.info().attempt)


ACTIONS = Actions()


@pytest.mark.parametrize("is_method", [True, False])
async def test_options_apply_to_one_call(is_method: bool) -> None:
    function = ACTIONS.act.function
    ACTIONS.undone = 0

    @durable.step(compensation=ACTIONS.undo, max_retries=1)
    async def act(seconds: float) -> None:
        await function(seconds)

    @durable.workflow
    async def job() -> list[str]:
        step = ACTIONS.act if is_method else act
        once = step.options(max_retries=0)
        limited = once.options(timeout_seconds=0.01)(PATIENCE)
        calls = [once(0), step.options(max_retries=4)(0), step(0), limited]
        return list(map(str, await asyncio.gather(*calls, return_exceptions=True)))

    assert await result_of(job) == ["1", "5", "2", "act() took more than 0.01 s"]
    assert ACTIONS.undone == 4


@pytest.mark.parametrize("function", [print, asyncio.sleep])
def test_an_invalid_timeout_is_rejected(function):
    with pytest.raises(ConfigError, match="timeout_seconds must be a positive number"):
        durable.step(timeout_seconds=-1)(function)
