"""The rows of facts, in the memory's own table or in a user's table."""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Mapping, Sequence
from decimal import Decimal
from typing import Any

from .._base.batches import batches
from .._exceptions import InvalidRequest
from .._facts.links import Links, LinkTable
from .._tables import Table
from ..stores import MySqlStore, SqlStore
from .expiry import Expiry
from .further_columns import FurtherColumns
from .matching import ORDERS, comparisons_in, has_values, is_scalar, is_unchanged

Operation = dict[str, Any]
COLUMNS = ("text", "metadata", "subject")
_STORED = "stored"
_BINARY_COLLATION = {False: "BINARY", True: '"C"'}
_IDS_PER_QUERY = 1000
_ROWS_PER_PAGE = 2000
_STRING_OR_LARGE_FLOAT = re.compile(r'("[^"\\]*(?:\\.[^"\\]*)*")|[0-9.]+e\+[0-9]+')
# Keys that need no escaping in a SQLite JSON path.
_PLAIN_NAME = re.compile(r"[A-Za-z0-9_ -]+")
# A relative tolerance, because SQLite may parse a decimal number as a neighbouring float.
_FLOAT_TOLERANCE = 1e-14
_INTEGER_MAX = 1 << 53
# The maximum number of "$in" values that are pushed down into SQL.
_VALUES_MAX = 100


