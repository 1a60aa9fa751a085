"""Ends a caller's wait for a lock that a failing eventual change holds.

Later changes would queue behind that wait, and not be accepted while their store is down. The
engine does the same for its own requests (`engine/locks/failing_changes.rs`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from contextvars import Context
from time import monotonic
from typing import Any
from weakref import WeakMethod

from ..._base.contexts import contextmanager
from ..._exceptions import LockTimeout, UnanimityError
from ..._runtime.cleanup import run_later
from ..._types import LockType
from . import IDistributedLockManager, LockAcquisitionResult
from .releasing import acquire_after_retries
from .waits import ON_WAIT

_INTERVAL_SECONDS = 0.05

Ask = Callable[[list[tuple[str, int]]], Awaitable[list[str]]]
"""Takes the lock and the milliseconds of each wait, and describes its failing change, if any."""


class LongWaits:
    """The waits of one service's callers, each with the name of its lock and its start."""

    def __init__(self, ask: Ask) -> None:
        """Start without waits. `ask` must be a method, whose object is not kept alive."""
        self._ask = WeakMethod(ask)
        self._waits: dict[asyncio.Future[Any], tuple[str, float]] = {}

    @contextmanager
    def watching(self, name: str) -> Iterator[None]:
        """Make the block's waits raise LockTimeout if a failing change holds the lock `name`."""

        def watch(wait: asyncio.Future[Any]) -> None:
            later = wait.get_loop().call_later
            timer = later(_INTERVAL_SECONDS, self._add, wait, name, monotonic(), context=Context())
            wait.add_done_callback(lambda _: timer.cancel())

        token = ON_WAIT.set(watch)
        try:
            yield
        finally:
            ON_WAIT.reset(token)

    async def acquire_for_engine(
        self, manager: IDistributedLockManager, name: str, mode: LockType, id: str, seconds: int
    ) -> LockAcquisitionResult:
        """Call a custom manager. The engine cannot withdraw a request from that one's queue."""
        request = acquire_after_retries(manager, name, mode, id, seconds)
        if mode in (LockType.INTENT_EXCLUSIVE, LockType.INTENT_SHARED):
            return await request
        try:
            with self.watching(name):
                return await watched(request)
        except LockTimeout as error:
            if (change := vars(error).get("_failing_change")) is None:
                raise
            vars(result := LockAcquisitionResult.failed(str(error)))["_failing_change"] = change
            return result

    def _add(self, wait: asyncio.Future[Any], name: str, since: float) -> None:
        is_first = not self._waits
        self._waits[wait] = name, since
        if is_first:
            run_later(self._poll())

    async def _poll(self) -> None:
        while self._waits and (ask := self._ask()) is not None:
            waits, now = dict(self._waits), monotonic()
            asked = [(name, int((now - since) * 1000)) for name, since in waits.values()]
            blockers = []
            # A closed service ends the waits itself.
            with suppress(UnanimityError):
                blockers = await ask(asked)
            for (wait, (name, _)), blocker in zip(waits.items(), blockers, strict=False):
                if blocker and not wait.done():
                    message = f"did not wait for the lock on '{name}'; blocked by {blocker}"
                    wait.set_exception(error := LockTimeout(message))
                    vars(error)["_failing_change"] = blocker
            await asyncio.sleep(_INTERVAL_SECONDS)
            self._waits = {wait: it for wait, it in self._waits.items() if not wait.done()}


async def watched(request: Awaitable[LockAcquisitionResult]) -> LockAcquisitionResult:
    """Await a custom manager's response. A failing change cancels the request."""
    task, failure = asyncio.current_task(), asyncio.get_running_loop().create_future()
    if task is None or (on_wait := ON_WAIT.get()) is None:
        return await request
    is_waiting, has_cancelled = True, False

    def interrupt(_: object) -> None:
        nonlocal has_cancelled
        if not failure.cancelled() and failure.exception() and is_waiting:
            has_cancelled = task.cancel()

    # The request stays in the caller's task, which the manager may take for the lock's owner.
    failure.add_done_callback(interrupt)
    on_wait(failure)
    try:
        return await request
    except asyncio.CancelledError:
        if has_cancelled and not getattr(task, "uncancel", int)():
            failure.result()
        raise
    finally:
        is_waiting = False
        failure.cancel()
