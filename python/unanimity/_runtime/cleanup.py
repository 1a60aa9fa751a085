"""Awaits cleanup to completion, no matter how often the calling task is cancelled.

`asyncio` may cancel a task twice, and `anyio` cancels it on every loop iteration until it leaves
the cancel scope. `run_to_completion` runs the work in a separate task, which nothing else cancels,
and re-raises the cancellation once the work has finished. Invariants: no work is still running
after the await; the loop does not spin in the meantime, even under `anyio`, whose scopes stop
cancelling inside a shield.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import AbstractContextManager, nullcontext, suppress
from typing import Any, TypeVar

from .._base.log import logger

_LOG = logger("unanimity")
_Answer = TypeVar("_Answer")

# The loop holds only weak references to its tasks.
_in_flight: set[asyncio.Future[Any]] = set()


async def run_to_completion(
    work: Awaitable[_Answer], when_cancelled: Callable[[], object] | None = None
) -> _Answer:
    """Wait for the work to finish, even if the caller is cancelled, and return its result.

    If the caller was cancelled, CancelledError is raised instead, and any exception from the work
    is logged. `when_cancelled` is called on the first cancellation, for example to make the work
    finish sooner.
    """
    task = asyncio.ensure_future(work)
    _in_flight.add(task)
    task.add_done_callback(_in_flight.discard)
    try:
        await asyncio.wait((task,))
    except asyncio.CancelledError as cancelled:
        if when_cancelled is not None:
            when_cancelled()
        last = await _wait_uncancellable(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            _LOG.warning("the cleanup of a cancelled task failed: %s", error, exc_info=error)
        if last is None:
            raise
        # A later cancellation may belong to another scope, which must be able to catch it.
        raise last from cancelled
    try:
        return task.result()
    finally:
        # The task has the error, whose traceback has this frame.
        del task, work


async def _wait_uncancellable(task: asyncio.Future[Any]) -> asyncio.CancelledError | None:
    """Wait for the work to finish, and return the last cancellation received while waiting."""
    last: asyncio.CancelledError | None = None
    with _anyio_shield():
        while not task.done():
            try:
                await asyncio.wait((task,))
            except asyncio.CancelledError as error:
                last = error
    return last


def _anyio_shield() -> AbstractContextManager[Any]:
    """Shield the block from anyio's cancel scopes, if the application has imported anyio."""
    scope: Callable[..., AbstractContextManager[Any]] | None = getattr(
        sys.modules.get("anyio"), "CancelScope", None
    )
    return nullcontext() if scope is None else scope(shield=True)


def run_later(rest: Coroutine[Any, Any, None]) -> asyncio.Future[None]:
    """Finish a cleanup in the background."""
    task = asyncio.ensure_future(rest)
    _in_flight.add(task)
    task.add_done_callback(_in_flight.discard)
    # The task is still pending if the loop is discarded, which is not an error.
    with suppress(AttributeError):
        task._log_destroy_pending = False  # type: ignore[attr-defined]
    return task
