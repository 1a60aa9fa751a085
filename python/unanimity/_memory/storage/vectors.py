"""The embeddings of facts, searched by a vector database or, in any other store, by numpy.

Vector databases, and PostgreSQL with the pgvector extension, have a built-in search (`nearest`).
Other stores hold an embedding as float32 bytes, and each search scans all of them, page by page.
That is exact but linear in the number of facts, and is fast enough for tens of thousands.
"""

from __future__ import annotations

import asyncio
import heapq
import importlib
import inspect
import json
import re
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from math import hypot
from typing import Any, NamedTuple

from ..._base.batches import batches
from ..._base.log import logger
from ..._exceptions import InvalidRequest
from ..._runtime.bridge import in_thread
from ..._stores.key_pattern import KeyPattern
from ..._stores.similarity import similarity
from ..._stores.sql.pgvector import nearest_rows
from ..._stores.staged import duties
from ..._tables import Operation, Table
from ...staged import StagedStore
from ...stores import PostgresStore, SqlStore
from .metadata_filter import is_scalar, is_unchanged
from .unindexed import ITEM_KEY
from .vector_cache import LoadedVectors, cosines_of

_logger = logger("unanimity.memory")

_ROWS_PER_PAGE = 2000
_KEYS_PER_BATCH = 200
_FLOAT32_BYTES = 4
# In a user's table, a row may have no embedding.
_HAS_EMBEDDING = "WHERE embedding IS NOT NULL"
# The maximum number of dimensions of a `vector` that pgvector can index.
_INDEXED_MAX = 2000
# With more candidate ids than this, first try searching the vector database without an id filter.
_AMONG_MAX = 10_000
# The factor by which the limit grows when a search returns too few facts.
LIMIT_GROWTH = 4
RESULTS_MAX = 300
"""The number of results that every vector database can return. This is Chroma Cloud's limit."""
_INTEGER_BITS = 64
# Stores may keep embeddings as 16-bit floats.
_TOLERANCE = 2e-3
# Field names that have no special meaning in any vector database.
_PLAIN_NAME = re.compile(r"[A-Za-z0-9_]+")


class Hit(NamedTuple):
    """One result of a store's search."""

    id: str
    score: float
    cosine: float | None = None
    """None unless the store has searched by cosine similarity."""


class Vectors(ABC):
    """Embeddings, keyed by fact id."""

    def __init__(self, store: Any, location: str) -> None:
        """Use the table column or the key pattern `location` in `store`."""
        self.store, self.location = store, location

    @abstractmethod
    async def write(
        self,
        id: str,
        embedding: Any,
        fact: Mapping[str, Any],
        old: Mapping[str, Any] | None = None,
    ) -> list[Operation]:
        """Return the operations that set an embedding. None keeps the existing one.

        For a revision, `old` is the previous version of the fact.
        """

    @abstractmethod
    def delete(self, id: str) -> Operation:
        """Return the operation that deletes an embedding."""

    @abstractmethod
    async def read(self, ids: Sequence[str]) -> dict[str, Any]:
        """Read the existing embeddings of these facts, in their stored form."""

    @abstractmethod
    def vector_in(self, stored: Any) -> Any:
        """Return the embedding in a value from `read`."""

    async def restore(
        self, id: str, stored: Any, fact: Mapping[str, Any], old: Mapping[str, Any] | None
    ) -> list[Operation]:
        """Like `write`, for a value from `read`."""
        return await self.write(id, self.vector_in(stored), fact, old)

    def clear(self, id: str) -> Operation:
        """Return the operation that deletes a fact's embedding but keeps the fact."""
        return self.delete(id)

    def name_of(self, id: str) -> str:
        """Return the name that the engine lists while the embedding changes: its key or row id."""
        key: str = self.delete(id).get("key", id)
        return key

    @abstractmethod
    async def length(self) -> int | None:
        """Return the number of dimensions, or None if it is unknown."""

    @abstractmethod
    async def search(
        self,
        embedding: Any,
        limit: int,
        among: Collection[str] | None,
        fields: Mapping[str, Any] | None = None,
    ) -> list[Hit]:
        """Return the nearest ids. `among` restricts the candidates.

        Every candidate point that the memory wrote has these `fields`.
        """

    async def measured(self, embedding: Any, hits: list[Hit]) -> list[Hit]:
        """Add the cosines that `search` has left out. Omits points that were deleted since."""
        return hits

    async def has_other_order(self, embedding: Any) -> bool:
        """Whether the order of `search` is known to differ from that of the cosine."""
        return False

    async def is_empty(self) -> bool:
        """Whether there are no embeddings."""
        return await self.length() is None


