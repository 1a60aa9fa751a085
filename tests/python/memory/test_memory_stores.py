"""A memory over vector databases finds every match, including in existing data, and reports facts
that it cannot find.
"""

from __future__ import annotations

import asyncio
import json
import logging
import sqlite3
from collections.abc import Iterator
from datetime import datetime, timezone
from pathlib import Path
from typing import Any
from uuid import UUID

import pytest

from servers.client_stores import VECTOR_STORES, pgvector_cluster
from servers.postgres_cluster import PostgresCluster
from suite_rules import with_client
from unanimity import CoordinationService, InvalidRequest
from unanimity.memory import Memory
from unanimity.stores import ChromaStore, LanceStore, PostgresStore, QdrantStore, SqliteStore

numpy = pytest.importorskip("numpy")
COLUMNS = {"text": "body", "metadata": "extra", "subject": "owner"}
KEYS = {"rows": "notes.id", "vectors": "{}"}


def write_notes(folder: Path, count: int) -> list[str]:
    """Create a table in which every second note is Ann's and every fifth is about tea."""
    ids = [str(UUID(int=number)) for number in range(count)]
    with sqlite3.connect(folder / "notes.db") as database:
        database.execute("CREATE TABLE notes (id TEXT PRIMARY KEY, body, extra, owner)")
        for number, id in enumerate(ids):
            extra = '{"about": "tea"}' if number % 5 == 0 else None
            row = (id, f"note {number}", extra, "bob" if number % 2 else "ann")
            database.execute("INSERT INTO notes VALUES (?, ?, ?, ?)", row)
    database.close()
    return ids


def memory_before(folder: Path, store: Any) -> Memory:
    """Return a memory over the application's notes and points."""
    rows = SqliteStore(folder / "notes.db")
    return Memory(rows, store, journal="memory:", keys=KEYS, columns=COLUMNS)


def put_points(store: Any, points: dict[str, list[float]], payload: dict[str, Any]) -> None:
    """Write points as another program does, with its own payload."""
    if isinstance(store, QdrantStore):
        structs = [
            store._models.PointStruct(id=id, vector=vector, payload=payload)
            for id, vector in points.items()
        ]
        store.client.upsert("texts", structs)
    elif isinstance(store, LanceStore):
        rows = [
            {"id": id, "vector": list(map(float, vector)), "payload": json.dumps(payload)}
            for id, vector in points.items()
        ]
        pytest.importorskip("lancedb").connect(store._table._folder).create_table("texts", rows)
    else:
        ids, vectors = list(points), list(points.values())
        documents = [f"document {id}" for id in ids]
        metadatas = [payload for _ in ids]
        store.collection.upsert(ids, embeddings=vectors, metadatas=metadatas, documents=documents)


@pytest.fixture(params=[with_client(name, name) for name in VECTOR_STORES])
def store(request: pytest.FixtureRequest, tmp_path: Path) -> Any:
    pytest.importorskip(request.param)
    return VECTOR_STORES[request.param](str(tmp_path), str(tmp_path / "staging.db"))


