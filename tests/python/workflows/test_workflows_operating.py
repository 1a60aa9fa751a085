"""An operator pauses a queue, overrides its limits, and acts on many runs."""

import asyncio
import getpass
import tracemalloc
from datetime import datetime, timezone
from functools import partial

import pytest

from suite import sized
from unanimity import CoordinationService, InvalidRequest, durable
from unanimity._workflows.client import bulk_actions
from unanimity.testing import memory_service, skip_time
from waiting import until
from workflow_journals import on_journal as on_journal
from workflow_journals import on_one_journal, shows, variants


class Provider:
    """A workflow in a queue, or with a step in a queue, whose calls wait until they are let go."""

    def __init__(self, where="run", **limits):
        queue, self.running, self.begun = durable.Queue("model", **limits), set(), []
        self.gate = asyncio.Semaphore(0)

        @durable.step(queue=queue if where == "step" else None)
        async def ask(number: int) -> None:
            self.running.add(number)
            self.begun.append(number)
            await self.gate.acquire()
            self.running.remove(number)

        @durable.workflow(queue=queue if where == "run" else None)
        async def job(number: int) -> int:
            await ask(number)
            return number

        self.job = job

    def let_go(self, count):
        for _ in range(count):
            self.gate.release()


async def settles(queue, waiting, running):
    async def has_load():
        found = await queue.describe()
        return (found.waiting, found.running) == (waiting, running)

    await until(has_load)


@variants("where", "step", "run")
async def test_a_pause_lets_running_work_finish_and_survives_a_deployment(on_journal, where):
    provider = Provider(where, max_running=2)
    async with on_journal(workflows=[provider.job]) as service:
        queue = service.get_queue("model")
        runs = [await service.start_workflow(provider.job, it, id=f"{it}") for it in range(2)]
        await until(lambda: len(provider.running) == 2)
        await queue.pause(reason="the provider is down")
        for number in range(2, 5):
            await service.start_workflow(provider.job, number, id=f"{number}")
        provider.let_go(5)
        assert [await run.result(30) for run in runs] == [0, 1]
        await settles(queue, 3, 0)
    async with on_journal(workflows=[provider.job]) as service:
        queue, (listed,) = service.get_queue("model"), await service.queues()
        assert listed.is_paused and "the provider is down" in (await service.queues()).to_text()
        (stuck,) = await service.stuck(after_seconds=0)
        assert "3 waiting" in stuck.why and "unanimity queue resume model" in stuck.next_step
        assert len(provider.begun) == 2
        await queue.resume(by="ann")
        assert [await service.get_workflow(it).result(30) for it in "234"] == [2, 3, 4]
        changes = [(it.action, it.by) for it in (await queue.describe()).changes]
        assert changes == [("pause", getpass.getuser()), ("resume", "ann")]
        assert not (await service.queues())[0].is_paused


@on_one_journal
async def test_an_override_replaces_the_declared_limit_until_it_is_cleared(on_journal):
    provider = Provider(max_running=2)
    async with on_journal(workflows=[provider.job]) as service:
        await service.get_queue("model").override(max_running=1)
    provider = Provider(max_running=3)
    async with on_journal(workflows=[provider.job]) as service:
        queue = service.get_queue("model")
        runs = [await service.start_workflow(provider.job, it) for it in range(8)]
        await settles(queue, 7, 1)
        await queue.override(max_running=5)
        await queue.override(max_starts=1000, per_seconds=1)
        await until(lambda: len(provider.running) == 5)
        assert (await queue.describe()).max_running == 5
        await queue.clear_override()
        provider.let_go(3)
        await until(lambda: len(provider.begun) == 6)
        await settles(queue, 2, 3)
        provider.let_go(5)
        await asyncio.gather(*(run.result(30) for run in runs))
        (listed,) = await service.queues()
        assert (listed.max_running, listed.max_starts, listed.is_overridden) == (3, None, False)


