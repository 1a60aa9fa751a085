"""Schedules functions on another thread's event loop, with one wake-up for many calls.

Waking a loop costs more than most of these calls, because the two threads then contend with each
other. Invariants: functions are called in the order in which they were scheduled; every function is
called as long as the loop is running.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable


class Crossing:
    """A queue of calls to one event loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        """Store the target loop."""
        self.loop = loop
        self._calls: deque[Callable[[], object]] = deque()
        self._is_wakeup_pending = False

    def call(self, function: Callable[[], object]) -> None:
        """Schedule a function from any thread. Raises RuntimeError if the loop is closed."""
        self._calls.append(function)
        # `_run` clears the flag before it drains the queue, so a function is either seen by that
        # run or triggers another wake-up.
        if not self._is_wakeup_pending:
            self._is_wakeup_pending = True
            self.loop.call_soon_threadsafe(self._run)

    def _run(self) -> None:
        self._is_wakeup_pending = False
        for _ in range(len(self._calls)):
            self._calls.popleft()()