class KeyedVectors(Vectors):
    """Embeddings in a store that has one key for each."""

    def __init__(self, store: Any, pattern: str) -> None:
        """Use `store`, whose keys follow `pattern`."""
        super().__init__(store, pattern)
        self._pattern = KeyPattern(pattern, "the keys of vectors")
        self.key_of = self._pattern.key_of

    async def read(self, ids: Sequence[str]) -> dict[str, Any]:
        """Read the values of the keys."""
        if isinstance(self.store, StagedStore) and ids:
            by_key = await duties.in_thread(self.store._read_each, list(map(self.key_of, ids)))
            return {id: by_key[key] for id in ids if (key := self.key_of(id)) in by_key}
        found: dict[str, Any] = {}
        for some in batches(list(ids), _KEYS_PER_BATCH):
            values = await asyncio.gather(*[self.store.get(self.key_of(id)) for id in some])
            found |= {id: it for id, it in zip(some, values, strict=True) if it is not None}
        return found

    def delete(self, id: str) -> Operation:
        """Delete the key."""
        return {"type": "delete", "key": self.key_of(id)}

    async def _any_value(self) -> Any:
        """Return the value of any key that matches the pattern, or None if there is none."""
        async for keys in self.store.list_keys(self._pattern.prefix):
            for key in keys:
                if self._pattern.id_of(key) and (value := await self.store.get(key)) is not None:
                    return value
        return None


