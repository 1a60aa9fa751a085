"""Keeps events from a store that merely has the name of a projection.

Its position is its identity. It has none after a typo in a path, and is ahead of the journal if it
was built from another one.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from inspect import isawaitable
from typing import Any

from .._base.log import logger
from .._exceptions import Permanent
from .._runtime.bridge import in_thread

Apply = Callable[[Any], Awaitable[Any]]
_LOG = logger("unanimity")
_START_SECONDS = 2


class PositionChecks:
    """Compares the positions of one service's projections with its journal."""

    def __init__(self, last_position: Callable[[], Awaitable[int]]) -> None:
        """Take the function that reads the position of the journal's last event."""
        self._last_position = last_position
        self._readers: dict[str, Callable[[], Any]] = {}
        self._ahead_at_start: dict[str, int] = {}

    def __bool__(self) -> bool:
        return bool(self._readers)

    async def _position_of(self, name: str) -> Any:
        [position] = await in_thread(lambda: [self._readers[name]()])
        return await position if isawaitable(position) else position

    async def _is_ahead(self, position: object) -> bool:
        """The position must have been read first, because both advance."""
        return isinstance(position, int) and position > await self._last_position()

    async def look_at_start(self) -> None:
        """Find the stores that are ahead, before new events let the journal overtake them."""

        async def look(name: str) -> None:
            # The first delivery reads the position again, and reports any error.
            with suppress(Exception):
                if not await self._is_ahead(position := await self._position_of(name)):
                    return
                # A constant 1 has been enough to say that a store is not empty.
                if position > 1:
                    self._ahead_at_start[name] = position
                _LOG.warning(
                    "the projection '%s' is at position %d, which is ahead of its journal; if it "
                    "was built from another one, rebuild it",
                    name,
                    position,
                )

        tasks = [asyncio.ensure_future(look(it)) for it in self._readers]
        for task in (await asyncio.wait(tasks, timeout=_START_SECONDS))[1]:
            task.cancel()

    def wrap(self, name: str, apply: Apply, read_position: Callable[[], Any]) -> Apply:
        """Wrap `apply_event`, so that it rejects events until the store's position fits."""
        self._readers[name] = read_position
        is_checked = False

        async def apply_event(event: Any) -> Any:
            nonlocal is_checked
            if not is_checked:
                await self._check(name, event.global_position)
            result = await apply(event)
            is_checked = True
            return result

        return apply_event

    async def _check(self, name: str, next_position: int) -> None:
        try:
            position = await self._position_of(name)
        except Exception as error:
            # Before the first event, the store may have no row that could hold a position.
            if next_position == 1 and name not in self._ahead_at_start:
                return
            vars(error)["_unanimity_method"] = "projected_position"
            raise
        if not position and next_position > 1:
            raise Permanent(
                "its projected_position() reports no events, but the journal has delivered "
                f"those before position {next_position} to a store of this name. If "
                "its path or address is wrong, correct it, restart the service and call "
                f"redrive('projection:{name}'); if the store is meant to be new, call "
                f"rebuild_projection({name!r}). The position must advance with every event, "
                "even one that the store ignores"
            )
        would_skip = isinstance(position, int) and position >= next_position
        if would_skip and (
            position == self._ahead_at_start.get(name) or await self._is_ahead(position)
        ):
            raise Permanent(
                f"its projected_position() is {position}, which this journal has not delivered, so "
                "the store was built from another journal and would ignore new events. If the "
                "journal's path or address is wrong, correct it and restart the service; to keep "
                "the store's data with this journal, reset its position and call "
                f"redrive('projection:{name}'); to start over, call "
                f"rebuild_projection({name!r}, clear=...)"
            )
