"""A run that is open at its deadline is cancelled, wherever it waits, and counts as failed."""

from __future__ import annotations

import asyncio
from datetime import datetime, timedelta, timezone
from typing import Any

import pytest

from unanimity import ConfigError, InvalidRequest, durable, sync
from unanimity.testing import memory_service, skip_time
from waiting import PATIENCE, until
from workflow_journals import NewService, on_one_journal, shows, until_suspended, variants
from workflow_journals import on_journal as on_journal
from workflow_journals import quick_suspension as quick_suspension

HOUR = 3_600
ONE = durable.Queue("one", max_per_key=1)
log: list[str] = []


@pytest.fixture(autouse=True)
def empty_log() -> None:
    log.clear()


@durable.step(compensation=lambda: log.append("undo"))
async def reserve() -> None:
    log.append("reserve")


@durable.step
async def clean_up() -> None:
    log.append("cleanup")


@durable.step(pivot=True)
async def charge() -> None: ...


@durable.step(backoff=durable.Backoff(1_000, 1, 1_000))
async def call_server(state: str) -> None:
    if state == "working":
        await asyncio.Event().wait()
    raise ConnectionError("down") if state == "retrying" else NameError("typo")


@durable.workflow
async def child() -> None:
    await durable.receive("go")


@durable.workflow(timeout_seconds=HOUR)
async def order(state: str) -> None:
    await reserve()
    try:
        if state == "bug":
            raise NameError("typo")
        if state == "pivot":
            await charge()
        if state in ("waiting", "pivot"):
            await durable.receive("go")
        else:
            await (child() if state == "child" else call_server(state))
    finally:
        await clean_up()


@durable.workflow(queue=ONE, key="key")
async def queued(key: str) -> None:
    await durable.receive("go")


@durable.workflow(timeout_seconds=timedelta(hours=1), replace=True)
async def endless() -> None:
    await durable.sleep(1_000)
    await durable.continue_as_new(endless)


@sync.durable.workflow(timeout_seconds=HOUR)
def blocking() -> None:
    sync.durable.receive("go")


@durable.workflow
async def parent() -> str:
    try:
        await queued.options(timeout_seconds=HOUR)("ann")
    except durable.WorkflowTimedOut as error:
        return error.code
    return "in time"


ALL = [order, child, queued, endless, blocking, parent]


async def times_out(run: Any) -> None:
    with pytest.raises(durable.WorkflowTimedOut, match="within its timeout") as raised:
        await run.result(PATIENCE)
    assert raised.value.code == "workflow.timed_out"
    assert (await run.describe()).state == "failed"


async def times_out_after(service: Any, run: Any, seconds: float) -> None:
    await skip_time(service, seconds - 100)
    assert (await run.describe()).duration is None
    await skip_time(service, 100)
    await times_out(run)


@variants("state", "waiting", "retrying", "held", "bug", "child", "working")
async def test_a_run_is_cleaned_up_and_compensated(on_journal: NewService, state: str) -> None:
    async with on_journal(workflows=ALL) as service:
        run = await service.start_workflow(order, state)
        await until(lambda: log)
        found = await run.describe()
        assert abs((found.deadline - found.started_at).total_seconds() - HOUR) < PATIENCE
        assert "deadline" in str(found)
        await times_out_after(service, run, HOUR)
        assert log == ["reserve", "cleanup", "undo"]


async def test_a_run_past_its_pivot_completes() -> None:
    async with memory_service(workflows=ALL) as service:
        run = await service.start_workflow(order, "pivot")
        await skip_time(service, 2 * HOUR)
        await run.send("go")
        await run.result(PATIENCE)


@pytest.mark.parametrize("is_queued", [False, True])
async def test_a_parent_receives_the_timeout_of_its_child(is_queued: bool) -> None:
    async with memory_service(workflows=ALL) as service:
        await service.start_workflow(queued, "ann" if is_queued else "bob")
        run = await service.start_workflow(parent)
        await skip_time(service, HOUR)
        assert await run.result(PATIENCE) == "workflow.timed_out"


@on_one_journal
async def test_every_kind_of_start_has_a_deadline(on_journal: NewService) -> None:
    async with on_journal(workflows=ALL) as service:
        later = blocking.options(start_at=datetime.now(timezone.utc) + timedelta(hours=5))
        await times_out_after(service, await service.start_workflow(later), 6 * HOUR)
        remote = durable.remote("blocking")
        await times_out_after(service, await service.start_workflow(remote), HOUR)
        longer = await service.start_workflow(remote.options(timeout_seconds=2 * HOUR))
        await times_out_after(service, longer, 2 * HOUR)
        async with service.transaction() as tx:
            tx.start_workflow(blocking, id="committed")
        await times_out_after(service, service.get_workflow("committed"), HOUR)
        schedule = await service.schedule(blocking, id="daily", every_seconds=1e7)
        await times_out_after(service, await schedule.run_now(), HOUR)


@on_one_journal
@pytest.mark.parametrize("workflow", [endless, blocking])
async def test_a_bulk_rerun_gets_the_full_time(on_journal: NewService, workflow: Any) -> None:
    async with on_journal(workflows=ALL) as service:
        run = await service.start_workflow(workflow)
        await times_out_after(service, run, HOUR)
        await service.rerun_workflows(workflow)
        again = service.get_workflow((await run.describe()).rerun_as)
        await times_out_after(service, again, HOUR)


@pytest.mark.usefixtures("quick_suspension")
async def test_a_suspended_run_keeps_its_deadline_after_a_restart(on_journal: NewService) -> None:
    async with on_journal(workflows=ALL) as service:
        await shows(await service.start_workflow(queued, "ann"), "go")
        run = await service.start_workflow(queued.options(timeout_seconds=HOUR), "ann")
        await until_suspended(service, run.id)
        wake_at = (await service._describe(run.id))._run["wake_at"] / 1e6
        assert 0 <= (await run.describe()).deadline.timestamp() - wake_at < PATIENCE
    async with on_journal(workflows=ALL) as service:
        await times_out_after(service, service.get_workflow(run.id), HOUR)


async def test_runs_time_out_without_a_worker(on_journal: NewService) -> None:
    async with on_journal(workflows=[]) as service:
        calls = [(child,), (queued, "ann"), (durable.remote("unknown"),)]
        starts = (
            service.start_workflow(it.options(timeout_seconds=1), *rest) for it, *rest in calls
        )
        for run in await asyncio.gather(*starts):
            await times_out(run)


@pytest.mark.parametrize("seconds", [0, -1, float("nan"), float("inf"), "60", True])
def test_an_invalid_timeout_fails_at_once(seconds: Any) -> None:
    with pytest.raises(ConfigError, match="timeout_seconds"):
        durable.workflow(timeout_seconds=seconds)(child.function)
    with pytest.raises(InvalidRequest, match="timeout_seconds"):
        child.options(timeout_seconds=seconds)
