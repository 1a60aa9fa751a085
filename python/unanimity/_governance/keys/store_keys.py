"""A common interface to the ids in different kinds of stores, so that they can be compared.

In a table, the ids are a column; in a key-value store, they are part of each key. Invariant: an
operation created here changes only the ids that it names, and only if their content has not changed
since it was read.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import (
    AsyncIterator,
    Callable,
    Collection,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from dataclasses import dataclass
from hashlib import sha256
from itertools import pairwise
from typing import Any
from uuid import UUID

from ..._base.batches import batches, marks
from ..._base.workflow_names import INBOX_STORE
from ..._engine import Change, values_to_json
from ..._exceptions import InvalidRequest, StoreError
from ..._stores import own_method
from ..._stores.key_pattern import KeyPattern
from ..._tables import Table
from ...stores import MySqlStore, SqliteStore, SqlStore
from ..facts.graph import LOCATION, GraphStore

_ROWS_PER_PAGE = 10_000
# The number of keys per read. This is below SQLite's limit on parameters.
_KEYS_PER_BATCH = 200

Operation = dict[str, Any]


@dataclass(frozen=True, eq=False)
class StoredContent:
    """A store's content for an id. The value is None if contents are not compared."""

    value: Any
    version: str | None = None
    """What a database compares to tell that the content is unchanged."""

    def __eq__(self, other: object) -> bool:
        # Compare digests, because `==` on numpy arrays returns an array.
        return isinstance(other, StoredContent) and self.digest() == other.digest()

    def digest(self) -> bytes | None:
        """Return a digest that is the same whether a store returns the content as str or bytes."""
        if self.value is None:
            return None
        value = self.value
        if isinstance(value, str):
            value = value.encode()
        if not isinstance(value, (bytes, bytearray, memoryview)):
            value = values_to_json(value, "the value").encode()
        return sha256(value).digest()


class StoreKeys(ABC):
    """The ids in one store."""

    locks_gaps = False
    """Whether locking a missing id also locks its neighbours, so that two repairs deadlock."""

    def __init__(self, name: str, content: str | None) -> None:
        """`content` names what to compare in addition to the ids. None compares only the ids."""
        self.name = name
        self.label = name
        """The name in a comparison's report, which may cover several tables of a store."""
        self.content = content

    @abstractmethod
    def pages(self) -> AsyncIterator[list[tuple[str, bytes | None]]]:
        """Yield all ids with the digests of their contents, in any order."""

    @abstractmethod
    async def read(self, ids: list[str]) -> dict[str, StoredContent]:
        """Read the current content of the given ids."""

    @abstractmethod
    def ids_in(self, change: Change) -> Iterator[str]:
        """Yield the values in an operation on this store that may be ids."""

    async def is_own(self, table: Sequence[str]) -> bool:
        """Whether the ids are kept in the table, or under the label, that a statement names."""
        return False

    async def present(self, ids: list[str]) -> Collection[str]:
        """Return those of some arbitrary strings that are ids in this store."""
        return await self.read(ids)

    @abstractmethod
    def check(self, id: str, found: StoredContent | None) -> Operation:
        """Return an operation that aborts the coordination if the content has changed."""

    def key_of(self, id: str) -> str:
        """Return the name under which operations and drafts list an id."""
        return id

    def other_spellings(self, id: str) -> list[str]:
        """Return the ids that this store may not distinguish from one that it lists."""
        return []

    async def guarded(
        self, id: str, found: StoredContent | None, write: Operation
    ) -> list[Operation]:
        """Return operations that make a user's write, unless the content has changed."""
        return [self.check(id, found), write]

    def delete(self, id: str, found: StoredContent) -> list[Operation]:
        """Return the operations that delete an id, unless its content has changed."""
        return [self.check(id, found), *self.delete_all([id])]

    @abstractmethod
    def delete_all(self, ids: list[str]) -> list[Operation]:
        """Return the operations that delete these ids, regardless of their current content."""

    @abstractmethod
    def write(self, id: str, found: StoredContent | None, value: Any) -> list[Operation] | None:
        """Return the operations that replace the content, or None if this store cannot do that."""


