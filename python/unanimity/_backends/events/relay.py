"""Connects a bus that is written in Python to the engine's relay, `unanimity::events::relay`.

The relay orders and retries the events. Invariant: each event is settled exactly once, or left
unsettled when the relay stops.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any

from ... import _engine
from ..._runtime.bridge import bridge_for_running_loop
from .calls import Handled, SubscriberGone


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
        call: Callable[[dict[str, Any]], Awaitable[Handled]],
        settle: Callable[[Offer], Awaitable[None]],
        attempts_max: int,
        places: asyncio.Semaphore,
    ) -> None:
        """`settle` is awaited for each event that succeeded, or failed for good (`trouble` is set).

        `places` is shared by all relays of a subscription, and limits the number of events that are
        handled concurrently.
        """
        self._call, self._settle = call, settle
        self._attempts_max, self._concurrency = attempts_max, places
        self._offers: dict[int, Offer] = {}
        self._is_stopping = False
        bridge, seed = bridge_for_running_loop(), random.getrandbits(64)
        native = _engine.Relay(bridge, self._attempt, self._finish, attempts_max, seed)
        self._native: _engine.Relay | None = native
        self._stopped: asyncio.Future[Any] = asyncio.get_running_loop().create_future()

    def offer(self, offer: Offer) -> None:
        """Add an event, unless stopped. The events of a stream must be offered in order."""
        if self._native is None:
            return
        self._offers[offer.position] = offer
        attempts = self._attempts_max if offer.is_invalid else offer.attempts
        names = offer.event_id, offer.event["type"], offer.stream
        # Other publishers may send lone surrogates.
        id, kind, stream = (it.encode(errors="backslashreplace").decode() for it in names)
        self._native.offer(offer.position, id, kind, stream, attempts)

    async def stop(self) -> None:
        """Stop starting new calls, and wait for the running handlers. Idempotent."""
        # The garbage collector cannot see the native relay's references to this object.
        native, self._native, self._is_stopping = self._native, None, True
        if native is not None:
            native.stop(bridge_for_running_loop(), self._stopped)
        await asyncio.shield(self._stopped)

    async def _attempt(self, position: int) -> Handled:
        offer = self._offers[position]
        if offer.is_invalid or offer.attempts >= self._attempts_max:
            return "rejected", str(offer.trouble).encode(errors="replace").decode()
        async with self._concurrency:
            try:
                if not self._is_stopping:
                    offer.attempts, offer.trouble = offer.attempts + 1, "the call was interrupted"
                    result, message = await self._call(offer.event)
                    offer.attempts -= result == "outage"
                    offer.trouble = message or None
                    return result, message
            except SubscriberGone:
                self._is_stopping = True
        # The handler has not run, so the event stays in the log for the next owner.
        del self._offers[position]
        return "done", ""

    async def _finish(self, position: int) -> None:
        if (offer := self._offers.pop(position, None)) is not None:
            await self._settle(offer)
