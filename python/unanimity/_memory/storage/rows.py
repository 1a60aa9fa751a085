"""The rows of facts, in the memory's own table or in a user's table.

It also covers facts that expire at a time stored in their metadata. Invariant: an expired fact is
never returned, even if it has not been deleted yet.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from datetime import datetime, timezone
from decimal import Decimal
from typing import Any

from ..._exceptions import InvalidRequest
from ..._governance.facts.links import Links, LinkTable
from ..._governance.facts.owners import OwnerTable
from ..._tables import Operation, Table
from ...stores import MySqlStore, SqlStore
from .metadata_filter import ORDERS, comparisons_in, has_values, is_scalar, is_unchanged

_Condition = tuple[str, list[Any]]
"""A SQL condition and its parameters."""
_ANY_ROW: _Condition = ("1 = 1", [])
COLUMNS = ("text", "metadata", "subject")
_STORED = "stored"
_BINARY_COLLATION = {False: "BINARY", True: '"C"'}
_ROWS_PER_PAGE = 2000
_STRING_OR_LARGE_FLOAT = re.compile(r'("[^"\\]*(?:\\.[^"\\]*)*")|[0-9.]+e\+[0-9]+')
# Keys that need no escaping in a SQLite JSON path.
_PLAIN_NAME = re.compile(r"[A-Za-z0-9_ -]+")
# A relative tolerance, because SQLite may parse a decimal number as a neighbouring float.
_FLOAT_TOLERANCE = 1e-14
_INTEGER_MAX = 1 << 53
# The maximum number of "$in" values that are pushed down into SQL.
_VALUES_MAX = 100
# Both queries omit generated columns.
_SQLITE_COLUMNS = "SELECT name, '' AS type FROM pragma_table_info(?)"
_POSTGRES_COLUMNS = (
    "SELECT attname::text AS name, format_type(atttypid, atttypmod) AS type FROM pg_attribute "
    "WHERE attrelid = to_regclass(?) AND attnum > 0 AND NOT attisdropped AND attgenerated = ''"
)
# The columns of a table that are unique by themselves.
_UNIQUE_IN_SQLITE = """
SELECT min(name) AS name FROM pragma_table_info(?) WHERE pk GROUP BY pk > 0 HAVING count(*) = 1
UNION SELECT min(c.name) FROM pragma_index_list(?) i, pragma_index_info(i.name) c
WHERE i."unique" AND NOT i.partial GROUP BY i.name HAVING count(*) = 1
"""
_UNIQUE_IN_POSTGRES = """
SELECT attname::text AS name
FROM pg_index JOIN pg_attribute ON attrelid = indrelid AND attnum = indkey[0]
WHERE indrelid = coalesce(to_regclass(quote_ident($1::text)), to_regclass($1::text))
  AND indnkeyatts = 1 AND indisunique AND indimmediate AND indisvalid AND indpred IS NULL
