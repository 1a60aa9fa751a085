"""Full-text search, pagination, history and expiry in a memory."""

from __future__ import annotations

import asyncio
import sqlite3
from contextlib import closing
from datetime import datetime, timedelta, timezone
from pathlib import Path
from typing import Any

import pytest

from oracles.memory_parts import all_parts, postgres_parts, sqlite_parts
from servers.postgres_cluster import PostgresCluster
from unanimity import FileStore, InvalidRequest, SqliteStore, TransactionAborted
from unanimity.memory import Memory

pytest.importorskip("numpy")
every_store = pytest.mark.parametrize("parts", [sqlite_parts, all_parts, postgres_parts])
in_rows = pytest.mark.parametrize("parts", [sqlite_parts, postgres_parts])

TEXTS = {
    "1": "Ann drinks green tea in the morning",
    "2": "The lamp ZX-81 is broken",
    "3": "Bob's boat is called Zoë",
    "4": "Tea, tea, and again TEA",
}


def embed(texts: list[str]) -> list[list[float]]:
    return [[text.lower().count("tea") + 0.01, text.count("boat"), 0.1] for text in texts]


def ids(facts: Any) -> list[str]:
    return [fact.id for fact in facts]


@in_rows
def test_facts_are_found_by_their_words(
    parts: Any, tmp_path: Path, postgres: PostgresCluster
) -> None:
    async def main() -> None:
        async with Memory(**parts(tmp_path, postgres), journal="memory:", embed=embed) as memory:
            for id, text in TEXTS.items():
                # The index covers facts stored both before and after the first search.
                await memory.remember(id, text, metadata={"n": int(id)}, subject=f"of {id}")
                if id == "2":
                    assert ids(await memory.recall(words="lamp")) == ["2"]
            assert ids(await memory.recall(words="ZX-81")) == ["2"]
            assert ids(await memory.recall(words="zoë Lamp")) in (["2", "3"], ["3", "2"])
            assert ids(await memory.recall(words="tea")) == ["4", "1"]
            assert ids(await memory.recall(words="tea", where={"n": {"$lt": 4}})) == ["1"]
            assert ids(await memory.recall(words="tea", subject="of 2")) == []
            assert ids(await memory.recall(words="tea", limit=1, offset=1)) == ["1"]
            assert await memory.recall(words="' OR \" NEAR(*) :& |! tear") == []
            # The two rankings are merged; the lamp ranks first only in the full-text search.
            found = await memory.recall("tea ZX-81", words=True)
            assert set(ids(found)) == {"1", "2", "3", "4"}
            assert [fact.score for fact in found] == sorted(
                [fact.score for fact in found], reverse=True
            )
            found = await memory.recall("tea", words="ZX-81", limit=2)
            assert found[0].id == "2"
            await memory.revise("1", "Ann drinks coffee")
            await memory.forget("4")
            assert await memory.recall(words="tea") == []
            assert ids(await memory.recall(words="coffee")) == ["1"]
            receipt = await memory.erase("of 2")
            assert receipt.is_complete, receipt.left
            assert await memory.recall(words="lamp") == []
            for embedding, words in (([1, 0, 0], True), ([1, 0, 0], 7), (None, "?!")):
                with pytest.raises(InvalidRequest, match=r"words|word in"):
                    await memory.recall(embedding, words=words)
            assert await memory.recall([1, 0, 0], words="?!") == await memory.recall([1, 0, 0])

    asyncio.run(main())
    for file in tmp_path.glob("*.db*"):
        assert b"lamp" not in file.read_bytes().lower(), "an erased word is left"


def test_the_index_of_words_follows_other_programs(tmp_path: Path) -> None:
    with closing(sqlite3.connect(tmp_path / "notes.db")) as connection, connection:
        connection.execute("CREATE TABLE notes (nr INTEGER PRIMARY KEY, body TEXT)")
        connection.execute("INSERT INTO notes VALUES (1, 'old tea'), (2, NULL)")

    async def main() -> None:
        memory = Memory(
            SqliteStore(tmp_path / "notes.db"),
            journal="memory:",
            keys={"rows": "notes.nr"},
            columns={"text": "body"},
        )
        async with memory:
            assert ids(await memory.recall(words="tea")) == ["1"]
            with closing(sqlite3.connect(tmp_path / "notes.db")) as connection, connection:
                connection.execute("INSERT OR REPLACE INTO notes VALUES (1, 'coffee')")
                connection.execute("INSERT INTO notes VALUES (3, 'new tea')")
                connection.execute("UPDATE notes SET nr = 4 WHERE nr = 3")
            assert ids(await memory.recall(words="tea")) == ["4"]
            assert ids(await memory.recall(words="coffee")) == ["1"]

    asyncio.run(main())


