"""Runs that wait for each other's slots get an error, or a warning if they may still continue."""

import asyncio
import shlex
from datetime import datetime
from functools import partial

import pytest

from operating.cli_journals import run as run_command
from unanimity import CoordinationService, DeadlockDetected, durable
from waiting import until
from workflow_journals import on_journal as on_journal
from workflow_journals import quick_suspension as quick_suspension
from workflow_journals import shows, until_suspended

QUICK = {"recovery": {"recovery_interval_seconds": 0.02}}


def service_of(*workflows, journal="memory:"):
    return CoordinationService({}, journal=journal, workflows=workflows, config=QUICK)


async def is_listed(service, queue, *ids):
    found = {it.coordination_id: it for it in await service.stuck(after_seconds=0)}
    for id in ids:
        assert f"each other's slots in the queue {queue}" in found[id].why


async def advice_for(service, id):
    found = await service.stuck(after_seconds=0)
    return next((it.next_step for it in found if it.coordination_id == id), "")


async def start_together(service, parent):
    """Start two runs, and let them continue once both have their slots."""
    runs = [await service.start_workflow(parent, "ann", id=id) for id in ("older", "younger")]
    for run in runs:
        await shows(run, "'go'")
    for run in runs:
        await run.send("go")
    return runs


@pytest.mark.parametrize("has_timer", [False, pytest.param(True, marks=pytest.mark.long)])
async def test_parents_that_together_hold_all_slots_of_a_key_get_an_error(
    on_journal, caplog, has_timer
):
    queue = durable.Queue("tenants", max_per_key=2)

    @durable.workflow(queue=queue, key="tenant")
    async def child(tenant: str) -> str:
        return "done"

    @durable.workflow(queue=queue, key="tenant")
    async def parent(tenant: str) -> str:
        await durable.receive("go")
        try:
            return (await asyncio.gather(child(tenant), asyncio.sleep(0.3 * has_timer)))[0]
        except DeadlockDetected as error:
            return str(error)

    async with on_journal(workflows=[parent, child], config=QUICK) as service:
        older, younger = [await run.result(30) for run in await start_together(service, parent)]
    assert older == "done" and "child() can never get a slot" in younger
    assert "the calls that the run younger is waiting for fail" in caplog.text


def crossed_workflows(**limit):
    """Two workflows, each with a step that needs the queue of the other."""
    left, right = durable.Queue("left", **limit), durable.Queue("right", **limit)
    both, arrived = asyncio.Event(), []

    @durable.step
    async def meet() -> None:
        arrived.append(1)
        both.set() if len(arrived) == 2 else await both.wait()

    @durable.step(queue=left)
    async def use_left() -> None: ...

    @durable.step(queue=right)
    async def use_right() -> None: ...

    @durable.workflow(queue=left)
    async def one() -> None:
        await meet()
        await use_right()

    @durable.workflow(queue=right)
    async def other() -> None:
        await meet()
        await use_left()

    return one, other


async def test_runs_whose_steps_wait_for_each_others_queues_get_an_error():
    workflows = crossed_workflows(max_running=1)
    async with service_of(*workflows) as service:
        older, younger = [await service.start_workflow(it) for it in workflows]
        with pytest.raises(DeadlockDetected, match="queue 'left' and 'right'"):
            await younger.result(30)
        await older.result(30)


async def test_a_cycle_that_another_worker_would_end_is_reported(caplog, tmp_path):
    workflows = crossed_workflows(max_per_process=1)
    async with service_of(*workflows, journal=tmp_path / "journal.db") as service:
        older, younger = [await service.start_workflow(it, id=it.name) for it in workflows]
        await until(lambda: "in the queue left and right (one, other)" in caplog.text, seconds=30)
        assert "another worker" in caplog.text and "DeadlockDetected" not in caplog.text
        await is_listed(service, "left and right", "one", "other")
        advice = await advice_for(service, "one")
        assert "start another worker" in advice and "queue override" not in advice
        await younger.cancel("make room")
        await older.result(30)


@pytest.mark.parametrize("also_waits_for", ["timer", "message"])
async def test_a_cycle_that_a_timer_or_a_message_may_end_is_reported(caplog, also_waits_for):
    queue = durable.Queue("tenants", max_per_key=2)

    @durable.workflow(queue=queue, key="tenant")
    async def child(tenant: str) -> None: ...

    @durable.workflow(queue=queue, key="tenant")
    async def parent(tenant: str) -> None:
        await durable.receive("go")
        other = asyncio.sleep(3_600) if also_waits_for == "timer" else durable.receive("stop")
        tasks = map(asyncio.ensure_future, (child(tenant), other))
        await asyncio.wait(list(tasks), return_when=asyncio.FIRST_COMPLETED)

    async with service_of(parent, child) as service:
        older, younger = await start_together(service, parent)
        await until(lambda: "slots in the queue tenants (older, " in caplog.text, seconds=30)
        await is_listed(service, "tenants", "older", "younger")
        assert "or cancel one of these runs" in await advice_for(service, "younger")
        await younger.cancel("make room")
        await older.result(30)
        assert not await service.stuck()
    assert caplog.text.count("each other's slots") == 1 and "DeadlockDetected" not in caplog.text