async def test_a_process_without_the_code_changes_a_queue_that_has_no_worker(tmp_path):
    provider, journal = Provider(max_running=2), tmp_path / "journal.db"
    async with CoordinationService({}, journal=journal, workflows=[provider.job]) as service:
        await until(service.queues)
    async with CoordinationService({}, journal=journal, workflows=[]) as service:
        await service.get_queue("model").pause()
        assert (await service.queues())[0].is_paused
        with pytest.raises(InvalidRequest, match=r"no queue 'modle' \(the journal's queues: model"):
            await service.get_queue("modle").pause()
        for limits in ({}, {"max_running": 0}, {"max_running": -1}, {"max_starts": 5}):
            with pytest.raises(InvalidRequest):
                await service.get_queue("model").override(**limits)


async def test_a_pause_stops_neither_timeouts_nor_schedules():
    provider, queue = Provider("step", max_running=1), durable.Queue("nightly", max_running=1)

    @durable.workflow
    async def impatient() -> str:
        try:
            await asyncio.wait_for(provider.job(1), 60)
        except asyncio.TimeoutError:
            return "timed out"

    @durable.workflow(queue=queue)
    async def nightly(at: datetime) -> None: ...

    async with memory_service(workflows=[provider.job, impatient, nightly]) as service:
        for name in ("model", "nightly"):
            await service.get_queue(name).pause()
        run = await service.start_workflow(impatient)
        await service.schedule(nightly, id="nightly", every_seconds=100)
        await skip_time(service, 1_000)
        assert await run.result(30) == "timed out" and not provider.begun
        assert [it.state async for it in service.list_workflows(nightly)] == ["queued"]


@pytest.fixture
def small_pages(monkeypatch):
    monkeypatch.setattr(bulk_actions, "_PAGE", 4)


@on_one_journal
async def test_a_bulk_cancellation_counts_first_and_keeps_to_its_filter(on_journal, small_pages):
    provider = Provider(max_running=1)
    async with on_journal(workflows=[provider.job]) as service:
        await service.get_queue("model").pause()
        for number in range(20):
            job = provider.job.options(labels={"tenant": "acme" if number % 2 else "bolt"})
            await service.start_workflow(job, number, id=f"{number}")
        chosen, reports = {"state": "queued", "labels": {"tenant": "acme"}}, []
        counted = await service.cancel_workflows(provider.job, **chosen, dry_run=True)
        assert str(counted) == "10 runs matched: 10 would be cancelled"
        await service.cancel_workflows(provider.job, **chosen, progress=reports.append)
        assert [(it.matched, it.changed) for it in reports] == [(10, it) for it in (0, 4, 8, 10)]
        provider.let_go(20)
        await service.get_queue("model").resume()
        for number in range(20):
            await shows(service.get_workflow(f"{number}"), "failed" if number % 2 else "completed")
        assert sorted(provider.begun) == list(range(0, 20, 2))
        with pytest.raises(InvalidRequest, match="every run by mistake"):
            await service.cancel_workflows()
        with pytest.raises(InvalidRequest, match="time zone"):
            await service.cancel_workflows(since=datetime(2030, 1, 1))


