"""Keeps events from a store that merely has the name of a projection, as after a typo in a path."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from inspect import isawaitable
from typing import Any

from .._exceptions import Permanent
from .._runtime.bridge import in_thread

Apply = Callable[[Any], Awaitable[Any]]


def with_position_check(name: str, apply: Apply, read_position: Callable[[], Any]) -> Apply:
    """Wrap `apply_event`, so that an empty store rejects every event but the journal's first."""
    is_checked = False

    async def apply_event(event: Any) -> Any:
        nonlocal is_checked
        if not is_checked and event.global_position > 1:
            [position] = await in_thread(lambda: [read_position()])
            if not (await position if isawaitable(position) else position):
                raise Permanent(
                    "its projected_position() reports no events, but the journal has delivered "
                    f"those before position {event.global_position} to a store of this name. If "
                    "its path or address is wrong, correct it, restart the service and call "
                    f"redrive('projection:{name}'); if the store is meant to be new, call "
                    f"rebuild_projection({name!r}). The position must advance with every event, "
                    "even one that the store ignores"
                )
        result = await apply(event)
        is_checked = True
        return result

    return apply_event
