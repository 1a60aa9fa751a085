"""Publishes a service's own events in order, and retries them while its bus is down.

The engine limits how many events wait here. Invariant: every event is either published, or counted
and logged as dropped.
"""

from __future__ import annotations

import asyncio
from collections import deque
from contextvars import Context
from dataclasses import dataclass
from itertools import islice
from time import monotonic
from typing import Any, Protocol

from ..._base.ids import mint
from ..._base.log import logger
from ..._base.outages import is_closed, is_outage, is_timeout
from ..._base.timeouts import awaited, delays
from ..._exceptions import EventBusError
from ..._runtime.bridge import in_step_thread
from ..._runtime.exits import is_for_program
from ..._stores import is_async
from ..._stores.errors import is_permanent
from .async_handler import stream_of

_LOG = logger("unanimity.events")

_CALL_SECONDS = 10.0
_PAUSE_SECONDS_MIN, _PAUSE_SECONDS_MAX = 0.02, 1.0
# A working bus that is this far behind gets overlapping calls, which begin in order.
_LAG_EVENTS, _LAG_SECONDS = 1_000, 2.0
# A built-in bus keeps the order of its calls, so it gets those of different streams sooner.
_BUILT_IN_LAG_SECONDS = 0.05
# How long an event must fail before later ones are tried, and how many of them. An error that
# looks like an outage is less likely to be caused by the event.
_AFTER_ERROR, _AFTER_OUTAGE = (1.0, 100), (5.0, 3)
# If the bus comes back while a later event is tried, that event overtakes the others. So a search
# begins with the events of one transaction, and takes only this share of the time.
_FIRST_SEARCH, _SEARCH_SHARE = 2, 0.1
# How often an event may fail on a bus that has just accepted another.
_LAST_ATTEMPTS = 3


class _Counts(Protocol):
    def attempted(self, error: str | None) -> None: ...
    def ended(self, published: int, dropped: int) -> None: ...


@dataclass(eq=False)
class _Waiting:
    event: dict[str, Any]
    since: float