class KeyValueKeys(StoreKeys):
    """The ids in a key-value store: the part of each key that matches `{}` in a pattern."""

    def __init__(self, name: str, store: Any, pattern: str, content: str | None) -> None:
        """Validate the pattern."""
        super().__init__(name, content)
        if own_method(store, "list_keys") is None or own_method(store, "get") is None:
            raise InvalidRequest(
                f"store '{name}' cannot list its keys; it must implement unanimity.IKeyListing"
            )
        if content not in (None, "value"):
            raise InvalidRequest(
                f"the contents of '{name}' must be 'value' for a key-value store, got {content!r}"
            )
        self._store = store
        self._pattern = KeyPattern(pattern, f"the keys of '{name}'", store)

    async def pages(self) -> AsyncIterator[list[tuple[str, bytes | None]]]:
        """Yield all ids."""
        async for keys in self._store.list_keys(self._pattern.prefix):
            ids = [id for key in keys if (id := self._pattern.id_of(key))]
            if self.content is None:
                yield [(id, None) for id in ids]
                continue
            for some in batches(ids, _KEYS_PER_BATCH):
                found = await self.read(some)
                yield [(id, one.digest()) for id, one in found.items()]

    async def read(self, ids: list[str]) -> dict[str, StoredContent]:
        """Read the values for these ids."""
        values = await asyncio.gather(*[self._store.get(self._pattern.key_of(id)) for id in ids])
        return {
            id: StoredContent(value)
            for id, value in zip(ids, values, strict=True)
            if value is not None
        }

    def key_of(self, id: str) -> str:
        """Return the key for an id."""
        return self._pattern.key_of(id)

    def other_spellings(self, id: str) -> list[str]:
        """Ask the store, if it has several keys for a value."""
        spell = own_method(self._store, "_other_spellings")
        keys = [] if spell is None else spell(self.key_of(id))
        return [it for it in map(self._pattern.id_of, keys) if it]

    def ids_in(self, change: Change) -> Iterator[str]:
        """Yield the id in the operation's key."""
        if change.key is not None and (id := self._pattern.id_of(change.key)):
            yield id

    def check(self, id: str, found: StoredContent | None) -> Operation:
        """Check that the value is unchanged, or still absent."""
        key = self._pattern.key_of(id)
        if found is None or self.content is None:
            return {"type": "check", "key": key, "exists": found is not None}
        return {"type": "check", "key": key, "value": found.value}

    def delete(self, id: str, found: StoredContent) -> list[Operation]:
        """Delete the key, unless its value has changed."""
        key = self._pattern.key_of(id)
        return [{"type": "check", "key": key, "value": found.value}, {"type": "delete", "key": key}]

    def delete_all(self, ids: list[str]) -> list[Operation]:
        """Delete the keys."""
        return [{"type": "delete", "key": self._pattern.key_of(id)} for id in ids]

    def write(self, id: str, found: StoredContent | None, value: Any) -> list[Operation] | None:
        """Write the value, if this store's contents are compared."""
        if self.content is None or value is None:
            return None
        put = {"type": "put", "key": self._pattern.key_of(id), "value": value}
        return [self.check(id, found), put]


