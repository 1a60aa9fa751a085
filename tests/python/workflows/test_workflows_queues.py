"""Queues limit runs and steps, in a fair order."""

import asyncio
import random
from collections import Counter
from dataclasses import dataclass
from datetime import datetime, timedelta, timezone
from uuid import UUID

import pytest

import suite
from unanimity import ConfigError, CoordinationService, InvalidUse, durable
from unanimity.testing import memory_service, skip_time
from user_code.workflow_log import empty_log as empty_log
from user_code.workflow_log import gates, held, log, note
from waiting import until
from workflow_journals import next_due, on_one_journal, until_suspended
from workflow_journals import on_journal as on_journal
from workflow_journals import quick_suspension as quick_suspension
from workflow_journals import short_backoff as short_backoff


def limited(key="tenant", **limits):
    @durable.workflow(queue=durable.Queue("jobs", **limits), key=key)
    async def job(tenant, name, does="note"):
        await (held if does == "hold" else note)(name)
        if does == "receive":
            await note(await durable.receive("next"))
        if does == "sleep":
            await durable.sleep(3600)
            await note(f"{name} woke")
        return durable.now()

    return job


async def load(service):
    return [(it.waiting, it.running) for it in await service.queues()]


async def until_load(service, *wanted):
    async def is_so():
        return await load(service) == list(wanted)

    await until(is_so, f"the load {wanted}")


async def test_keys_take_turns_and_priority_orders_one_key(on_journal, quick_suspension):
    job = limited(max_running=1)
    async with on_journal(workflows=[job]) as service:
        await service.start_workflow(job, "a", "a0", "hold")
        await until(lambda: log)
        names = {"a1": 0, "a2": 0, "a3": 5, "b1": 0, "b2": -1, "b3": 0, "c1": 0}
        for count, (name, priority) in enumerate(names.items(), 1):
            await service.start_workflow(job.options(priority=priority), name[0], name, id=name)
            await until_load(service, (count, 1))
        await until_suspended(service, *names, "unanimity.queue/jobs")
        queued = {it.id: it.waits_for async for it in service.list_workflows(state="queued")}
        assert queued == dict.fromkeys(names, "waits for a slot in the queue 'jobs'")
        gates["a0"].set()
        await until_load(service, (0, 0))
        assert log == ["a0", "b1", "c1", "a3", "b3", "a1", "b2", "a2"]
        assert len(await service.history()) == 8


async def test_random_runs_keep_the_limits_and_lose_no_slot(on_journal, quick_suspension):
    chance, now, peak = random.Random(suite.seed()), Counter(), Counter()

    async def work(*counters):
        now.update(counters)
        peak.update(now - peak)
        try:
            await asyncio.sleep(chance.random() / 50)
        finally:
            now.subtract(counters)
        if chance.random() < 0.2:
            raise ValueError("bad luck")

    @durable.step(max_retries=1)
    async def plain(tenant):
        await work("runs", tenant)

    @durable.step(queue=durable.Queue("model", max_running=1), max_retries=1)
    async def model(tenant):
        await work("runs", tenant, "model")

    @durable.workflow(queue=durable.Queue("jobs", max_running=3, max_per_key=2), key="tenant")
    async def job(tenant, plan):
        for action in plan:
            await (
                durable.sleep(0.01) if action == "s" else {"p": plain, "m": model}[action](tenant)
            )

    async with on_journal(workflows=[job]) as service:
        runs = []
        for _ in suite.budgeted(range(suite.sized(gate=14, long=300))):
            runs.append(
                await service.start_workflow(job, chance.choice("aab"), chance.choices("ppms", k=3))
            )
            if chance.random() < 0.2:
                await chance.choice(runs).cancel()
        results = await asyncio.gather(*(run.result() for run in runs), return_exceptions=True)
        await until_load(service, (0, 0), (0, 0))
    assert {type(it) for it in results} <= {type(None), ValueError, durable.WorkflowCancelled}
    assert peak["model"] == 1 and peak <= Counter(runs=3, a=2, b=2, model=1)


async def test_a_waiting_run_keeps_its_key_and_continues_in_that_keys_turn():
    job = limited(max_running=1, max_per_key=1)
    async with memory_service(workflows=[job]) as service:
        first = await service.start_workflow(job, "a", "a1", "receive")
        await service.start_workflow(job, "a", "a2")
        await service.start_workflow(job, "b", "b1", "hold")
        await until(lambda: "b1" in log)
        await service.start_workflow(job, "c", "c1")
        await first.send("next", "a1 continues")
        await until_load(service, (3, 1))
        assert log == ["a1", "b1"]
        gates["b1"].set()
        await until_load(service, (0, 0))
    assert log[2:] == ["a1 continues", "c1", "a2"]


async def test_the_time_of_a_run_begins_when_it_leaves_the_queue():
    job = limited(max_per_key=1)
    async with memory_service(workflows=[job]) as service:
        for name in "xy":
            await service.start_workflow(job, "a", name, "sleep")
        await skip_time(service, 5400)
        assert log == ["x", "x woke", "y"]


