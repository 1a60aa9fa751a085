"""Delivers one subscription's events to its handler, and retries failures.

The engine's buses use the Rust equivalent, `src/events/relay`. Invariants: the events of a stream
are handled one at a time, in the order in which they were offered; each event is settled exactly
once, or left unsettled when the relay stops; one stream never blocks another.
"""

from __future__ import annotations

import asyncio
import random
from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any

from .._base.log import logger
from .._base.timeouts import with_timeout
from .calls import SubscriberGone

__all__ = ["Offer", "Relay"]

_LOG = logger("unanimity.events")

# The maximum back-off after the first failure, and the overall maximum.
_FIRST_PAUSE_SECONDS = 0.1
_PAUSE_SECONDS_MAX = 30.0


@dataclass
class Offer:
    """An event to be handled."""

    event: dict[str, Any]
    event_id: str
    stream: str
    position: int
    """The event's position in the bus's log."""
    attempts: int = 0
    """The number of attempts so far."""
    trouble: str | None = None
    """The error from the last attempt."""
    is_invalid: bool = False
    """Whether `trouble` says why no handler can receive the event."""


class Relay:
    """Delivers the events of one partition to one handler."""

    def __init__(
        self,
        call: Callable[[dict[str, Any]], Awaitable[str | None]],
        settle: Callable[[Offer], Awaitable[None]],
        attempts_max: int,
        places: asyncio.Semaphore,
    ) -> None:
        """`settle` is awaited for each event that succeeded, or failed for good (`trouble` is set).

        `places` is shared by all relays of a subscription, and limits the number of events that are
        handled concurrently.
        """
        self._call = call
        self._settle = settle
        self._attempts_max = attempts_max
        self._concurrency = places
        self._streams: dict[str, deque[Offer]] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._stopping = asyncio.Event()

    def offer(self, offer: Offer) -> None:
        """Add an event. The events of a stream must be offered in order."""
        waiting = self._streams.get(offer.stream)
        if waiting is not None:
            waiting.append(offer)
            return
        waiting = self._streams[offer.stream] = deque([offer])
        task = asyncio.get_running_loop().create_task(self._handle_stream(offer.stream, waiting))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def stop(self) -> None:
        """Stop starting new calls, and wait for the running handlers."""
        self._stopping.set()
        while self._tasks:
            await asyncio.wait(set(self._tasks))

    async def _handle_stream(self, stream: str, waiting: deque[Offer]) -> None:
        while waiting:
            offer = waiting[0]
            try:
                if not await self._handle(offer):
                    return
            except SubscriberGone:
                self._stopping.set()
                return
            await self._settle(offer)
            waiting.popleft()
        del self._streams[stream]

    async def _handle(self, offer: Offer) -> bool:
        """Retry an event until it succeeds or runs out of attempts. Returns False if stopped."""
        if offer.is_invalid:
            _LOG.error(
                "event %s was parked because %s; fix its publisher. The parked event has the "
                "message's bytes in 'raw_message'",
                offer.event_id,
                offer.trouble,
            )
            return True
        while offer.attempts < self._attempts_max:
            async with self._concurrency:
                if self._stopping.is_set():
                    return False
                offer.trouble = await self._call(offer.event)
            offer.attempts += 1
            if offer.trouble is None:
                return True
            if offer.attempts < self._attempts_max and await self._is_stopped_within(
                _backoff(offer.attempts)
            ):
                return False
        _LOG.error(
            "event %s (%s) was parked because its handler kept failing; fix the handler, then "
            "call redrive() on the bus: %s",
            offer.event_id,
            offer.event.get("type"),
            offer.trouble,
        )
        return True

    async def _is_stopped_within(self, seconds: float) -> bool:
        try:
            await with_timeout(self._stopping.wait(), seconds)
        except asyncio.TimeoutError:
            return False
        return True


def _backoff(failures: int) -> float:
    """Return an exponential back-off with jitter: between 50% and 100% of a doubling bound."""
    bound = min(_FIRST_PAUSE_SECONDS * 2.0 ** min(failures - 1, 20), _PAUSE_SECONDS_MAX)
    return bound * random.uniform(0.5, 1.0)