class TableKeys(StoreKeys):
    """The ids in a column of a table or view."""

    def __init__(self, name: str, store: SqlStore, location: str, content: str | None) -> None:
        """Validate the column name."""
        super().__init__(name, content)
        self._table = Table(store, location, f"the keys of '{name}'")
        self._content = None if content is None else self._table.quoted(content)
        columns = ", ".join(filter(None, (self._table.id, self._content)))
        self._select = f"SELECT {columns} FROM {self._table.name} WHERE {self._table.id}"
        self.locks_gaps = isinstance(store, MySqlStore)
        # Whether the column contains integers. None until the first row has been read.
        self._has_numbers: bool | None = None

    @property
    def _version(self) -> str:
        """An expression that changes with the content, whatever its type and collation."""
        if self._table.is_postgres:
            text = f"convert_to(CAST({self._content} AS TEXT), 'UTF8')"
            return f"coalesce(encode(sha256({text}), 'hex'), '')"
        if isinstance(self._table.store, SqliteStore):
            # SQLite has no hash function, so `_condition` compares the value too.
            return f"typeof({self._content})"
        return f"coalesce(sha2(concat({self._content}), 256), '')"

    async def pages(self) -> AsyncIterator[list[tuple[str, bytes | None]]]:
        """Yield all ids, in the order of the column's index."""
        ending = f"ORDER BY {self._table.id} LIMIT {_ROWS_PER_PAGE}"
        rows = await self._rows(f"{self._select} IS NOT NULL {ending}", [])
        while rows:
            yield [(str(id), found.digest()) for id, found in rows]
            if len(rows) < _ROWS_PER_PAGE:
                return
            rows = await self._rows(f"{self._select} > ? {ending}", [rows[-1][0]])

    async def _rows(self, statement: str, parameters: list[Any]) -> list[tuple[Any, StoredContent]]:
        found = await self._table.fetch(statement, *parameters)
        rows = [list(row.values()) for row in found]
        if rows:
            self._has_numbers = isinstance(rows[0][0], int)
            if isinstance(rows[0][0], bytes):
                raise InvalidRequest(
                    f"column {self._table.id} of '{self.name}' contains bytes; use a view that "
                    "converts them to text"
                )
        return [(id, StoredContent(*content or [None])) for id, *content in rows]

    def _native_ids(self, ids: list[str]) -> list[Any]:
        """Convert ids to the column's type, omitting those that it cannot hold."""
        if not self._has_numbers:
            return list(ids)
        return [int(id) for id in ids if is_number(id)]

    async def read(self, ids: list[str]) -> dict[str, StoredContent]:
        """Read the rows with these ids."""
        if self._has_numbers is None:
            await self._rows(f"{self._select} IS NOT NULL LIMIT 1", [])
        native_ids = self._native_ids(ids)
        if self._has_numbers is None or not native_ids:
            return {}
        table, select = self._table, self._select
        if self._content is not None:
            columns = f"{table.id} AS i, {self._content} AS c, {self._version} AS v"
            select = f"SELECT {columns} FROM {table.name} WHERE {table.name}.{table.id}"
        rows = await self._rows(f"{select} IN ({marks(native_ids)})", native_ids)
        return {str(id): found for id, found in rows}

    async def present(self, ids: list[str], null_column: str | None = None) -> Collection[str]:
        """With `null_column`, return only the ids of rows that have no value in that column."""
        table = self._table
        more = "" if null_column is None else f" AND {table.quoted(null_column)} IS NULL"
        await self.read([])
        if self._has_numbers is None or not (values := self._native_ids(ids)):
            return ()
        select = f"SELECT {table.id} AS id FROM {table.name} WHERE "
        try:
            rows = await table.fetch_among(f"{select}{table.id} IN (...){more}", values)
        except StoreError:
            # A column of a type such as uuid rejects other strings.
            rows = await table.fetch_among(
                f"{select}{as_text(table, table.id)} IN (...){more}", ids
            )
        return {str(row["id"]) for row in rows}

    async def ids_of(self, column: str, spellings: Sequence[str]) -> list[str]:
        """Return the ids of the rows in which `column` is the subject, in any of its forms."""
        condition, values = self._of_subject(column, spellings)
        rows = await self._rows(f"{self._select} IS NOT NULL AND ({condition})", values)
        return [str(id) for id, _ in rows]

    async def shares_ids(self, column: str, spellings: Sequence[str]) -> bool:
        """Whether a row of another subject has one of this subject's ids."""
        table, (condition, values) = self._table, self._of_subject(column, spellings)
        own = f"SELECT {table.id} FROM {table.name} WHERE {condition}"
        select = f"{self._select} IN ({own}) AND NOT ({condition}) LIMIT 1"
        return bool(await table.fetch(select, *values, *values))

    def _of_subject(self, column: str, spellings: Sequence[str]) -> tuple[str, list[Any]]:
        table, subject = self._table, spellings[0]
        values: list[Any] = [*spellings]
        is_uuid, left = len(spellings) > 1, table.quoted(column)
        if isinstance(table.store, SqliteStore):
            # A column of SQLite can hold values of any type, and does not convert them.
            values += [int(subject)] if is_number(subject) and abs(int(subject)) < 2**63 else []
            values += [subject.encode(), *([UUID(subject).bytes] if is_uuid else [])]
        condition = f"{left} IN ({marks(values)})"
        if is_uuid and table.store._dialects[0] == "mysql":
            condition += f" OR {left} = UNHEX('{UUID(subject).hex}')"
        return condition, values

    async def is_own(self, table: Sequence[str]) -> bool:
        """Whether the database resolves a name to this table."""
        own, store = self._table, self._table.store
        name = ".".join(map(own.quoted, table))
        if isinstance(store, SqliteStore):
            return len({it.lower().removeprefix("`main`.") for it in (name, own.name)}) == 1
        if name == own.name or table[-1] != own.bare_name:
            return name == own.name
        if own.is_postgres:
            select = "SELECT 1 WHERE to_regclass($1) = to_regclass($2)"
            return bool(await store.fetch(select, [name, own.name]))
        [row] = await store.fetch("SELECT DATABASE() AS name")
        return len({it.removeprefix(f"{own.quoted(row['name'])}.") for it in (name, own.name)}) == 1

    def ids_in(self, change: Change) -> Iterator[str]:
        """Yield all values of a statement that names the table, since any of them may be an id."""
        # The journal may have only the digest of a long statement.
        if self._table.bare_name.lower() in change.names or not change.names:
            yield from change.values

    def check(self, id: str, found: StoredContent | None) -> Operation:
        """Check that the row is unchanged, or still absent."""
        return self._check("SELECT DISTINCT 1 FROM {} WHERE {}", id, found)

    def lock(self, id: str, found: StoredContent | None) -> list[Operation]:
        """Check and lock the row. A transaction in SQLite locks the entire file."""
        if found is None and self._table.is_postgres:
            # A missing row cannot be locked. At this level, an upsert fails if it meets a new one.
            level = self._table.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
            return [level, self.check(id, found)]
        if isinstance(self._table.store, SqliteStore) or (found and found.version is None):
            return [self.check(id, found)]
        select = "SELECT DISTINCT 1 FROM (SELECT 1 AS one FROM {} WHERE {} FOR UPDATE) AS locked"
        return [self._check(select, id, found)]

    async def guarded(
        self, id: str, found: StoredContent | None, write: Operation
    ) -> list[Operation]:
        """Below REPEATABLE READ, MySQL locks no gaps. An upsert that overwrites counts two rows."""
        if found is None and self.locks_gaps and _is_upsert(write):
            levels = await self._table.fetch("SHOW VARIABLES LIKE 't%_isolation'")
            if any(it["Value"].startswith("READ") for it in levels):
                write = {"expect_rows": 1, **write}
        return [*self.lock(id, found), write]

    def _check(self, select: str, id: str, found: StoredContent | None) -> Operation:
        condition, parameters = self._condition(id, found)
        operation = self._table.execute(select.format(self._table.name, condition), *parameters)
        return {**operation, "expect_rows": 0 if found is None else 1}

    def _condition(self, id: str, found: StoredContent | None) -> tuple[str, list[Any]]:
        """Match the row, if it still has this content."""
        if not (native_ids := self._native_ids([id])):
            # A non-numeric id cannot match any row of a numeric column.
            return "1 = 0", []
        if found is None or found.version is None:
            return f"{self._table.id} = ?", native_ids
        condition = f"{self._table.id} = ? AND {self._version} = ?"
        if isinstance(self._table.store, SqliteStore):
            condition += f" AND {self._content} IS ? COLLATE BINARY"
            return condition, [*native_ids, found.version, found.value]
        return condition, [*native_ids, found.version]

    def delete(self, id: str, found: StoredContent) -> list[Operation]:
        """Delete the row, unless its content has changed."""
        return self.lock(id, found) * (found.version is not None) + self.delete_all([id])

    def delete_all(self, ids: list[str]) -> list[Operation]:
        """Delete the rows."""
        native_ids = self._native_ids(ids)
        return [self._table.delete(native_ids)] if native_ids else []

    def write(self, id: str, found: StoredContent | None, value: Any) -> list[Operation] | None:
        """Update a row's content. A missing row cannot be recreated from its content alone."""
        if self._content is None or found is None:
            return None
        if isinstance(found.value, str) and isinstance(value, bytes):
            value = value.decode()
        condition, parameters = self._condition(id, found)
        update = f"UPDATE {self._table.name} SET {self._content} = ? WHERE {condition}"
        return [{**self._table.execute(update, value, *parameters), "expect_rows": 1}]