@on_one_journal
async def test_a_rate_holds_in_every_window_and_across_a_restart(on_journal):
    job = limited(max_starts=2, per_seconds=timedelta(hours=1))
    async with on_journal(workflows=[job]) as service:
        for name in "vwxyz":
            await service.start_workflow(job, "a", name, id=name)
        await next_due(service)
    async with on_journal(workflows=[job]) as service:
        for seconds, count in ((1800, 2), (3600, 4), (3600, 5)):
            await skip_time(service, seconds)
            assert sorted(log) == list("vwxyz")[:count]


async def test_every_attempt_of_a_step_counts_and_none_as_a_crash():
    @durable.step(queue=durable.Queue("model", max_starts=1, per_seconds=3600))
    def ask():
        log.append("attempt")
        if len(log) < 20:
            raise ConnectionError("down")

    @durable.workflow
    async def job():
        await ask()

    async with memory_service(workflows=[job]) as service:
        run = await service.start_workflow(job)
        await skip_time(service, 2.5 * 3600)
        assert len(log) == 3
        await skip_time(service, 20 * 3600)
        await run.result()
        assert [step.attempts for step in (await run.describe()).steps] == [20]


async def test_a_step_that_never_left_its_queue_is_not_compensated():
    queue = durable.Queue("bank", max_starts=1, per_seconds=3600)

    @durable.step(queue=queue, compensation=lambda amount: log.append(-amount))
    async def charge(amount):
        log.append(amount)

    @durable.workflow
    async def job():
        await charge(1)
        await charge(2)

    async with memory_service(workflows=[job]) as service:
        run = await service.start_workflow(job)
        await next_due(service)
        await run.cancel()
        with pytest.raises(durable.WorkflowCancelled):
            await run.result()
        await until_load(service, (0, 0))
    assert log == [1, -1]


async def test_the_lowest_limit_of_the_live_processes_applies(tmp_path):
    low, high, journal = limited(max_per_key=1), limited(max_per_key=3), tmp_path / "journal.db"
    async with CoordinationService({}, journal=journal, workflows=[high]) as service:
        async with CoordinationService({}, journal=journal, workflows=[low]) as other:
            await next_due(other)
            for name in "wxyz":
                await service.start_workflow(high, "a", name, "hold")
            await until_load(service, (3, 1))
            assert (await service.queues())[0].max_per_key == 1
        await until_load(service, (1, 3))
        for name in "wxyz":
            gates[name].set()


async def test_a_transaction_starts_a_run_with_its_options(on_journal, quick_suspension):
    job, at = limited(max_running=1), datetime.now(timezone.utc) + timedelta(days=1)
    async with on_journal(workflows=[job]) as service:
        async with service.transaction() as tx:
            tx.start_workflow(job.options(start_at=at), "a", "later", id="later")
        await until_suspended(service, "later")
        await skip_time(service, 80_000)
        assert log == []
        await skip_time(service, 10_000)
        assert await service.get_workflow("later").result() >= at


@pytest.mark.parametrize("limits", [{"max_running": 1}, {"max_per_key": 1}])
async def test_a_descendant_gets_a_slot_unless_only_its_ancestor_has_one(limits):
    @durable.workflow(queue=durable.Queue("tree", **limits), key="tenant")
    async def node(tenant, depth):
        return await between(tenant) if depth else "leaf"

    @durable.workflow
    async def between(tenant):
        try:
            return await node(tenant, 0)
        except InvalidUse as error:
            return str(error)

    async with memory_service(workflows=[node, between]) as service:
        result = await (await service.start_workflow(node, "a", 1)).result()
    assert ("leaf" if "max_running" in limits else "could never begin") in result


@dataclass(frozen=True)
class Tenant:
    name: str


async def test_ordinary_values_are_keys():
    keys = [
        "",
        "a",
        "\0",
        1,
        "1",
        None,
        b"a",
        UUID(int=1),
        ("a", 1),
        ("a", 2),
        Tenant("a"),
        Tenant("b"),
    ]
    job = limited(max_per_key=1)
    async with memory_service(workflows=[job]) as service:
        for number, key in enumerate(keys * 2):
            await service.start_workflow(job, key, number, "receive")
        await next_due(service)
    assert sorted(log) == list(range(len(keys)))


@pytest.mark.parametrize(
    ("declare", "words"),
    [
        (lambda: durable.Queue(""), "name of a queue"),
        (lambda: limited(max_running=0), "max_running of the queue 'jobs'"),
        (lambda: limited(max_per_key=1.5), "max_per_key"),
        (lambda: limited(max_starts=5), "both max_starts and per_seconds"),
        (lambda: limited(max_starts=5, per_seconds=float("nan")), "per_seconds"),
        (lambda: limited(key="user"), r"one of its parameters \(does, name, tenant\)"),
        (lambda: limited(key=None, max_per_key=1), "needs a key"),
        (lambda: durable.step(queue="jobs")(load), "must be a durable.Queue"),
        (lambda: durable.workflow(debounce_seconds=-1)(load), "debounce_seconds"),
        (lambda: durable.workflow(debounce_max_seconds=1)(load), "needs a debounce_seconds"),
    ],
)
def test_an_invalid_declaration_is_rejected(declare, words):
    with pytest.raises(ConfigError, match=words):
        declare()
