"""Task groups, threads, sets of futures and async generators in workflow functions."""

import asyncio
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import aclosing, contextmanager, suppress
from contextvars import copy_context
from functools import partial
from multiprocessing.pool import ThreadPool

import pytest

from unanimity import CoordinationService, InvalidUse, durable, sync
from unanimity._workflows.replay.run_state import Run
from waiting import until
from workflow_journals import shows

done = []
needs_task_groups = pytest.mark.skipif(
    sys.version_info < (3, 11), reason="platform: TaskGroup needs Python 3.11"
)


@pytest.fixture
def service_of(tmp_path):
    done.clear()
    return lambda job: CoordinationService({}, journal=tmp_path / "journal.db", workflows=[job])


@contextmanager
def earlier_release():
    """Record histories without the package's own patches."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Run, "patched", lambda run, name: False)
        yield


@durable.step
async def note(what):
    done.append(what)
    return what


@sync.durable.step
def charge(what):
    done.append(what)
    return what


# ---- task groups -------------------------------------------------------------------------------


async def fail():
    await note("fail")
    raise ValueError


async def clean_slowly(*, then_fails=False):
    try:
        await durable.receive("never")
    finally:
        await durable.receive("cleaned")
        if then_fails:
            raise ValueError


async def member_has_failed():
    async with asyncio.TaskGroup() as group:
        group.create_task(clean_slowly())
        group.create_task(fail())


async def body_has_failed():
    async with asyncio.TaskGroup() as group:
        group.create_task(clean_slowly())
        await fail()


async def body_is_cleaning():
    async with asyncio.TaskGroup() as group:
        group.create_task(fail())
        await clean_slowly()


async def member_fails_later():
    async with asyncio.TaskGroup() as group:
        group.create_task(clean_slowly(then_fails=True))


async def ignoring_errors(function):
    with suppress(Exception):
        await function()


async def in_a_task():
    await asyncio.create_task(ignoring_errors(member_has_failed))


async def in_another_group():
    async def member():
        await ignoring_errors(member_has_failed)
        await note("ship")

    async with asyncio.TaskGroup() as group:
        group.create_task(member())


def shipping_after(function):
    @durable.workflow
    async def job():
        try:
            await ignoring_errors(function)
            await note("ship")
        finally:
            await note("finally")
            await durable.receive("end")

    return job


@needs_task_groups
@pytest.mark.parametrize(
    "function",
    [
        *(member_has_failed, body_has_failed, body_is_cleaning),
        *(member_fails_later, in_a_task, in_another_group),
    ],
)
async def test_a_failing_task_group_does_not_lose_a_cancellation(service_of, function):
    job = shipping_after(function)
    async with service_of(job) as service:
        run = await service.start_workflow(job, id="job")
        await shows(run, "'never'" if function is member_fails_later else "'cleaned'")
        await run.cancel()
        await run.send("cleaned")
        await shows(run, "'end'")
    async with service_of(job) as service:
        await service.send("job", "end")
        with pytest.raises(durable.WorkflowCancelled):
            await service.get_workflow("job").result(30)
    assert [it for it in done if it != "fail"] == ["finally"]


@needs_task_groups
async def test_a_function_can_catch_a_cancellation_inside_a_task_group(service_of):
    @durable.workflow
    async def job():
        async with asyncio.TaskGroup() as group:
            group.create_task(durable.receive("end"))
            with suppress(asyncio.CancelledError):
                await durable.receive("never")
        return "continued"

    async with service_of(job) as service:
        run = await service.start_workflow(job)
        await shows(run, "'never'")
        await run.cancel()
        await run.send("end")
        assert await run.result(30) == "continued"


@needs_task_groups
async def test_a_history_with_a_lost_cancellation_still_replays(service_of):
    job = shipping_after(member_fails_later)
    with earlier_release():
        async with service_of(job) as service:
            run = await service.start_workflow(job, id="job")
            await shows(run, "'never'")
            await run.cancel()
            await run.send("cleaned")
            await shows(run, "'end'")
    async with service_of(job) as service:
        await service.send("job", "end")
        # Since Python 3.13, the group cancels its task again.
        state = "completed" if sys.version_info < (3, 13) else "failed"
        await shows(service.get_workflow("job"), state)
    assert done.count("finally") == 1


# ---- threads -----------------------------------------------------------------------------------


def in_thread(function):
    def call():
        with suppress(InvalidUse):
            function()

    thread = threading.Thread(target=call)
    thread.start()
    thread.join()


def in_pool(function):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(function).result()


def in_multiprocessing_pool(function):
    with ThreadPool(1) as pool:
        pool.apply(function)


def in_pool_in_thread(function):
    in_thread(partial(in_pool, function))


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("call", [in_thread, in_pool, in_multiprocessing_pool, in_pool_in_thread])
async def test_a_step_in_a_thread_of_a_workflow_parks_the_run(service_of, call, is_async):
    def blocking():
        call(partial(charge, "card"))

    async def not_blocking():
        blocking()

    job = durable.workflow(not_blocking if is_async else blocking)
    async with service_of(job) as service:
        run = await service.start_workflow(job)
        await until(lambda: has_stopped(run))
        assert "charge() was called in a thread" in str((await run.describe()).message)
    assert not done


async def has_stopped(run):
    return (await run.describe()).state in ("parked", "completed", "failed")


async def test_a_shared_pool_rejects_only_the_steps_that_a_workflow_submits(service_of):
    @durable.step
    def charge_in_pool():
        return pool.submit(charge, "from a step").result()

    @durable.workflow
    def job():
        assert pool.submit(abs, -1).result() == 1
        charge_in_pool()
        pool.submit(charge, "from a workflow").result()

    with ThreadPoolExecutor(1) as pool:
        async with service_of(job) as service:
            run = await service.start_workflow(job)
            await until(lambda: has_stopped(run))
        pool.submit(charge, "from outside").result()
    assert done == ["from a step", "from outside"]


async def test_a_history_with_a_step_in_a_thread_still_replays(service_of):
    @durable.workflow
    def job():
        result = in_pool(partial(charge, "card"))
        sync.durable.receive("end")
        return result

    with earlier_release():
        async with service_of(job) as service:
            await shows(await service.start_workflow(job, id="job"), "'end'")
    async with service_of(job) as service:
        await service.send("job", "end")
        assert await service.get_workflow("job").result(30) == "card"


@pytest.mark.parametrize("other", ["thread", "function", "end"])
async def test_concurrent_calls_from_threads_with_a_copied_context_park_the_run(service_of, other):
    is_waiting, may_end = threading.Event(), asyncio.Event()

    @durable.step
    async def hang():
        is_waiting.set()
        await may_end.wait()

    @durable.workflow
    def job():
        pool.submit(copy_context().run, hang)
        is_waiting.wait(30)
        if other == "thread":
            pool.submit(copy_context().run, charge, "card").result()
        elif other == "function":
            charge("card")

    pool = ThreadPoolExecutor(2)
    async with service_of(job) as service:
        await shows(await service.start_workflow(job), "several threads")
        may_end.set()
    await asyncio.to_thread(pool.shutdown)
    assert not done


async def test_one_thread_at_a_time_can_call_steps_with_a_copied_context(service_of):
    @durable.workflow
    def job():
        return [in_pool(partial(copy_context().run, charge, it)) for it in "ab"]

    async with service_of(job) as service:
        run = await service.start_workflow(job)
        assert await run.result(30) == ["a", "b"]
        assert len((await run.describe()).steps) == 2


# ---- sets of futures ---------------------------------------------------------------------------


@pytest.mark.parametrize("wrap", [asyncio.gather, asyncio.shield])
async def test_the_sets_of_wait_have_the_same_order_on_replay(service_of, wrap):
    orders, kept = [], []

    @durable.workflow
    async def job():
        numbers = {wrap(note(it)): it for it in range(16)}
        # The replay must not get the same addresses.
        kept.append(numbers)
        finished, _ = await asyncio.wait(numbers)
        orders.append([numbers[it] for it in finished])
        await durable.receive("end")

    async with service_of(job) as service:
        await shows(await service.start_workflow(job, id="job"), "'end'")
    async with service_of(job) as service:
        await service.send("job", "end")
        await service.get_workflow("job").result(30)
    assert orders[0] == orders[1]


# ---- async generators --------------------------------------------------------------------------


async def pages(clean):
    try:
        yield await note("page")
    finally:
        await clean()


@pytest.mark.parametrize("continues", [False, True])
async def test_a_step_in_an_abandoned_generator_parks_the_run(service_of, continues):
    is_fixed = False

    @durable.workflow
    async def job():
        if is_fixed:
            async with aclosing(pages(partial(note, "closed"))) as generator:
                await anext(generator)
        else:
            async for _ in pages(partial(note, "closed")):
                break
        if continues:
            await note("next")

    async with service_of(job) as service:
        run = await service.start_workflow(job)
        await until(lambda: has_stopped(run))
        assert "contextlib.aclosing()" in str((await run.describe()).message)
        is_fixed = True
        await run.retry()
        await shows(run, "completed")
    assert done == ["page", "closed", *["next"] * continues]


async def test_an_abandoned_generator_is_closed_at_the_same_point_on_replay(service_of):
    seen = []

    @durable.workflow
    async def job():
        events = []

        async def clean():
            await asyncio.sleep(0)
            events.append("closed")

        async for _ in pages(clean):
            break
        await note("next")
        seen.append(list(events))
        await durable.receive("end")

    async with service_of(job) as service:
        await shows(await service.start_workflow(job, id="job"), "'end'")
    async with service_of(job) as service:
        await service.send("job", "end")
        await service.get_workflow("job").result(30)
    assert seen == [["closed"]] * 2


async def test_a_history_that_skipped_the_step_of_a_generator_still_replays(service_of):
    async def clean():
        with suppress(InvalidUse):
            await note("closed")

    @durable.workflow
    async def job():
        async for _ in pages(clean):
            break
        await durable.receive("end")

    with earlier_release():
        async with service_of(job) as service:
            await shows(await service.start_workflow(job, id="job"), "'end'")
    async with service_of(job) as service:
        await service.send("job", "end")
        await service.get_workflow("job").result(30)
    assert done == ["page"]


# ---- timers ------------------------------------------------------------------------------------


async def test_a_mismatch_names_a_sleep_that_is_longer_on_replay(service_of):
    seconds = 0.001

    @durable.workflow
    async def job():
        await asyncio.sleep(seconds)
        await note("awake")
        await durable.receive("end")

    async with service_of(job) as service:
        await shows(await service.start_workflow(job, id="job"), "'end'")
    seconds = 3600
    async with service_of(job) as service:
        await service.send("job", "end")
        run = service.get_workflow("job")
        await until(lambda: has_stopped(run))
        assert "sleep" in (await run.describe()).message


async def test_waking_a_function_that_was_just_evicted_logs_no_warning(service_of, caplog):
    events = []

    @durable.workflow
    async def wait_once() -> None:
        if not events:
            events.append(asyncio.Event())
            await asyncio.gather(events[0].wait(), durable.receive("go"))
        await durable.receive("go")

    async with service_of(wait_once) as service:
        await shows(await service.start_workflow(wait_once), "go")
        (driver,) = service._workflows.drivers.values()
        driver.evict()
        events[0].set()
    assert "may not survive a restart" not in caplog.text