def _is_upsert(write: Operation) -> bool:
    """Whether a MySQL operation overwrites a row that has the same key."""
    words = Change({"store": "it", "statement": write.get("statement")}, {"it": "mysql"}).names
    # In MariaDB, a statement may follow `SET STATEMENT ... FOR`.
    starts = {*words[:1], *(word for before, word in pairwise(words) if before == "for")}
    clauses = (words[at : at + 3] for at in range(len(words)))
    return "replace" in starts or ["on", "duplicate", "key"] in clauses


class NoRows(TableKeys):
    """Stands for the table of an erasure without keys."""

    def __init__(self, store: Any = None) -> None:
        """Use the store that exists only in the journal."""
        self.name, self._table = INBOX_STORE, Table(store, "subjects.id")

    async def ids_of(self, column: str, spellings: Sequence[str]) -> list[str]:
        """Return no ids."""
        return []


def as_text(table: Table, column: str) -> str:
    """Return an expression that converts a quoted column of any type to text."""
    return f"CAST({column} AS {'CHAR' if table.store._dialects[0] == 'mysql' else 'TEXT'})"


async def encoding_of(table: Table) -> str:
    """Return the encoding of text that is read as bytes. A SQLite database may use UTF-16."""
    if table.store._dialects[0] != "sqlite":
        return "UTF-8"
    [row] = await table.fetch("SELECT encoding FROM pragma_encoding")
    return str(row["encoding"])


