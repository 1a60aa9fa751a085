"""Rows of SQLite or PostgreSQL as a part.

Keys and rows are JSON lists. PostgreSQL's values are in the server's text form, which every type
can read back. Invariant: no cascade from the part reaches a row outside the block's parts.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from ..._base.batches import batches
from ..._base.forks import cached_property
from ...stores import SqliteStore
from .catalog import Reference, describe
from .files import sync_path
from .kinds import Budget, Kind, Operation, Values
from .open_files import OpenFiles
from .scopes import Scope, scope_of_part

_KEYS_PER_QUERY = 200
_to_json = json.JSONEncoder(default=lambda blob: {"hex": blob.hex()}).encode


def _from_json(text: str | bytes) -> list[Any]:
    return [bytes.fromhex(it["hex"]) if isinstance(it, dict) else it for it in json.loads(text)]


def _quoted(*names: str) -> str:
    return ", ".join('"' + name.replace('"', '""') + '"' for name in names)


def _for_each(statement: str, rows: list[list[Any]]) -> list[Operation]:
    operation = {"type": "execute", "statement": statement, "parameters": rows, "many": True}
    return [operation] if rows else []


class RowsPart(Kind):
    """The rows of one table that match a filter."""

    def __init__(self, name: str, store: Any, selection: dict[str, Any]) -> None:
        """Start without related parts."""
        super().__init__(name, store, selection)
        self._parents: list[RowsPart] = []
        self._children: list[RowsPart] = []
        # Whether those children have all rows that refer to this part.
        self._is_covered = True

    async def open(self, journal: Path) -> None:
        """Describe the table, and check the key and the filter against it."""
        name = self.selection["table"]
        self._is_sqlite = isinstance(self.store, SqliteStore)
        if not isinstance(name, str) or (table := await describe(self.store, name)) is None:
            raise self.rejection(f"the table {name!r} does not exist; create it before the block")
        if table.obstacle:
            raise self.rejection(f"{table.name} {table.obstacle}; use a transaction instead")
        self._table = table
        self.path = Path(self.store._path).resolve() if self._is_sqlite else None
        self.identity = table.database
        key = self.selection["key"] or table.primary_key or []
        self._key = [key] if isinstance(key, str) else list(key)
        is_unique = set(self._key) in map(set, [table.primary_key or [], *table.unique])
        if not self._key or not is_unique:
            raise self.rejection(
                f"key must be the primary key or a unique index of {table.name}, got {key!r}"
            )
        if not isinstance(where := self.selection["where"], Mapping):
            raise self.rejection(f"where must be a dict of columns and values, got {where!r}")
        if unknown := [it for it in (*self._key, *where) if it not in table.columns]:
            raise self.rejection(f"{table.name} has no stored column {unknown[0]!r}")
        if table.reuses_keys and where.keys() - set(table.primary_key or ()):
            raise self.rejection(
                f"{table.name} reuses the ids of deleted rows, so a restore could overwrite a row "
                "outside the filter; protect the whole table, or declare its key AUTOINCREMENT"
            )
        self.layout = {"key": self._key, "columns": [list(it) for it in table.columns.items()]}

    @cached_property
    def scope(self) -> Scope:
        """Add the columns, to which a statement may refer by their positions."""
        rows = scope_of_part(self.name, self.store, self.selection)
        return replace(rows, columns=[it.lower() for it in self._table.columns])

    async def identify(self, *, adopts: bool) -> dict[str, str | None]:
        """Return the identity that transactions use too."""
        created_at = self.store._native.created_at()
        return {"id": None if created_at is None else str(created_at)}

    async def relate(self, parts: Sequence[Kind]) -> None:
        """Order the tables by their foreign keys, and reject cascades that leave the parts."""
        tables = [it for it in parts if isinstance(it, RowsPart)]
        if self.path and any(it.path == self.path and it.name != self.name for it in tables):
            raise self.rejection(
                f"two stores on {self.path} cannot share a transaction; use one for both parts"
            )
        own = [it for it in tables if it.name == self.name]
        self.rank = -self._height(own, [])
        for reference in self._table.references:
            await self._follow(reference, own)

    def _height(self, parts: list[RowsPart], above: list[RowsPart]) -> int:
        if self in above:
            raise self.rejection(
                f"the foreign keys of {self._table.name} form a cycle; use a transaction instead"
            )
        names = {it.table for it in self._table.references}
        children = (it for it in parts if it._table.name in names)
        return 1 + max((it._height(parts, [*above, self]) for it in children), default=0)

    async def _follow(self, reference: Reference, parts: list[RowsPart]) -> None:
        children = [it for it in parts if it._table.name == reference.table]
        parameters: list[Any] = []
        query = (
            f"SELECT 1 FROM {reference.table} WHERE ({_quoted(*reference.columns)}) IN (SELECT "
            f"{_quoted(*reference.targets)} FROM {self._table.name} "
            f"WHERE {self._filter(parameters)})"
        )
        for child in children:
            child._parents.append(self)
            self._children.append(child)
            query += f" AND ({child._filter(parameters)}) IS NOT TRUE"
        if children and not await self.store.fetch(f"{query} LIMIT 1", parameters):
            return
        self._is_covered = False
        if reference.cascades:
            advice = "declare those as a part too"
            if self.is_saved:
                advice = "delete those rows" if children else "drop that foreign key"
            raise self.rejection(
                f"changes of {self._table.name} cascade into undeclared rows of "
                f"{reference.table}; {advice}"
            )

    def _filter(self, parameters: list[Any]) -> str:
        """Return the part's condition, and append its parameters."""
        conditions = []
        for column, given in self.selection["where"].items():
            values = given if isinstance(given, (list, tuple, set, frozenset)) else [given]
            marks = []
            for value in (it for it in values if it is not None):
                parameters.append(value)
                marks.append("?" if self._is_sqlite else f"${len(parameters)}")
            condition = f"{_quoted(column)} IN ({', '.join(marks)})" if marks else "1 = 0"
            or_null = f" OR {_quoted(column)} IS NULL" if None in values else ""
            conditions.append(f"({condition}{or_null})")
        return " AND ".join(conditions) or "1 = 1"

    def _marks(self, columns: Collection[str], row: int = 0) -> str:
        numbered = enumerate(columns, 1 + row * len(columns))
        types = self._table.columns
        return ", ".join(
            "?" if self._is_sqlite else f"${number}::text::{types[it]}" for number, it in numbered
        )

    def _has_key(self, row: int = 0) -> str:
        return f"({_quoted(*self._key)}) = ({self._marks(self._key, row)})"

    async def read(self, budget: Budget, keys: Collection[str] | None) -> Values:
        """Read the rows."""
        parameters: list[Any] = []
        await self._check_size(condition := self._filter(parameters), parameters, budget)
        values = await self._select(condition, parameters, budget)
        for some in batches([it for it in keys or () if it not in values], _KEYS_PER_QUERY):
            condition = " OR ".join(map(self._has_key, range(len(some))))
            parameters = [value for key in some for value in _from_json(key)]
            moved = await self._select(condition, parameters, budget)
            values |= moved
            # Only the references to rows in the filter were checked.
            self._is_covered &= not (moved and self._table.references)
        return values

    async def fingerprint(self, budget: Budget) -> bytes:
        """Let the database encode the rows, which is many times faster."""
        parameters: list[Any] = []
        await self._check_size(condition := self._filter(parameters), parameters, budget)
        columns = [_quoted(it) for it in self._table.columns]
        if self._is_sqlite:
            # `quote` ends a text at its first NUL.
            form = "CASE typeof({0}) WHEN 'text' THEN 't' || hex({0}) ELSE quote({0}) END"
            groups = (" || ',' || ".join(map(form.format, it)) for it in batches(columns, 100))
            row, joined = " || ',' || ".join(f"({it})" for it in groups), "group_concat"
        else:
            row, joined = f"ROW({', '.join(columns)})::text", "string_agg"
        [found] = await self.store.fetch(
            f"SELECT {joined}(line, ';') AS lines FROM (SELECT {row} AS line FROM "
            f"{self._table.name} WHERE {condition} ORDER BY {_quoted(*self._key)}) AS sorted",
            parameters,
        )
        return str(found["lines"]).encode()

    async def _check_size(self, condition: str, parameters: list[Any], budget: Budget) -> None:
        """Let the database measure the rows. Their encoding is at least as large."""
        size = (
            "CASE typeof({0}) WHEN 'blob' THEN 2 * length({0}) ELSE length(CAST({0} AS BLOB)) END"
            if self._is_sqlite
            else "octet_length({0}::text)::bigint"
        )
        sizes = [f"coalesce({size.format(_quoted(it))}, 0)" for it in self._table.columns]
        # SQLite limits the depth of an expression.
        total = " + ".join(f"({' + '.join(some)})" for some in batches(sizes, 100))
        [found] = await self.store.fetch(
            "SELECT count(*) AS items, CAST(coalesce(sum(size), 0) AS bigint) AS size "
            f"FROM (SELECT {total} AS size FROM {self._table.name} WHERE {condition} "
            f"LIMIT {budget.items + 1}) AS sizes",
            parameters,
        )
        budget.check(found["size"], found["items"])

    async def _select(self, condition: str, parameters: list[Any], budget: Budget) -> Values:
        table = self._table
        cast = "" if self._is_sqlite else "::text"
        columns = ", ".join(f"{_quoted(it)}{cast} AS {_quoted(it)}" for it in table.columns)
        query = f"SELECT {columns} FROM {table.name} WHERE {condition} LIMIT {budget.items + 1}"
        values = {}
        for row in await self.store.fetch(query, parameters):
            if None in (key := [row[it] for it in self._key]):
                raise self.rejection(f"a row of {table.name} has NULL in its key; give it a value")
            value = _to_json([row[it] for it in table.columns]).encode()
            budget.spend(len(value))
            values[_to_json(key)] = value
        return values

    def check_layout(self, saved: Any) -> None:
        """Reject a table that was migrated."""
        if saved != self.layout:
            raise self.rejection(f"the columns of {self._table.name} have changed; revert that")

    def sample(self) -> Operation:
        """Return a statement that writes."""
        return {"type": "execute", "statement": f"DELETE FROM {self._table.name} WHERE 1 = 0"}

    def _is_replaceable(self) -> bool:
        """Whether rows can be deleted and inserted again, with all that refer to them."""
        return self._is_covered and all(it._is_replaceable() for it in self._children)

    def deletions(self, now: Values, target: Values) -> list[Operation]:
        """Also delete changed rows if possible, since updates could collide in a unique index."""
        if any(it._is_replaceable() for it in self._parents):
            keys = list(now)
        elif self._is_replaceable():
            keys = [key for key, row in now.items() if target.get(key) != row]
        else:
            keys = [key for key in now if key not in target]
        rows = list(map(_from_json, keys))
        return _for_each(f"DELETE FROM {self._table.name} WHERE {self._has_key()}", rows)

    def writes(self, now: Values, target: Values) -> list[Operation]:
        """Insert or update the rows that differ, or that a parent's restore may have changed."""
        table = self._table
        others = [_quoted(it) for it in table.columns if it not in (*self._key, *table.fixed)]
        update = ", ".join(f"{it} = excluded.{it}" for it in others)
        # A table's own conflict clause could skip the row, or delete one outside the part.
        insert = "INSERT OR ABORT" if self._is_sqlite else "INSERT"
        statement = (
            f"{insert} INTO {table.name} ({_quoted(*table.columns)}) "
            f"{'OVERRIDING SYSTEM VALUE ' if table.fixed else ''}"
            f"VALUES ({self._marks(table.columns)}) ON CONFLICT ({_quoted(*self._key)}) "
            f"DO {f'UPDATE SET {update}' if update else 'NOTHING'}"
        )
        rows = (row for key, row in target.items() if self._parents or now.get(key) != row)
        return _for_each(statement, list(map(_from_json, rows)))

    def sync(self) -> None:
        """Sync SQLite's log, which a connection with `synchronous=NORMAL` does not."""
        if self.path is not None:
            sync_path(Path(f"{self.path}-wal"), OpenFiles())
