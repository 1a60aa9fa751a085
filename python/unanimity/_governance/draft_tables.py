"""The tables that store drafts.

Invariant: every writer holds the store's erasure lock, shared, and the lock of its draft.
"""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Collection, Iterable, Mapping, Sequence
from hashlib import sha256
from typing import Any

from .._exceptions import StoreError
from .._tables import Operation, Table
from ..stores import PostgresStore, SqliteStore, SqlStore

DRAFT_NAMES = "unanimity_draft_names"
"""The metadata key of the strings by which `erase` finds a draft's content in the journal."""
DRAFT_ORIGIN = "unanimity_draft_origin"
"""The metadata key that links the creation of a draft to a run, whose history may be deleted.

The draft's row has the origin too, because either the row or this record can be deleted first.
"""

Name = tuple[str, str]
"""A store and a string that may be an id or a key there, or `SUBJECT` and a possible subject."""
SUBJECT = ""
OWNER = ".unanimity/owner"
"""In place of a store, marks a recorded owner of an addition."""

_FORMAT = 1
_DRAFTS, _PARTS = "unanimity_drafts", "unanimity_draft_parts"
DRAFT_PREFIX = f"{_DRAFTS}/"
"""With a draft's id, this is the key under which it is locked and its operations are listed."""
_TEXT_COLUMNS = (
    *("title", "state", "reviewers", "digest", "created_at", "expires_at", "waiting_run"),
    *("decided_by", "decided_at", "reason", "outdated_keys", "transaction_id", "erasure_marks"),
)
_PARTS_PER_PAGE = 100


def topic_of(id: str) -> str:
    """Return the topic on which a run is notified of its draft's decision."""
    return f"draft {id}"


def origin_of(run_id: str, incarnation: int | None) -> str:
    """Return the value of `DRAFT_ORIGIN`. It is a digest, because a run's id may name a person."""
    return sha256(f"{incarnation} {run_id}".encode()).hexdigest()[:24]


def erasure_marks(id: str, names: Iterable[Name]) -> set[str]:
    """Return digests by which one draft recognizes names without storing them."""
    return {sha256(json.dumps([id, name]).encode()).hexdigest()[:16] for name in names}


def draft_tables_of(stores: Mapping[str, Any]) -> list[DraftTables]:
    """Return the tables of every store that could have them."""
    kinds = (SqliteStore, PostgresStore)
    return [DraftTables(name, store) for name, store in stores.items() if isinstance(store, kinds)]


class DraftTables:
    """One row per draft, and one per addition to a draft."""

    def __init__(self, name: str, store: SqlStore) -> None:
        """Use the store that has this name in the service."""
        self.store = name
        self._table = Table(store, f"{_DRAFTS}.id", "the drafts")

    async def exists(self) -> bool:
        """Whether the tables have been created."""
        return await self._table.has_column(_DRAFTS, "id")

    def create(self) -> list[Operation]:
        """Return the operations that create the tables."""
        text = self._table.sorted_text
        columns = ", ".join(f"{name} {text}" for name in _TEXT_COLUMNS)
        statements = [
            f"CREATE TABLE {_DRAFTS} (id {text} PRIMARY KEY, format INTEGER, {columns})",
            f"CREATE INDEX {_DRAFTS}_state ON {_DRAFTS} (state, created_at)",
            f"CREATE TABLE {_PARTS} (draft {text}, position INTEGER, names TEXT, content TEXT, "
            "PRIMARY KEY (draft, position))",
        ]
        return [{"type": "execute", "statement": one} for one in statements]

    def _execute(self, id: str, statement: str, *parameters: Any) -> Operation:
        return {**self._table.execute(statement, *parameters), "listed_as": DRAFT_PREFIX + id}

    def insert(self, id: str, title: str, created_at: str, origins: Sequence[str]) -> Operation:
        """Return the operation that stores an empty draft. Its origins are its first marks."""
        insert = (
            f"INSERT INTO {_DRAFTS} (id, format, state, title, created_at, erasure_marks) "
            f"VALUES (?, {_FORMAT}, 'collecting', ?, ?, ?)"
        )
        marks = json.dumps(list(origins)) if origins else None
        return self._execute(id, insert, id, title, created_at, marks)

    def update(self, row: Mapping[str, Any], **values: str | None) -> Operation:
        """Return the operation that changes a draft, provided its state is still that in `row`."""
        changes = ", ".join(f"{name} = ?" for name in values)
        update = f"UPDATE {_DRAFTS} SET {changes} WHERE id = ? AND state = ?"
        operation = self._execute(row["id"], update, *values.values(), row["id"], row["state"])
        return {**operation, "expect_rows": 1}

    def add_part(self, id: str, position: int, names: Collection[Name], content: str) -> Operation:
        """Return the operation that stores an addition."""
        insert = f"INSERT INTO {_PARTS} (draft, position, names, content) VALUES (?, ?, ?, ?)"
        return self._execute(id, insert, id, position, json.dumps(sorted(names)), content)

    def delete(self, id: str) -> list[Operation]:
        """Return the operations that delete a draft."""
        row = self._execute(id, f"DELETE FROM {_DRAFTS} WHERE id = ?", id)
        return [row, self._delete_parts(id)]

    def _delete_parts(self, id: str) -> Operation:
        return self._execute(id, f"DELETE FROM {_PARTS} WHERE draft = ?", id)

    def void(self, row: Mapping[str, Any]) -> list[Operation]:
        """Return the operations that remove a draft's content."""
        cleared = dict.fromkeys(("digest", "reason", "outdated_keys", "erasure_marks"))
        return [
            self.update(row, state="erased", title="", **cleared),
            self._delete_parts(row["id"]),
        ]

    async def select(self, condition: str, *parameters: Any) -> list[dict[str, Any]]:
        """Read the drafts that satisfy a SQL condition."""
        rows = await self._table.fetch(f"SELECT * FROM {_DRAFTS} WHERE {condition}", *parameters)
        for row in rows:
            if row["format"] > _FORMAT:
                raise StoreError(
                    f"the draft {row['id']} has format {row['format']}, but this release reads "
                    f"only format {_FORMAT}; upgrade unanimity",
                    store=self.store,
                )
        return rows

    async def parts(self, id: str, after: int = 0) -> dict[int, str]:
        """Read a draft's additions in order, by position."""
        select = f"SELECT position, content FROM {_PARTS} WHERE draft = ? AND position > ?"
        rows = await self._table.fetch(f"{select} ORDER BY position", id, after)
        return {row["position"]: row["content"] for row in rows}

    def mark(self, row: Mapping[str, Any], names: Iterable[Name]) -> list[Operation]:
        """Return the operations that make a draft reject an addition with one of these names."""
        known = set(json.loads(row["erasure_marks"] or "[]"))
        marks = known | erasure_marks(row["id"], names)
        return [] if marks == known else [self.update(row, erasure_marks=json.dumps(sorted(marks)))]

    async def all_parts(self) -> AsyncIterator[tuple[str, set[Name], str]]:
        """Yield the draft, the names and the content of every addition."""
        select = (
            f"SELECT draft, position, names, content FROM {_PARTS} "
            f"WHERE (draft, position) > (?, ?) ORDER BY draft, position LIMIT {_PARTS_PER_PAGE}"
        )
        after = "", 0
        while rows := await self._table.fetch(select, *after):
            after = rows[-1]["draft"], rows[-1]["position"]
            for row in rows:
                yield row["draft"], set(map(tuple, json.loads(row["names"]))), row["content"]
