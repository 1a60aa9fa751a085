"""Lets a request that holds up a projection wait for the other projections.

The engine responds to such a request as soon as its events are stored, and the wait continues here.
A run that a projection has merely started still waits for projections as usual.

Invariant: the wait ends long before `apply_event` times out, because its retry would append the
events again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from time import monotonic
from typing import TYPE_CHECKING

from .._base.contexts import contextmanager
from .._base.formatting import normalized_level
from .._base.timeouts import delays
from .._engine import Streams
from .._exceptions import UnanimityError
from .._runtime.attempt import CURRENT, HOLDS_UP_PROJECTION, ProjectionCall, held_up_projections
from .._types import CoordinationType

if TYPE_CHECKING:
    from .._engine import Coordinator
    from .._types import CoordinationRequest, CoordinationResult
    from .service import ServiceCore

APPENDS = (CoordinationType.EVENT_SOURCING, CoordinationType.EVENT_SOURCING.value)
_POLL_SECONDS = (0.002, 0.05)


@dataclass(eq=False)
class _Wait:
    """A request that is waiting for other projections."""

    holds_up: Callable[[], list[ProjectionCall]]
    stores: set[str]


class ProjectionWaits:
    """What the projections of one service wait for, and which requests may be waiting for them."""

    def __init__(self) -> None:
        """Start without waits."""
        self.awaited: dict[str, list[ProjectionCall]] = {}
        """The calls of `apply_event` that are waiting for each coordination."""
        self._appending: dict[str, Callable[[], list[ProjectionCall]]] = {}
        self._waits: list[_Wait] = []

    def note_append(self, id: str, response: asyncio.Future[CoordinationResult]) -> None:
        """Note an event sourcing request, in case a projection begins to wait for its caller."""
        if (holds_up := HOLDS_UP_PROJECTION.get()) is not None and isinstance(id, str):
            self._appending[id] = holds_up
            response.add_done_callback(lambda _: self._appending.pop(id, None))

    @contextmanager
    def awaiting(self, coordinator: Coordinator, id: str) -> Iterator[None]:
        """Note that the caller's projections wait for a coordination during the block."""
        calls = held_up_projections()
        self.awaited[id] = [*self.awaited.get(id, ()), *calls]
        try:
            for request, holds_up in self._appending.items():
                if holds_up():
                    coordinator.stop_awaiting_projections(request)
            yield
        finally:
            others = self.awaited.pop(id, [])
            for call in calls:
                others.remove(call)
            if others:
                self.awaited[id] = others

    async def await_others(
        self, service: ServiceCore, request: CoordinationRequest, result: CoordinationResult
    ) -> CoordinationResult:
        """Wait for those projections of a request that can apply its events in time."""
        holds_up = HOLDS_UP_PROJECTION.get()
        level = normalized_level(request.consistency_level)
        is_due = request.coordination_type in APPENDS and level != "eventual"
        if not is_due or holds_up is None or not (calls := holds_up()):
            return result
        wait = _Wait(holds_up, set(result.participating_stores))
        wait.stores -= self._held_up_by(wait).union(*(it.too_slow for it in calls))
        if not wait.stores:
            return result
        attempts = filter(None, [CURRENT.get(), *(it.attempt for it in calls)])
        seconds = min(
            min(it.remaining_seconds() for it in attempts) / 2,
            request.timeout_seconds - result.execution_duration_ms / 1000,
        )
        began = monotonic()
        self._waits.append(wait)
        task = asyncio.ensure_future(self._catch_up(service, wait, result))
        try:
            await asyncio.wait([task], timeout=max(0, seconds))
        finally:
            self._waits.remove(wait)
            is_late = task.cancel()
        if is_late:
            # Otherwise a series of requests would use up the time of the call.
            for call in calls:
                call.too_slow |= wait.stores
        else:
            result = task.result()
        waited_ms = int(1000 * (monotonic() - began))
        return replace(result, execution_duration_ms=result.execution_duration_ms + waited_ms)

    def _held_up_by(self, wait: _Wait) -> set[str]:
        """Return the projections that cannot advance until a wait ends, even through others."""
        held_up = {it.store for it in wait.holds_up()}
        for _ in self._waits:
            for other in self._waits:
                if not held_up.isdisjoint(other.stores):
                    held_up.update(it.store for it in other.holds_up())
        return held_up

    async def _catch_up(
        self, service: ServiceCore, wait: _Wait, result: CoordinationResult
    ) -> CoordinationResult:
        """Remove each store from the wait once it has the events, or cannot apply them now."""
        pauses, behind = delays(*_POLL_SECONDS), set(result.participating_stores)
        # The events are stored, so no error may make the caller repeat the request.
        with suppress(UnanimityError):
            through: int = await service._call_coordinator(Streams.last_position)
            end = asyncio.ensure_future(service._end_of(result.coordination_id))
            try:
                while (wait.stores or not behind) and not end.done():
                    await asyncio.wait([end], timeout=next(pauses))
                    for it in [] if end.done() else await service.projections():
                        if it.position >= through:
                            behind.discard(it.store_name)
                        if it.position >= through or it.error_message is not None:
                            wait.stores.discard(it.store_name)
                    wait.stores -= self._held_up_by(wait)
                if end.done():
                    duration = result.execution_duration_ms
                    return replace(end.result(), execution_duration_ms=duration)
            finally:
                if not end.cancel() and not end.cancelled():
                    end.exception()
        return result
