"""Producers start runs, and workers execute them. Each service stands for one process."""

import asyncio
import gc
import threading
import weakref
from collections import Counter
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from datetime import datetime, timezone
from functools import partial
from itertools import starmap

import pytest

from clusters.cluster_service import ClusterService
from servers.journal_databases import journal_dsn
from servers.server_places import free_ports
from unanimity import (
    ConfigError,
    CoordinationService,
    InvalidRequest,
    InvalidUse,
    RaftConsensusService,
    durable,
    sync,
)
from unanimity._coordination.internals import Internals
from unanimity._workflows.client.bulk_actions import has_cancellation
from unanimity._workflows.declarations.cleanup_detection import has_cleanup
from unanimity.testing import memory_service, skip_time
from user_code.workflow_log import empty_log as empty_log
from user_code.workflow_log import log, note
from waiting import PATIENCE, until
from workflow_journals import quick_suspension as quick_suspension
from workflow_journals import shows, until_suspended, variants

UNSERVED = "no live process has the workflow 'ingest'"
# For a rule of the worker, where other tests here cover the handover on every journal.
on_one_journal = pytest.mark.parametrize("process", ["file"], indirect=True)


@asynccontextmanager
async def _cluster(folder):
    """Give each service one of three nodes. The first stops with its service."""
    peers = [f"{name}=127.0.0.1:{port}" for name, port in zip("abc", free_ports(3), strict=True)]
    nodes = [RaftConsensusService(it, peers, 1_500, 60, data_dir=folder / it) for it in "abc"]
    await asyncio.gather(*(node.start() for node in nodes))
    free = list(nodes)

    def make(workflows):
        node = free.pop()
        service = CoordinationService({}, node, workflows=workflows)
        if len(free) == 2:
            service._owned_parts.append(node)
        return service

    yield make
    await asyncio.gather(*(node.close() for node in nodes))


@pytest.fixture(params=["file", "postgres", pytest.param("cluster", marks=pytest.mark.long)])
async def process(request, tmp_path):
    """Start services that are open at the same time on one journal."""
    async with AsyncExitStack() as stack:
        if request.param == "cluster":
            make = await stack.enter_async_context(_cluster(tmp_path))
        elif request.param == "postgres":
            postgres = request.getfixturevalue("postgres")
            make = partial(CoordinationService, {}, journal=journal_dsn(postgres))
        else:
            make = partial(CoordinationService, {}, journal=tmp_path / "journal.db")
        yield lambda *workflows: stack.enter_async_context(make(workflows=workflows))


@dataclass
class Pages:
    count: int


@durable.workflow(queue=durable.Queue("gpu", max_running=1, max_per_key=1), key="tenant")
async def ingest(tenant: str, pages: Pages, waits: bool = False) -> Pages:
    await note(tenant)
    if waits:
        await durable.receive("go")
    return Pages(pages.count + 1)


@durable.workflow
async def parent(tenant: str) -> object:
    return await durable.remote("ingest")(tenant, {"count": 1})


async def test_a_producer_starts_and_awaits_what_only_a_worker_executes(process, caplog):
    web = await process()
    typed = await web.start_workflow(ingest, "a", Pages(1))
    assert UNSERVED in caplog.text and UNSERVED in (await typed.describe()).message
    remote = durable.remote("ingest", queue="gpu")
    named = await web.start_workflow(remote, "b", pages={"count": 5}, id="named")
    async with web.transaction() as tx:
        tx.start_workflow(remote, "c", Pages(7), id="committed")
    assert sorted(it.why for it in await web.stuck()) == [UNSERVED] * 3
    await process(ingest)
    assert [await typed.result(), await named.result()] == [Pages(2), Pages(6)]
    assert await web.get_workflow("committed").result() == Pages(8)
    again = await web.start_workflow(ingest, "b", Pages(5), id="named")
    assert await again.result() == Pages(6) and sorted(log) == ["a", "b", "c"]
    await process(parent)
    assert await (await web.start_workflow(parent, "d")).result() in (Pages(2), {"count": 2})
    assert not await web.stuck()


