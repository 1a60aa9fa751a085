"""`heartbeat()` and `info()` work in the threads of a step."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from queue import SimpleQueue
from threading import Thread
from typing import Any

import pytest

from unanimity import InvalidUse, durable
from unanimity.testing import memory_service
from waiting import PATIENCE
from workflow_journals import short_backoff as short_backoff


def in_pool(function: Any, *args: Any) -> Any:
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(function, *args).result()


def in_thread(function: Any, *args: Any) -> None:
    (thread := Thread(target=function, args=args)).start()
    thread.join()


async def result_of(step: Any) -> Any:
    @durable.workflow
    async def job() -> Any:
        return await step()

    async with memory_service(workflows=[job]) as service:
        return await (await service.start_workflow(job)).result(PATIENCE)


@pytest.mark.parametrize("call", [in_pool, in_thread, lambda *it: in_pool(in_pool, *it)])
async def test_the_checkpoint_of_a_thread_reaches_the_next_attempt(call: Any) -> None:
    @durable.step
    def upload() -> Any:
        if durable.info().attempt == 1:
            call(durable.heartbeat, "part 1")
            raise OSError
        return in_pool(durable.info).checkpoint

    assert await result_of(upload) == "part 1"


async def test_the_thread_of_an_ordinary_call_saves_no_checkpoint() -> None:
    @durable.step
    async def inner() -> None:
        in_pool(durable.heartbeat, "of other work")

    @durable.step
    async def outer() -> Any:
        if durable.info().attempt == 1:
            await inner()
            raise OSError
        return durable.info().checkpoint

    await inner()
    assert await result_of(outer) is None


async def test_an_unrelated_thread_needs_the_context() -> None:
    contexts: SimpleQueue[Any] = SimpleQueue()

    def work() -> int:
        context = contexts.get(timeout=PATIENCE)
        with pytest.raises(InvalidUse, match="copy_context"):
            durable.heartbeat()
        return context.copy().run(lambda: durable.heartbeat() or durable.info().attempt)

    with ThreadPoolExecutor(1) as pool:
        done = pool.submit(work)

        @durable.step
        async def upload() -> Any:
            contexts.put(copy_context())
            return await asyncio.wrap_future(done)

        assert await result_of(upload) == 1