class VectorDatabase(KeyedVectors):
    """A store with a built-in search, whose values are `{"vector": ..., "payload": {...}}`."""

    def __init__(self, store: Any, pattern: str) -> None:
        """Use `store`, whose keys follow `pattern`."""
        super().__init__(store, pattern)
        # A custom store may not support the `among` argument.
        self._takes_keys = "among" in inspect.signature(store.nearest).parameters
        self._is_sampled = self._has_other_order = False

    async def write(
        self,
        id: str,
        embedding: Any,
        fact: Mapping[str, Any],
        old: Mapping[str, Any] | None = None,
    ) -> list[Operation]:
        """Write the point, with the searchable metadata in its payload.

        Other programs may have added fields and vectors to the point, so a revision changes only
        the fields whose metadata has changed.
        """
        key, fields = self.key_of(id), searchable(fact["metadata"], fact["subject"])
        if embedding is not None and not self._has_other_order:
            # For a vector of another length, the next search has to sample again.
            dense = dense_query(embedding)
            self._is_sampled &= dense is not None and _is_normalized(dense[1])
        if old is None:
            return [{"type": "put", "key": key, "value": {"vector": embedding, "payload": fields}}]
        point = await self.store.get(key)
        if point is None:
            if embedding is None and ITEM_KEY in fact["metadata"]:
                # LangGraph items can be stored without an embedding.
                return []
            if embedding is None:
                raise InvalidRequest(
                    f"the fact {id!r} has no stored embedding to reuse; pass an embedding"
                )
            put = {"type": "put", "key": key, "value": {"vector": embedding, "payload": fields}}
            return [{"type": "check", "key": key, "exists": False}, put]
        payload, old_fields = dict(point["payload"]), searchable(old["metadata"], old["subject"])
        for name in old_fields.keys() | fields.keys():
            if name not in fields:
                payload.pop(name, None)
            elif name not in old_fields or not is_unchanged(old_fields[name], fields[name]):
                payload[name] = fields[name]
        value = {**point, "vector": _merged(point["vector"], embedding), "payload": payload}
        if "document" in point and point["document"] == old["text"]:
            value["document"] = fact["text"]
        unchanged = {"type": "check", "key": key, "value": point}
        put = {"type": "put", "key": key, "value": value}
        return [unchanged] if value == point else [unchanged, put]

    def vector_in(self, stored: Any) -> Any:
        """Return a point's vector, or its named vectors."""
        return stored["vector"]

    async def restore(
        self, id: str, stored: Any, fact: Mapping[str, Any], old: Mapping[str, Any] | None
    ) -> list[Operation]:
        """Restore a deleted point completely, and otherwise keep other programs' fields."""
        if old is None:
            return [{"type": "put", "key": self.key_of(id), "value": stored}]
        check, *put = await self.write(id, stored["vector"], fact, old)
        # Unlike a revision, this also removes named vectors.
        point = {**(put[0] if put else check)["value"], "vector": stored["vector"]}
        return [check, {"type": "put", "key": self.key_of(id), "value": point}]

    async def length(self) -> int | None:
        """Ask the store, or read one point. Returns None if there are several named vectors."""
        if (for_ever := getattr(self.store, "_length_for_ever", None)) is not None:
            length: int | None = await in_thread(for_ever)
            return length
        point = await self._any_value()
        vector = {} if point is None else point["vector"]
        return None if isinstance(vector, Mapping) else len(vector)

    async def search(
        self,
        embedding: Any,
        limit: int,
        among: Collection[str] | None,
        fields: Mapping[str, Any] | None = None,
    ) -> list[Hit]:
        """Use the store's search.

        Points that other programs wrote lack the facts' fields, so matching is decided by id.
        """
        if among is None:
            return await self._search(embedding, limit)
        least = min(limit, len(among))
        if self._takes_keys and len(among) <= _AMONG_MAX:
            return await self._search_among(embedding, limit, among)
        if fields and len(among) <= limit:
            found = await self._search(embedding, limit, where=fields)
            if len(matching := _among(among, found)) == len(among):
                return matching
        wanted = limit
        while True:
            wanted *= LIMIT_GROWTH
            found = await self._search(embedding, wanted)
            if len(matching := _among(among, found)) >= least or len(found) < wanted:
                return matching[:limit]
            if self._takes_keys:
                return await self._search_among(embedding, limit, among)

    async def measured(self, embedding: Any, hits: list[Hit]) -> list[Hit]:
        """Read the vectors, because the score of another metric does not determine the cosine."""
        dense = dense_query(embedding)
        if dense is None or all(hit.cosine is not None for hit in hits):
            return hits
        (name, query), points = dense, await self.read([hit.id for hit in hits])

        def measure() -> tuple[list[Hit], bool]:
            found, is_normalized = [], True
            for hit in (hit for hit in hits if hit.id in points):
                vector = points[hit.id]["vector"]
                vector = vector.get(name or "") if isinstance(vector, Mapping) else vector
                if vector is not None:
                    found.append(hit._replace(cosine=similarity(query, vector)))
                    is_normalized &= _is_normalized(vector)
            # For vectors of one length, all usual metrics give the same order.
            return found, is_normalized or _scores_are_cosines(found)

        found, is_in_order = await in_thread(measure)
        self._has_other_order |= not is_in_order
        return list(found)

    async def has_other_order(self, embedding: Any) -> bool:
        """Unless the store searches by cosine, look at the lengths of a sample of its vectors."""
        if not (self._is_sampled or self._has_other_order) and dense_query(embedding) is not None:
            first = await self._search(embedding, 1)
            if first and first[0].cosine is None:
                await self.measured(embedding, await self._search(embedding, RESULTS_MAX))
            self._is_sampled = bool(first)
        # Other embeddings have no cosine, so the store's order is the only one.
        return self._has_other_order and dense_query(embedding) is not None

    async def is_empty(self) -> bool:
        """Look for a point, because an empty collection may still have a length."""
        return await self._any_value() is None

    async def ids(self) -> list[str]:
        """Return the ids of all points."""
        pages = self.store.list_keys(self._pattern.prefix)
        return [id async for keys in pages for key in keys if (id := self._pattern.id_of(key))]

    async def _search_among(self, embedding: Any, limit: int, among: Collection[str]) -> list[Hit]:
        keys = [self.key_of(id) for id in among]
        return await self._search(embedding, limit, among=keys)

    async def _search(self, embedding: Any, limit: int, **more: Any) -> list[Hit]:
        wanted = limit
        while True:
            found = await self._matches(embedding, wanted, more)
            # The collection may also hold the points of other programs.
            own = [Hit(id, *rest) for key, *rest in found if (id := self._pattern.id_of(key))]
            if len(own) >= limit or len(found) < wanted:
                return own[:limit]
            wanted *= LIMIT_GROWTH

    async def _matches(self, embedding: Any, limit: int, more: dict[str, Any]) -> list[Any]:
        """Return keys, scores and cosines. The package's own stores can help with the last."""
        dense, by_cosine = dense_query(embedding), getattr(self.store, "_by_cosine", None)
        if dense is not None and dense[0] is None and by_cosine and "where" not in more:
            matches: list[Any] | None = await in_thread(
                by_cosine, dense[1], limit, more.get("among")
            )
            if matches is not None:
                return matches
        if isinstance(embedding, Mapping):
            [(using, embedding)] = embedding.items()
            more = {**more, "using": using}
        found = await self.store.nearest(embedding, limit=limit, **more)
        scale = None
        if found and dense is not None and hasattr(self.store, "_cosine_scale"):
            # The collection may have been created again with another metric since the last search.
            scale = await in_thread(self.store._cosine_scale, dense[0])
        if scale is None:
            return [(match.key, match.score, None) for match in found]
        return [(it.key, it.score, it.score if scale > 0 else 1 - it.score) for it in found]


