"""The errors for keys that have changed since a draft was collected or a change was made."""

from __future__ import annotations

from collections.abc import Sequence

from .._exceptions import DraftOutdated, RevertConflict

_KEYS_SHOWN = 5


def outdated(id: str, keys: Sequence[tuple[str, str]]) -> DraftOutdated:
    """Return the error for a draft that was not applied."""
    error = DraftOutdated(
        f"the draft {id} was not applied, {_reason(keys)}",
        hint="collect the changes again in a new draft",
    )
    error.keys = list(keys)
    return error


def revert_conflict(what: str, keys: Sequence[tuple[str, str]]) -> RevertConflict:
    """Return the error for a draft or a change that was not reverted."""
    error = RevertConflict(
        f"{what} was not reverted, {_reason(keys)}",
        hint="unless it is already reverted, revert the later changes first",
    )
    error.keys = list(keys)
    return error


def _reason(keys: Sequence[tuple[str, str]]) -> str:
    named = ", ".join(f"{key!r} in '{store}'" for store, key in keys[:_KEYS_SHOWN])
    more = f" and {len(keys) - _KEYS_SHOWN} more" if len(keys) > _KEYS_SHOWN else ""
    return f"because it conflicts with later changes to {named}{more}"