def syntaxes_of(stores: Mapping[str, Any]) -> dict[str, str]:
    """Return the syntax of each store that runs statements."""
    return {
        name: store._dialects[0] if isinstance(store, SqlStore) else "cypher"
        for name, store in stores.items()
        if isinstance(store, SqlStore | GraphStore)
    }


def is_number(id: str) -> bool:
    """Whether the string is the canonical form of an integer: "1" is, but "01" is not."""
    return id.removeprefix("-").isdecimal() and str(int(id)) == id


def keys_of(
    stores: dict[str, Any], keys: dict[str, str], contents: dict[str, str]
) -> list[StoreKeys]:
    """Create the `StoreKeys` for each store."""
    _check_names(stores, keys, "stores")
    _check_names(keys, contents, "contents")
    # Imported here, because they import this module.
    from .graph_keys import FactKeys, GraphKeys

    def kind_of(store: Any, location: str) -> Callable[[str, Any, str, str | None], StoreKeys]:
        if isinstance(store, SqlStore):
            return TableKeys
        if isinstance(store, GraphStore) and location == LOCATION:
            return FactKeys
        return GraphKeys if isinstance(store, GraphStore) else KeyValueKeys

    return [
        kind_of(stores[name], location)(name, stores[name], location, contents.get(name))
        for name, location in keys.items()
    ]


def _check_names(known: Iterable[str], named: Iterable[str], what: str) -> None:
    for name in named:
        if name not in known:
            raise InvalidRequest(
                f"unknown store {name!r} in the {what} to compare; expected one of "
                f"{', '.join(known)}"
            )