class ScannedVectors(Vectors):
    """Embeddings in a store without a built-in search. Each search scans all of them."""

    async def search(
        self,
        embedding: Any,
        limit: int,
        among: Collection[str] | None,
        fields: Mapping[str, Any] | None = None,
    ) -> list[Hit]:
        """The scores are cosines."""
        return [Hit(id, it, it) for id, it in await self.nearest(embedding, limit, among)]

    async def nearest(
        self,
        embedding: Any,
        limit: int,
        among: Collection[str] | None,
    ) -> list[tuple[str, float]]:
        """Return the ids with the highest cosine similarity, nearest first."""
        numpy = load_numpy()
        query = numpy.asarray(embedding, dtype="<f4")
        best: list[tuple[float, str]] = []
        mismatched: list[str] = []
        async for ids, contents in self._pages():
            chosen = [at for at, id in enumerate(ids) if among is None or id in among]
            mismatched += [ids[at] for at in chosen if len(contents[at]) != query.nbytes]
            chosen = [at for at in chosen if len(contents[at]) == query.nbytes]
            if not chosen:
                continue
            data = b"".join(contents[at] for at in chosen)
            stored = numpy.frombuffer(data, dtype="<f4").reshape(len(chosen), len(query))
            scores = cosines_of(numpy, stored, query)
            found = ((float(score), ids[at]) for score, at in zip(scores, chosen, strict=True))
            best = heapq.nlargest(limit, [*best, *found])
        if mismatched:
            message = (
                f"the embedding has {len(query)} dimensions, but {len(mismatched)} stored "
                "embeddings have a different length, for example the embedding of "
                f"{mismatched[0]!r}; use the same model for all embeddings"
            )
            if not best:
                raise InvalidRequest(message)
            _logger.warning("%s; embeddings of a different length are skipped", message)
        return [(id, score) for score, id in best]

    def vector_in(self, stored: Any) -> Any:
        """Decode float32 bytes."""
        return load_numpy().frombuffer(stored, dtype="<f4").tolist()

    @abstractmethod
    def _pages(self) -> AsyncIterator[tuple[list[str], list[bytes]]]:
        """Yield all ids with the bytes of their embeddings."""


