"""The columns of a user's table that `Memory` does not use, but restores with a deleted row."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any

from .._tables import Table

__all__ = ["FurtherColumns"]

# Both queries omit generated columns.
_SQLITE_COLUMNS = "SELECT name, '' AS type FROM pragma_table_info(?)"
_POSTGRES_COLUMNS = (
    "SELECT attname::text AS name, format_type(atttypid, atttypmod) AS type FROM pg_attribute "
    "WHERE attrelid = to_regclass(?) AND attnum > 0 AND NOT attisdropped AND attgenerated = ''"
)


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
