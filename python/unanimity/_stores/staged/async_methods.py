"""Awaits the async methods of a staged store, whose protocol runs in threads.

Invariant: a method runs on the event loop that started the thread, to which async clients are
bound, and the thread keeps its locks until the method has ended.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from contextvars import ContextVar
from inspect import isawaitable
from threading import Event
from typing import Any

from ..._exceptions import InvalidUse
from ..._runtime.threads import waiting_in_thread

CALLING_LOOP: ContextVar[asyncio.AbstractEventLoop] = ContextVar("unanimity_staged_loop")
_POLL_SECONDS = 0.5


async def _await(call: Awaitable[Any]) -> Any:
    return await call


def completed(result: Any) -> Any:
    """Return what a method has returned, after awaiting it if necessary. This blocks."""
    if not isawaitable(result):
        return result
    loop = CALLING_LOOP.get(None)
    if loop is None or loop is asyncio._get_running_loop():
        getattr(result, "close", bool)()
        raise InvalidUse(
            "a synchronous method of StagedStore cannot wait for an async one here; await that "
            "method directly"
        )
    future = asyncio.run_coroutine_threadsafe(_await(result), loop)
    ended = Event()
    future.add_done_callback(lambda _: ended.set())
    # The method may need a thread of the same pool.
    with waiting_in_thread():
        while not ended.wait(_POLL_SECONDS) and not loop.is_closed():
            pass
    if not future.done() or future.cancelled():
        raise ConnectionError("the store's method was interrupted, so its outcome is unknown")
    return future.result()
