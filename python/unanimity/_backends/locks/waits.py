"""Observes the waits for locks, and reads the facts that the engine adds to a timeout."""

from __future__ import annotations

from asyncio import Future
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any, NamedTuple

ON_WAIT = ContextVar[Callable[[Future[Any]], None] | None]("unanimity_on_lock_wait", default=None)
"""Receives the future of a request that must wait. An exception in it withdraws the request."""


class Wait(NamedTuple):
    """A wait for a lock that timed out."""

    resource: str
    mode: str
    waited_ms: int
    blockers: list[str]
    """The requesters that the message names, once for each time that it does."""


def wait_of(failure: object) -> Wait | None:
    """Return the wait behind an exception or a result, if a built-in manager has reported one."""
    facts = getattr(failure, "_lock_wait", None)
    return None if facts is None else Wait(*facts)