@pytest.mark.parametrize(
    "who", [pytest.param("shipment", marks=pytest.mark.long), "parent", "order"]
)
async def test_a_cycle_past_the_pivots_is_logged_and_ends_with_a_higher_limit(
    tmp_path, caplog, who, quick_suspension
):
    @durable.step(pivot=True)
    async def ship() -> None: ...

    def release(limit):
        queue = durable.Queue("tenants", max_per_key=limit)

        @durable.workflow(queue=queue, key="tenant")
        async def label(tenant: str) -> str:
            return "labelled"

        @durable.workflow
        async def shipment(tenant: str) -> str:
            if who == "shipment":
                await ship()
            return await label(tenant)

        @durable.workflow(queue=queue, key="tenant")
        async def parent(tenant: str) -> str:
            await durable.receive("go")
            if who == "parent":
                await ship()
            return await shipment(tenant)

        @durable.workflow
        async def order(tenant: str) -> str:
            await ship()
            return await parent.options(id=durable.run_id().removeprefix("for "))(tenant)

        workflows, journal = [parent, shipment, label, order], tmp_path / "journal.db"
        return parent, CoordinationService({}, journal=journal, workflows=workflows, config=QUICK)

    parent, service = release(2)
    async with service:
        if who == "order":
            # These ancestors hold no slot, so they are not part of the cycle.
            runs = [service.get_workflow(id) for id in ("older", "younger")]
            for run in runs:
                await service.start_workflow("order", "ann", id=f"for {run.id}")
                await until(partial(service.get_coordination_status, run.id))
                await shows(run, "'go'")
            for run in runs:
                await run.send("go")
        else:
            runs = await start_together(service, parent)
        await until(lambda: "each other's slots" in caplog.text, seconds=30)
        assert "raise the queue's limit" in caplog.text
        if who == "order":
            await until_suspended(service, "older", "younger")
        await is_listed(service, "tenants", "older", "younger")
        assert "do not cancel" in await advice_for(service, "older")
    async with release(3)[1] as service:
        assert [await service.get_workflow(it.id).result(30) for it in runs] == ["labelled"] * 2


@pytest.mark.parametrize("is_child_cancelled", [False, True])
async def test_the_advice_for_a_cycle_past_the_pivots_ends_the_wait(tmp_path, is_child_cancelled):
    queue, journal = durable.Queue("tenants", max_per_key=2, max_running=9), tmp_path / "journal.db"

    @durable.step(pivot=True)
    async def ship() -> None: ...

    @durable.workflow(queue=queue, key="tenant")
    async def label(tenant: str) -> str:
        return "labelled"

    @durable.workflow(queue=queue, key="tenant")
    async def parent(tenant: str) -> str:
        await durable.receive("go")
        await ship()
        return await label.options(id=f"label of {durable.run_id()}")(tenant)

    async with service_of(parent, label, journal=journal) as service:
        older, younger = await start_together(service, parent)
        await until(partial(advice_for, service, "label of younger"))
        advice = await advice_for(service, "label of younger")
        assert "`unanimity queue override tenants --max-per-key 3 --journal" in advice
        assert "do not cancel" in advice
        if is_child_cancelled:
            await service.get_workflow("label of younger").cancel("make room")
            await shows(younger, "parked")
            advice = await advice_for(service, "younger")
            assert "`unanimity abort younger" in advice and "slot" in advice
        words = shlex.split(advice.split("`")[1])[1:]
        done = await asyncio.to_thread(run_command, *words)
        assert done.returncode == 0, done.stderr
        assert await older.result(30) == "labelled"


@pytest.mark.parametrize("outcome", ["commit", "abort"])
async def test_the_reason_of_an_operator_is_not_taken_for_a_deadlock(outcome):
    @durable.step
    async def charge() -> None:
        raise durable.RetryAfter(3_600)

    @durable.workflow
    async def job() -> str:
        try:
            await charge()
        except durable.StepFailed:
            return "abort"
        return "commit"

    async with service_of(job) as service:
        run = await service.start_workflow(job, id="job")
        await shows(run, "retrying")
        await service.resolve("job//0", outcome, "deadlock: in the bank's database")
        assert await run.result(30) == outcome


async def test_a_schedule_is_listed_while_a_descendant_of_its_run_is_stuck():
    @durable.workflow
    async def child() -> None:
        raise TypeError("a bug")

    @durable.workflow
    async def nightly(at: datetime) -> None:
        await child.options(id="chosen")()

    async with service_of(nightly, child) as service:
        await service.schedule(nightly, id="nightly", every_seconds=0.05)
        await until(partial(service.get_coordination_status, "chosen"))
        await shows(service.get_workflow("chosen"), "parked")
        assert "the schedule 'nightly' starts nothing" in str(
            [it.why for it in await service.stuck()]
        )