class VectorTable(ScannedVectors):
    """A table with an id column and an `embedding` column."""

    def __init__(self, store: SqlStore, location: str, is_in_rows: bool = False) -> None:
        """Use the table whose id column is `location`.

        With `is_in_rows`, the table also holds the facts' text, so its rows already exist.
        """
        super().__init__(store, location)
        self._table = Table(store, location, "the keys of vectors")
        self.is_in_rows = is_in_rows
        # The in-memory cache, used only for the memory's own table in SQLite.
        self.loaded: LoadedVectors | None = None

    def keep_loaded(self) -> LoadedVectors | None:
        """Cache the embeddings in memory, if the database can log changes to them."""
        if self._table.is_postgres:
            return None
        self.loaded = LoadedVectors(self._table, self._pages, load_numpy())
        return self.loaded

    async def nearest(
        self,
        embedding: Any,
        limit: int,
        among: Collection[str] | None,
    ) -> list[tuple[str, float]]:
        """Search the cache if possible, and otherwise scan the table."""
        if self.loaded is not None:
            found = await self.loaded.nearest(embedding, limit, among)
            if found is not None:
                return found
        return await super().nearest(embedding, limit, among)

    async def create(self) -> list[Operation]:
        """Return the operations that create the table."""
        return [self._create("BLOB NOT NULL", " WITHOUT ROWID")]

    def _create(self, column: str, options: str = "") -> Operation:
        table = self._table
        statement = (
            f"CREATE TABLE IF NOT EXISTS {table.name} "
            f"({table.id} TEXT PRIMARY KEY, embedding {column}){options}"
        )
        return {"type": "execute", "statement": statement}

    async def write(
        self,
        id: str,
        embedding: Any,
        fact: Mapping[str, Any],
        old: Mapping[str, Any] | None = None,
    ) -> list[Operation]:
        """Insert or replace the row."""
        if embedding is None:
            return []
        table = self._table
        statement = (
            f"INSERT INTO {table.name} (embedding, {table.id}) VALUES (?, ?) "
            f"ON CONFLICT ({table.id}) DO UPDATE SET embedding = excluded.embedding"
        )
        if self.is_in_rows:
            statement = f"UPDATE {table.name} SET embedding = ? WHERE {table.id} = ?"
        return [table.execute(statement, await self._stored(embedding), id)]

    async def read(self, ids: Sequence[str]) -> dict[str, Any]:
        """Read the embeddings as bytes."""
        return await self._read("embedding", ids)

    async def _read(self, column: str, ids: Sequence[str]) -> dict[str, Any]:
        table = self._table
        select = f"SELECT {table.id}, {column} FROM {table.name} {_HAS_EMBEDDING}"
        rows = await table.fetch_among(f"{select} AND {table.id} IN (...)", ids)
        return {str(id): value for id, value in (row.values() for row in rows)}

    async def _stored(self, embedding: Any) -> Any:
        """Convert an embedding to the type of the column."""
        return _bytes_of(embedding)

    def delete(self, id: str) -> Operation:
        """Delete the row."""
        return self._table.delete([id])

    def clear(self, id: str) -> Operation:
        """Delete the row, or only its embedding if the row also holds the text."""
        if not self.is_in_rows:
            return self.delete(id)
        table = self._table
        return table.execute(f"UPDATE {table.name} SET embedding = NULL WHERE {table.id} = ?", id)

    def name_of(self, id: str) -> str:
        """Return the id, which is how the engine lists a row."""
        return id

    async def length(self) -> int | None:
        """Return the length of one stored embedding."""
        select = (
            f"SELECT length(embedding) AS bytes FROM {self._table.name} {_HAS_EMBEDDING} LIMIT 1"
        )
        rows = await self._table.store.fetch(select)
        return rows[0]["bytes"] // _FLOAT32_BYTES if rows else None

    async def _pages(self) -> AsyncIterator[tuple[list[str], list[bytes]]]:
        async for rows in self._rows("embedding"):
            ids, contents = zip(*rows, strict=True)
            yield list(map(str, ids)), list(contents)

    async def ids(self) -> set[str]:
        """Return the ids that have an embedding."""
        return {str(id) async for rows in self._rows("1 AS is_there") for id, _ in rows}

    async def _rows(self, column: str) -> AsyncIterator[list[tuple[Any, Any]]]:
        """Yield the ids that have an embedding, each with the value of `column`."""
        table = self._table
        select = f"SELECT {table.id}, {column} FROM {table.name} {_HAS_EMBEDDING}"
        ending = f"ORDER BY {table.id} LIMIT {_ROWS_PER_PAGE}"
        found = await table.fetch(f"{select} {ending}")
        while found:
            yield [(id, value) for id, value in (row.values() for row in found)]
            [last, _] = found[-1].values()
            found = await table.fetch(f"{select} AND {table.id} > ? {ending}", last)