@pytest.mark.long
def test_facts_are_found_whose_points_another_program_wrote(
    store: Any, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    ids = write_notes(tmp_path, 40)
    # The last note has no point, and the points without a note are nearer than all others.
    strangers = {str(UUID(int=1000 + number)): [9.0, 0.0] for number in range(30)}
    mine = {id: [number / 40, 1.0] for number, id in enumerate(ids[:-1])}
    put_points(store, strangers | mine, {"user": "x"})
    searches: list[tuple[dict[str, Any], int]] = [
        ({}, 39),
        ({"subject": "ann"}, 20),
        ({"where": {"about": "tea"}}, 8),
        ({"where": {"about": "tea"}, "subject": "bob"}, 4),
        ({"where": {"about": None}}, 31),
        ({"subject": "cid"}, 0),
    ]

    async def work() -> None:
        async with memory_before(tmp_path, store) as memory:
            for how, count in searches:
                for limit in (3, 99):
                    found = await memory.recall([1, 1], limit=limit, **how)
                    assert len(found) == min(limit, count), (how, limit)
            # A new fact has the memory's payload fields, but the nearest fact still ranks first.
            await memory.remember(str(UUID(int=77)), "far away", [-1, 0], subject="ann")
            [nearest] = await memory.recall([1, 0], limit=1, subject="ann")
            assert nearest.text == "note 38"

    with caplog.at_level(logging.WARNING):
        asyncio.run(work())
    # The fact without an embedding is reported once.
    said = [record for record in caplog.records if "no embedding" in record.message]
    assert len(said) == 1 and ids[-1] in said[0].message


def test_a_revision_changes_what_it_names_and_nothing_else_of_a_point(
    store: Any, tmp_path: Path
) -> None:
    [id, other] = write_notes(tmp_path, 2)
    put_points(store, {id: [1, 0], other: [0, 1]}, {"language": "en", "seen": "never"})

    async def work() -> None:
        async with memory_before(tmp_path, store) as memory:
            before, untouched = await store.get(id), await store.get(other)
            await memory.revise(id, metadata=lambda old: {**old, "stars": 5})
            now = await store.get(id)
            assert now == before | {"payload": {"language": "en", "seen": "never", "stars": 5}}
            await memory.revise(id, "a new text", [0.5, 0.5])
            assert await store.get(id) == now | {"vector": [0.5, 0.5]}
            await memory.revise(id, metadata={"about": "tea"})
            payload = (await store.get(id))["payload"]
            assert payload == {"language": "en", "seen": "never"}
            assert await store.get(other) == untouched
            # A document that equals the fact's text is updated with it.
            if "document" in now:
                store.collection.update([id], [[0.5, 0.5]], documents=["a new text"])
                await memory.revise(id, "a newer text", [0.5, 0.5])
                assert (await store.get(id))["document"] == "a newer text"
        with sqlite3.connect(tmp_path / "notes.db") as database:
            rows = database.execute("SELECT extra, owner FROM notes ORDER BY id").fetchall()
        database.close()
        assert rows == [('{"about": "tea"}', "ann"), (None, "bob")]

    asyncio.run(work())


def test_searches_continue_during_a_migration_to_a_new_model(store: Any, tmp_path: Path) -> None:
    """The old collection stays complete during the migration, and concurrent changes are kept."""

    def embed(text: str) -> list[float]:
        return [len(text), 1, 0]

    async def work() -> None:
        rows, journal = SqliteStore(tmp_path / "rows.db"), tmp_path / "journal.db"
        async with Memory(rows, store, journal=journal) as old:
            for id in ("sea", "tea", "hill"):
                await old.remember(id, id, [1, 0], subject="ann")
            with pytest.raises(InvalidRequest, match="create a new collection or table"):
                await old.recall([1, 0, 0])
            new_store = new_collection(store, tmp_path, 3)
            stores = {"rows": SqliteStore(tmp_path / "rows.db"), "vectors-2": new_store}
            service = CoordinationService(stores, journal=journal)
            async with service, Memory(*stores.values(), service=service) as new:
                began = datetime.now(timezone.utc)
                assert (await new.compare(repair=True, embed=embed)).repaired == 3
                assert len(await old.recall([1, 0])) == len(await new.recall([1, 0, 0])) == 3
                # Processes with the old model keep running for a while.
                await old.revise("sea", "the sea is salty", [0, 1])
                await old.remember("lake", "a lake", [0, 1])
                await old.forget("hill")
                report = await new.compare(repair=True, embed=embed, changed_since=began)
                assert report.is_same
                for id, length in {"sea": 16, "lake": 6}.items():
                    assert (await new_store.get(f"memory_vectors/{id}"))["vector"][0] == length
                assert {fact.id for fact in await new.recall([1, 0, 0])} == {"sea", "tea", "lake"}

    asyncio.run(work())


def new_collection(store: Any, folder: Path, length: int) -> Any:
    """Another collection of the same database."""
    staging = folder / "staging-2.db"
    if isinstance(store, QdrantStore):
        models = store._models
        size = models.VectorParams(size=length, distance=models.Distance.DOT)
        store.client.create_collection("texts-2", vectors_config=size)
        return QdrantStore(store.client, "texts-2", staging=staging)
    if isinstance(store, LanceStore):
        return LanceStore(folder / "lance", "texts-2", staging=staging)
    return ChromaStore(store._client.get(), "texts-2", staging=staging)


# --- Qdrant in strict mode ---------------------------------------------------------------------


def strict_client(limits: dict[str, Any]) -> Any:
    """Return a local Qdrant client that rejects what the server rejects in strict mode.

    Based on the server's `lib/collection/src/operations/verification`, and the fields of
    `StrictModeConfig` in its documentation ("Administration", "Strict mode").
    """
    from qdrant_client import QdrantClient, models

    class StrictQdrant(QdrantClient):
        def get_collection(self, collection_name: str, **options: Any) -> Any:
            info = super().get_collection(collection_name, **options)
            info.config.strict_mode_config = models.StrictModeConfigOutput(**limits)
            return info

        def query_points(self, collection_name: str, **options: Any) -> Any:
            for condition in _conditions(options.get("query_filter")):
                if key := getattr(condition, "key", None):
                    refuse(
                        f'Index required but not found for "{key}" of one of the following '
                        "types: [keyword]. Help: Create an index for this key or use a "
                        "different filter."
                    )
                size = len(getattr(condition, "has_id", None) or ())
                if size > limits["condition_max_size"]:
                    refuse(f"Condition size limit exceeded: {size}")
            if getattr(options.get("search_params"), "exact", False):
                refuse("Exact search is disabled!")
            return super().query_points(collection_name, **options)

    def refuse(words: str) -> None:
        from httpx import Headers
        from qdrant_client.http.exceptions import UnexpectedResponse

        content = json.dumps({"status": {"error": f"Bad request: {words}"}})
        raise UnexpectedResponse(400, "Bad Request", content.encode(), Headers())

    return StrictQdrant(":memory:", force_disable_check_same_thread=True)


def _conditions(filter: Any) -> Iterator[Any]:
    for part in ("must", "should", "must_not") if filter else ():
        for condition in getattr(filter, part, None) or ():
            yield condition
            yield from _conditions(condition if hasattr(condition, "must") else None)


def test_a_hosted_qdrant_that_refuses_unindexed_filters_finds_all(tmp_path: Path) -> None:
    pytest.importorskip("qdrant_client")
    client = strict_client(
        {"enabled": True, "unindexed_filtering_retrieve": False, "condition_max_size": 7,
         "search_allow_exact": False}
    )  # fmt: skip
    store = QdrantStore(client, "texts", staging=tmp_path / "staging.db")
    models = store._models
    size = models.VectorParams(size=2, distance=models.Distance.EUCLID)
    client.create_collection("texts", vectors_config=size)

    async def work() -> None:
        async with Memory(SqliteStore(tmp_path / "rows.db"), store, journal="memory:") as memory:
            facts = range(30)
            await asyncio.gather(
                *[memory.remember(f"{n}", f"fact {n}", [n, 20], subject="ann") for n in facts]
            )
            found = await memory.recall([20, 20], limit=3, subject="ann")
            assert found[0].id == "20" and {fact.id for fact in found[1:]} == {"19", "21"}
            assert len(await memory.recall([20, 0], limit=99, subject="ann")) == 30
            with pytest.raises(InvalidRequest) as refused:
                await store.nearest([1, 0], where={"subject": "ann"})
            assert "create_payload_index('texts', 'subject', 'keyword')" in str(refused.value)

    asyncio.run(work())


# --- pgvector ----------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def pgvector_server() -> Iterator[PostgresCluster]:
    with pgvector_cluster() as cluster:
        yield cluster


@pytest.mark.parametrize("index", ["hnsw", "ivfflat"])
def test_an_indexed_column_finds_as_many_rows_as_there_are(
    index: str, pgvector_server: PostgresCluster
) -> None:
    database = pgvector_server.database_with(
        "CREATE EXTENSION vector; CREATE TABLE texts (id int PRIMARY KEY, by text, "
        "embedding vector(8)); INSERT INTO texts SELECT n, 'person-' || n % 20, "
        "array_agg(random() - 0.5)::vector FROM generate_series(1, 3000) n, "
        "generate_series(1, 8) GROUP BY n; INSERT INTO texts VALUES (0, 'person-3', NULL); "
        f"CREATE INDEX ON texts USING {index} (embedding vector_cosine_ops); ANALYZE texts"
    )
    query = [0.5] * 4 + [-0.5] * 4
    exact = "SELECT id::text FROM texts WHERE by = 'person-3' AND embedding IS NOT NULL "

    async def work() -> None:
        rows = PostgresStore(database)
        for limit, where, count in (
            (100, {}, 100),
            (1500, {}, 1500),
            (10, {"by": "person-3"}, 10),
            (200, {"by": "person-3"}, 150),
            (5, {"by": "nobody"}, 0),
        ):
            found = await rows.nearest("texts", query, limit, where)
            assert len({match.key for match in found}) == len(found) == count, (limit, where)
            assert [match.score for match in found] == sorted(match.score for match in found)
        ordered = await rows.fetch(f"{exact} ORDER BY embedding <=> $1 LIMIT 20", [query])
        found = await rows.nearest("texts", query, 20, {"by": "person-3"})
        if index == "hnsw":
            # The search is approximate, but must find most of the nearest rows.
            assert len({row["id"] for row in ordered} & {match.key for match in found}) > 10
        await rows.close()

    asyncio.run(work())


@pytest.mark.parametrize(("kind", "length"), [("vector", 3), ("halfvec", 2001)])
def test_a_search_uses_the_index_of_a_memorys_own_table(
    kind: str, length: int, pgvector_server: PostgresCluster, tmp_path: Path
) -> None:
    name = pgvector_server.create_database()
    # With so few rows, the planner would otherwise prefer a sequential scan.
    pgvector_server.query(name, f'ALTER DATABASE "{name}" SET enable_seqscan = off')
    dsn = pgvector_server.dsn(name)
    scans = "SELECT idx_scan FROM pg_stat_user_indexes WHERE indexrelname = 'by_meaning'"

    async def work() -> None:
        store = PostgresStore(dsn)
        async with Memory(SqliteStore(tmp_path / "rows.db"), store, journal="memory:") as memory:
            for number in range(20):
                embedding = [number, 1, *[0] * (length - 2)]
                await memory.remember(f"{number}", f"fact {number}", embedding)
            pgvector_server.query(
                name,
                "CREATE INDEX by_meaning ON memory_vectors USING hnsw "
                f"((embedding::{kind}({length})) {kind}_cosine_ops) WHERE dimensions = {length}",
            )
            found = await memory.recall([1, 0, *[0] * (length - 2)], limit=5)
            assert len(found) == 5 and "19" in {fact.id for fact in found}

    asyncio.run(work())
    assert pgvector_server.query(name, scans) != [["0"]]
