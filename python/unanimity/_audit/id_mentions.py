"""Decides whether an operation is about one of the person's rows or keys.

Invariant: a short number is certainly an id only where a statement on that table alone binds it to
the id column. Anywhere else, it may be a quantity or the id of another row.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from collections.abc import Set as AbstractSet
from itertools import product
from typing import Any

from .._engine import Change, is_short_number
from .._exceptions import StoreError
from .._tables import Table
from ..stores import SqlStore
from .keys import StoreKeys, TableKeys
from .person import CERTAIN, POSSIBLE, Person

__all__ = ["IdMentions", "singulars_of"]

_UNKNOWN = ""
_PLURALS = {"s": "", "es": "", "ies": "y", "ves": "f", "people": "person", "children": "child"}
_REFERENCES = {
    "sqlite": "SELECT lower(own.name) AS t, lower(`from`) AS c FROM sqlite_master AS own, "
    "pragma_foreign_key_list(own.name) WHERE own.type = 'table' AND lower(`table`) = lower(?)",
    "postgresql": "SELECT lower(own.relname) AS t, lower(attname) AS c FROM pg_constraint "
    "JOIN pg_class own ON own.oid = conrelid JOIN pg_class other ON other.oid = confrelid "
    "JOIN pg_attribute ON attrelid = conrelid AND attnum = ANY(conkey) "
    "WHERE other.relname::text = ?",
    "mysql": "SELECT lower(table_name) AS t, lower(column_name) AS c "
    "FROM information_schema.key_column_usage WHERE referenced_table_name = ?",
}


def singulars_of(table: str) -> list[str]:
    """Return what a row of a table may be called, such as `entry` for `blog_entries`."""
    names = {table.lower(), table.lower().rpartition("_")[2]}
    ends = ((name, end) for name in names for end in _PLURALS if name.endswith(end))
    return sorted(filter(None, names | {it.removesuffix(end) + _PLURALS[end] for it, end in ends}))


class IdMentions:
    """Looks for ids in the operations of a service."""

    def __init__(
        self,
        stores: Mapping[str, Any],
        keys: list[StoreKeys],
        table: TableKeys,
        column: str,
        person: Person,
    ) -> None:
        """`column` of `table` says whose the ids in `keys` are."""
        self._stores, self._keys = stores, {it.name: it for it in keys}
        self._table, self._column, self._person = table, column.lower(), person
        self._columns: dict[tuple[str, ...], list[str]] = {}
        self._references: set[tuple[str, str]] | None = None
        stems = singulars_of(table._table.bare_name)
        self.fields = [f"{stem}{end}" for stem in stems for end in ("", "_id", "id")]
        """The names under which other tables and values refer to a row."""

    async def in_change(self, change: Change, ids: AbstractSet[str]) -> int:
        """Return how surely an operation is about one of these ids."""
        keys = self._keys.get(change.store)
        own = ids & set(keys.ids_in(change)) if keys is not None else set()
        if not change.has_statement:
            return CERTAIN * bool(own)
        if not (found := ids & set(change.values)):
            return 0
        bound, mention = await self._values_by_column(change), 0
        for id in found:
            columns = {name for name, values in bound.items() if id in values} or {_UNKNOWN}
            others = set(change.names).difference(it.lower() for it in change.table)
            names = columns | others if _UNKNOWN in columns else columns
            is_reference = not is_short_number(id) or not names.isdisjoint(self.fields)
            if not is_reference and change.store == self._table.name:
                references = await self.references()
                tables = (it[-1].lower() for it in change.tables)
                is_reference = not references.isdisjoint(product(tables, names))
            if is_reference and not change.stores_nothing:
                mention = max(mention, POSSIBLE)
            if id in own:
                mention = max(mention, self._in_own_table(keys, change, id, bound))
        return mention

    async def sets_subject(self, change: Change) -> bool:
        """Whether a statement on the first table has the person in the column of the subjects."""
        if change.store != self._table.name or not change.table:
            return False
        subjects = (await self._values_by_column(change))[self._column]
        return bool(subjects & {*self._person.spellings}) and await self._table.is_own(change.table)

    def _in_own_table(
        self, keys: StoreKeys | None, change: Change, id: str, bound: dict[str, set[str]]
    ) -> int:
        """Judge a statement that names the table, or the label, under which the ids are kept."""
        guess = POSSIBLE if is_short_number(id) else CERTAIN
        if not isinstance(keys, TableKeys) or not change.table:
            return guess
        if change.table[-1].lower() != keys._table.bare_name.lower():
            return 0 if is_short_number(id) else CERTAIN
        rows = bound[keys._table.bare_id.lower()]
        if id in rows:
            # The database may have given the id to the person after deleting this row.
            owners = bound[self._column] if keys is self._table else set()
            return guess if owners and owners.isdisjoint(self._person.spellings) else CERTAIN
        is_explained = id not in bound[_UNKNOWN] and any(id in it for it in bound.values())
        # The statement may compute something from the value, or exclude the row.
        return 0 if rows or is_explained else POSSIBLE

    async def references(self) -> set[tuple[str, str]]:
        """Return the tables and columns that have a foreign key to the first table."""
        if self._references is None:
            table = self._table._table
            rows = await table.fetch(_REFERENCES[table.store._dialects[0]], table.bare_name)
            self._references = {(row["t"], row["c"]) for row in rows}
        return self._references

    async def _values_by_column(self, change: Change) -> dict[str, set[str]]:
        bound = defaultdict(set)
        for column, value in change.columns:
            name = _UNKNOWN if column == "rowid" else column
            if column.isdecimal():
                names = await self._columns_of(change)
                name = names[int(column)] if int(column) < len(names) else _UNKNOWN
            bound[name].add(value)
        return bound

    async def _columns_of(self, change: Change) -> list[str]:
        """Return the columns of a statement's table in order, or none if they cannot be read."""
        store, key = self._stores.get(change.store), (change.store, *change.table)
        if key not in self._columns and change.table and isinstance(store, SqlStore):
            name = ".".join(map(Table(store, "table.id").quoted, change.table))
            try:
                types = await store._column_types(f"SELECT * FROM {name} WHERE 1 = 0")
            except StoreError:
                # The table may have been dropped. A value without a column is judged cautiously.
                types = {}
            self._columns[key] = [it.lower() for it in types]
        return self._columns.get(key, [])
