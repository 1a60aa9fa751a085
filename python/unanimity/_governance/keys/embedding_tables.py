"""Records the tables of embeddings that are in the same store as a memory's rows.

The keys of an erasure name one table per store, so it finds the others here, even without a
`Memory`. Invariant: a table is recorded before the memory writes to it.
"""

from __future__ import annotations

from ..._tables import Operation, Table
from .store_keys import TableKeys


class EmbeddingTables:
    """The locations of the embeddings of one table of facts. Each model has its own."""

    def __init__(self, rows: Table) -> None:
        """Keep the record next to `rows`."""
        self._rows = rows
        self.name = rows.companion("embedding_tables")
        self._quoted = rows.quoted(self.name)

    def create(self) -> list[Operation]:
        """Return the operations that create the record."""
        create = f"CREATE TABLE {self._quoted} (location TEXT PRIMARY KEY)"
        return [self._rows.execute(create + self._rows.without_rowid)]

    def add(self, location: str) -> Operation:
        """Return the operation that records a `TABLE.COLUMN`."""
        return self._rows.execute(f"INSERT INTO {self._quoted} VALUES (?)", location)

    async def has(self, location: str) -> bool:
        """Whether a location is recorded."""
        return location in await self._locations()

    async def keys(self, store: str) -> list[TableKeys]:
        """Return the ids of each recorded table that has not been dropped."""
        tables = [TableKeys(store, self._rows.store, it, None) for it in await self._locations()]
        return [it for it in tables if await it._table.exists()]

    async def _locations(self) -> list[str]:
        if not await self._rows.has_column(self.name, "location"):
            return []
        rows = await self._rows.fetch(f"SELECT location FROM {self._quoted} ORDER BY location")
        return [row["location"] for row in rows]