@on_one_journal
async def test_a_remote_start_observes_the_declared_key(process):
    web, _ = await process(), await process(ingest)
    remote = durable.remote("ingest")
    first = await web.start_workflow(remote, "a", {"count": 1}, waits=True)
    await until(lambda: log)
    second = await web.start_workflow(remote, tenant="a", pages={"count": 1})
    await (await web.start_workflow(remote, "b", {"count": 1})).result()
    assert log == ["a", "b"]
    await first.send("go")
    await second.result()


async def test_a_remote_start_with_wrong_arguments_is_parked_without_a_slot(process):
    web, _ = await process(), await process(ingest)
    wrong = await web.start_workflow(durable.remote("ingest", queue="gpu"), "a", size=1)

    async def is_parked():
        return (await wrong.describe()).state == "parked"

    await until(is_parked)
    assert "do not fit the workflow" in (await wrong.describe()).message
    assert await (await web.start_workflow(ingest, "b", Pages(1))).result() == Pages(2)


@pytest.mark.parametrize("is_child", [False, True])
@on_one_journal
async def test_a_remote_start_that_cannot_be_debounced_is_parked(process, is_child):
    remote = durable.remote("digest")

    @durable.workflow(debounce_seconds=60)
    async def digest():
        log.append("begun")

    @durable.workflow
    async def outer():
        await remote.options(id="inner")()

    web, _ = await process(outer), await process(digest)
    delayed = remote.options(id="inner", start_at=datetime.now(timezone.utc))
    await web.start_workflow(outer if is_child else delayed)

    async def is_parked():
        return log or [it.id async for it in web.list_workflows(state="parked")] == ["inner"]

    await until(is_parked)
    assert not log and "is debounced" in (await web.get_workflow("inner").describe()).message


async def test_a_remote_start_keeps_its_key_if_older_code_sees_it_first(tmp_path):
    queue = durable.Queue("keyed", max_per_key=1)

    @durable.workflow(name="keyed", queue=queue, key="tenant")
    async def older(tenant: str): ...

    @durable.workflow(name="keyed", queue=queue, key="tenant")
    async def newer(tenant: str, language: str):
        await durable.receive("go")

    async def has_states(service, *states):
        return sorted([it.state async for it in service.list_workflows()]) == list(states)

    async with CoordinationService({}, journal=tmp_path / "j.db", workflows=[older]) as service:
        for _ in range(2):
            await service.start_workflow(durable.remote("keyed"), "a", language="de")
        await until(partial(has_states, service, "parked", "queued"))
    async with CoordinationService({}, journal=tmp_path / "j.db", workflows=[newer]) as service:
        await until(partial(has_states, service, "queued", "waiting"))


@pytest.mark.parametrize("has_definition", [True, False])
async def test_a_remote_start_with_a_used_id_must_be_the_same_call(tmp_path, has_definition):
    @durable.workflow
    async def pay(user: str, amount: int = 1): ...

    def service_with(*workflows):
        return CoordinationService({}, journal=tmp_path / "j.db", workflows=workflows)

    async with service_with(pay) as first, service_with(*[pay][:has_definition]) as second:
        await first.start_workflow(pay, "a", 500, id="x")
        await second.start_workflow(durable.remote("pay"), "a", amount=500, id="x")
        with pytest.raises(InvalidRequest):
            await second.start_workflow(durable.remote("pay"), "a", id="x")


async def test_a_journal_in_memory_rejects_a_workflow_that_nobody_could_execute():
    async with memory_service(workflows=[parent]) as service:
        for workflow in (ingest, durable.remote("ingest")):
            with pytest.raises(InvalidRequest, match="is not registered"):
                await service.start_workflow(workflow, "a", Pages(1))
    with pytest.raises(ConfigError, match="workflows must contain functions"):
        memory_service(workflows=[durable.remote("ingest")])


