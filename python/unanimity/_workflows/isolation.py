"""Starts calls and functions that are suspected of crashing their process one at a time."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

__all__ = ["Isolation"]

# How long such a call keeps the others waiting: normally, and on its last attempt.
_SECONDS = (5.0, 600.0)
# The state machine parks a call after one more crash than this.
_CRASHES_BEFORE_LAST = 4


class Isolation:
    """Holds a lock until the outcome of the attempt is on disk, but only for a limited time."""

    def __init__(self, lock: asyncio.Lock, seconds: float) -> None:
        """Take over a lock that is held."""
        self._lock: asyncio.Lock | None = lock
        self.on_end: Callable[[], object] | None = None
        self._timer = asyncio.get_running_loop().call_later(seconds, self.end)

    @classmethod
    async def begin(cls, lock: asyncio.Lock, crashes: int) -> Isolation:
        """Wait until no other suspect is running."""
        await lock.acquire()
        return cls(lock, _SECONDS[crashes >= _CRASHES_BEFORE_LAST])

    def end(self) -> None:
        """Let the next suspect start."""
        self._timer.cancel()
        if self._lock is not None:
            lock, self._lock = self._lock, None
            # The runs that were held back get their turns before the next suspect wakes up.
            if self.on_end is not None:
                self.on_end()
            lock.release()
