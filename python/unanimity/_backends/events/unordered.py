"""Retries the events that a subscription with `ordered=False` has set aside.

A bus keeps one position for each stream, so an event can be passed only by parking it. Invariant:
such an event is as durable as any parked one, and every such subscription of its group redrives it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from contextvars import Context
from dataclasses import dataclass, field
from functools import partial
from time import monotonic
from typing import Any, Protocol

from ..._base.log import logger
from ..._base.outages import is_closed, is_outage
from ..._base.timeouts import delays
from ..._engine import SET_ASIDE
from ..._exceptions import ConfigError, EventBusError
from ..._runtime.attempt import UserCode
from . import ParkedEvent
from .async_handler import DEFAULT_ATTEMPTS

_ROUND_SECONDS = 0.5
_DELAY_SECONDS_MAX = 30.0
_PAGE = 1_000


class _Bus(Protocol):
    async def parked(self, limit: int) -> list[ParkedEvent]: ...
    async def redrive(self, event_id: str, group: str) -> bool: ...


@dataclass
class _Retry:
    """An event that has met an outage."""

    due: float = 0.0
    pauses: Iterator[float] = field(
        default_factory=lambda: delays(_ROUND_SECONDS, _DELAY_SECONDS_MAX)
    )
    cost: float = _ROUND_SECONDS / 10
    """How long its last attempt has held up its stream."""


def checked_order(ordered: object, attempts: int) -> bool:
    """Validate the option `ordered` of a subscription."""
    if not isinstance(ordered, bool):
        raise ConfigError(f"ordered must be True or False, got {ordered!r}")
    if not ordered and attempts is not DEFAULT_ATTEMPTS:
        raise ConfigError(
            "ordered=False retries an event until its outage ends, whereas attempts= parks it; "
            "pass only one of them"
        )
    return ordered


class Redriver:
    """The retries of one subscription. They take at most about half of its time."""

    def __init__(self, bus: _Bus, kind: str | None, group: str | None, handler: UserCode) -> None:
        """Observe the calls of a handler."""
        self._bus = bus
        self._kind = kind
        self._group = group
        self._retries: dict[str, _Retry] = {}
        handler.function = partial(self._call, handler.function)

    def start(self, running: set[Redriver]) -> None:
        """Begin to redrive, and stay in `running` until that ends."""
        self._task = Context().run(asyncio.ensure_future, self._run())
        running.add(self)
        self._task.add_done_callback(lambda _: running.discard(self))

    def stop(self) -> None:
        """Stop, from any thread."""
        # A closed loop has no task left.
        with suppress(RuntimeError):
            self._task.get_loop().call_soon_threadsafe(self._task.cancel)

    async def _call(self, handler: Callable[[Any], Awaitable[Any]], event: dict[str, Any]) -> Any:
        id = event["event_id"]
        began = monotonic()
        retry = self._retries.pop(id, None) or _Retry()
        try:
            return await handler(event)
        except Exception as error:
            if is_outage(error):
                retry.cost = monotonic() - began
                retry.due = monotonic() + next(retry.pauses)
                self._retries[id] = retry
            raise

    async def _run(self) -> None:
        # Other processes may have left events behind.
        search_at = 0.0
        while True:
            now = monotonic()
            cost = 0.0
            if now >= search_at or any(it.due <= now for it in self._retries.values()):
                search_at = now + _DELAY_SECONDS_MAX
                try:
                    cost = await self._redrive_due(now)
                except EventBusError as error:
                    if is_closed(error):
                        return
                    logger("unanimity").warning(
                        "cannot retry events that were set aside: %s", error
                    )
                    cost = _DELAY_SECONDS_MAX / 2
            await asyncio.sleep(max(_ROUND_SECONDS, 2 * cost))

    async def _redrive_due(self, now: float) -> float:
        """Redrive the events that have been due the longest. Returns how long that may take."""
        limit = _PAGE
        while len(parked := await self._bus.parked(limit)) >= limit:
            limit *= 4
        cost = monotonic() - now
        own = [it for it in parked if self._is_own(it)]
        retries = {it.event_id: self._retries.setdefault(it.event_id, _Retry()) for it in own}
        for id in self._retries.keys() - retries.keys():
            # Another member of the group has taken it.
            if self._retries[id].due + _DELAY_SECONDS_MAX < now:
                del self._retries[id]
        budget = 2 * cost + _ROUND_SECONDS
        for event in sorted(own, key=lambda it: retries[it.event_id].due):
            retry = retries[event.event_id]
            if retry.due > now or cost >= budget:
                break
            retry.due = now + _DELAY_SECONDS_MAX
            cost += retry.cost
            await self._bus.redrive(event.event_id, event.group)
        return cost

    def _is_own(self, event: ParkedEvent) -> bool:
        # A subscription does not know the name of its private group. An extra retry does no harm.
        return (
            event.error_message.startswith(SET_ASIDE)
            and self._kind in (None, event.event.get("type"))
            and (event.group == self._group if self._group else event.group.startswith("(own) "))
        )