"""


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
        self.table = Table(store, location, "the keys of rows")
        self._expiry = expiry
        self.columns = {name: self.table.quoted(column) for name, column in columns.items()}
        """The quoted column names, by fact field."""
        # Read JSON as text, so that it is compared exactly, including the notation of its numbers.
        self._read = {
            name: f"{column}::text" if self.table.is_postgres and name == "metadata" else column
            for name, column in self.columns.items()
        }
        self.further_columns = FurtherColumns(self.table, [self.table.id, *self.columns.values()])
        self.links: LinkTable | None = None
        """If it is set, complete facts are read with their "links"."""
        self.owners: OwnerTable | None = None
        self.has_unique_ids = False
        """Whether the database is known to reject a second row with the same id."""

    async def find_unique_index(self) -> None:
        """Set `has_unique_ids`."""
        table = self.table
        if table.is_postgres:
            rows = await table.store.fetch(_UNIQUE_IN_POSTGRES, [table.name])
        else:
            rows = await table.store.fetch(_UNIQUE_IN_SQLITE, [table.bare_name] * 2)
        self.has_unique_ids = table.bare_id.lower() in (str(it["name"]).lower() for it in rows)

    def column(self, name: str) -> str:
        """Return the quoted column name for a fact field."""
        if name not in self.columns:
            raise no_column(name)
        return self.columns[name]

    def create(self) -> list[Operation]:
        """Return the operations that create the memory's own table."""
        table, is_postgres = self.table, self.table.is_postgres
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
            if name not in self.columns and fact[name]:
                raise no_column(name)
        return [self._encoded(name, fact[name]) for name in self.columns]

    def _encoded(self, name: str, value: Any) -> Any:
        if name != "metadata":
            return value
        text = json.dumps(value)
        if not self.table.is_postgres:
            return text
        # `jsonb` would turn 1e+16 into an integer, but keeps a decimal point.
        exact = _STRING_OR_LARGE_FLOAT.sub(lambda it: it[1] or f"{Decimal(it[0]):f}.0", text)
        return value if exact == text else exact

    def insert(
        self, id: str, fact: Mapping[str, Any], further: Sequence[tuple[str, str, Any]] = ()
    ) -> Operation:
        """Return the operation that inserts a row. `further` is from `FurtherColumns`."""
        table = self.table
        columns = ", ".join([table.id, *self.columns.values(), *(it[0] for it in further)])
        marks = ", ".join([*"?" * (1 + len(self.columns)), *(it[1] for it in further)])
        identity = " OVERRIDING SYSTEM VALUE" if further and table.is_postgres else ""
        insert = f"INSERT INTO {table.name} ({columns}){identity} VALUES ({marks})"
        return table.execute(insert, id, *self._values(fact), *(it[2] for it in further))

    def require_absent(self, id: str) -> Operation:
        """Return an operation that fails if the id exists. Without an index, it scans the table."""
        table = self.table
        check = table.execute(f"SELECT 1 FROM {table.name} WHERE {table.id} = ?", id)
        return {**check, "expect_rows": 0, "listed_as": id}

    def update(self, id: str, old: Mapping[str, Any], new: Mapping[str, Any]) -> Operation:
        """Return the operation that updates a row, provided it has not changed since `read`.

        Unchanged columns are not written: in a user's table, their JSON may be formatted
        differently, and triggers may be watching them.
        """
        table = self.table
        changed = [name for name in self.columns if not is_unchanged(old[name], new[name])]
        for name in COLUMNS:
            if name not in self.columns and new[name] and not is_unchanged(old[name], new[name]):
                raise no_column(name)
        values = [self._encoded(name, new[name]) for name in changed]
        changes = ", ".join(f"{self.columns[name]} = ?" for name in changed)
        if not changed:
            # Run a no-op update, to keep the row locked until the other stores have changed.
            column = next(iter(self.columns.values()), table.id)
            changes = f"{column} = {column}"
        is_stored = "{} IS NOT DISTINCT FROM ?" if table.is_postgres else "{} IS ?"
        where = " AND ".join([f"{table.id} = ?", *map(is_stored.format, self._read.values())])
        update = f"UPDATE {table.name} SET {changes} WHERE {where}"
        return {**table.execute(update, *values, id, *old[_STORED]), "expect_rows": 1}

    async def read(self, ids: list[str], *, has_owners: bool = True) -> dict[str, dict[str, Any]]:
        """Read facts by id."""
        names = list(self.columns)
        select = self._select(names, self.owners.column if self.owners and has_owners else "NULL")
        rows = await self.table.fetch_among(f"{select} {self.table.id} IN (...)", ids)
        return {
            str(id): _fact(names, values) | {"owners": json.loads(owners) if owners else {}}
            for owners, id, *values in map(dict.values, rows)
        }

    async def read_valid(self, ids: list[str]) -> dict[str, dict[str, Any]]:
        """Read facts by id, skipping expired ones."""
        facts = await self.read(ids, has_owners=False)
        return {id: fact for id, fact in facts.items() if not self._is_expired(fact)}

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
        return await self._find(where, subject, limit, list(self.columns), prefix)

    async def find_valid(
        self, where: Mapping[str, Any], subject: str | None, limit: int | None
    ) -> dict[str, dict[str, Any]]:
        """Like `find`, but skip expired facts."""
        return await self._find(where, subject, limit, list(self.columns), is_over=False)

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
        table, conditions = self.table, list(self._conditions(where, subject))
        if prefix:
            # Compare by code point, which is the collation of the memory's own table.
            id = f"{table.id} COLLATE {_BINARY_COLLATION[table.is_postgres]}"
            conditions += [(f"{id} >= ?", [prefix]), (f"{id} < ?", [f"{prefix}\U0010ffff"])]
        found: dict[str, dict[str, Any]] = {}
        count = _ROWS_PER_PAGE if limit is None else min(limit, _ROWS_PER_PAGE)
        following = _ANY_ROW
        while True:
            condition, parameters = _joined(" AND ", [*conditions, following])
            select = f"{self._select(names)} {condition} ORDER BY {table.id} LIMIT {count}"
            page = await table.fetch(select, *parameters)
            for id, *values in map(dict.values, page):
                fact = _fact(names, values)
                if is_over is not None and self._is_expired(fact) != is_over:
                    continue
                if has_values(fact["metadata"], where):
                    found[str(id)] = fact
                    if len(found) == limit:
                        return found
            if len(page) < count:
                return found
            following, count = (f"{table.id} > ?", [id]), _ROWS_PER_PAGE

    def _conditions(self, where: Mapping[str, Any], subject: str | None) -> Iterator[_Condition]:
        """Yield conditions that every matching row satisfies."""
        if subject is not None:
            yield f"{self.column('subject')} = ?", [subject]
        for name, wanted in where.items():
            column = self.column("metadata")
            for comparison, value in (comparisons_in(wanted) or {"$eq": wanted}).items():
                if comparison == "$eq":
                    yield self._equality(column, name, value)
                elif comparison == "$in" and 0 < len(value) <= _VALUES_MAX:
                    yield _joined(" OR ", [self._equality(column, name, it) for it in value])
                elif comparison in ORDERS:
                    yield self._order(column, name, comparison, value)

    def _order(self, column: str, name: str, comparison: str, value: Any) -> _Condition:
        """Return the condition for an ordering comparison with a number.

        The bound is always inclusive, so that the notation of a number does not matter.
        """
        is_number = isinstance(value, (int, float)) and not isinstance(value, bool)
        if not is_number or abs(value) > _INTEGER_MAX:
            # Databases collate strings differently, so do not filter in SQL.
            return _ANY_ROW
        sign = ">=" if comparison in ("$gt", "$gte") else "<="
        near = (
            value - abs(value) * _FLOAT_TOLERANCE
            if sign == ">="
            else value + abs(value) * _FLOAT_TOLERANCE
        )
        if self.table.is_postgres:
            known = f"({column}::jsonb -> ?::text) {sign} (?::jsonb -> 'value')"
            return known, [name, {"value": near}]
        if not _PLAIN_NAME.fullmatch(name):
            return _ANY_ROW
        return f"json_extract({column}, ?) {sign} ?", [f'$."{name}"', near]

    def _equality(self, column: str, name: str, value: Any) -> _Condition:
        """Return the condition for a comparison with one value."""
        if value is None:
            # A missing key also matches None, so do not filter in SQL.
            return _ANY_ROW
        if self.table.is_postgres:
            return f"{column}::jsonb @> ?", [{name: value}]
        is_known = is_scalar(value) and _PLAIN_NAME.fullmatch(name)
        if not is_known or (isinstance(value, int) and abs(value) > _INTEGER_MAX):
            return _ANY_ROW
        extracted = f"json_extract({column}, ?)"
        path = f'$."{name}"'
        if isinstance(value, float):
            ends = sorted((value * (1 - _FLOAT_TOLERANCE), value * (1 + _FLOAT_TOLERANCE)))
            return f"{extracted} BETWEEN ? AND ?", [path, *ends]
        return f"{extracted} = ?", [path, value]

    def _select(self, names: list[str], *first: str) -> str:
        """Return a query for the id and these fields, which needs a condition to be complete."""
        columns = ", ".join([*first, self.table.id, *(self._read[name] for name in names)])
        if self.links is not None and len(names) == len(self.columns):
            columns += f", {self.links.column}"
        return f"SELECT {columns} FROM {self.table.name} WHERE"


