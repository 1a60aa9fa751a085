"""The version history of facts: the content of each version, and when it took effect.

A second table next to the facts has one row per version. Invariants: a version is stored atomically
with its change; a trigger deletes a fact's history together with its row, regardless of which
program deletes the row.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any

from .._base.times import sortable_time
from .._exceptions import InvalidRequest
from .._tables import Table
from .matching import is_unchanged
from .rows import Operation

__all__ = ["FactVersion", "History", "checked_since", "checked_time"]

# The `since` of a version that predates the history.
_UNKNOWN = ""


@dataclass(frozen=True)
class FactVersion:
    """One version of a fact. `since` is when it took effect, or None if it predates the history.

    Examples:
        >>> from datetime import date, datetime, timezone
        >>> from unanimity.memory import Memory
        >>> memory = Memory(SqliteStore("facts.db"), journal="memory:", history=True)
        >>> moved = datetime(2030, 5, 1, tzinfo=timezone.utc)
        >>> await memory.put("home", "Ann lives in Rome", since=moved)
        >>> [(version.text, version.since.date()) for version in await memory.history("home")]
        [('Ann lives in Rome', datetime.date(2030, 5, 1))]
    """

    text: str | None
    since: datetime | None
    metadata: dict[str, Any] = field(default_factory=dict)


class History:
    """The table of versions."""

    def __init__(self, table: Table) -> None:
        """Keep the history of the rows in `table`."""
        self._table = table
        self.name = f"{table.bare_name}_history"
        """The name of the history table."""
        self._name = table.quoted(self.name)

    def create(self) -> list[Operation]:
        """Return the operations that create the table and its trigger."""
        table, text = self._table, self._table.sorted_text
        statements = [
            f"CREATE TABLE {self._name} (id {text}, since {text}, text TEXT, "
            f"metadata TEXT NOT NULL, PRIMARY KEY (id, since)){table.without_rowid}",
            *table.cascade_to(self.name),
        ]
        return [{"type": "execute", "statement": one} for one in statements]

    def add(
        self, id: str, new: Mapping[str, Any], old: Mapping[str, Any] | None = None
    ) -> list[Operation]:
        """Return the operations that record a version, if the fact has changed."""
        since = new.get("since")
        is_same = old is not None and all(
            is_unchanged(old[name], new[name]) for name in ("text", "metadata")
        )
        if is_same and since is None:
            return []
        columns, marks = "id, since, text, metadata", self._table.placeholders(4)
        made = []
        if old is not None:
            # The fact may predate its history. If so, record the old version as well.
            [known] = self._table.placeholders(1, 5)
            made.append(
                (
                    f"INSERT INTO {self._name} ({columns}) SELECT {', '.join(marks)} "
                    f"WHERE NOT EXISTS (SELECT 1 FROM {self._name} WHERE id = {known})",
                    [*_row(id, _UNKNOWN, old), id],
                )
            )
        made.append(
            (
                f"INSERT INTO {self._name} ({columns}) VALUES ({', '.join(marks)}) "
                "ON CONFLICT (id, since) DO UPDATE "
                "SET text = excluded.text, metadata = excluded.metadata",
                _row(id, sortable_time(since), new),
            )
        )
        return [
            {"type": "execute", "statement": statement, "parameters": parameters}
            for statement, parameters in made
        ]

    async def read_rows(self, ids: Sequence[str]) -> dict[str, list[list[Any]]]:
        """Read the versions of these facts in the form that `restore` takes."""
        select = f"SELECT id, since, text, metadata FROM {self._name} WHERE id IN (...)"
        versions: dict[str, list[list[Any]]] = {}
        for id, *row in (it.values() for it in await self._table.fetch_among(select, ids)):
            versions.setdefault(id, []).append(row)
        return versions

    def restore(self, id: str, rows: Sequence[Sequence[Any]]) -> list[Operation]:
        """Return the operations that store the versions of a deleted fact again."""
        insert = f"INSERT INTO {self._name} (id, since, text, metadata) VALUES (?, ?, ?, ?)"
        return [self._table.execute(f"{insert} ON CONFLICT DO NOTHING", id, *row) for row in rows]

    async def read(self, id: str) -> list[FactVersion]:
        """Read the versions of a fact, oldest first."""
        rows = await self._table.store.fetch(
            f"SELECT text, since, metadata FROM {self._name} "
            f"WHERE id = {self._table.placeholders(1)[0]} ORDER BY since",
            [id],
        )
        return [
            FactVersion(
                row["text"],
                datetime.fromisoformat(row["since"]) if row["since"] else None,
                json.loads(row["metadata"]),
            )
            for row in rows
        ]


def checked_since(since: object, history: History | None) -> datetime | None:
    """Validate the `since` argument."""
    if since is None:
        return None
    if history is None:
        raise InvalidRequest(
            "since= requires a memory that keeps a history; create it with Memory(history=True)"
        )
    return checked_time(since, "since")


def checked_time(time: object, name: str) -> datetime:
    """Validate an argument that is a time."""
    if not isinstance(time, datetime) or time.utcoffset() is None:
        raise InvalidRequest(
            f"{name} must be a timezone-aware datetime, such as datetime.now(timezone.utc), got "
            f"{time!r}"
        )
    return time


def _row(id: str, since: str, fact: Mapping[str, Any]) -> list[Any]:
    return [id, since, fact["text"], json.dumps(fact["metadata"])]