async def test_an_interrupted_bulk_rerun_is_repeated_without_doing_anything_twice(
    on_journal, small_pages
):
    is_broken, paid, working, most = True, [], set(), []

    @durable.step(max_retries=0)
    async def pay(number: int) -> None:
        assert not is_broken
        working.add(number)
        most.append(len(working))
        await asyncio.sleep(0)
        paid.append(number)
        working.remove(number)

    @durable.workflow(queue=durable.Queue("orders", max_running=2))
    async def order(number: int) -> None:
        await pay(number)

    def interrupt(progress):
        if progress.changed:
            raise InterruptedError

    async with on_journal(workflows=[order]) as service:
        await shows(await service.start_workflow(order, -1), "failed")
        deployed_at = datetime.now(timezone.utc)
        runs = [await service.start_workflow(order, it) for it in range(6)]
        await asyncio.gather(*(run.result(30) for run in runs), return_exceptions=True)
        is_broken = False
        with pytest.raises(InterruptedError):
            await service.rerun_workflows(order, since=deployed_at, progress=interrupt)
        counted = await service.rerun_workflows(order, since=deployed_at, dry_run=True)
        assert (counted.matched, counted.changed, counted.skipped) == (6, 4, 2)
        again = [service.rerun_workflows(order, state="failed", since=deployed_at) for _ in "ab"]
        assert not any(it.failed for it in await asyncio.gather(*again))
        for run in runs:
            await (await run.rerun()).result(30)
        assert sorted(paid) == list(range(6)) and max(most) <= 2
        unknown = await service.rerun_workflows(until=deployed_at, from_step="other")
        assert unknown.failed == 1 and "no step named" in str(unknown.errors)


async def test_a_bulk_rerun_tells_failed_runs_from_those_that_were_ended_on_purpose():
    queue = durable.Queue("orders", max_running=20)

    @durable.workflow
    async def child() -> None:
        await durable.receive("go")

    @durable.workflow(queue=queue)
    async def order(kind: str) -> None:
        if kind == "failed":
            raise ValueError("cancelled: this is only a message")
        try:
            await (child.options(id="child")() if kind == "parent" else durable.receive("go"))
        except asyncio.CancelledError:
            if kind == "cleanup":
                raise ValueError("the cleanup has failed") from None
            raise

    @durable.workflow(queue=queue, key="name", replace=True)
    async def index(name: str) -> None:
        await durable.receive("go")

    async def reruns():
        return {it for it in ended if (await service.get_workflow(it).describe()).rerun_as}

    ended = {"failed", "cancelled", "cleanup", "aborted", "parent", "queued", "replaced"}
    async with memory_service(workflows=[order, child, index]) as service:
        await shows(await service.start_workflow(order, "failed", id="failed"), "failed")
        for id in ("cancelled", "cleanup", "aborted"):
            await shows(await service.start_workflow(order, id, id=id), "go")
        await shows(await service.start_workflow(index, "a", id="replaced"), "go")
        await service.start_workflow(index, "a")
        await service.start_workflow(order, "parent", id="parent")

        async def children():
            return [it.id async for it in service.list_workflows(child)]

        await until(children)
        await service.get_queue("orders").pause()
        await service.start_workflow(order, "queued", id="queued")
        for id in ("cancelled", "cleanup", "queued", *await children()):
            await service.get_workflow(id).cancel()
        await service.abort_coordination("aborted", "a duplicate")
        await asyncio.gather(
            *(service.get_workflow(it).result(30) for it in ended), return_exceptions=True
        )
        assert str(await service.rerun_workflows(state="failed")) == (
            "8 runs matched: 1 rerun, 7 skipped"
        )
        assert await reruns() == {"failed"}
        both = await service.rerun_workflows(order, state=["failed", "cancelled"], dry_run=True)
        assert str(both) == "6 runs matched: 5 would be rerun, 1 skipped"
        await service.get_workflow("aborted").rerun()
        cancelled = await service.rerun_workflows(order, state="cancelled")
        assert str(cancelled) == "5 runs matched: 4 rerun, 1 skipped"
        assert await reruns() == ended - {"replaced"}


async def test_a_repeated_bulk_cancellation_skips_the_runs_that_are_cleaning_up():
    @durable.workflow
    async def order() -> None:
        try:
            await durable.receive("go")
        finally:
            await durable.receive("cleaned")

    async with memory_service(workflows=[order]) as service:
        await shows(await service.start_workflow(order), "go")
        assert str(await service.cancel_workflows(order)) == "1 run matched: 1 cancelled"
        for dry_run in (True, False):
            again = await service.cancel_workflows(order, dry_run=dry_run)
            assert (again.changed, again.skipped) == (0, 1)
        assert "no run of the workflow 'odrer'" in str(await service.cancel_workflows("odrer"))
        assert str(await service.retry_workflows(order)) == "0 runs matched: 0 retried"


