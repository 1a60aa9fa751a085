"""Keeps a workflow run from waiting for a projection that is waiting for the run.

A run that a projection has merely started still waits for projections as usual.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING

from .._base.contexts import contextmanager
from .._runtime.attempt import HOLDS_UP_PROJECTION

if TYPE_CHECKING:
    from .._engine import Coordinator
    from .._types import CoordinationResult


class ProjectionWaits:
    """What the projections of one service wait for, and which requests may be waiting for them."""

    def __init__(self) -> None:
        """Start without waits."""
        self.awaited: list[str] = []
        self._appending: dict[str, Callable[[], bool]] = {}

    def note_append(self, id: str, response: asyncio.Future[CoordinationResult]) -> None:
        """Note an event sourcing request, in case a projection begins to wait for its caller."""
        if (holds_up := HOLDS_UP_PROJECTION.get()) is not None and isinstance(id, str):
            self._appending[id] = holds_up
            response.add_done_callback(lambda _: self._appending.pop(id, None))

    @contextmanager
    def awaiting(self, coordinator: Coordinator, id: str) -> Iterator[None]:
        """Note that a projection waits for a coordination during the block."""
        self.awaited.append(id)
        try:
            for request, holds_up in self._appending.items():
                if holds_up():
                    coordinator.stop_awaiting_projections(request)
            yield
        finally:
            self.awaited.remove(id)
