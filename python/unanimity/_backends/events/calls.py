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

from ..._base.outages import is_closed, is_outage
from ..._engine import HOLDS_UP, SET_ASIDE, Waits
from ..._runtime.attempt import UserCode
from ..._runtime.bridge import run_attempt
from ..._runtime.exits import is_for_program
from ..._stores.errors import is_permanent, report_store_error
from .crossing import Crossing

Handled = tuple[str, str]
"""The result of an attempt ("done", "outage", "rejected" or "failed"), and its error."""


class SubscriberGone(Exception):
    """The subscriber's event loop has shut down."""


class HandlerCalls:
    """A handler with its event loop and its timeout."""

    def __init__(
        self,
        handler: UserCode,
        name: str,
        timeout_seconds: float,
        waits: Waits,
        is_patient: bool,
        is_ordered: bool,
    ) -> None:
        """Wrap an async handler. Must be called on the subscriber's event loop."""
        self._handler = handler
        self._name = name
        self._waits, self._is_patient = waits, is_patient
        self._is_ordered = is_ordered
        self._timeout = timeout_seconds
        self._subscriber_loop = Crossing(asyncio.get_running_loop())
        self._bus_loop: Crossing | None = None

    async def __call__(self, event: dict[str, Any]) -> Handled:
        """Handle an event. Call this on the bus's loop."""
        loop = asyncio.get_running_loop()
        back = self._bus_loop = self._bus_loop or Crossing(loop)
        answer: asyncio.Future[asyncio.Task[Handled]] = loop.create_future()

        def begin() -> None:
            # Create the coroutine here, because a loop that is shutting down would never await it.
            task = self._subscriber_loop.loop.create_task(self._attempt(event))
            task.add_done_callback(end)

        def end(task: asyncio.Task[Handled]) -> None:
            with contextlib.suppress(RuntimeError):
                back.call(partial(answer.set_result, task))

        try:
            self._subscriber_loop.call(begin)
        except RuntimeError as error:
            raise SubscriberGone from error
        while not (await asyncio.wait({answer}, timeout=1.0))[0]:
            if self._subscriber_loop.loop.is_closed():
                raise SubscriberGone
        if (finished := answer.result()).cancelled():
            raise SubscriberGone
        return finished.result()

    async def _attempt(self, event: dict[str, Any]) -> Handled:
        subject = f"the event {event.get('event_id')!r} for {self._name}"
        try:
            await run_attempt(self._handler, event, self._timeout)
        except asyncio.CancelledError:
            raise
        except BaseException as error:
            if is_for_program(error):
                raise
            _, described, _ = report_store_error(self._name, "handler", None, error)
            message = f"{self._name}: handler() raised {described}"
            is_patient = self._is_patient or is_closed(error)
            if is_patient and not is_permanent(error) and is_outage(error):
                if not (self._is_ordered or is_closed(error)):
                    self._waits.note(subject, message)
                    return "rejected", SET_ASIDE + message
                self._waits.note(subject, message, HOLDS_UP)
                return "outage", message
            self._waits.clear(subject)
            return "rejected" if is_permanent(error) else "failed", message
        self._waits.clear(subject)
        return "done", ""