@pytest.mark.parametrize("queued", [False, True])
async def test_a_bulk_cancellation_reaches_parents_before_their_children(monkeypatch, queued):
    monkeypatch.setattr(bulk_actions, "_PAGE", 1)
    queue, fallbacks = durable.Queue("q", max_running=1), []

    @durable.workflow(queue=queue if queued else None)
    async def child() -> None:
        await durable.receive("go")

    @durable.workflow
    async def parent() -> None:
        try:
            await child()
        except Exception:
            fallbacks.append(durable.run_id())

    async def have_started():
        runs = [it.state async for it in service.list_workflows(child)]
        return len(runs) == 5 and "running" not in runs

    async with memory_service(workflows=[parent, child]) as service:
        runs = [await service.start_workflow(parent) for _ in range(5)]
        await until(have_started)
        result = await service.cancel_workflows(since=datetime(2020, 1, 1, tzinfo=timezone.utc))
        for run in runs:
            with pytest.raises(durable.WorkflowCancelled):
                await run.result(30)
    assert not fallbacks
    assert result.matched == result.changed + result.skipped == 10


async def test_a_bulk_cancellation_counts_a_parent_once_and_keeps_to_its_filter():
    @durable.workflow
    async def child() -> None:
        await durable.receive("go")

    @durable.workflow
    async def parent() -> int:
        labelled = child.options(labels={"tenant": "acme"})
        try:
            return len(await asyncio.gather(labelled(), labelled(), return_exceptions=True))
        finally:
            await durable.receive("end")

    async def have_started():
        return len([it async for it in service.list_workflows(child, state="waiting")]) == 4

    async with memory_service(workflows=[parent, child]) as service:
        other = await service.start_workflow(parent)
        await service.start_workflow(parent.options(labels={"tenant": "acme"}))
        await until(have_started)
        result = await service.cancel_workflows(labels={"tenant": "acme"})
        await other.send("end")
        assert await other.result(30) == 2
        assert result.matched == 5 and result.changed >= 3


async def test_no_queued_run_starts_during_a_bulk_cancellation(monkeypatch):
    monkeypatch.setattr(bulk_actions, "_PAGE", 1)
    provider = Provider(max_running=1)
    async with memory_service(workflows=[provider.job]) as service:
        await service.get_queue("model").pause()
        runs = [await service.start_workflow(provider.job.options(priority=n), n) for n in range(9)]
        await service.get_queue("model").resume()
        await until(lambda: provider.begun)
        cancel = service._workflows.cancel

        async def cancel_and_wait(run_id, reason):
            # The queue gets the time that it would have during a large cancellation.
            is_cancelled = await cancel(run_id, reason)
            await shows(service.get_workflow(run_id), "failed")
            return is_cancelled

        monkeypatch.setattr(service._workflows, "cancel", cancel_and_wait)
        assert str(await service.cancel_workflows(provider.job)) == "9 runs matched: 9 cancelled"
        assert {(await run.describe()).state for run in runs} == {"failed"}
    assert provider.begun == [8]


async def test_a_filter_applies_the_labels_of_a_workflow_and_rejects_its_other_options():
    @durable.workflow
    async def job(number: int) -> None:
        await durable.receive("go")

    acme = job.options(labels={"tenant": "acme"})
    async with memory_service(workflows=[job]) as service:
        await service.start_workflow(acme, 1, id="acme")
        await service.start_workflow(job.options(labels={"tenant": "bolt"}), 2)
        assert [it.id async for it in service.list_workflows(acme)] == ["acme"]
        assert str(await service.cancel_workflows(acme)) == "1 run matched: 1 cancelled"
        with pytest.raises(InvalidRequest, match="'tenant'"):
            await service.cancel_workflows(acme, labels={"tenant": "bolt"})
        for options in ({"id": "acme"}, {"priority": 1}, {"start_at": datetime.now(timezone.utc)}):
            with pytest.raises(InvalidRequest, match="cannot select runs"):
                await service.cancel_workflows(job.options(**options))


