"""The facts of a lock timeout, which the engine adds to the exception or the result."""

from __future__ import annotations

from typing import NamedTuple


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
