"""An in-memory cache of a SQLite table's embeddings, for fast searches.

The first search loads all embeddings. Triggers log the ids that change, whichever program changes
them, so later searches reload only those. Invariants: a search sees all changes that were committed
before it; tables larger than a few hundred MB are not cached.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Collection
from typing import Any, cast

from ..._base.batches import batches
from ..._runtime.bridge import in_thread
from ..._stores.sql.row_reads import is_pinned
from ..._tables import Operation, Table

_BYTES_MAX = 512 << 20
_CHANGES_KEPT = 10_000
_IDS_PER_QUERY = 1000
# A search over more numbers than this would block the event loop, so it runs in a thread.
_NUMBERS_MAX = 1 << 20

Pages = Callable[[], AsyncIterator[tuple[list[str], list[bytes]]]]


def cosines_of(numpy: Any, stored: Any, query: Any) -> Any:
    """Return each row's cosine similarity. Unlike a matrix product, equal rows get equal ones."""
    stored, query = stored.astype("f8"), numpy.asarray(query, dtype="f8")
    lengths = numpy.sqrt(numpy.einsum("ij,ij->i", stored, stored)) * numpy.linalg.norm(query)
    return numpy.einsum("ij,j->i", stored, query) / numpy.where(lengths == 0, 1, lengths)


