"""Waits for file locks, which cannot notify an event loop."""

from __future__ import annotations

from time import monotonic

from ..._exceptions import LockTimeout
from ..transactions.retry_loop import Backoff
from .storage import Claim

_POLL_SECONDS = (0.002, 0.1)


class Patience:
    """Several waits with one deadline."""

    def __init__(self, seconds: float | None) -> None:
        """Start the clock. None waits indefinitely."""
        self._seconds = seconds
        self._began = monotonic()
        self._backoff = Backoff(*_POLL_SECONDS)

    @property
    def spent(self) -> float:
        """The time since the start."""
        return monotonic() - self._began

    @property
    def left(self) -> float | None:
        """The time until the deadline."""
        return None if self._seconds is None else max(0, self._seconds - monotonic() + self._began)

    async def pause(self, holder: str, advice: str = "stop its process") -> None:
        """Sleep briefly, or raise LockTimeout after the deadline."""
        if self._seconds is not None and monotonic() - self._began > self._seconds:
            raise LockTimeout(
                f"{holder} is still running after {self._seconds:g} s; try again when it has "
                f"finished, or {advice}"
            )
        await self._backoff.sleep()

    async def take(self, claim: Claim, holder: str) -> None:
        """Wait for a claim."""
        while not claim.take():
            await self.pause(holder)
