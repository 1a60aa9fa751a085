"""A step that is called outside the workflow function either runs or parks the run."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest

from unanimity import InvalidUse, Permanent, durable
from unanimity._runtime.attempt import AttemptGroup, UserCode
from unanimity._runtime.bridge import run_attempt
from unanimity.testing import memory_service
from user_code.workflow_log import empty_log, log  # noqa: F401
from waiting import PATIENCE, until


@durable.step
def refund():
    log.append("refunded")


def drops(tx=None):
    refund()


async def drops_async(tx=None):
    refund()


def drops_in_pool(tx=None):
    with ThreadPoolExecutor() as pool:
        pool.submit(drops)


async def result_of(function, *others):
    workflow = durable.workflow(function)
    async with memory_service(workflows=[workflow, *others]) as service:
        return await (await service.start_workflow(workflow)).result(PATIENCE)


@pytest.mark.filterwarnings("ignore:coroutine 'refund")
@pytest.mark.parametrize("function", [drops, drops_async, drops_in_pool])
@pytest.mark.parametrize("is_compensation", [False, True])
@pytest.mark.parametrize("declare", [durable.step, durable.transaction])
async def test_a_dropped_call_is_a_programming_error(declare, is_compensation, function):
    async def nothing(tx=None): ...

    call = declare(compensation=function)(nothing) if is_compensation else declare(function)

    async def order():
        await call()
        raise Permanent("out of stock")

    with pytest.raises(InvalidUse, match=r"refund\(\) was called but never awaited"):
        await result_of(order)


@pytest.mark.filterwarnings("ignore:coroutine 'refund")
async def test_a_permanent_error_does_not_hide_a_dropped_call():
    def charge():
        refund()
        raise Permanent("out of stock")

    async def order():
        await durable.call("charge", charge)

    with pytest.raises(InvalidUse, match="never awaited"):
        await result_of(order)


@pytest.mark.filterwarnings("ignore:coroutine 'refund")
@pytest.mark.parametrize("function", [drops_async, lambda _: asyncio.to_thread(drops_in_pool)])
async def test_the_attempts_of_stores_and_handlers_fail_too(function):
    with pytest.raises(InvalidUse, match="never awaited"):
        await run_attempt(UserCode(function, AttemptGroup(), "handler"), None, PATIENCE)


async def test_every_way_of_running_the_coroutine_works():
    tasks = []

    async def in_tasks():
        await refund()
        refund().close()
        tasks.append(asyncio.create_task(refund()))

    async def order():
        await durable.call("returned", lambda: refund())
        await durable.call("own loop", lambda: asyncio.run(refund()))
        await durable.call("tasks", in_tasks)
        await durable.call("wait", lambda: until(tasks[0].done))

    await result_of(order)
    assert log == ["refunded"] * 4


async def test_the_result_of_a_child_works_as_a_coroutine_and_as_a_future():
    @durable.workflow
    async def count():
        return 7

    async def report():
        child = await durable.start_child(count)
        task = asyncio.create_task(child.result())
        done, _ = await asyncio.wait([child.result(), task])
        return [it.result() for it in done]

    assert await result_of(report, count) == [7, 7]