async def test_runs_of_a_removed_workflow_are_ended_and_free_their_slots(process):
    queue = durable.Queue("shared", max_running=1)

    @durable.step
    async def hang():
        log.append("hangs")
        await asyncio.Event().wait()

    @durable.workflow(queue=queue)
    async def removed():
        await hang()

    @durable.workflow(queue=queue)
    async def kept():
        return "done"

    old = await process(removed)
    await old.start_workflow(removed, id="begun")
    await until(lambda: log)
    await old.start_workflow(removed, id="queued")
    await old.close(0)
    new = await process(kept)
    assert await (await new.start_workflow(kept)).result() == "done"
    await new.get_workflow("queued").cancel()
    await new.abort_coordination("begun", "its workflow is gone")
    for id in ("queued", "begun"):
        with pytest.raises(durable.WorkflowCancelled):
            await new.get_workflow(id).result()


async def test_a_run_whose_step_is_queued_gives_up_its_slot_after_its_last_worker_has_stopped(
    process, quick_suspension
):
    runs, steps = durable.Queue("runs", max_running=1), durable.Queue("steps", max_running=1)

    @durable.step(queue=steps)
    async def embed():
        return "embedded"

    @durable.workflow(queue=runs)
    async def removed():
        return await embed()

    @durable.workflow(queue=runs)
    async def kept():
        return "done"

    old = await process(removed)
    assert await (await old.start_workflow(removed)).result() == "embedded"
    await old.get_queue("steps").pause()
    run = await old.start_workflow(removed, id="begun")
    await shows(run, "steps")
    await until_suspended(old, "begun")
    await old.close(0)
    new = await process(kept)
    assert await (await new.start_workflow(kept)).result(PATIENCE) == "done"
    await new.get_queue("steps").resume()
    assert await (await process(removed)).get_workflow("begun").result() == "embedded"


@pytest.mark.parametrize("has_code", [True, False])
async def test_a_cancellation_has_the_same_text_with_and_without_the_code(tmp_path, has_code):
    @durable.workflow
    async def child():
        await note("begun")
        await durable.receive("never")

    @durable.workflow
    async def outer():
        try:
            await child()
        except durable.WorkflowCancelled as error:
            return str(error)

    journal, both = tmp_path / "journal.db", [outer, child]
    async with CoordinationService({}, journal=journal, workflows=both) as old:
        await old.start_workflow(outer, id="outer")
        await until(lambda: log)
    async with CoordinationService({}, journal=journal, workflows=both[: 1 + has_code]) as new:
        run = new.get_workflow("outer//0")
        await run.cancel("the customer left")
        with pytest.raises(durable.WorkflowCancelled, match=r"^the customer left$"):
            await run.result()
        assert (await run.describe()).message == "the customer left"
        assert await new.get_workflow("outer").result() == "the customer left"


@variants("limited", "steps", "runs", fixture="process")
async def test_awaited_runs_go_to_the_processes_that_have_capacity(process, limited):
    queue, running, gate = durable.Queue("gpu", max_per_process=2), Counter(), asyncio.Event()

    def job_of(name):
        @durable.workflow(name="job", queue=queue if limited == "runs" else None)
        async def job():
            await durable.call("work", work, queue=queue if limited == "steps" else None)

        async def work():
            running[name] += 1
            log.append(running[name])
            await gate.wait()
            running[name] -= 1

        return job

    job = job_of("first")
    first, _ = await process(job), await process(job_of("second"))
    runs = [await first.start_workflow(job) for _ in range(8)]
    results = asyncio.gather(*(run.result() for run in runs))
    await until(lambda: running == {"first": 2, "second": 2})
    gate.set()
    await results
    assert max(log) == 2 and len(log) == 8


