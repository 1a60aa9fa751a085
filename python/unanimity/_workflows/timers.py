"""The timers of one run, ordered by due time. The current time is passed in as an argument."""

from __future__ import annotations

import heapq
from asyncio import TimerHandle
from collections.abc import Iterator

__all__ = ["Timers"]

# Cancelled timers are pruned once there are more than this many.
_CANCELLED_KEPT = 64


class Timers:
    """The callbacks that the function has scheduled on its event loop."""

    def __init__(self) -> None:
        """Start with no timers."""
        self._heap: list[tuple[float, int, TimerHandle]] = []
        self._count = self._cancelled = 0

    def add(self, handle: TimerHandle) -> None:
        """Add a timer."""
        self._count += 1
        heapq.heappush(self._heap, (handle.when(), self._count, handle))

    def note_cancelled(self) -> None:
        """Count a cancelled timer, and prune the heap if it has many."""
        self._cancelled += 1
        if self._cancelled > _CANCELLED_KEPT + len(self._heap) // 2:
            self._heap = [timer for timer in self._heap if not timer[2].cancelled()]
            heapq.heapify(self._heap)
            self._cancelled = 0

    def shift(self, seconds: float) -> None:
        """Postpone all timers."""
        self._heap = [(when + seconds, count, handle) for when, count, handle in self._heap]

    def next_due(self) -> float | None:
        """Return when the next timer is due, in seconds since 1970."""
        while self._heap and self._heap[0][2].cancelled():
            heapq.heappop(self._heap)
        return self._heap[0][0] if self._heap else None

    def take_due(self, now: float) -> Iterator[TimerHandle]:
        """Remove and yield the timers that are due at `now`."""
        while self._heap and self._heap[0][0] <= now + 1e-6:
            _, _, handle = heapq.heappop(self._heap)
            if not handle.cancelled():
                yield handle
