"""Reads a history page by page, and converts it to CSV rows.

Invariant: each coordination appears once, even if others change while the pages are being read.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from datetime import timedelta
from typing import TYPE_CHECKING, Any

from .records import CoordinationRecord

if TYPE_CHECKING:
    from .reader import HistoryReader
PAGE = 500
_COLUMNS = (
    "coordination_id",
    "coordination_type",
    "state",
    "outcome",
    "decision",
    "participating_stores",
    "operations",
    "created_at",
    "updated_at",
    "completed_at",
    "duration_ms",
    "owner",
    "code",
    "error_message",
    "failing_store",
    "failure_kind",
)


def pages(reader: HistoryReader, chosen: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield the history page by page, deduplicating rows whose timestamp spans a page boundary."""
    # A refused request may have the id of a coordination.
    seen: set[tuple[str, int]] = set()
    while True:
        limit = PAGE + len(seen)
        rows = reader.history({**chosen, "limit": limit})
        fresh = [row for row in rows if (row["coordination_id"], row["created_at"]) not in seen]
        yield from fresh
        if len(rows) < limit or not fresh:
            return
        last = rows[-1]["created_at"]
        if last != chosen["until"]:
            seen = set()
        seen |= {(row["coordination_id"], last) for row in rows if row["created_at"] == last}
        chosen = {**chosen, "until": last}


def csv_rows(records: Iterable[CoordinationRecord]) -> Iterator[Sequence[object]]:
    """Yield the header, then one row per coordination."""
    yield _COLUMNS
    yield from map(_csv_row, records)


def _csv_row(record: CoordinationRecord) -> list[object]:
    took = record.duration
    values: dict[str, object] = {
        "coordination_type": record.coordination_type.value,
        "state": record.state.value,
        "outcome": record.outcome.value if record.outcome else None,
        "participating_stores": " ".join(record.participating_stores),
        "failing_store": record.failure and record.failure.store,
        "failure_kind": record.failure and record.failure.kind,
        "operations": len(record.operations),
        "created_at": record.created_at.isoformat(),
        "updated_at": record.updated_at.isoformat(),
        "completed_at": record.completed_at.isoformat() if record.completed_at else None,
        "duration_ms": None if took is None else took // timedelta(microseconds=1) / 1000,
    }
    cells = [values[name] if name in values else getattr(record, name) for name in _COLUMNS]
    return [_no_formula(cell) if isinstance(cell, str) else cell for cell in cells]


def _no_formula(text: str) -> str:
    """Prefix a string with `'` if a spreadsheet would interpret it as a formula."""
    return f"'{text}" if text.lstrip().startswith(("=", "+", "-", "@")) else text
