"""Tracks the barriers that one call of a step has entered, to tell a second one from a retry."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import Any

ENTERED: ContextVar[tuple[Any, list[object]]] = ContextVar("unanimity_barriers")
"""The request of the current call, and the barrier rows that the call has used."""


def tracking_barriers(method: Callable[[Any], Awaitable[Any]]) -> Callable[[Any], Awaitable[Any]]:
    """Return an async function that starts each call of `method` with no barrier entered."""

    async def call(request: Any) -> Any:
        ENTERED.set((request, []))
        return await method(request)

    return call
