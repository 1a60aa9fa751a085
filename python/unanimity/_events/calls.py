"""Calls a subscription's handler on the subscriber's event loop, from another loop.

Invariants: a call that times out is cancelled; an exception in a handler fails that attempt, but
stops neither the program nor the bus; if the subscriber's loop is closed, the subscription ends,
which does not count as a failed attempt.
"""

from __future__ import annotations

import asyncio
import contextlib
from functools import partial
from typing import Any

from .._runtime.attempt import UserCode
from .._runtime.bridge import run_attempt
from .._runtime.exits import is_for_program
from .._stores.errors import report_store_error
from .crossing import Crossing

__all__ = ["HandlerCalls", "SubscriberGone"]


class SubscriberGone(Exception):
    """The subscriber's event loop has shut down."""


class HandlerCalls:
    """A handler with its event loop and its timeout."""

    def __init__(self, handler: UserCode, name: str, timeout_seconds: float) -> None:
        """Wrap an async handler. Must be called on the subscriber's event loop."""
        self._handler = handler
        self._name = name
        self._timeout = timeout_seconds
        self._subscriber_loop = Crossing(asyncio.get_running_loop())
        self._bus_loop: Crossing | None = None

    async def __call__(self, event: dict[str, Any]) -> str | None:
        """Handle an event, and return an error message or None. Call this on the bus's loop."""
        loop = asyncio.get_running_loop()
        back = self._bus_loop = self._bus_loop or Crossing(loop)
        answer: asyncio.Future[str | None] = loop.create_future()

        def begin() -> None:
            # Create the coroutine here, because a loop that is shutting down would never await it.
            task = self._subscriber_loop.loop.create_task(self._attempt(event))
            task.add_done_callback(end)

        def end(task: asyncio.Task[str | None]) -> None:
            with contextlib.suppress(RuntimeError):
                back.call(partial(_answer, answer, task))

        try:
            self._subscriber_loop.call(begin)
        except RuntimeError as error:
            raise SubscriberGone from error
        while not (await asyncio.wait({answer}, timeout=1.0))[0]:
            if self._subscriber_loop.loop.is_closed():
                raise SubscriberGone
        if answer.cancelled():
            raise SubscriberGone
        return answer.result()

    async def _attempt(self, event: dict[str, Any]) -> str | None:
        try:
            await run_attempt(self._handler, event, self._timeout)
        except asyncio.CancelledError:
            raise
        except BaseException as error:
            if is_for_program(error):
                raise
            _, described, _ = report_store_error(self._name, "handler", None, error)
            return f"{self._name}: handler() raised {described}"
        return None


def _answer(answer: asyncio.Future[str | None], task: asyncio.Task[str | None]) -> None:
    """Copy the task's outcome to the future."""
    if answer.done():
        return
    if task.cancelled():
        answer.cancel()
    elif (error := task.exception()) is not None:
        answer.set_exception(error)
    else:
        answer.set_result(task.result())