@pytest.mark.parametrize(
    "limits",
    [{"max_running": 40}, {"max_per_key": 40}, {"max_starts": 40, "per_seconds": 60}],
    ids=min,
)
async def test_synchronous_steps_get_as_many_threads_as_their_queue_allows(limits):
    together = threading.Barrier(40)

    @durable.step(queue=durable.Queue("wide", **limits), key="tenant", max_retries=0)
    def meet(tenant):
        together.wait(PATIENCE / 4)

    @durable.workflow
    async def wide():
        await asyncio.gather(*map(meet, range(40)))

    async with memory_service(workflows=[wide]) as service:
        await (await service.start_workflow(wide)).result()


@on_one_journal
async def test_a_raised_limit_applies_to_the_backlog_of_steps(process):
    def job_with(limit):
        @durable.step(queue=durable.Queue("steps", max_running=limit))
        async def hang():
            log.append(limit)
            await asyncio.Event().wait()

        @durable.workflow
        async def job():
            await hang()

        return job

    job = job_with(1)
    old = await process(job)
    for _ in range(4):
        await old.start_workflow(job)
    await until(lambda: log)
    await old.close(0)
    new = await process(job_with(3))
    await until(lambda: log.count(3) == 3)
    await new.close(0)


@pytest.mark.long
async def test_a_schedule_waits_for_a_process_that_can_run_it(process):
    @durable.workflow(name="tidy")
    async def wider(at: datetime, user: str, depth: int):
        await note("wider")

    @durable.workflow
    async def tidy(at: datetime, user: str):
        await note((at.tzname(), user))

    web, _ = await process(), await process(wider)
    schedule = await web.schedule(durable.remote("tidy"), "ann", id="often", every_seconds=0.05)

    async def is_overdue():
        return [it.state for it in await web.stuck(after_seconds=0)] == ["overdue"]

    await until(is_overdue)
    assert (await schedule.describe()).last_run is None
    await process(tidy)
    await until(lambda: log)
    assert list(log[0]) == ["UTC", "ann"]


@on_one_journal
async def test_a_schedule_that_waits_for_a_parked_run_is_stuck(process):
    @durable.workflow
    async def broken():
        raise TypeError("a bug")

    @durable.workflow
    async def tidy(at: datetime):
        await broken()

    worker = await process(tidy, broken)
    await worker.schedule(tidy, id="often", every_seconds=0.05)

    async def is_blocked():
        return any("'often' starts nothing" in it.why for it in await worker.stuck(after_seconds=0))

    await until(is_blocked, seconds=30)


@on_one_journal
async def test_closing_waits_for_a_step_that_can_still_use_the_service(process):
    gate = asyncio.Event()

    @durable.step
    async def slow():
        log.append("begins")
        await gate.wait()
        await old.start_workflow(ingest, "a", Pages(1), id="from-step")

    @durable.workflow
    async def job():
        await slow()
        await note("continues")

    old = await process(job, ingest)
    await old.start_workflow(job, id="job")
    await until(lambda: log)
    closing = asyncio.ensure_future(old.close(PATIENCE))
    await until(lambda: old._workflows.is_closing)
    assert not await old.ready()
    gate.set()
    await closing
    assert log == ["begins"]
    new = await process(job, ingest)
    await asyncio.gather(*(new.get_workflow(id).result() for id in ("job", "from-step")))
    assert sorted(log) == ["a", "begins", "continues"]


async def test_closing_cancels_async_steps_and_keeps_the_run_of_a_thread(process):
    gate = threading.Event()

    @durable.step(queue=durable.Queue("exports", max_running=1))
    def export():
        log.append("export")
        gate.wait(PATIENCE)

    @durable.step
    async def stream():
        try:
            log.append("stream")
            await (asyncio.sleep(0) if "cancelled" in log else asyncio.Event().wait())
        except asyncio.CancelledError:
            log.append("cancelled")
            raise

    @durable.workflow
    async def job(is_async: bool):
        await (stream() if is_async else export())

    old = await process(job)
    await old.start_workflow(job, False, id="thread")
    await old.start_workflow(job, True, id="async")
    await until(lambda: len(log) == 2)
    await old.close(0)
    assert log[2:] == ["cancelled"]
    new = await process(job)
    await new.get_workflow("async").result()
    assert log.count("export") == 1
    gate.set()
    await new.get_workflow("thread").result()
    assert log.count("export") == 1


