"""Looks into exception groups, which `asyncio.TaskGroup` and anyio wrap around any error."""

from __future__ import annotations


def is_group(error: BaseException) -> bool:
    """Whether an error is an exception group, either built in or from the backport."""
    return any(kind.__name__ == "BaseExceptionGroup" for kind in type(error).__mro__)


def members_of(error: BaseException) -> list[BaseException]:
    """Return the errors in a group and in its subgroups, or else the error itself."""
    if not is_group(error):
        return [error]
    return [it for inner in error.exceptions for it in members_of(inner)]  # type: ignore[attr-defined]