@pytest.mark.parametrize("from_step", [None, "pay"])
@pytest.mark.parametrize("ends", ["completed completed", "completed failed", "failed completed"])
async def test_a_repeated_bulk_rerun_repeats_no_completed_step(ends, from_step):
    payments, outcomes = [], ends.split()

    @durable.step
    async def pay() -> None:
        payments.append(durable.idempotency_key())

    @durable.workflow
    async def order() -> None:
        await pay()
        if outcomes[0] == "failed":
            raise ValueError

    async def ended(run):
        await asyncio.gather(run.result(30), return_exceptions=True)
        return run

    async with memory_service(workflows=[order]) as service:
        run = await ended(await service.start_workflow(order))
        del outcomes[0]
        again = partial(service.rerun_workflows, state=["completed", "failed"], from_step=from_step)
        assert (await again()).changed == 1
        run = await ended(await run.rerun())
        assert (await again(dry_run=True)).changed == (outcomes == ["failed"] and not from_step)
        outcomes[0] = "completed"
        await ended(await run.rerun())
        assert "0 rerun, 3 skipped; 1 skipped run is a rerun" in str(await again())
    assert len(payments) == 1 + bool(from_step)


async def test_a_bulk_rerun_skips_cancelled_children():
    job = Provider().job

    @durable.workflow
    async def parent() -> None:
        await job(1)

    async with memory_service(workflows=[parent, job]) as service:
        run = await service.start_workflow(parent)
        await until(lambda: anext(service.list_workflows(job), None))
        await run.cancel()
        await shows(run, "failed")
        assert str(await service.rerun_workflows(job)) == "1 run matched: 0 rerun, 1 skipped"


async def test_a_bulk_retry_resumes_parked_runs():
    is_broken = True

    @durable.step(pivot=True)
    async def ship() -> None: ...

    @durable.step(max_retries=0)
    async def notify() -> None:
        assert not is_broken

    @durable.workflow
    async def order() -> None:
        await ship()
        await notify()

    async with memory_service(workflows=[order]) as service:
        runs = [await service.start_workflow(order) for _ in range(3)]
        for run in runs:
            await shows(run, "parked")
        is_broken = False
        assert (await service.retry_workflows(order)).changed == 3
        await asyncio.gather(*(run.result(30) for run in runs))
        with pytest.raises(InvalidRequest, match="must be one of parked"):
            await service.retry_workflows(state="failed")


@pytest.mark.long
async def test_the_memory_of_a_bulk_action_does_not_grow_with_the_runs(tmp_path):
    @durable.workflow
    async def job() -> None:
        raise ValueError

    async def peak_of(tenant, count):
        # The worker must close first, because its alert periodically reads 1,000 failed runs.
        async with CoordinationService({}, journal=journal, workflows=[job]) as worker:
            labelled = job.options(labels={"tenant": tenant})
            for _ in range(count // 500):
                runs = await asyncio.gather(*(worker.start_workflow(labelled) for _ in range(500)))
                await asyncio.gather(*(run.result() for run in runs), return_exceptions=True)
        tracemalloc.start()
        try:
            found = await operator.rerun_workflows(labels={"tenant": tenant}, dry_run=True)
            assert found.changed == count
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    journal = tmp_path / "journal.db"
    async with CoordinationService({}, journal=journal, workflows=[]) as operator:
        few, many = (
            await peak_of("few", 1_000),
            await peak_of("many", sized(gate=5_000, long=5_000, release=10_000)),
        )
    assert many < 1.5 * few