async def test_a_node_stays_open_until_the_last_step_of_its_service_has_ended(tmp_path):
    gate, port = threading.Event(), free_ports(1)[0]

    @durable.step
    def export():
        log.append("export")
        gate.wait(PATIENCE)

    @durable.workflow
    async def job():
        await export()

    old = ClusterService({}, tmp_path, port, workflows=[job])
    await old.start_workflow(job, id="job")
    await until(lambda: log)
    await old.close(0)
    is_running = old._node.for_service().is_running
    was_running = is_running()
    gate.set()
    await until(lambda: not is_running())
    assert was_running


async def test_closing_keeps_the_run_of_an_async_step_that_awaits_a_thread(tmp_path):
    gate = threading.Event()

    @durable.step
    async def export():
        log.append("export")
        await asyncio.gather(asyncio.to_thread(gate.wait, PATIENCE))

    @durable.workflow
    async def job():
        await export()

    service = CoordinationService({}, journal=tmp_path / "j.db", workflows=[job])
    await service.start_workflow(job, id="job")
    await until(lambda: log)
    await service.close(0)
    is_kept = service._workflows.runs.attempts_running() == 1
    gate.set()
    async with CoordinationService({}, journal=tmp_path / "j.db", workflows=[job]) as other:
        await other.get_workflow("job").result()
    assert is_kept


async def test_closing_begins_no_step_that_was_waiting_for_a_thread(tmp_path):
    gate = threading.Event()

    @durable.step
    def block():
        log.append("begins")
        gate.wait(PATIENCE)

    @durable.workflow
    async def job():
        await asyncio.gather(*(block() for _ in range(20)))

    service = CoordinationService({}, journal=tmp_path / "j.db", workflows=[job])
    await service.start_workflow(job)
    await until(lambda: len(log) == 16 and service._workflows.runs.attempts_running() == 20)
    closing = asyncio.ensure_future(service.close(PATIENCE))
    await until(lambda: service._workflows.is_closing)
    gate.set()
    await closing
    assert len(log) == 16


async def test_runs_that_continue_take_turns_with_other_keys():
    gate = asyncio.Event()

    @durable.step
    async def hold():
        log.append("holds")
        await gate.wait()

    @durable.workflow(queue=durable.Queue("fair", max_running=1), key="tenant")
    async def job(tenant: str):
        if tenant == "large":
            await durable.receive("go")
        await (hold() if tenant == "blocker" else note(tenant))

    async with memory_service(workflows=[job]) as service:
        runs = [await service.start_workflow(job, "large") for _ in range(10)]

        async def has_load(waiting):
            return [it.waiting for it in await service.queues()] == [waiting]

        await until(partial(has_load, 0))
        await service.start_workflow(job, "blocker")
        await until(lambda: log)
        for run in runs:
            await run.send("go")
        runs.append(await service.start_workflow(job, "small"))
        await until(partial(has_load, 11))
        gate.set()
        await asyncio.gather(*(run.result() for run in runs))
    assert log.index("small") <= 2


def test_a_blocking_producer_and_worker(tmp_path):
    @sync.durable.workflow(queue=sync.durable.Queue("sums", max_per_process=1))
    def add(left: int, right: int) -> int:
        return sync.durable.call("add", lambda: left + right)

    journal = tmp_path / "journal.db"
    with sync.CoordinationService({}, journal=journal, workflows=[]) as web:
        run = web.start_workflow(sync.durable.remote("add", queue="sums"), 1, right=2)
        with sync.CoordinationService({}, journal=journal, workflows=[add]) as worker:
            assert run.result() == 3 and worker.ready()


