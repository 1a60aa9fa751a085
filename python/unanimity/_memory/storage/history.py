"""The version history of facts: the content of each version, and when it took effect.

A second table next to the facts has one row per version. Invariants: a version is stored atomically
with its change; a trigger deletes a fact's history together with its row, regardless of which
program deletes the row; the current fact is the latest version.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Any

from ..._base.module_names import keep_module_name
from ..._base.times import sortable_time
from ..._exceptions import InvalidRequest
from ..._tables import Operation, Table

# The `since` of a version that predates the history.
_UNKNOWN = ""


@dataclass(frozen=True)
class FactVersion:
    """The text and metadata that a fact had at one time, as `Memory.history` returns them.

    Attributes:
        text: The fact's text in this version.
        since: The time at which the version took effect. It is None if the version was stored
            before you enabled `history`.
        metadata: The fact's metadata in this version.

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

    async def write(
        self,
        id: str,
        old: Mapping[str, Any] | None,
        new: Mapping[str, Any],
        saved: Mapping[str, Any],
    ) -> list[Operation]:
        """Return the operations for a change. For a revert, `saved` is as in `Edit`."""
        delete = f"DELETE FROM {self._name} WHERE id = ?"
        if versions := saved.get("versions"):
            return [self._table.execute(delete, id), *(self._put([id, *it]) for it in versions)]
        if old is None:
            return [self._put(_row(id, sortable_time(new.get("since")), new))]
        is_same = _content(old) == _content(new)
        if is_same and new.get("since") is None and not saved.get("since"):
            return []
        latest = await self._latest(id)
        if (since := _reverted_to(new, saved, latest)) is not None:
            # The reverted version was never true.
            later = self._table.execute(f"{delete} AND since > ?", id, since)
            return [later, self._put(_row(id, since, new))]
        if is_same and new.get("since") is None:
            return []
        # The fact may predate its history. If so, record the old version as well.
        first = [] if latest else [self._put(_row(id, _UNKNOWN, old))]
        return [*first, self._put(_row(id, _since_after(id, new.get("since"), latest), new))]

    async def check_since(self, id: str, since: datetime) -> None:
        """Raise if `write` would reject this time for a fact that exists."""
        _since_after(id, since, await self._latest(id))

    async def _latest(self, id: str) -> list[dict[str, Any]]:
        """Read the last two versions, newest first."""
        select = f"SELECT since, text, metadata FROM {self._name} WHERE id = ?"
        return await self._table.fetch(f"{select} ORDER BY since DESC LIMIT 2", id)

    def _put(self, row: Sequence[Any]) -> Operation:
        return self._table.execute(
            f"INSERT INTO {self._name} (id, since, text, metadata) VALUES (?, ?, ?, ?) "
            "ON CONFLICT (id, since) DO UPDATE "
            "SET text = excluded.text, metadata = excluded.metadata",
            *row,
        )

    async def read_since(self, ids: Sequence[str]) -> dict[str, str]:
        """Read when the current version of each fact took effect, in its stored form."""
        select = f"SELECT id, max(since) AS since FROM {self._name} WHERE id IN (...) GROUP BY id"
        rows = await self._table.fetch_among(select, ids)
        return dict.fromkeys(ids, _UNKNOWN) | {row["id"]: row["since"] for row in rows}

    async def read_rows(self, ids: Sequence[str]) -> dict[str, list[list[Any]]]:
        """Read the versions of these facts in the form that a revert restores."""
        select = f"SELECT id, since, text, metadata FROM {self._name} WHERE id IN (...)"
        versions: dict[str, list[list[Any]]] = {}
        for id, *row in (it.values() for it in await self._table.fetch_among(select, ids)):
            versions.setdefault(id, []).append(row)
        return versions

    async def read(self, id: str) -> list[FactVersion]:
        """Read the versions of a fact, oldest first."""
        select = f"SELECT text, since, metadata FROM {self._name} WHERE id = ? ORDER BY since"
        rows = await self._table.fetch(select, id)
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


def _since_after(id: str, since: datetime | None, latest: Sequence[Mapping[str, Any]]) -> str:
    """Return the time of a new version, which must become the latest one."""
    time, last = sortable_time(since), latest[0]["since"] if latest else _UNKNOWN
    if since is None and time <= last:
        # The latest version has a future date, or was written by a machine whose clock is ahead.
        return sortable_time(datetime.fromisoformat(last) + timedelta(microseconds=1))
    if time < last:
        raise InvalidRequest(
            f"since={time} is before the current version of the fact {id!r}, which has been true "
            f"since {last}. Pass a later time, or none. To record earlier times, forget the fact, "
            "and store its versions oldest first, each with its time",
            code="memory.older_version",
        )
    return time


def _reverted_to(
    fact: Mapping[str, Any], saved: Mapping[str, Any], latest: Sequence[Mapping[str, Any]]
) -> str | None:
    """Return the time of the version that a revert makes current again, or None to add one."""
    if "since" not in saved:
        return None
    since: str | None = saved["since"]
    if len(latest) < 2:
        return since
    previous = latest[1]
    if since is None:
        # Earlier releases did not save the time.
        stored = {**previous, "metadata": json.loads(previous["metadata"])}
        return previous["since"] if _content(stored) == _content(fact) else None
    # The versions of later changes stay, if those have led back to the same content.
    return since if previous["since"] <= since else None


def _content(fact: Mapping[str, Any]) -> str:
    return json.dumps([fact["text"], fact["metadata"]], sort_keys=True)


def _row(id: str, since: str, fact: Mapping[str, Any]) -> list[Any]:
    return [id, since, fact["text"], json.dumps(fact["metadata"])]


keep_module_name(__name__)