def no_column(name: str) -> InvalidRequest:
    """Return the error for a field that the user's table lacks."""
    return InvalidRequest(f"columns= does not specify which column holds the {name} of a fact")


def _joined(operator: str, conditions: list[_Condition]) -> _Condition:
    parameters = [value for _, values in conditions for value in values]
    return f"({operator.join(sql for sql, _ in conditions)})", parameters


def _fact(names: list[str], values: list[Any]) -> dict[str, Any]:
    fact: dict[str, Any] = {"text": None, "metadata": None, "subject": None}
    if len(values) > len(names):
        fact["links"] = Links.from_column(values.pop())
    fact.update(zip(names, values, strict=True))
    # In a user's table, the metadata may be NULL.
    fact["metadata"] = json.loads(fact["metadata"] or "{}")
    return {**fact, _STORED: values}


class Expiry:
    """Interprets the metadata key that holds the expiry time."""

    def __init__(self, name: str) -> None:
        """Use the metadata key `name`, such as "expires_at"."""
        if not isinstance(name, str) or not name:
            raise InvalidRequest(
                f'expiry must be the name of a metadata key, such as "expires_at", got {name!r}'
            )
        self.name = name

    def check(self, metadata: Mapping[str, Any]) -> None:
        """Reject an expiry value that is not a valid time."""
        given = metadata.get(self.name)
        if given is not None and self._time_of(given) is None:
            raise InvalidRequest(
                f"metadata[{self.name!r}] must be a timezone-aware datetime, such as "
                f"datetime.now(timezone.utc) + timedelta(days=7), got {given!r}"
            )

    def is_over(self, metadata: Any) -> bool:
        """Whether a fact with this metadata has expired."""
        end = self._time_of(metadata.get(self.name)) if isinstance(metadata, Mapping) else None
        return end is not None and end <= datetime.now(timezone.utc)

    @staticmethod
    def _time_of(value: Any) -> datetime | None:
        """Parse the time, or return None if another program wrote an invalid value."""
        try:
            time = datetime.fromisoformat(value.replace("Z", "+00:00"))
        except (AttributeError, ValueError):
            return None
        return time if time.utcoffset() is not None else None