class Rows:
    """A table with one row per fact."""

    def __init__(
        self,
        store: SqlStore,
        location: str,
        columns: Mapping[str, str],
        expiry: Expiry | None = None,
    ) -> None:
        """Use the table whose id column is `location`. `columns` names its other columns."""
        if isinstance(store, MySqlStore) or not isinstance(store, SqlStore):
            raise InvalidRequest(
                f"rows must be a SqliteStore or a PostgresStore, got {type(store).__name__}"
            )
        for name in columns:
            if name not in COLUMNS:
                raise InvalidRequest(
                    f"unknown key {name!r} in columns; valid keys are {', '.join(COLUMNS)}"
                )
        self._table = Table(store, location, "the keys of rows")
        self._expiry = expiry
        self._columns = {name: self._table.quoted(column) for name, column in columns.items()}
        # Read JSON as text, so that it is compared exactly, including the notation of its numbers.
        self._read = {
            name: f"{column}::text" if self._table.is_postgres and name == "metadata" else column
            for name, column in self._columns.items()
        }
        self.further_columns = FurtherColumns(
            self._table, [self._table.id, *self._columns.values()]
        )
        self.links: LinkTable | None = None
        """If it is set, complete facts are read with their "links"."""

    @property
    def table(self) -> Table:
        """The underlying table."""
        return self._table

    @property
    def columns(self) -> Mapping[str, str]:
        """The quoted column names, by fact field."""
        return self._columns

    def column(self, name: str) -> str:
        """Return the quoted column name for a fact field."""
        return self._column(name)

    def create(self) -> list[Operation]:
        """Return the operations that create the memory's own table."""
        table, is_postgres = self._table, self._table.is_postgres
        metadata = "JSONB" if is_postgres else "TEXT"
        # With this collation, ids sort the same way in every database.
        order, options = (' COLLATE "C"', "") if is_postgres else ("", " WITHOUT ROWID")
        index = table.quoted(f"{table.bare_name}_subject")
        statements = [
            f"CREATE TABLE IF NOT EXISTS {table.name} ({table.id} TEXT{order} PRIMARY KEY, "
            f"text TEXT, metadata {metadata} NOT NULL, subject TEXT){options}",
            f"CREATE INDEX IF NOT EXISTS {index} ON {table.name} (subject)",
        ]
        return [{"type": "execute", "statement": statement} for statement in statements]

    def _values(self, fact: Mapping[str, Any]) -> list[Any]:
        """Return the values of the non-id columns, in column order."""
        for name in COLUMNS:
            if name not in self._columns and fact[name]:
                raise InvalidRequest(
                    f"columns= does not specify which column holds the {name} of a fact"
                )
        return [self._encoded(name, fact[name]) for name in self._columns]

    def _encoded(self, name: str, value: Any) -> Any:
        if name != "metadata":
            return value
        text = json.dumps(value)
        if not self._table.is_postgres:
            return text
        # `jsonb` would turn 1e+16 into an integer, but keeps a decimal point.
        exact = _STRING_OR_LARGE_FLOAT.sub(lambda it: it[1] or f"{Decimal(it[0]):f}.0", text)
        return value if exact == text else exact

    def insert(
        self, id: str, fact: Mapping[str, Any], further: Sequence[tuple[str, str, Any]] = ()
    ) -> Operation:
        """Return the operation that inserts a row. `further` is from `FurtherColumns`."""
        table = self._table
        columns = ", ".join([table.id, *self._columns.values(), *(it[0] for it in further)])
        marks = ", ".join([*"?" * (1 + len(self._columns)), *(it[1] for it in further)])
        identity = " OVERRIDING SYSTEM VALUE" if further and table.is_postgres else ""
        insert = f"INSERT INTO {table.name} ({columns}){identity} VALUES ({marks})"
        return table.execute(insert, id, *self._values(fact), *(it[2] for it in further))

    def update(self, id: str, old: Mapping[str, Any], new: Mapping[str, Any]) -> Operation:
        """Return the operation that updates a row, provided it has not changed since `read`.

        Unchanged columns are not written: in a user's table, their JSON may be formatted
        differently, and triggers may be watching them.
        """
        table = self._table
        changed = [name for name in self._columns if not is_unchanged(old[name], new[name])]
        for name in COLUMNS:
            if name not in self._columns and new[name] and not is_unchanged(old[name], new[name]):
                raise InvalidRequest(
                    f"columns= does not specify which column holds the {name} of a fact"
                )
        values = [self._encoded(name, new[name]) for name in changed]
        names = [self._columns[name] for name in changed]
        changes = ", ".join(map("{} = {}".format, names, table.placeholders(len(changed))))
        if not changed:
            # Run a no-op update, to keep the row locked until the other stores have changed.
            column = next(iter(self._columns.values()), table.id)
            changes = f"{column} = {column}"
        is_stored = "{} IS NOT DISTINCT FROM {}" if table.is_postgres else "{} IS {}"
        [placeholder, *others] = table.placeholders(1 + len(self._read), len(changed) + 1)
        unchanged = map(is_stored.format, self._read.values(), others)
        where = " AND ".join([f"{table.id} = {placeholder}", *unchanged])
        return {
            "type": "execute",
            "statement": f"UPDATE {table.name} SET {changes} WHERE {where}",
            "parameters": [*values, id, *old[_STORED]],
            "expect_rows": 1,
        }

    def delete(self, id: str) -> Operation:
        """Return the operation that deletes a row."""
        return self._table.delete([id])

    async def read(self, ids: list[str]) -> dict[str, dict[str, Any]]:
        """Read facts by id."""
        found: dict[str, dict[str, Any]] = {}
        for some in batches(ids, _IDS_PER_QUERY):
            placeholders = ", ".join(self._table.placeholders(len(some)))
            rows = await self._fetch(
                f"{self._table.id} IN ({placeholders})", some, list(self._columns)
            )
            found |= {str(id): fact for id, fact in rows}
        return found

    async def read_valid(self, ids: list[str]) -> dict[str, dict[str, Any]]:
        """Read facts by id, skipping expired ones."""
        return {
            id: fact for id, fact in (await self.read(ids)).items() if not self._is_expired(fact)
        }

    def _is_expired(self, fact: Mapping[str, Any]) -> bool:
        return self._expiry is not None and self._expiry.is_over(fact["metadata"])

    async def find_expired(self) -> Collection[str]:
        """Return the ids of the facts that have expired."""
        if self._expiry is None:
            return []
        ending = {self._expiry.name: {"$ne": None}}
        return (await self._find(ending, None, None, ["metadata"], is_over=True)).keys()

    async def find(
        self, where: Mapping[str, Any], subject: str | None, limit: int | None, prefix: str = ""
    ) -> dict[str, dict[str, Any]]:
        """Read the facts whose metadata matches `where`, ordered by id.

        Only ids that start with `prefix` are included.
        """
        return await self._find(where, subject, limit, list(self._columns), prefix)

    async def find_valid(
        self, where: Mapping[str, Any], subject: str | None, limit: int | None
    ) -> dict[str, dict[str, Any]]:
        """Like `find`, but skip expired facts."""
        return await self._find(where, subject, limit, list(self._columns), is_over=False)

    async def find_metadata(self, where: Mapping[str, Any]) -> dict[str, dict[str, Any]]:
        """Read only the metadata of the matching facts."""
        found = await self._find(where, None, None, ["metadata"])
        return {id: fact["metadata"] for id, fact in found.items()}

    async def find_ids(
        self, where: Mapping[str, Any], subject: str | None, limit: int | None = None
    ) -> Collection[str]:
        """Read only the ids of the matching facts, skipping expired ones."""
        names = ["metadata"] if where or self._expiry is not None else []
        return (await self._find(where, subject, limit, names, is_over=False)).keys()

    async def _find(
        self,
        where: Mapping[str, Any],
        subject: str | None,
        limit: int | None,
        names: list[str],
        prefix: str = "",
        *,
        is_over: bool | None = None,
    ) -> dict[str, dict[str, Any]]:
        conditions, parameters = self._conditions(where, subject)
        if prefix:
            # Compare by code point, which is the collation of the memory's own table.
            id = f"{self._table.id} COLLATE {_BINARY_COLLATION[self._table.is_postgres]}"
            first, last = self._table.placeholders(2, len(parameters) + 1)
            conditions += [f"{id} >= {first}", f"{id} < {last}"]
            parameters += [prefix, f"{prefix}\U0010ffff"]
        found: dict[str, dict[str, Any]] = {}
        count = _ROWS_PER_PAGE if limit is None else min(limit, _ROWS_PER_PAGE)
        ending = f"ORDER BY {self._table.id} LIMIT"
        page = await self._fetch(f"{' AND '.join(conditions)} {ending} {count}", parameters, names)
        while True:
            for id, fact in page:
                if is_over is not None and self._is_expired(fact) != is_over:
                    continue
                if has_values(fact["metadata"], where):
                    found[str(id)] = fact
                    if len(found) == limit:
                        return found
            if len(page) < count:
                return found
            [placeholder] = self._table.placeholders(1, len(parameters) + 1)
            following = " AND ".join([*conditions, f"{self._table.id} > {placeholder}"])
            count = _ROWS_PER_PAGE
            page = await self._fetch(
                f"{following} {ending} {count}", [*parameters, page[-1][0]], names
            )

    def _conditions(
        self, where: Mapping[str, Any], subject: str | None
    ) -> tuple[list[str], list[Any]]:
        """Return SQL conditions that every matching row satisfies, and their parameters."""
        conditions: list[str] = ["1 = 1"]
        parameters: list[Any] = []
        if subject is not None:
            [placeholder] = self._table.placeholders(1)
            conditions.append(f"{self._column('subject')} = {placeholder}")
            parameters.append(subject)
        for name, wanted in where.items():
            column = self._column("metadata")
            for comparison, value in (comparisons_in(wanted) or {"$eq": wanted}).items():
                first = len(parameters) + 1
                if comparison == "$eq":
                    condition, more = self._condition(column, name, value, first)
                elif comparison == "$in" and value:
                    condition, more = self._any_of(column, name, value, first)
                elif comparison in ORDERS:
                    condition, more = self._order(column, name, comparison, value, first)
                else:
                    continue
                conditions.append(condition)
                parameters += more
        return conditions, parameters

    def _any_of(
        self, column: str, name: str, values: list[Any], first: int
    ) -> tuple[str, list[Any]]:
        """Return the condition for `$in`."""
        conditions: list[str] = []
        parameters: list[Any] = []
        for value in values[:_VALUES_MAX]:
            condition, more = self._condition(column, name, value, first + len(parameters))
            conditions.append(condition)
            parameters += more
        if len(values) > _VALUES_MAX:
            return "1 = 1", []
        return f"({' OR '.join(conditions)})", parameters

    def _order(
        self, column: str, name: str, comparison: str, value: Any, first: int
    ) -> tuple[str, list[Any]]:
        """Return the condition for an ordering comparison with a number.

        The bound is always inclusive, so that the notation of a number does not matter.
        """
        is_number = isinstance(value, (int, float)) and not isinstance(value, bool)
        if not is_number or abs(value) > _INTEGER_MAX:
            # Databases collate strings differently, so do not filter in SQL.
            return "1 = 1", []
        sign = ">=" if comparison in ("$gt", "$gte") else "<="
        near = (
            value - abs(value) * _FLOAT_TOLERANCE
            if sign == ">="
            else value + abs(value) * _FLOAT_TOLERANCE
        )
        if self._table.is_postgres:
            key, other = self._table.placeholders(2, first)
            known = f"({column}::jsonb -> {key}::text) {sign} ({other}::jsonb -> 'value')"
            return known, [name, {"value": near}]
        if not _PLAIN_NAME.fullmatch(name):
            return "1 = 1", []
        return f"json_extract({column}, ?) {sign} ?", [f'$."{name}"', near]

    def _column(self, name: str) -> str:
        if name not in self._columns:
            raise InvalidRequest(
                f"columns= does not specify which column holds the {name} of a fact"
            )
        return self._columns[name]

    def _condition(self, column: str, name: str, value: Any, first: int) -> tuple[str, list[Any]]:
        """Return a SQL equality condition and its parameters, which are numbered from `first`."""
        if value is None:
            # A missing key also matches None, so do not filter in SQL.
            return "1 = 1", []
        if self._table.is_postgres:
            [placeholder] = self._table.placeholders(1, first)
            return f"{column}::jsonb @> {placeholder}", [{name: value}]
        is_known = is_scalar(value) and _PLAIN_NAME.fullmatch(name)
        if not is_known or (isinstance(value, int) and abs(value) > _INTEGER_MAX):
            return "1 = 1", []
        extracted = f"json_extract({column}, ?)"
        path = f'$."{name}"'
        if isinstance(value, float):
            ends = sorted((value * (1 - _FLOAT_TOLERANCE), value * (1 + _FLOAT_TOLERANCE)))
            return f"{extracted} BETWEEN ? AND ?", [path, *ends]
        return f"{extracted} = ?", [path, value]

    async def _fetch(
        self, condition: str, parameters: list[Any], names: list[str]
    ) -> list[tuple[Any, dict[str, Any]]]:
        columns = ", ".join([self._table.id, *(self._read[name] for name in names)])
        if self.links is not None and len(names) == len(self._columns):
            columns += f", {self.links.column}"
        rows = await self._table.store.fetch(
            f"SELECT {columns} FROM {self._table.name} WHERE {condition}", parameters
        )
        return [(id, _fact(names, values)) for id, *values in (row.values() for row in rows)]


def _fact(names: list[str], values: list[Any]) -> dict[str, Any]:
    fact: dict[str, Any] = {"text": None, "metadata": None, "subject": None}
    if len(values) > len(names):
        fact["links"] = Links.from_column(values.pop())
    fact.update(zip(names, values, strict=True))
    # In a user's table, the metadata may be NULL.
    fact["metadata"] = json.loads(fact["metadata"] or "{}")
    return {**fact, _STORED: values}
