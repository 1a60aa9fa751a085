"""A memory whose rows, embeddings, history and graph share one store."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from oracles.memory_parts import word_counts
from servers.postgres_cluster import PostgresCluster
from unanimity import CoordinationService, InvalidRequest, TransactionAborted
from unanimity.memory import Memory
from unanimity.stores import PostgresStore, SqliteStore, SqlStore

Open = Callable[[], SqlStore]


@pytest.fixture(params=["sqlite", "postgres"])
def open_store(request: pytest.FixtureRequest, tmp_path: Path, unprepared: PostgresCluster) -> Open:
    if request.param == "sqlite":
        return lambda: SqliteStore(tmp_path / "facts.db")
    dsn = unprepared.dsn(unprepared.create_database())
    return lambda: PostgresStore(dsn)


def memory_in(store: SqlStore, journal: Path | str = "memory:", **keys: str) -> Memory:
    return Memory(
        store, store, embed=word_counts, history=True, graph=True, journal=journal, keys=keys
    )


async def ids_in(store: SqlStore, table: str) -> list[str]:
    return [row["id"] for row in await store.fetch(f"SELECT id FROM {table} ORDER BY id")]


async def test_all_parts_change_together_and_are_compared(open_store: Open) -> None:
    store = open_store()
    async with memory_in(store) as memory:
        await memory.put("tea", "Ann drinks tea", subject="ann", entities=["Ann"])
        await memory.put("sea", "Bob likes the sea", subject="bob")
        with pytest.raises(TransactionAborted):
            async with memory.service.transaction() as tx:
                await memory.put("lost", "tea tea", tx=tx)
                await memory.forget("sea", tx=tx)
                tx.on(store).execute("DELETE FROM memory WHERE id = 'none'", expect_rows=1)
        assert [it.id for it in await memory.recall("tea")] == ["tea", "sea"]
        assert (await memory.compare()).is_same

        async with memory.service.transaction() as tx:
            tx.on(store).execute("UPDATE memory_vectors SET id = 'old' WHERE id = 'tea'")
        report = await memory.compare(repair=True)
        assert [(it.id, it.store, it.kind) for it in report.differences] == [
            ("old", "vectors", "orphaned"),
            ("tea", "vectors", "missing"),
        ]
        assert await ids_in(store, "memory_vectors") == ["sea", "tea"]


async def test_an_erasure_without_a_memory_finds_the_embeddings_of_every_model(
    open_store: Open, tmp_path: Path
) -> None:
    journal = tmp_path / "journal.db"
    async with memory_in(open_store(), journal) as memory:
        await memory.put("tea", "drinks tea", subject="ann")
        await memory.put("pot", "has a teapot", derived_from=["tea"])
        await memory.put("sea", "likes the sea", subject="bob")
    async with memory_in(open_store(), journal, vectors="memory_vectors_2.id") as memory:
        assert (await memory.compare(repair=True)).repaired == 3

    store = open_store()
    async with CoordinationService({"rows": store}, journal=journal) as service:
        assert (await service.erase("ann", memory.keys)).left == []
        for table in ("memory", "memory_vectors", "memory_vectors_2"):
            assert await ids_in(store, table) == ["sea"]
        async with service.transaction() as tx:
            tx.on(store).execute("DROP TABLE memory_vectors")
        # The table may have been renamed, so the receipt asks for a review.
        assert (await service.erase("bob", memory.keys)).locations == ["store/rows/memory_vectors"]
        assert await ids_in(store, "memory_vectors_2") == []


async def test_two_stores_that_cannot_prepare_can_only_read_an_existing_memory(
    unprepared: PostgresCluster, caplog: pytest.LogCaptureFixture
) -> None:
    dsn = unprepared.dsn(unprepared.create_database())

    def with_two_stores() -> Memory:
        return Memory(PostgresStore(dsn), PostgresStore(dsn), embed=word_counts, journal="memory:")

    with pytest.raises(InvalidRequest, match=r"Memory\(store, store\)"):
        async with with_two_stores():
            pass
    async with memory_in(PostgresStore(dsn)) as memory:
        await memory.put("tea", "Ann drinks tea")
    async with with_two_stores() as memory:
        assert [it.id for it in await memory.recall("tea")] == ["tea"]
    assert "Memory(store, store)" in caplog.text