async def test_a_cancelled_run_with_cleanup_code_waits_for_a_worker(tmp_path):
    async def released():
        try:
            await durable.receive("never")
        finally:
            await note("released")

    @durable.workflow
    async def cleans():
        await note("begun")
        await released()

    @durable.workflow
    async def catches():
        try:
            await note("begun")
            await durable.receive("never")
        except asyncio.CancelledError:
            return "partial"

    @durable.workflow
    async def plain():
        await note("begun")
        await durable.receive("never")

    journal, every = tmp_path / "journal.db", [cleans, catches, plain]
    async with CoordinationService({}, journal=journal, workflows=every) as worker:
        runs = [await worker.start_workflow(it, id=it.name) for it in every]
        for run in runs:
            await shows(run, "never")
    async with CoordinationService({}, journal=journal, workflows=[]) as web:
        for it in every:
            await web.get_workflow(it.name).cancel()
        await skip_time(web, 60)
        with pytest.raises(durable.WorkflowCancelled):
            await web.get_workflow("plain").result(PATIENCE)
    async with CoordinationService({}, journal=journal, workflows=every) as worker:
        assert await worker.get_workflow("catches").result(PATIENCE) == "partial"
        with pytest.raises(durable.WorkflowCancelled):
            await worker.get_workflow("cleans").result(PATIENCE)
    assert log.count("released") == 1


class Lease:
    async def __aenter__(self): ...
    async def __aexit__(self, *_):
        await note("released")

    async def hold(self):
        async with self:
            await durable.receive("never")


STOPS = (ValueError, asyncio.CancelledError)
HOLDERS = {"a": Lease().hold}


def test_only_code_that_is_known_not_to_clean_up_is_skipped():
    async def with_block():
        async with AsyncExitStack():
            await note(1)

    async def by_constant():
        try:
            await note(1)
        except STOPS:
            await note(2)

    async def by_object():
        await Lease().hold()

    async def by_table():
        await asyncio.gather(*(HOLDERS[it]() for it in "a"))

    async def by_map():
        await durable.map(partial(Lease.hold), [Lease()])

    def spawn():
        return asyncio.create_task(with_block())

    async def by_task():
        spawn()
        await note(1)

    async def by_comprehension():
        return [it async for it in HOLDERS["a"]()]

    def synchronous():
        with Lease():
            note(1)

    async def by_library():
        await asyncio.gather(*starmap(with_block, [()]))

    async def by_unknown_method(machine):
        machine.start()
        await note(1)

    async def by_callback():
        sorted([1], key=lambda _: spawn())

    async def by_property(machine):
        await asyncio.gather(machine.running)

    async def plain(name):
        try:
            await asyncio.gather(note(str(name)), durable.sleep(1))
        except (KeyError, durable.StepFailed):
            async with durable.transaction():
                log.append(1)

    async def calls_plain():
        await plain("a")

    needed = [
        with_block,
        by_constant,
        by_object,
        by_table,
        by_map,
        by_task,
        by_comprehension,
        *(by_library, by_unknown_method, by_callback, by_property),
        synchronous,
    ]
    found = [it for it in (*needed, plain, calls_plain) if has_cleanup(durable.workflow(it))]
    assert found == needed


@pytest.mark.parametrize("is_parked", [False, True])
async def test_a_cancellation_without_the_code_does_not_abort_a_child(tmp_path, is_parked):
    @durable.step(pivot=True)
    async def pay(): ...

    @durable.workflow
    async def order():
        await pay()
        return await durable.receive("address")

    @durable.workflow(name="outer")
    async def outer():
        await order.options(id="order")()

    @durable.workflow(name="outer")
    async def changed():
        await note("other")

    journal = tmp_path / "journal.db"
    async with CoordinationService({}, journal=journal, workflows=[outer, order]) as old:
        await shows(await old.start_workflow(outer, id="outer"), "order")
        await until(lambda: old.describe("order"))
        await shows(old.get_workflow("order"), "address")
    every = [order, changed] if is_parked else [order]
    async with CoordinationService({}, journal=journal, workflows=every) as new:
        await new.get_workflow("outer").cancel()

        async def has_reached_child():
            await skip_time(new, 10)
            return await has_cancellation(Internals(new), "order")

        await until(has_reached_child)
        assert await new.send("order", "address", "Elm Road")
        assert await new.get_workflow("order").result(PATIENCE) == "Elm Road"


