"""Delays a group's deliveries until the program has subscribed it to all of its types.

Otherwise the first type would run through the stored events alone, and overtake the others.
"""

from __future__ import annotations

import asyncio
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from time import monotonic

from ..._base.contexts import contextmanager

_QUIET_SECONDS = 0.25


class GroupStarts:
    """The recent calls of `subscribe` on one bus, from any thread."""

    def __init__(self) -> None:
        """Start with no calls."""
        self._lock = threading.Lock()
        self._running: Counter[str | None] = Counter()
        self._ended_at: dict[str | None, float] = {}

    @contextmanager
    def subscribing(self, group: str | None) -> Iterator[None]:
        """Keep the group's new subscriptions from beginning while the block runs."""
        with self._lock:
            self._running[group] += 1
        try:
            yield
        finally:
            with self._lock:
                self._running[group] -= 1
                self._ended_at[group] = monotonic()

    def when_quiet(self, group: str, begin: Callable[[], None]) -> None:
        """Call `begin` once the group has had no call of `subscribe` for a moment."""
        with self._lock:
            since = monotonic() if self._running[group] else self._ended_at[group]
        if (left := since + _QUIET_SECONDS - monotonic()) > 0:
            asyncio.get_running_loop().call_later(left, self.when_quiet, group, begin)
        else:
            begin()