class Publisher:
    """The queue between the engine and a service's `event_bus`."""

    counts: _Counts
    """Set by the engine."""

    def __init__(self, bus: Any) -> None:
        """Take any object that has a `publish_event` method."""
        self._publish = bus.publish_event
        self._is_async = is_async(self._publish)
        built_in = getattr(type(bus), "_publish_traced", None)
        self.is_built_in = built_in is not None and type(bus).publish_event is built_in
        """Whether the bus takes the trace context out of an event."""
        self._takes_ids = built_in is not None
        self._queue: deque[_Waiting] = deque()
        self._task: asyncio.Future[None] | None = None
        self._error: BaseException | None = None
        self._failed_at = self._ended_at = 0.0
        self._rejection: type[BaseException] | None = None
        """The class of the error for which an event was last dropped."""

    async def put(self, event: dict[str, Any]) -> None:
        """Queue an event."""
        if self._takes_ids:
            # A retry after a lost response is then recognized as a repeat.
            event["event_id"] = mint()
        self._queue.append(_Waiting(event, monotonic()))
        self.resume()

    def resume(self) -> None:
        """Make sure that the waiting events are being published, even after a cancellation."""
        if self._queue and (self._task is None or self._task.done()):
            self._task = Context().run(asyncio.ensure_future, self._run())

    def stalled_seconds(self) -> float:
        """Return the time since an event last left the queue."""
        return monotonic() - self._ended_at

    def close(self) -> None:
        """Drop the waiting events."""
        if self._task is not None:
            self._task.cancel()
        if count := len(self._queue):
            self._queue.clear()
            self.counts.ended(0, count)
            _LOG.error(
                "dropped %d events, which the event bus had not accepted when the service closed",
                count,
            )

    async def _run(self) -> None:
        while self._queue:
            if len(batch := self._batch()) > 1:
                await self._attempt(*batch)
            else:
                await self._deliver(self._queue[0])

    def _batch(self) -> list[_Waiting]:
        """Return the first events, if the bus needs overlapping calls to catch up."""
        # Threads would not keep the order of their calls.
        if self._error is not None or not self._is_async:
            return []
        lag = monotonic() - max(self._queue[0].since, self._failed_at)
        first = islice(self._queue, _LAG_EVENTS)
        if len(self._queue) >= _LAG_EVENTS or lag >= _LAG_SECONDS:
            return list(first)
        streams: dict[str, _Waiting] = {}
        if self.is_built_in and lag >= _BUILT_IN_LAG_SECONDS:
            for waiting in first:
                if streams.setdefault(stream_of(waiting.event), waiting) is not waiting:
                    break
        return list(streams.values())

    async def _deliver(self, first: _Waiting) -> None:
        """Retry the first event until it is published or dropped."""
        since, pauses = monotonic(), delays(_PAUSE_SECONDS_MIN, _PAUSE_SECONDS_MAX)
        began, depth = since, _FIRST_SEARCH
        while (error := await self._attempt(first)) is not None:
            pause = next(pauses)
            if is_permanent(error) or is_closed(error):
                return self._drop(first, error)
            seconds, count = _AFTER_OUTAGE if is_outage(error) else _AFTER_ERROR
            is_known = type(error) is self._rejection and pause == _PAUSE_SECONDS_MIN
            count = min(count, count if is_known else depth, len(self._queue) - 1)
            seconds = max(seconds, count * (self._failed_at - began) / _SEARCH_SHARE)
            if (is_known or monotonic() - since >= seconds) and not _is_down(error):
                if await self._pass_rejected(count, is_outage(error)):
                    return None
                since, depth = monotonic(), max(2 * count, _FIRST_SEARCH)
            await asyncio.sleep(pause)
            began = monotonic()
        return None

    async def _pass_rejected(self, count: int, may_be_down: bool) -> bool:
        """Look for a later event that the bus accepts, and then settle the events before it.

        An error need not tell an outage from a rejection, but the success of another event does.
        """
        passed, others = [self._queue[0]], list(islice(self._queue, 1, _LAG_EVENTS))
        if may_be_down:
            # The bus may come back during the search, and a stream must then keep its order.
            firsts: dict[str, _Waiting] = {}
            for waiting in passed + others:
                firsts.setdefault(stream_of(waiting.event), waiting)
            others = [*firsts.values()][1:]
        for later in others[:count]:
            if (error := await self._attempt(later)) is None:
                break
            if _is_down(error):
                return False
            passed.append(later)
        else:
            return False
        for waiting in passed:
            for _ in range(_LAST_ATTEMPTS):
                if (error := await self._attempt(waiting)) is None:
                    break
                if _is_down(error):
                    return True
            if error is not None:
                self._rejection = None if is_outage(error) else type(error)
                self._drop(waiting, error)
        return True

    async def _attempt(self, *events: _Waiting) -> BaseException | None:
        """Call the bus for these events, which keep their place if they fail. Returns an error."""
        errors: list[BaseException] = []
        calls = [asyncio.ensure_future(self._call(it, errors)) for it in events]
        try:
            # A thread cannot be cancelled, so a retry would only add another.
            await asyncio.wait(calls, timeout=_CALL_SECONDS if self._is_async else None)
        finally:
            unanswered = [it for it in calls if it.cancel() or it.cancelled()]
        if unanswered:
            errors.append(TimeoutError("the call timed out, or was cancelled"))
        if not errors:
            if self._error is not None:
                self._error = None
                self.counts.attempted(None)
            return None
        message = f"event bus: publish_event() raised {_described(errors[0])}"
        if self._error is None:
            _LOG.warning("%s; retrying", message)
        self._error, self._failed_at = errors[0], monotonic()
        self.counts.attempted(message)
        return self._error

    async def _call(self, waiting: _Waiting, errors: list[BaseException]) -> None:
        """Publish an event, unless an earlier one has just failed."""
        if errors:
            return
        event = dict(waiting.event)
        try:
            if self._is_async:
                await self._publish(event)
            else:
                await awaited(await in_step_thread(self._publish, event), _CALL_SECONDS)
        except BaseException as error:
            if is_for_program(error) or isinstance(error, asyncio.CancelledError | GeneratorExit):
                raise
            errors.append(error)
        else:
            self._end(waiting, is_dropped=False)

    def _drop(self, waiting: _Waiting, error: BaseException) -> None:
        _LOG.error(
            "dropped the event %s of %r, because the event bus rejects it: %s",
            waiting.event["type"],
            waiting.event.get("coordination_id"),
            _described(error),
        )
        self._end(waiting, is_dropped=True)

    def _end(self, waiting: _Waiting, *, is_dropped: bool) -> None:
        # A call that ignores its cancellation can end after `close`.
        if waiting in self._queue:
            self._queue.remove(waiting)
            self._ended_at = monotonic()
            self.counts.ended(int(not is_dropped), int(is_dropped))


def _is_down(error: BaseException) -> bool:
    """Whether the bus has not responded. A later event could then overtake while its call waits."""
    return is_timeout(error) or (isinstance(error, EventBusError) and is_outage(error))


def _described(error: BaseException) -> str:
    return f"{type(error).__name__}: {error}".encode(errors="replace").decode()