class PostgresVectors(VectorTable):
    """A PostgreSQL table whose `embedding` column has a pgvector type, or contains bytes.

    A memory's own table uses bytes if the extension was unavailable when the table was created.
    """

    _SELECT_COLUMNS = (
        "SELECT attname::text AS name, atttypid::regtype::text AS type FROM pg_attribute "
        "WHERE attrelid = to_regclass($1) AND attnum > 0 AND NOT attisdropped"
    )
    _SELECT_EXTENSION = (
        "SELECT to_regtype('vector') IS NOT NULL AS is_there, EXISTS (SELECT "
        "FROM pg_available_extension_versions AS known JOIN pg_roles ON rolname = current_user "
        "WHERE known.name = 'vector' AND NOT EXISTS "
        "(SELECT FROM pg_extension WHERE extname = 'vector') AND (rolsuper OR "
        "known.trusted AND has_database_privilege(current_database(), 'CREATE'))) AS can_be"
    )

    _SELECT_INDEX = (
        "SELECT EXISTS (SELECT FROM pg_index WHERE indrelid = to_regclass($1) "
        "AND pg_get_indexdef(indexrelid) LIKE '%halfvec(' || $2::int || ')%') AS is_there"
    )

    def __init__(self, store: PostgresStore, location: str, is_in_rows: bool = False) -> None:
        """Use the table whose id column is `location`."""
        super().__init__(store, location, is_in_rows)
        self._name, _, self._key = location.rpartition(".")
        self._columns: dict[str, str] = {}

    async def create(self) -> list[Operation]:
        """Return the operations that create the table, and the extension if it is available."""
        [extension] = await self.store.fetch(self._SELECT_EXTENSION)
        if not extension["is_there"] and not extension["can_be"]:
            return [self._create("BYTEA NOT NULL")]
        # Embeddings of different lengths cannot be compared, so searches filter on this column.
        length = "dimensions INTEGER GENERATED ALWAYS AS (vector_dims(embedding)) STORED"
        table = self._create(f"vector NOT NULL, {length}")
        make = {"type": "execute", "statement": "CREATE EXTENSION IF NOT EXISTS vector"}
        return [table] if extension["is_there"] else [make, table]

    async def _has_vectors(self) -> bool:
        if not self._columns:
            rows = await self.store.fetch(self._SELECT_COLUMNS, [self._table.name])
            self._columns = {row["name"]: row["type"] for row in rows}
        # The type name is schema-qualified if its schema is not in the search path.
        kind = self._columns.get("embedding", "").rpartition(".")[2]
        return kind in ("vector", "halfvec")

    async def read(self, ids: Sequence[str]) -> dict[str, Any]:
        """Read the embeddings as bytes, whatever the type of the column."""
        if not await self._has_vectors():
            return await super().read(ids)
        found = await self._read("embedding::text", ids)
        return {id: _bytes_of(json.loads(text)) for id, text in found.items()}

    async def _stored(self, embedding: Any) -> Any:
        if await self._has_vectors():
            return [float(number) for number in embedding]
        return await super()._stored(embedding)

    async def length(self) -> int | None:
        """Return the length of one stored embedding."""
        if not await self._has_vectors():
            return await super().length()
        select = f"SELECT vector_dims(embedding) AS length FROM {self._table.name}"
        rows = await self.store.fetch(f"{select} {_HAS_EMBEDDING} LIMIT 1")
        return rows[0]["length"] if rows else None

    async def nearest(
        self,
        embedding: Any,
        limit: int,
        among: Collection[str] | None,
    ) -> list[tuple[str, float]]:
        """Search by cosine similarity on the server, if it has pgvector."""
        if not await self._has_vectors():
            return await super().nearest(embedding, limit, among)
        query = [float(number) for number in embedding]
        where: dict[str, Any] = {} if among is None else {self._key: list(among)}
        cast, condition = await self._expression(len(query))
        found = await nearest_rows(
            self.store.fetch_typed,
            self._name,
            query,
            limit,
            where,
            self._key,
            "embedding",
            "cosine",
            cast=cast,
            condition=condition,
            has_payload=False,
        )
        if not found and condition:
            await self._check_lengths(len(query))
        # The distance to a zero vector is NaN.
        scores = [0.0 if match.score != match.score else 1 - match.score for match in found]
        return [(match.key, score) for match, score in zip(found, scores, strict=True)]

    async def _expression(self, length: int) -> tuple[str, str]:
        """Return the cast and the condition that let a query use an index on the memory's table.

        The column accepts embeddings of any length, so it cannot be indexed directly. Embeddings of
        one length can be indexed as `vector`, or as `halfvec`, which allows twice as many
        dimensions.
        """
        if "dimensions" not in self._columns:
            return "", ""
        kind = self._columns["embedding"]
        if length > _INDEXED_MAX:
            half = f"{kind.removesuffix('vector')}halfvec"
            [index] = await self.store.fetch(self._SELECT_INDEX, [self._table.name, length])
            kind = half if index["is_there"] else kind
        return f"::{kind}({length})", f"dimensions = {length}"

    async def _check_lengths(self, length: int) -> None:
        """Raise if a search found nothing because no stored embedding has this length."""
        select = (
            f"SELECT {self._table.id} AS id, dimensions FROM {self._table.name} "
            "ORDER BY dimensions <> $1 LIMIT 1"
        )
        for row in await self.store.fetch(select, [length]):
            if row["dimensions"] != length:
                raise InvalidRequest(
                    f"the embedding has {length} dimensions, but the stored embedding of "
                    f"{row['id']!r} has {row['dimensions']}; use the same model for all embeddings"
                )


