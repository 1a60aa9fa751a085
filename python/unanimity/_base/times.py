"""Converts the engine's rows and timestamps.

Invariant: every timestamp is a timezone-aware UTC datetime.
"""

from __future__ import annotations

from dataclasses import fields
from datetime import datetime, timedelta, timezone
from functools import lru_cache
from typing import Any

_EPOCH = datetime(1970, 1, 1, tzinfo=timezone.utc)


def utc_time_or_none(microseconds: int | None) -> datetime | None:
    """Convert microseconds since the Unix epoch to a datetime, passing None through."""
    # A timedelta is exact, whereas seconds as a float are not.
    return None if microseconds is None else _EPOCH + timedelta(microseconds=microseconds)


def utc_time(microseconds: int) -> datetime:
    """Convert microseconds since the Unix epoch to a datetime."""
    return _EPOCH + timedelta(microseconds=microseconds)


def fields_in(row: dict[str, Any], kind: type) -> dict[str, Any]:
    """Extract the fields of a dataclass from a row. Names ending in `_at` are timestamps.

    The row may come from a service of another release, and have fewer or more fields.
    """
    return {
        name: utc_time_or_none(row[name]) if is_time else row[name]
        for name, is_time in fields_of(kind)
        if name in row
    }


@lru_cache(256)
def fields_of(kind: Any) -> tuple[tuple[str, bool], ...]:
    """Return the name of each field of a dataclass, and whether it is a timestamp."""
    return tuple((field.name, field.name.endswith("_at")) for field in fields(kind))


def sortable_time(time: datetime | None = None) -> str:
    """Format a time, by default the current one, so that the strings sort chronologically."""
    return (
        (time or datetime.now(timezone.utc))
        .astimezone(timezone.utc)
        .isoformat(timespec="microseconds")
    )
