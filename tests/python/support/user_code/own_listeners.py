"""An event bus and a metrics collector as a user would write them."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any


class Bus:
    """Records published events; it can be configured to raise, hang or ignore cancellation."""

    def __init__(self, trouble: str = "") -> None:
        self.trouble = trouble
        self.is_over = asyncio.Event()
        self.events: asyncio.Queue[dict[str, Any]] = asyncio.Queue()

    async def publish_event(self, event: dict[str, Any]) -> None:
        self.events.put_nowait(event)
        if self.trouble == "raises":
            raise ConnectionError("no bus today")
        if self.trouble == "hangs":
            await asyncio.Event().wait()
        while self.trouble == "ignores" and not self.is_over.is_set():
            with suppress(asyncio.CancelledError):
                await self.is_over.wait()

    async def next(self) -> dict[str, Any]:
        """The next event."""
        return await asyncio.wait_for(self.events.get(), 30)


class Metrics:
    """Records metrics, or raises."""

    def __init__(self, raises: bool = False) -> None:
        self.raises = raises
        self.counted: list[tuple[str, Any]] = []
        self.more = asyncio.Event()

    def increment_counter(
        self, name: str, value: float = 1, labels: dict[str, str] | None = None
    ) -> None:
        self._keep(name, labels)

    def record_histogram(
        self, name: str, value: float, labels: dict[str, str] | None = None
    ) -> None:
        self._keep(name, value)

    def _keep(self, name: str, what: Any) -> None:
        self.counted.append((name, what))
        self.more.set()
        if self.raises:
            raise ZeroDivisionError("metrics")

    async def until(self, count: int) -> None:
        """Wait until the count is reached."""
        while len(self.counted) < count:
            self.more.clear()
            await asyncio.wait_for(self.more.wait(), 30)
