"""How long a memory takes to find a fact among many, compared with searching its store directly.

`python benches/memory_search.py sqlite pgvector qdrant chroma --facts 100000 --dimensions 384`

Prints a row of the table in the memory's search-reference.md for each store. The clients are in
requirements/clients.txt; sqlite-vec is measured if it and apsw are installed.

The two searches alternate with the same queries, and the time is that of the fastest tenth, which
limits the effect of machine load. The data is random. The rows and embeddings are written directly
to the stores, as another program would write them.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import sqlite3
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, closing
from pathlib import Path
from typing import Any
from uuid import UUID

import numpy

sys.path.append(str(Path(__file__).resolve().parent.parent / "tests/python/support"))

from unanimity.memory import Memory
from unanimity.stores import ChromaStore, PostgresStore, QdrantStore, SqliteStore

QUERIES = 30
LIMIT = 10
GROUPS, PEOPLE = 10, 1000
_WRITTEN_AT_ONCE = 2000

Search = Callable[[Any], Awaitable[object]]
"""A direct search of a store for the ten nearest neighbours."""


def id_of(number: int) -> str:
    """Return an id that is valid in every store."""
    return str(UUID(int=number))


def rows_of(count: int) -> Iterator[tuple[str, str, str, str]]:
    """Make the rows of the memory's table."""
    for number in range(count):
        metadata = json.dumps({"group": number % GROUPS})
        yield id_of(number), f"fact {number}", metadata, f"person {number % PEOPLE}"


def write_rows(folder: Path, count: int) -> SqliteStore:
    """Write the rows into a file."""
    with closing(sqlite3.connect(folder / "rows.db")) as connection, connection:
        connection.execute(
            "CREATE TABLE memory (id TEXT PRIMARY KEY, text TEXT, metadata TEXT NOT NULL, "
            "subject TEXT) WITHOUT ROWID"
        )
        connection.execute("CREATE INDEX memory_subject ON memory (subject)")
        connection.executemany("INSERT INTO memory VALUES (?, ?, ?, ?)", rows_of(count))
    return SqliteStore(folder / "rows.db")


def parts_of(vectors: Any) -> Iterator[tuple[int, Any]]:
    """Yield the embeddings in batches, each with the index of its first one."""
    for first in range(0, len(vectors), _WRITTEN_AT_ONCE):
        yield first, vectors[first : first + _WRITTEN_AT_ONCE]


@asynccontextmanager
async def sqlite(folder: Path, vectors: Any) -> AsyncIterator[tuple[Memory, Search]]:
    """SQLite and numpy, compared with sqlite-vec or plain numpy."""
    rows = write_rows(folder, len(vectors))
    with closing(sqlite3.connect(folder / "vectors.db")) as connection, connection:
        connection.execute(
            "CREATE TABLE memory_vectors (id TEXT PRIMARY KEY, embedding BLOB NOT NULL) "
            "WITHOUT ROWID"
        )
        found = ((id_of(at), one.tobytes()) for at, one in enumerate(vectors))
        connection.executemany("INSERT INTO memory_vectors VALUES (?, ?)", found)
    database = _sqlite_vec(folder, vectors)

    async def search(query: Any) -> object:
        if database is None:
            return numpy.argpartition(vectors @ query, -LIMIT)[-LIMIT:]
        statement = "SELECT rowid FROM v WHERE e MATCH ? AND k = ? ORDER BY distance"
        return database.execute(statement, (query.tobytes(), LIMIT)).fetchall()

    yield Memory(rows, SqliteStore(folder / "vectors.db"), journal=folder / "j.db"), search


def _sqlite_vec(folder: Path, vectors: Any) -> Any:
    """Fill a table of sqlite-vec; None if that is not installed."""
    try:
        import apsw
        import sqlite_vec
    except ImportError:
        return None
    # Not every Python build has an `sqlite3` module that can load extensions.
    connection = apsw.Connection(str(folder / "vec.db"))
    connection.enable_load_extension(True)
    connection.load_extension(sqlite_vec.loadable_path())
    kind = f"float[{vectors.shape[1]}] distance_metric=cosine"
    connection.execute(f"CREATE VIRTUAL TABLE v USING vec0(e {kind})")
    with connection:
        found = ((at, one.tobytes()) for at, one in enumerate(vectors))
        connection.executemany("INSERT INTO v (rowid, e) VALUES (?, ?)", found)
    return connection


