"""Timeouts that never lose a cancellation, and the delays between attempts.

Before Python 3.12, `asyncio.wait_for` ignores a cancellation that arrives just as the work
finishes. A cancelled task that calls it in a loop then runs forever.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable, Iterator
from inspect import isawaitable
from itertools import accumulate, repeat
from typing import Any, TypeVar

from .log import logger

_LOG = logger("unanimity")
_Result = TypeVar("_Result")


def delays(first_seconds: float, longest_seconds: float) -> Iterator[float]:
    """Return delays that double up to a limit, without end."""
    # Not a generator, whose finalizer would swallow a KeyboardInterrupt.
    limits = repeat(longest_seconds)
    return accumulate(limits, lambda last, limit: min(2 * last, limit), initial=first_seconds)


async def with_timeout(work: Awaitable[_Result], seconds: float | None) -> _Result:
    """Like `asyncio.wait_for`, but always raise CancelledError if the caller is cancelled."""
    if sys.version_info >= (3, 12) or seconds is None or seconds <= 0:
        return await asyncio.wait_for(work, seconds)
    task = asyncio.ensure_future(work)
    try:
        await asyncio.wait((task,), timeout=seconds)
    except asyncio.CancelledError:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        if not task.cancelled() and (error := task.exception()) is not None:
            _LOG.warning("a cancelled operation failed: %s", error, exc_info=error)
        raise
    # Returns the result, or cancels the work and raises TimeoutError.
    return await asyncio.wait_for(task, 0)


async def awaited(result: Any, seconds: float | None = None) -> Any:
    """Return the result of a call that may be sync or async."""
    return await with_timeout(result, seconds) if isawaitable(result) else result