async def test_a_closed_service_is_freed():
    async with memory_service(workflows=[ingest]) as service:
        await (await service.start_workflow(ingest, "ann", Pages(1))).result()
    reference = weakref.ref(service)
    del service
    await until(lambda: (gc.collect(), reference())[1] is None, "the service is freed")


@pytest.mark.parametrize("what", ["transaction", "start_workflow"])
def test_a_synchronous_workflow_cannot_make_a_change_without_an_id(what):
    @sync.durable.workflow
    def flow():
        with service.transaction("once") as tx:
            tx.on("cache").put("once", 1)
        if what == "start_workflow":
            service.start_workflow(ingest, "ann", Pages(1))
        with service.transaction() as tx:
            tx.on("cache").put("again", 1)

    stores = {"cache": sync.MemoryStore()}
    with sync.CoordinationService(stores, journal="memory:", workflows=[flow, ingest]) as service:
        with pytest.raises(InvalidUse, match=f"{what}.* without an id"):
            service.start_workflow(flow).result(PATIENCE)
        assert [stores["cache"].get(it) for it in ("once", "again")] == [1, None]


async def test_a_cancellation_waits_for_the_version_that_can_clean_up(tmp_path):
    @durable.workflow(name="order")
    async def old():
        try:
            await note("begun")
            await durable.receive("never")
        finally:
            await note("released")

    @durable.workflow(name="order")
    async def new():
        await durable.call("other", lambda: None)

    async def is_parked():
        return (await run.describe()).state == "parked"

    journal = tmp_path / "journal.db"
    async with CoordinationService({}, journal=journal, workflows=[old]) as worker:
        await shows(await worker.start_workflow(old, id="order"), "never")
    async with CoordinationService({}, journal=journal, workflows=[new]) as mismatched:
        run = mismatched.get_workflow("order")
        await mismatched.send("order", "other", 1)
        await until(is_parked)
    # A run that is found parked gets no time to change its process.
    async with CoordinationService({}, journal=journal, workflows=[new]) as mismatched:
        run = mismatched.get_workflow("order")
        async with CoordinationService({}, journal=journal, workflows=[old]):
            await run.cancel()
            with pytest.raises(durable.WorkflowCancelled):
                await run.result()
    assert log == ["begun", "released"]


async def test_only_an_abort_ends_a_run_that_no_live_version_can_clean_up(tmp_path):
    @durable.workflow(name="order")
    async def old():
        try:
            await note("begun")
            await durable.receive("never")
        finally:
            await note("released")

    @durable.workflow(name="order")
    async def new():
        await durable.call("other", lambda: None)

    @durable.workflow(name="order")
    async def newer():
        await durable.call("another", lambda: None)

    service = partial(CoordinationService, {}, journal=tmp_path / "journal.db")
    async with service(workflows=[old]) as worker:
        await shows(await worker.start_workflow(old, id="order"), "never")
    async with service(workflows=[new]) as worker, service(workflows=[newer]):
        await (run := worker.get_workflow("order")).cancel()
        await shows(run, "abort it to skip its cleanup")
        assert await worker.abort_coordination("order", "no code")
        await worker.wait_for("order")
        assert "no code" in (await run.describe()).message
    assert log == ["begun"]


def test_a_handler_is_cleanup_code_if_any_of_its_classes_is_a_cancellation():
    async def mixed():
        try:
            await asyncio.sleep(1)
        except (TimeoutError, asyncio.CancelledError):
            return "released"

    async def ordinary():
        try:
            await asyncio.sleep(1)
        except (TimeoutError, ValueError):
            return "released"

    assert has_cleanup(durable.workflow(mixed))
    assert not has_cleanup(durable.workflow(ordinary))