@pytest.mark.sampled(every=2)
@every_store
def test_facts_come_in_pages(parts: Any, tmp_path: Path, postgres: PostgresCluster) -> None:
    async def main() -> None:
        async with Memory(**parts(tmp_path, postgres), journal="memory:", embed=embed) as memory:
            await asyncio.gather(
                *[memory.remember(f"{n}", "tea " * n, metadata={"n": n}) for n in range(1, 8)]
            )
            for query, where in ((None, None), ("tea", None), ("tea", {"n": {"$gt": 2}})):
                whole = ids(await memory.recall(query, where=where))
                pages = []
                for offset in range(0, 9, 3):
                    pages += ids(await memory.recall(query, where=where, limit=3, offset=offset))
                assert pages == whole and len(whole) == (5 if where else 7)
            with pytest.raises(
                InvalidRequest, match=r"offset .* must be a non-negative integer, got -1"
            ):
                await memory.recall(offset=-1)

    asyncio.run(main())


@pytest.mark.sampled(every=2)
@every_store
def test_the_history_says_what_was_true_when(
    parts: Any, tmp_path: Path, postgres: PostgresCluster
) -> None:
    stores = parts(tmp_path, postgres)
    may = datetime(2024, 5, 1, tzinfo=timezone(timedelta(hours=2)))

    async def main() -> None:
        async with Memory(**stores, journal=tmp_path / "j.db", embed=embed) as memory:
            await memory.remember("old", "before the history")
            with pytest.raises(InvalidRequest, match="history=True"):
                await memory.history("old")
            with pytest.raises(InvalidRequest, match="history=True"):
                await memory.put("old", "new", since=may)
        options: Any = {"journal": tmp_path / "j.db", "embed": embed, "history": True}
        async with Memory(**parts_again(stores), **options) as memory:
            before = datetime.now(timezone.utc)
            await memory.revise("old", "after it")
            await memory.remember("home", "Ann lived in Paris", since=may, subject="ann")
            await memory.put("home", "Ann lives in Rome", subject="ann")
            await memory.put("home", "Ann lives in Oslo", subject="ann")
            await memory.revise("home", metadata={"seen": 1})
            await memory.revise("home", embedding=[1, 2, 3])
            [unknown, later] = await memory.history("old")
            assert (unknown.text, unknown.since) == ("before the history", None)
            assert later.since is not None and later.since >= before
            versions = await memory.history("home")
            assert [(one.text, one.metadata) for one in versions] == [
                ("Ann lived in Paris", {}),
                ("Ann lives in Rome", {}),
                ("Ann lives in Oslo", {}),
                ("Ann lives in Oslo", {"seen": 1}),
            ]
            assert versions[0].since == may
            with pytest.raises(TransactionAborted):
                async with memory.service.transaction() as tx:
                    await memory.revise("home", "torn", tx=tx)
                    tx.on(memory.service.stores["rows"]).execute("DELETE FROM nothing")
            assert len(await memory.history("home")) == 4
            with pytest.raises(InvalidRequest, match="timezone-aware datetime"):
                await memory.put("home", "no zone", since=datetime(2024, 5, 1))
            await memory.forget("old")
            await memory.erase("ann")
            assert await memory.history("old") == await memory.history("home") == []

    asyncio.run(main())


def parts_again(stores: Any) -> Any:
    """Stores whose data is in files or servers can be opened again; the others are kept."""
    return stores


@pytest.mark.sampled(every=2)
@every_store
def test_facts_expire(
    parts: Any, tmp_path: Path, postgres: PostgresCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = datetime(2030, 1, 1, tzinfo=timezone.utc)

    class Clock(datetime):
        @classmethod
        def now(cls, tz: Any = None) -> datetime:
            return now

    monkeypatch.setattr("unanimity._memory.storage.rows.datetime", Clock)

    async def main() -> None:
        nonlocal now
        options: Any = {"journal": "memory:", "embed": embed, "expiry": "until"}
        async with Memory(**parts(tmp_path, postgres), **options) as memory:
            for n in range(1, 4):
                until = now + timedelta(minutes=n)
                await memory.remember(f"{n}", "tea", metadata={"until": until})
            await memory.remember("stays", "tea")
            await memory.remember("other", "tea", metadata={"until": None})
            now += timedelta(minutes=2)
            assert await memory.get("1") is None and await memory.get("3")
            for found in (
                await memory.recall(),
                await memory.recall("tea"),
                await memory.recall("tea", where={"until": {"$ne": 1}}),
                await memory.recall(limit=3),
            ):
                assert set(ids(found)) == {"3", "other", "stays"}
            # A new expiry time or a new fact replaces an expired one.
            await memory.revise("2", metadata={"until": now + timedelta(days=1)})
            assert await memory.get("2") is not None
            assert await memory.forget_expired() == 1 and await memory.forget_expired() == 0
            assert len(await memory.recall()) == 4 and (await memory.compare()).is_same
            with pytest.raises(
                InvalidRequest, match=r"must be a timezone-aware datetime.* got 'tomorrow'"
            ):
                await memory.put("2", "tea", metadata={"until": "tomorrow"})

    asyncio.run(main())


def test_full_text_search_is_rejected_for_texts_in_files(tmp_path: Path) -> None:
    async def main() -> None:
        rows = SqliteStore(tmp_path / "r.db")
        async with Memory(rows, files=FileStore(tmp_path / "f"), journal="memory:") as memory:
            with pytest.raises(InvalidRequest, match="this memory stores it in files"):
                await memory.recall(words="tea")

    asyncio.run(main())