class FurtherColumns:
    """Reads and writes the values. PostgreSQL converts them to text, which every type supports."""

    def __init__(self, table: Table, used: Collection[str]) -> None:
        """`used` are the quoted names of the other columns."""
        self._table, self._used = table, {name.lower() for name in used}

    async def _types(self) -> dict[str, str]:
        table = self._table
        rows = await (
            table.fetch(_POSTGRES_COLUMNS, table.name)
            if table.is_postgres
            else table.fetch(_SQLITE_COLUMNS, table.bare_name)
        )
        return {
            row["name"]: row["type"]
            for row in rows
            if table.quoted(row["name"]).lower() not in self._used
        }

    async def read(self, ids: Sequence[str]) -> dict[str, dict[str, Any]]:
        """Read the values of these rows, by id and column."""
        table, names = self._table, list(await self._types()) if ids else []
        if not names:
            return {}
        cast = "::text" if table.is_postgres else ""
        columns = ", ".join(f"{table.quoted(name)}{cast}" for name in names)
        select = f"SELECT {table.id}, {columns} FROM {table.name} WHERE {table.id} IN (...)"
        rows = (row.values() for row in await table.fetch_among(select, ids))
        return {str(id): dict(zip(names, values, strict=True)) for id, *values in rows}

    async def for_insert(self, values: Mapping[str, Any]) -> list[tuple[str, str, Any]]:
        """Return the quoted name, placeholder and value of each column that still exists."""
        types = await self._types() if values else {}
        return [
            (self._table.quoted(name), f"?::text::{kind}" if kind else "?", values[name])
            for name, kind in types.items()
            if name in values
        ]