class VectorKeys(KeyedVectors, ScannedVectors):
    """Embeddings in a key-value store that can list its keys."""

    async def write(
        self,
        id: str,
        embedding: Any,
        fact: Mapping[str, Any],
        old: Mapping[str, Any] | None = None,
    ) -> list[Operation]:
        """Store the embedding as bytes."""
        if embedding is None:
            return []
        return [{"type": "put", "key": self.key_of(id), "value": _bytes_of(embedding)}]

    async def length(self) -> int | None:
        """Return the length of one stored embedding."""
        content = await self._any_value()
        return None if content is None else len(content) // _FLOAT32_BYTES

    async def _pages(self) -> AsyncIterator[tuple[list[str], list[bytes]]]:
        async for page in self.store.list_keys(self._pattern.prefix):
            ids = [id for key in page if (id := self._pattern.id_of(key))]
            contents = await asyncio.gather(*[self.store.get(self.key_of(id)) for id in ids])
            present = [at for at, content in enumerate(contents) if content is not None]
            yield [ids[at] for at in present], [contents[at] for at in present]


def searchable(where: Mapping[str, Any], subject: str | None) -> dict[str, Any]:
    """Return the subset of the metadata that every vector database can store and filter on."""
    values = {
        name: value
        for name, value in where.items()
        if is_scalar(value) and _PLAIN_NAME.fullmatch(name) and name != "subject"
        if not (isinstance(value, int) and value.bit_length() >= _INTEGER_BITS)
    }
    return values if subject is None else {**values, "subject": subject}


def dense_query(embedding: Any) -> tuple[str | None, list[float]] | None:
    """Return an embedding's name and numbers, or None for a sparse vector or a multivector."""
    name, vector = None, embedding
    if isinstance(embedding, Mapping):
        name, vector = next(iter(embedding.items()), (None, ()))
    if isinstance(vector, Mapping) or not len(vector) or hasattr(vector[0], "__len__"):
        return None
    return name, [float(number) for number in vector]


def _is_normalized(vector: Any) -> bool:
    return abs(hypot(*vector) - 1) < _TOLERANCE


def _scores_are_cosines(hits: list[Hit]) -> bool:
    """Whether a store that does not state its metric has returned cosines, or their distances."""
    return any(
        all(abs(sign * hit.score + shift - (hit.cosine or 0)) < _TOLERANCE for hit in hits)
        for sign, shift in ((1, 0), (-1, 1))
    )


def _among(ids: Collection[str], found: list[Hit]) -> list[Hit]:
    return [hit for hit in found if hit.id in ids]


def _merged(old: Any, new: Any) -> Any:
    """Return the new vector. If both are dicts of named vectors, keep the old names too."""
    if new is None:
        return old
    if isinstance(new, Mapping):
        named = {name: _merged(None, one) for name, one in new.items()}
        return {**old, **named} if isinstance(old, Mapping) else named
    # The result is compared with `==`, which an array applies to each item.
    return new.tolist() if hasattr(new, "tolist") else new


def _bytes_of(embedding: Any) -> bytes:
    """Encode an embedding as float32 bytes."""
    content: bytes = load_numpy().asarray(embedding, dtype="<f4").tobytes()
    return content


def load_numpy() -> Any:
    """Import numpy, or raise an error that explains why it is needed."""
    try:
        return importlib.import_module("numpy")
    except ImportError as error:
        raise ImportError(
            "searching embeddings in this kind of store requires numpy, which is not installed; "
            "run `pip install numpy`"
        ) from error
