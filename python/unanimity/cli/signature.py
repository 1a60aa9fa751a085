"""Appends the user's name to the reasons given on the command line."""

from __future__ import annotations

from .._base.users import user_name
from .._observe.history.operators import signed


def signed_reason(reason: str | None) -> str:
    """Return the reason with the user's name and the time appended."""
    return signed(reason or "no reason given", user_name())