class LoadedVectors:
    """The embeddings as the rows of one array, each normalized to unit length."""

    def __init__(self, table: Table, pages: Pages, numpy: Any) -> None:
        """Store the table, and the function that reads all its embeddings."""
        self._table, self._pages, self._numpy = table, pages, numpy
        self.name = f"{table.bare_name}_changes"
        """The name of the change log table."""
        self._changes = table.quoted(self.name)
        self._lock = asyncio.Lock()
        self._ids: list[str] = []
        self._row_index: dict[str, int] = {}
        self._array: Any = None
        # The number of the last change applied to the array, or None before the first search.
        self._seen: int | None = None
        self._is_loadable = True

    def create(self) -> list[Operation]:
        """Return the operations that create the change log table and its triggers."""
        table = self._table
        statements = [
            f"CREATE TABLE {self._changes} (number INTEGER PRIMARY KEY AUTOINCREMENT, id)"
        ]
        for event, rows in (("INSERT", ["NEW"]), ("UPDATE", ["OLD", "NEW"]), ("DELETE", ["OLD"])):
            notes = [f"INSERT INTO {self._changes} (id) VALUES ({row}.{table.id});" for row in rows]
            trigger = table.quoted(f"{self.name}_{event.lower()}")
            statements.append(
                f"CREATE TRIGGER {trigger} AFTER {event} ON {table.name} BEGIN {' '.join(notes)} "
                f"DELETE FROM {self._changes} WHERE number <= "
                f"(SELECT max(number) FROM {self._changes}) - {_CHANGES_KEPT}; END"
            )
        return [{"type": "execute", "statement": one} for one in statements]

    async def nearest(
        self, embedding: Any, limit: int, among: Collection[str] | None
    ) -> list[tuple[str, float]] | None:
        """Return the ids with the highest cosine similarity, or None if the cache is unusable."""
        async with self._lock:
            if not await self._refresh() or not self._is_loadable or len(embedding) != self._length:
                return None
            if len(self._ids) * self._length > _NUMBERS_MAX:
                found = await in_thread(self._search, embedding, limit, among)
                return cast("list[tuple[str, float]]", found)
            return self._search(embedding, limit, among)

    @property
    def _length(self) -> int:
        return 0 if self._array is None else int(self._array.shape[1])

    def _search(
        self, embedding: Any, limit: int, among: Collection[str] | None
    ) -> list[tuple[str, float]]:
        numpy = self._numpy
        query = numpy.asarray(embedding, dtype="<f4")
        query = query / (numpy.linalg.norm(query) or 1)
        stored, places = self._array[: len(self._ids)], None
        if among is not None:
            found = [place for id in among if (place := self._row_index.get(id)) is not None]
            places = numpy.asarray(sorted(found), dtype=int)
            stored = stored[places]
        scores = stored @ query
        best = numpy.arange(len(scores))
        if len(scores) > limit:
            best = numpy.argpartition(scores, -limit)[-limit:]
        named = [
            (float(score), self._ids[at if places is None else places[at]])
            for at, score in zip(best, cosines_of(numpy, stored[best], embedding), strict=True)
        ]
        return [(id, score) for score, id in sorted(named, reverse=True)]

    # ---- syncing with the table -----------------------------------------------------------------

    async def _refresh(self) -> bool:
        """Apply the changes. Returns False if the cache is newer than the caller's snapshot."""
        fetch = self._table.store.fetch
        # Unlike the log, which `erase` empties, the sequence never decreases.
        sequence = await fetch("SELECT seq FROM sqlite_sequence WHERE name = ?", [self.name])
        last = sequence[0]["seq"] if sequence else 0
        if self._seen is not None and last < self._seen and is_pinned(self._table.store):
            return False
        if self._seen is None or last < self._seen:
            await self._load()
        elif last > self._seen:
            select = f"SELECT id FROM {self._changes} WHERE number > ? AND number <= ?"
            changed = [str(row["id"]) for row in await fetch(select, [self._seen, last])]
            if len(changed) < last - self._seen:
                await self._load()
            elif self._is_loadable:
                for ids in batches(list(dict.fromkeys(changed)), _IDS_PER_QUERY):
                    await self._read(ids)
        self._seen = last
        return True

    async def _load(self) -> None:
        """Read all embeddings."""
        self._ids, self._row_index, self._array, self._is_loadable = [], {}, None, True
        async for ids, contents in self._pages():
            await in_thread(self._set_all, dict(zip(ids, contents, strict=True)))
            if not self._is_loadable:
                return

    async def _read(self, ids: list[str]) -> None:
        """Reload the embeddings of changed ids."""
        table = self._table
        select = f"SELECT {table.id} AS id, embedding FROM {table.name} WHERE {table.id} IN (...)"
        rows = await table.fetch_among(select, ids)
        found = {str(row["id"]): row["embedding"] for row in rows}
        for id in ids:
            if id not in found:
                self._remove(id)
        self._set_all(found)

    def _set_all(self, contents: dict[str, bytes]) -> None:
        numpy, new = self._numpy, [id for id in contents if id not in self._row_index]
        if not contents:
            return
        size = len(next(iter(contents.values())))
        length = self._length or size // 4
        count = len(self._ids) + len(new)
        has_one_length = all(len(content) == 4 * length for content in contents.values())
        if not has_one_length or not length or 4 * length * count > _BYTES_MAX:
            # The embeddings have mixed lengths or are too large, so searches scan the table
            # instead.
            self._ids, self._row_index, self._array, self._is_loadable = [], {}, None, False
            return
        if self._array is None or count > len(self._array):
            larger = numpy.empty((max(count, 2 * len(self._ids)), length), dtype="<f4")
            if self._array is not None:
                larger[: len(self._ids)] = self._array[: len(self._ids)]
            self._array = larger
        for id in new:
            self._row_index[id] = len(self._ids)
            self._ids.append(id)
        data = numpy.frombuffer(b"".join(contents.values()), dtype="<f4").reshape(-1, length)
        lengths = numpy.linalg.norm(data, axis=1, keepdims=True)
        places = [self._row_index[id] for id in contents]
        self._array[places] = data / numpy.where(lengths == 0, 1, lengths)

    def _remove(self, id: str) -> None:
        place = self._row_index.pop(id, None)
        if place is None:
            return
        last = self._ids.pop()
        if last != id:
            # Move the last row into the gap.
            self._ids[place], self._row_index[last] = last, place
            self._array[place] = self._array[len(self._ids)]
