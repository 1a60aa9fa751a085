"""A memory's in-process cache of embeddings stays consistent with the disk."""

from __future__ import annotations

import asyncio
import random
from pathlib import Path
from typing import Any

import pytest

import suite
from unanimity import SqliteStore
from unanimity._memory.storage import vector_cache
from unanimity._memory.storage.vectors import ScannedVectors
from unanimity.memory import Memory

pytest.importorskip("numpy")


def memory_in(folder: Path) -> Memory:
    return Memory(
        SqliteStore(folder / "r.db"), SqliteStore(folder / "v.db"), journal=folder / "journal.db"
    )


@pytest.mark.parametrize("kept", [10_000, 3])
def test_searches_see_what_any_process_has_changed(
    kept: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(vector_cache, "_CHANGES_KEPT", kept)
    seed = suite.seed()
    chance = random.Random(seed)

    def vector() -> list[float]:
        return [chance.uniform(-1, 1) for _ in range(4)]

    async def check(memory: Any) -> None:
        query, among = vector(), [f"{n}" for n in range(0, 30, 3)]
        for wanted in (None, among):
            found = await memory._stores.vectors.nearest(query, 7, wanted)
            read = await ScannedVectors.nearest(memory._stores.vectors, query, 7, wanted)
            assert [id for id, _ in found] == [id for id, _ in read]
            assert [score for _, score in found] == pytest.approx(
                [score for _, score in read], abs=1e-6
            )
        assert len(memory._stores.vectors.loaded._ids) == len(await memory.recall(limit=100))

    async def main() -> None:
        async with memory_in(tmp_path) as one, memory_in(tmp_path) as other:
            await one.remember("0", "first", vector(), subject="ann")
            for _ in suite.budgeted(range(suite.sized(gate=6, long=12))):
                for _ in range(chance.randrange(1, 6)):
                    memory, id = chance.choice([one, other]), f"{chance.randrange(30)}"
                    if chance.random() < 0.3:
                        await memory.forget(id)
                    else:
                        await memory.put(id, "text", vector(), subject="ann" if id < "2" else "bob")
                if chance.random() < 0.2:
                    await one.erase("ann")
                    assert b"ann" not in (tmp_path / "v.db").read_bytes()
                await one.put("last", "text", vector())
                for memory in (one, other):
                    await check(memory)

    asyncio.run(main())


def test_embeddings_of_several_lengths_and_large_tables_stay_on_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        async with memory_in(tmp_path) as memory:
            for n in range(5):
                await memory.remember(f"{n}", "text", [1.0, n])
            assert [fact.id for fact in await memory.recall([1, 9], limit=2)] == ["4", "3"]
            monkeypatch.setattr(vector_cache, "_BYTES_MAX", 40)
            await memory.remember("5", "text", [1.0, 5])
            assert [fact.id for fact in await memory.recall([1, 9], limit=2)] == ["5", "4"]
            vectors: Any = memory._stores.vectors
            assert vectors.loaded._ids == []

    asyncio.run(main())


async def test_a_search_sees_changes_that_erase_has_removed_from_the_log(tmp_path):
    stores = SqliteStore(tmp_path / "rows.db"), SqliteStore(tmp_path / "vectors.db")
    async with Memory(*stores, journal="memory:") as memory:
        for count in (1, 2):
            await memory.put(str(count), "tea", [1, 0])
            await memory.erase("ann")
            assert len(await memory.recall([1, 0])) == count
