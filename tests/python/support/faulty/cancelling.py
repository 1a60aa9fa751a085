"""Cancels a coroutine at a chosen wait, as asyncio, `asyncio.timeout` and anyio do, for tests.

The coroutine runs in a real task on a real event loop.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Generator
from typing import Any

import anyio

WAYS = ("once", "twice", "always", "anyio", "anyio and asyncio")


class _Waits:
    """Runs a coroutine, and calls `waits(n)` when it waits for the nth time."""

    def __init__(self, work: Coroutine[Any, Any, Any], waits: Callable[[int], None]) -> None:
        self._work, self._waits = work, waits

    def __await__(self) -> Generator[Any, Any, Any]:
        number, step, sent = 0, self._work.send, None
        while True:
            try:
                waited_for = step(sent)
            except StopIteration as stop:
                return stop.value
            number += 1
            self._waits(number)
            try:
                step, sent = self._work.send, (yield waited_for)
            except BaseException as error:
                step, sent = self._work.throw, error


async def _turns(count: int) -> None:
    for _ in range(count):
        await asyncio.sleep(0)


async def moments(work: Coroutine[Any, Any, Any], each: int) -> list[tuple[int, int]]:
    """Run a coroutine to completion, and return the points at which to cancel another run.

    For each wait, these are its first two loop iterations, and `each` more spread over its length.
    """
    lengths = [0]

    async def count() -> None:
        while True:
            await asyncio.sleep(0)
            lengths[-1] += 1

    counting = asyncio.ensure_future(count())
    await _Waits(work, lambda _: lengths.append(0))
    counting.cancel()
    found = []
    for wait, length in enumerate(lengths[1:], start=1):
        spread = {length * part // each for part in range(each)}
        found += [(wait, turns) for turns in sorted({0, 1} | spread)]
    return found


async def cancelled(
    work: Coroutine[Any, Any, Any], way: str, wait: int, turns: int = 0
) -> BaseException | None:
    """Cancel a coroutine `turns` turns of the loop after it waits for the `wait`th time.

    Returns the exception raised, which is a CancelledError even if an anyio scope swallowed it.
    """
    helpers = []
    is_caught = False

    async def run() -> None:
        task = asyncio.current_task()
        scope = anyio.CancelScope()

        async def cancel() -> None:
            await _turns(turns)
            if "anyio" in way:
                scope.cancel()
                await _turns(2)
            if way != "anyio":
                task.cancel()
            for _ in range({"twice": 1, "always": 10_000}.get(way, 0)):
                await asyncio.sleep(0)
                if task.done():
                    break
                task.cancel()

        def waits(number: int) -> None:
            if number == wait:
                helpers.append(asyncio.ensure_future(cancel()))

        nonlocal is_caught
        with scope:
            await _Waits(work, waits)
        is_caught = scope.cancelled_caught

    task = asyncio.ensure_future(run())
    (error,) = await asyncio.gather(task, return_exceptions=True)
    for helper in helpers:
        helper.cancel()
    await asyncio.gather(*helpers, return_exceptions=True)
    return asyncio.CancelledError() if is_caught else error
