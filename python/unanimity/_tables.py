"""A table in a SQL store, with the quoting and placeholder syntax of its dialect."""

from __future__ import annotations

import re
from collections.abc import Sequence
from functools import lru_cache
from itertools import count
from typing import Any

from ._base.batches import batches, marks
from ._exceptions import InvalidRequest
from .stores import PostgresStore, SqliteStore, SqlStore

Operation = dict[str, Any]
_VALUES_PER_QUERY = 1000
# A quoted identifier may contain a question mark.
_QUOTED_OR_MARK = re.compile(r'("[^"]*")|\?')


@lru_cache(maxsize=256)
def _numbered(statement: str) -> str:
    numbers = count(1)
    return _QUOTED_OR_MARK.sub(lambda found: found[1] or f"${next(numbers)}", statement)


class Table:
    """A table or view, and its id column."""

    def __init__(self, store: SqlStore, location: str, what: str = "the table") -> None:
        """Parse `TABLE.COLUMN`. `what` names the argument in errors."""
        table, _, column = location.rpartition(".")
        if not (table and column):
            raise InvalidRequest(
                f"{what} must have the form TABLE.COLUMN, such as facts.id, got {location!r}"
            )
        self.store = store
        self.is_postgres = isinstance(store, PostgresStore)
        self.bare_name = table.rpartition(".")[2]
        self.name = ".".join(map(self.quoted, table.split(".")))
        self.bare_id, self.id = column, self.quoted(column)
        collation = ' COLLATE "C"' if self.is_postgres else ""
        self.sorted_text = f"TEXT{collation}"
        """The type of a text column that is sorted by code point."""
        self.id_as_text = f"CAST({self.name}.{self.id} AS TEXT){collation}"
        self.without_rowid = "" if self.is_postgres else " WITHOUT ROWID"

    def quoted(self, name: str) -> str:
        """Quote an identifier."""
        # Use backticks, because SQLite treats an unknown identifier in double quotes as a string.
        mark = '"' if self.is_postgres else "`"
        return f"{mark}{name.replace(mark, 2 * mark)}{mark}"

    def delete(self, ids: list[Any]) -> Operation:
        """Return the operation that deletes the rows with these ids."""
        return self.execute(f"DELETE FROM {self.name} WHERE {self.id} IN ({marks(ids)})", *ids)

    def execute(self, statement: str, *parameters: Any) -> Operation:
        """Return the operation for a statement whose placeholders are `?`."""
        return {"type": "execute", "statement": self._sql(statement), "parameters": [*parameters]}

    async def fetch(self, statement: str, *parameters: Any) -> list[dict[str, Any]]:
        """Run a query whose placeholders are `?`."""
        return await self.store.fetch(self._sql(statement), [*parameters])

    def execute_among(self, statement: str, values: Sequence[Any]) -> list[Operation]:
        """Return the operations for a statement in which `(...)` stands for a list of values."""
        return [
            self.execute(statement.replace("(...)", f"({marks(some)})"), *some)
            for some in batches(list(values), _VALUES_PER_QUERY)
        ]

    async def fetch_among(self, statement: str, values: Sequence[Any]) -> list[dict[str, Any]]:
        """Run a query in which `(...)` stands for a list of values."""
        rows: list[dict[str, Any]] = []
        for query in self.execute_among(statement, values):
            rows += await self.store.fetch(query["statement"], query["parameters"])
        return rows

    def _sql(self, statement: str) -> str:
        return _numbered(statement) if self.is_postgres else statement

    def companion(self, suffix: str) -> str:
        """Return a name for a table of ours. Users have their own tables, such as `notes_links`."""
        return f"unanimity_{self.bare_name}_{suffix}"

    def cascade_to(self, other: str) -> list[str]:
        """Return the statements for a trigger that deletes a deleted row's id from `other`."""
        trigger = self.quoted(f"{other}_deleted")
        delete = f"DELETE FROM {self.quoted(other)} WHERE id = CAST(OLD.{self.id} AS TEXT);"
        create = f"CREATE TRIGGER {trigger} AFTER DELETE ON {self.name}"
        if not self.is_postgres:
            return [f"{create} BEGIN {delete} END"]
        return [
            f"CREATE FUNCTION {trigger}() RETURNS trigger LANGUAGE plpgsql AS "
            f"$$ BEGIN {delete} RETURN NULL; END $$",
            f"{create} FOR EACH ROW EXECUTE FUNCTION {trigger}()",
        ]

    async def exists(self) -> bool:
        """Whether this table exists, in SQLite or PostgreSQL."""
        if self.is_postgres:
            return bool(await self.fetch("SELECT 1 WHERE to_regclass(?) IS NOT NULL", self.name))
        return bool(await self.fetch("SELECT 1 FROM sqlite_master WHERE name = ?", self.bare_name))

    async def has_column(self, table: str, column: str) -> bool:
        """Whether another table of this database exists and has a column. False in MySQL."""
        if self.is_postgres:
            select = (
                "SELECT 1 FROM pg_attribute WHERE attrelid = to_regclass(?) AND attname::text = ?"
            )
            return bool(await self.fetch(select, self.quoted(table), column))
        select = "SELECT 1 FROM pragma_table_info(?) WHERE name = ?"
        return isinstance(self.store, SqliteStore) and bool(await self.fetch(select, table, column))