@asynccontextmanager
async def pgvector(folder: Path, vectors: Any) -> AsyncIterator[tuple[Memory, Search]]:
    """PostgreSQL with pgvector and its index, compared with psycopg."""
    import psycopg

    from servers.client_stores import pgvector_cluster

    length = vectors.shape[1]
    with pgvector_cluster() as cluster:
        dsn = cluster.dsn(cluster.create_database())
        stores = [PostgresStore(dsn, name) for name in ("rows", "vectors")]
        async with Memory(*stores, journal=folder / "j.db"):
            # It creates the tables.
            pass
        with psycopg.connect(dsn, autocommit=True) as connection:
            with connection.cursor() as cursor:
                with cursor.copy("COPY memory (id, text, metadata, subject) FROM STDIN") as copy:
                    for row in rows_of(len(vectors)):
                        copy.write_row(row)
                with cursor.copy("COPY memory_vectors (id, embedding) FROM STDIN") as copy:
                    for at, one in enumerate(vectors):
                        copy.write_row((id_of(at), str(one.tolist())))
            connection.execute("SET maintenance_work_mem = '1GB'")
            connection.execute(
                f"CREATE INDEX ON memory_vectors USING hnsw ((embedding::vector({length})) "
                f"vector_cosine_ops) WHERE dimensions = {length}"
            )
            connection.execute("ANALYZE")
            statement = (
                f"SELECT id FROM memory_vectors WHERE dimensions = {length} "
                f"ORDER BY embedding::vector({length}) <=> %s::vector LIMIT {LIMIT}"
            )

            async def search(query: Any) -> object:
                return connection.execute(statement, (str(query.tolist()),)).fetchall()

            stores = [PostgresStore(dsn, name) for name in ("rows", "vectors")]
            yield Memory(*stores, journal=folder / "j.db"), search


@asynccontextmanager
async def qdrant(folder: Path, vectors: Any) -> AsyncIterator[tuple[Memory, Search]]:
    """In-process Qdrant, which scans all points, compared with its client."""
    from qdrant_client import models

    store = QdrantStore(folder / "qdrant", "facts", staging=folder / "staging.db")
    size = models.VectorParams(size=vectors.shape[1], distance=models.Distance.COSINE)
    store.client.create_collection("facts", vectors_config=size)
    for first, some in parts_of(vectors):
        ids: list[Any] = [id_of(first + at) for at in range(len(some))]
        store.client.upsert("facts", models.Batch(ids=ids, vectors=some.tolist()))

    async def search(query: Any) -> object:
        return store.client.query_points("facts", query.tolist(), limit=LIMIT)

    rows = write_rows(folder, len(vectors))
    yield Memory(rows, store, keys={"vectors": "{}"}, journal=folder / "j.db"), search


@asynccontextmanager
async def chroma(folder: Path, vectors: Any) -> AsyncIterator[tuple[Memory, Search]]:
    """In-process Chroma with its index, compared with its client."""
    store = ChromaStore(folder / "chroma", "facts", staging=folder / "staging.db")
    for first, some in parts_of(vectors):
        ids = [id_of(first + at) for at in range(len(some))]
        store.collection.add(ids=ids, embeddings=some)

    async def search(query: Any) -> object:
        return store.collection.query(query_embeddings=[query], n_results=LIMIT, include=[])

    rows = write_rows(folder, len(vectors))
    yield Memory(rows, store, keys={"vectors": "{}"}, journal=folder / "j.db"), search


KINDS = {"sqlite": sqlite, "pgvector": pgvector, "qdrant": qdrant, "chroma": chroma}


async def measure(kind: str, vectors: Any) -> dict[str, float]:
    """Return the milliseconds that each way to search takes when little else runs."""
    chance = numpy.random.default_rng(2)
    queries = vectors[chance.integers(0, len(vectors), QUERIES)]
    took: dict[str, list[float]] = {}

    async def timed(name: str, search: Awaitable[Any]) -> None:
        began = time.perf_counter()
        found = await search
        took.setdefault(name, []).append((time.perf_counter() - began) * 1000)
        assert found is not None

    with tempfile.TemporaryDirectory() as name:
        async with KINDS[kind](Path(name), vectors) as (memory, search), memory:
            # The first search loads what is kept in memory.
            await timed("first", memory.recall(queries[0], limit=LIMIT))
            for query in queries:
                await timed("alone", search(query))
                await timed("recall", memory.recall(query, limit=LIMIT))
                await timed("where", memory.recall(query, limit=LIMIT, where={"group": 3}))
                await timed("subject", memory.recall(query, limit=LIMIT, subject="person 7"))
    return {name: sorted(times)[len(times) // 10] for name, times in took.items()}


def main() -> None:
    """Measure the stores, one after the other."""
    parser = argparse.ArgumentParser(description="Time searches of a memory.")
    parser.add_argument("stores", nargs="+", choices=KINDS)
    parser.add_argument("--facts", type=int, default=100_000)
    parser.add_argument("--dimensions", type=int, default=384)
    arguments = parser.parse_args()
    chance = numpy.random.default_rng(1)
    vectors = chance.standard_normal((arguments.facts, arguments.dimensions), dtype="f4")
    vectors /= numpy.linalg.norm(vectors, axis=1, keepdims=True)
    names = ("alone", "recall", "where", "subject", "first")
    print("| store |", " | ".join(names), "|")
    for kind in arguments.stores:
        found = asyncio.run(measure(kind, vectors))
        print(f"| {kind} |", " | ".join(f"{found[name]:.1f}" for name in names), "|", flush=True)


if __name__ == "__main__":
    main()
