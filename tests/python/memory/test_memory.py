"""`unanimity.memory`: a fact is in all stores of the memory, or in none."""

from __future__ import annotations

import asyncio
import itertools
import json
import sqlite3
import sys
from collections.abc import Iterator
from contextlib import closing
from datetime import date
from decimal import Decimal
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from uuid import UUID

import pytest

import forked
import suite
from operating.page_programs import programs_of, run_program
from oracles.memory_filters import check_filters
from oracles.memory_parts import Database, all_parts, postgres_parts, sqlite_parts
from servers.postgres_cluster import PostgresCluster
from suite import ROOT
from unanimity import (
    CoordinationService,
    InvalidRequest,
    PrepareRequest,
    PrepareResult,
    TransactionAborted,
)
from unanimity._governance.erasure.eraser import Eraser
from unanimity._memory.storage.rows import Rows
from unanimity._tables import Table
from unanimity.memory import Fact, Memory
from unanimity.staged import StagedStore
from unanimity.stores import FileStore, MemoryStore, SqliteStore

numpy = pytest.importorskip("numpy")
EXAMPLE, PAGE = ROOT / "examples/agent_memory.py", ROOT / "docs/extensions/memory/agent-memory.md"


@pytest.mark.parametrize("parts", [sqlite_parts, all_parts, postgres_parts])
def test_facts_are_remembered_recalled_revised_and_forgotten(
    parts: Any, tmp_path: Path, postgres: PostgresCluster
) -> None:
    async def main() -> None:
        async with Memory(**parts(tmp_path, postgres), journal="memory:") as memory:
            given = {"about": "drinks", "cups": 2, "at": date(2030, 1, 2)}
            tea, sea = {**given, "at": "2030-01-02"}, {"about": "places"}
            await memory.remember("tea", "Ann drinks tea", [1, 0, 0], given, subject="ann")
            await memory.remember("sea", "Bob's sea", [0, 1, 0], sea, subject="bob")
            await memory.remember("pot", "A teapot", [0.9, 0.1, 0], tea)
            with pytest.raises(
                TransactionAborted, match="the fact 'tea' already exists; use revise"
            ):
                await memory.remember("tea", "again", [0, 0, 1])
            assert await memory.get("tea") == Fact("tea", "Ann drinks tea", tea, "ann")
            near = await memory.recall([1, 0, 0], limit=2)
            assert [(fact.id, fact.text) for fact in near] == [
                ("tea", "Ann drinks tea"),
                ("pot", "A teapot"),
            ]
            assert near[0].score is not None and near[0].score > 0.99
            for filters, ids in (
                ({"where": {"about": "drinks"}}, ["pot", "tea"]),
                ({"where": {"cups": 2}, "subject": "ann"}, ["tea"]),
                ({"subject": "bob"}, ["sea"]),
                ({"where": {"at": given["at"]}}, ["pot", "tea"]),
                ({"where": {"about": "nothing"}}, []),
            ):
                assert [fact.id for fact in await memory.recall(**filters)] == ids
                assert sorted(fact.id for fact in await memory.recall([1, 1, 0], **filters)) == ids
            await memory.revise("tea", "Ann drinks coffee", [0, 0, 1])
            await memory.revise("tea", metadata={"about": "coffee"})
            coffee = Fact("tea", "Ann drinks coffee", {"about": "coffee"}, "ann")
            assert await memory.get("tea") == coffee
            [found] = await memory.recall([0, 0, 1], limit=1, where={"about": "coffee"})
            assert (found.id, found.text) == ("tea", coffee.text)
            await memory.forget("tea")
            assert await memory.get("tea") is None
            assert {fact.id for fact in await memory.recall([0, 0, 1])} == {"pot", "sea"}
            assert (await memory.compare()).is_same
            receipt = await memory.erase("bob")
            assert [one.deleted for one in receipt.stores] == [1] * len(memory.keys)
            assert [fact.id for fact in await memory.recall()] == ["pot"]

    asyncio.run(main())


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize("parts", [postgres_parts, sqlite_parts, all_parts])
def test_a_filter_finds_the_same_in_all_stores(
    parts: Any, tmp_path: Path, postgres: PostgresCluster
) -> None:
    async def main() -> None:
        async with Memory(**parts(tmp_path, postgres), journal="memory:") as memory:
            await check_filters(memory)

    asyncio.run(main())


def test_the_search_is_exact_over_many_pages(tmp_path: Path, monkeypatch) -> None:
    for limit in ("rows._ROWS_PER_PAGE", "vectors._ROWS_PER_PAGE", "vector_cache._IDS_PER_QUERY"):
        monkeypatch.setattr(f"unanimity._memory.storage.{limit}", 100)
    seed = suite.seed()
    vectors = numpy.random.default_rng(seed).normal(size=(225, 8)).astype("f4")

    async def main() -> None:
        store = SqliteStore(tmp_path / "vectors.db")
        async with Memory(SqliteStore(tmp_path / "r.db"), store, journal="memory:") as memory:
            async with memory.service.transaction() as tx:
                rows = [[f"{at:05}", vector] for at, vector in enumerate(vectors)]
                insert = "INSERT INTO memory_vectors VALUES (?, ?)"
                tx.add("vectors", "execute", statement=insert, parameters=rows)
                facts = [[row[0], row[0], "{}", None] for row in rows]
                insert = "INSERT INTO memory VALUES (?, ?, ?, ?)"
                tx.add("rows", "execute", statement=insert, parameters=facts)
            wanted = vectors[216]
            scores = vectors @ wanted / numpy.linalg.norm(vectors, axis=1)
            best = [f"{at:05}" for at in numpy.argsort(-scores)[:20]]
            assert [fact.id for fact in await memory.recall(wanted, limit=20)] == best
            with pytest.raises(InvalidRequest, match="has 3 dimensions"):
                await memory.recall([1, 2, 3])

    asyncio.run(main())


def test_a_table_of_the_users_own_is_taken_as_it_is(tmp_path: Path) -> None:
    with closing(sqlite3.connect(tmp_path / "notes.db")) as file:
        file.execute(
            "CREATE TABLE notes (note TEXT PRIMARY KEY, body TEXT NOT NULL, extra JSON, "
            "owner TEXT, stars INTEGER NOT NULL DEFAULT 3)"
        )
        file.execute("""INSERT INTO notes VALUES ('old', 'before us', '{"a":1}', 'ann', 5)""")
        file.commit()

    async def main() -> None:
        rows, cache = SqliteStore(tmp_path / "notes.db"), MemoryStore("cache")
        async with CoordinationService(
            {"notes": rows, "cache": cache}, journal="memory:"
        ) as service:
            memory = Memory(
                rows,
                cache=cache,
                service=service,
                keys={"rows": "notes.note"},
                columns={"text": "body", "metadata": "extra", "subject": "owner"},
            )
            await memory.remember("new", "by us", subject="ann")
            await memory.revise("old", "after us")
            assert [fact.text for fact in await memory.recall(subject="ann")] == [
                "by us",
                "after us",
            ]
            assert (await rows.fetch("SELECT stars FROM notes ORDER BY note"))[1] == {"stars": 5}
            await service.erase("ann")
            assert await rows.fetch("SELECT * FROM notes") == []

    asyncio.run(main())


def test_a_turn_costs_the_journal_little_and_large_values_are_found_by_their_subject(
    tmp_path: Path,
) -> None:
    async def main() -> None:
        journal = tmp_path / "journal.db"
        rows, cache = SqliteStore(tmp_path / "rows.db"), MemoryStore("cache")

        def written() -> int:
            # The log is preallocated.
            segments = Path(f"{journal}-log").glob("*.log")
            return sum(len(segment.read_bytes().rstrip(b"\0")) for segment in segments)

        async with Memory(rows, Database(), cache=cache, journal=journal) as memory:
            before, turns = written(), 10
            for turn in range(turns):
                embedding = [turn + number / 7 for number in range(1536)]
                text = f"Ann's turn {turn}. " * 100
                await memory.remember(str(turn), text, embedding, {"turn": turn}, subject="ann")
            assert 0 < (written() - before) / turns < 4096
            await memory.forget("0")
            assert (await memory.erase("ann")).is_complete
            left = await memory.service.history()
            assert not [one for one in left if "ann" in str(one.operations)]

    asyncio.run(main())


def test_callers_share_coordinations_and_fail_alone(tmp_path: Path) -> None:
    async def main() -> None:
        rows, cache = SqliteStore(tmp_path / "rows.db"), MemoryStore("cache")
        async with Memory(rows, cache=cache, journal=tmp_path / "journal.db") as memory:
            await memory.remember("7", "first")
            before = len(await memory.service.history(limit=100))
            people = ("ann", "bob")
            turns = [memory.remember(str(at), "text", subject=people[at % 2]) for at in range(20)]
            told = await asyncio.gather(*turns, return_exceptions=True)
            assert [at for at, error in enumerate(told) if error] == [7]
            assert isinstance(told[7], TransactionAborted)
            assert len(await memory.recall(limit=50)) == 20
            # One for the whole group, and one for each caller after the group has aborted.
            stored = len(await memory.service.history(limit=100))
            assert stored - before <= 21
            # Each revision reads first, so the size of the groups depends on the timing.
            await asyncio.gather(*[memory.revise(str(at), "new") for at in range(20)])
            assert len(await memory.service.history(limit=100)) - stored < 20
            await asyncio.gather(memory.forget("0"), memory.forget("2"))
            assert (await memory.compare()).is_same
            # The forgotten facts were Ann's too, and shared coordinations with Bob's.
            await memory.erase("ann")
            history = await memory.service.history(limit=100)
            left = str([(one.operations, one.metadata) for one in history])
            assert "ann" not in left and "'0'" not in left
            assert [fact.subject for fact in await memory.recall(subject="bob")] == ["bob"] * 9

    asyncio.run(main())


def test_a_cancelled_caller_does_not_cancel_its_batch(tmp_path: Path) -> None:
    async def main() -> None:
        async with Memory(SqliteStore(tmp_path / "rows.db"), journal="memory:") as memory:
            turns = [asyncio.ensure_future(memory.remember(str(at), "text")) for at in range(3)]
            await asyncio.sleep(0)
            turns[0].cancel()
            told = await asyncio.gather(*turns, return_exceptions=True)
            assert isinstance(told[0], asyncio.CancelledError) and told[1:] == [None, None]
            assert {"1", "2"} <= {fact.id for fact in await memory.recall()}

    asyncio.run(main())


REVISER = """
import asyncio, sys
from unanimity.memory import Memory
from unanimity.stores import SqliteStore

async def main(folder):
    rows, vectors = (SqliteStore(f"{folder}/{name}.db") for name in ("rows", "vectors"))
    async with Memory(rows, vectors, journal=f"{folder}/journal.db") as memory:
        def count(old):
            return {**old, "count": old["count"] + 1}

        def add(text):
            return text + "."

        async def embed(text):
            return [len(text), 1]

        await asyncio.gather(
            *[memory.revise("1", metadata=count) for _ in range(8)],
            *[memory.revise("1", add, embed) for _ in range(8)],
        )

asyncio.run(main(sys.argv[1]))
"""


def test_revisions_of_one_fact_are_serialized(tmp_path: Path) -> None:
    """Across tasks and processes, each revision reads what the previous one wrote."""

    async def main() -> None:
        rows, vectors = (SqliteStore(tmp_path / f"{name}.db") for name in ("rows", "vectors"))
        async with Memory(rows, vectors, journal=tmp_path / "journal.db") as memory:
            storing = asyncio.ensure_future(memory.remember("1", "", [0, 1], {"count": -1}))
            await asyncio.sleep(0)
            await memory.revise("1", metadata=lambda old: {"count": old["count"] + 1})
            await storing
            command = (sys.executable, "-c", REVISER, str(tmp_path))
            children = [forked.Popen(command) for _ in range(2)]
            assert [await asyncio.to_thread(child.wait) for child in children] == [0, 0]
            assert await memory.get("1") == Fact("1", "." * 16, {"count": 16})
            [near] = await memory.recall([16, 1])
            assert near.score == pytest.approx(1)

    asyncio.run(main())


def test_a_function_that_returns_nothing_changes_nothing(tmp_path: Path) -> None:
    async def main() -> None:
        rows, vectors = (SqliteStore(tmp_path / f"{name}.db") for name in ("rows", "vectors"))
        async with Memory(rows, vectors, journal=tmp_path / "journal.db") as memory:
            await memory.remember("1", "tea", [0, 1], {"seen": 1})
            with pytest.raises(InvalidRequest, match="metadata function returned None"):
                await memory.revise("1", metadata=lambda old: old.update(seen=2))
            with pytest.raises(InvalidRequest, match="embedding function returned None"):
                await memory.revise("1", "coffee", embedding=lambda text: None)
            assert await memory.get("1") == Fact("1", "tea", {"seen": 1})

    asyncio.run(main())


def test_a_revision_is_retried_if_other_writers_bypass_the_journal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        rows, cache = SqliteStore(tmp_path / "r.db"), MemoryStore("cache")
        config = {"timeouts": {"default_transaction_timeout_seconds": 70}}
        stores = {"rows": rows, "cache": cache}
        service = CoordinationService(stores, journal="memory:", config=config)
        async with service:
            memory = Memory(rows, cache=cache, service=service)
            await memory.remember("1", "text", metadata={"count": 0})
            interruptions = 3

            def count(old: dict[str, Any]) -> dict[str, Any]:
                nonlocal interruptions
                if interruptions:
                    interruptions -= 1
                    with closing(sqlite3.connect(tmp_path / "r.db")) as file, file:
                        content = json.dumps({"count": old["count"] + 10})
                        file.execute("UPDATE memory SET metadata = ?", [content])
                return {"count": old["count"] + 1}

            await memory.revise("1", metadata=count)
            assert await memory.get("1") == Fact("1", "text", {"count": 31})
            interruptions = 1 << 30
            clock = itertools.count(step=30)
            monkeypatch.setattr("unanimity._memory.changes.editor.monotonic", clock.__next__)
            with pytest.raises(
                TransactionAborted, match="'1' was not changed: for 70 seconds, every"
            ):
                await memory.revise("1", metadata=count)
            assert next(clock) > 70, "the retries used the real clock"

    asyncio.run(main())


class Slow(StagedStore):
    """A cache that prepares only after `may_prepare` is set."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder / "staging.db", "slow")
        self.things: dict[str, Any] = {}
        self.may_prepare, self.is_asked = asyncio.Event(), asyncio.Event()

    async def prepare_transaction(self, request: PrepareRequest) -> PrepareResult:
        self.is_asked.set()
        await self.may_prepare.wait()
        return await super().prepare_transaction(request)

    def read(self, key: str) -> Any:
        return self.things.get(key)

    def write(self, key: str, value: Any) -> None:
        self.things[key] = value

    def delete(self, key: str) -> None:
        self.things.pop(key, None)

    def read_keys(self, prefix: str) -> Iterator[str]:
        yield from list(self.things)


def test_nothing_that_began_before_an_erasure_comes_after_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This includes queued writes, and writes that continue after their caller was cancelled."""

    async def main() -> None:
        slow = Slow(tmp_path)
        slow.may_prepare.set()
        async with Memory(
            SqliteStore(tmp_path / "rows.db"), cache=slow, journal=tmp_path / "journal.db"
        ) as memory:
            await memory.remember("there", "text", subject="bob")
            slow.may_prepare.clear()
            slow.is_asked.clear()

            def store(id: str) -> asyncio.Future[None]:
                return asyncio.ensure_future(memory.remember(id, "text", subject="ann"))

            # One write of this group is rejected, so the others are retried individually.
            begun = [store(id) for id in ("1", "2", "there")]
            await slow.is_asked.wait()
            begun[0].cancel()
            # These wait until that group has finished.
            begun += [store("3"), store("4")]
            await asyncio.sleep(0)
            begun[3].cancel()
            erasing = asyncio.ensure_future(memory.erase("ann"))
            await asyncio.sleep(0)
            slow.may_prepare.set()
            receipt = await erasing
            told = await asyncio.gather(*begun, return_exceptions=True)
            assert [type(one).__name__ for one in told] == [
                "CancelledError",
                "NoneType",
                "TransactionAborted",
                "CancelledError",
                "NoneType",
            ]
            assert (receipt.left, [one.deleted for one in receipt.stores]) == ([], [2, 2])
            assert [fact.id for fact in await memory.recall()] == ["there"]
            assert sorted(slow.things) == ["memory:there"]

            # A write that does not finish is reported, and does not block the erasure forever.
            slow.may_prepare.clear()
            stuck = store("5")
            while not await memory.service.list_active_coordinations():
                await asyncio.sleep(0)
            lock_subject = Eraser._lock_subject

            async def release_after_the_timeout(*arguments: Any) -> Any:
                locks = await lock_subject(*arguments)
                slow.may_prepare.set()
                return locks

            monkeypatch.setattr(Eraser, "_lock_subject", release_after_the_timeout)
            receipt = await memory.service.erase("ann", patience=0.1)
            assert "writes that were still in progress after 0.1 seconds" in receipt.left[0]
            await stuck

    asyncio.run(main())


def test_a_text_in_a_file_is_not_lost_to_a_revision_of_something_else(tmp_path: Path) -> None:
    async def main() -> None:
        async with Memory(
            SqliteStore(tmp_path / "rows.db"),
            SqliteStore(tmp_path / "vectors.db"),
            FileStore(tmp_path / "texts"),
            journal=tmp_path / "journal.db",
        ) as memory:
            for number in range(8):
                id = str(number)
                await memory.remember(id, "old", [1, 0], {"seen": 0})
                await asyncio.gather(
                    memory.revise(id, "new", [0, 1]), memory.revise(id, metadata={"seen": 1})
                )
                [found] = [fact for fact in await memory.recall([0, 1]) if fact.id == id]
                assert found == Fact(id, "new", {"seen": 1}, None, 1.0)

    asyncio.run(main())


NAN = float("nan")
BAD: list[tuple[dict[str, Any], str]] = [
    ({"id": 5}, r"id of a fact has type int; pass str\(5\)"),
    ({"id": UUID(int=5)}, r"has type UUID; pass str\(UUID"),
    ({"id": ""}, "id of a fact must not be empty"),
    ({"id": "a\0b"}, "NUL character at index 1"),
    ({"id": "a\ud800"}, "lone surrogate at index 1"),
    ({"text": None}, "text of a fact has type NoneType"),
    ({"text": b"tea"}, "text of a fact has type bytes"),
    ({"embedding": None}, "needs an embedding"),
    ({"embedding": []}, "embedding is empty"),
    ({"embedding": [1, NAN]}, "element 1 is nan"),
    ({"embedding": [float("inf"), 1]}, "element 0 is inf"),
    ({"embedding": [None, 1]}, "element 0 has type NoneType"),
    ({"embedding": [[1, 2], [3, 4]]}, "element 0 has type list"),
    ({"embedding": numpy.ones((1, 2))}, r"an array of shape \(1, 2\)"),
    ({"embedding": ["1", "2"]}, "element 0 is '1'"),
    ({"embedding": {1, 2}}, "not a list of numbers"),
    ({"embedding": 7}, "embedding is of type int"),
    ({"embedding": "tea"}, "embedding must be a list .* got str"),
    ({"embedding": {"dense": [1, 2]}}, "only vector databases support named vectors"),
    ({"embedding": [1, 2, 3]}, "has 3 dimensions, but the stored embeddings have 2"),
    ({"metadata": "drinks"}, "metadata must be a dict.* got str"),
    ({"metadata": [("about", "drinks")]}, "metadata must be a dict.* got list"),
    ({"metadata": {"cups": [1, NAN]}}, r"metadata\['cups'\]\[1\] is nan"),
    ({"metadata": {"it": object()}}, r"metadata\['it'\] has unsupported type object"),
    ({"metadata": {"a": {"b": "\0"}}}, r"metadata\['a'\]\['b'\] contains a NUL"),
    ({"subject": ""}, "subject must not be empty"),
    ({"subject": 7}, "subject of a fact has type int"),
]


def test_an_invalid_fact_is_rejected_and_changes_nothing(tmp_path: Path) -> None:
    async def main() -> None:
        good = {"id": "new", "text": "Ann", "embedding": [1, 0], "metadata": {}, "subject": "ann"}
        async with Memory(
            SqliteStore(tmp_path / "r.db"), MemoryStore(), journal="memory:"
        ) as memory:
            await memory.remember("1", "text", [1, 0], {"cups": 1}, subject="ann")
            before = len(await memory.service.history())
            for bad, words in BAD:
                [(name, value)] = bad.items()
                with pytest.raises(InvalidRequest, match=words):
                    await memory.remember(**{**good, **bad})
                if name != "subject" and value is not None:
                    with pytest.raises(InvalidRequest, match=words):
                        await memory.revise(**{"id": "1", "text": "a", "embedding": [1, 0], **bad})
                if name == "embedding" and value is not None:
                    with pytest.raises(InvalidRequest, match=words):
                        await memory.recall(value)
            for asked, words in (
                ({"limit": 0}, "limit .*must be a positive integer, got 0"),
                ({"limit": "5"}, "limit .*must be a positive integer, got '5'"),
                ({"where": "tea"}, "where must be a dict.* got str"),
                (
                    {"where": {"cups": {"$gtt": 1}}},
                    r"unknown operator '\$gtt'; did you mean '\$gt'",
                ),
                ({"where": {"$or": [{"cups": 1}]}}, r"cannot have the operator '\$or'"),
                ({"where": {"$contains": "tea"}}, r"cannot have the operator '\$contains'"),
                ({"where": {"$OR": [{"cups": 1}]}}, r"cannot have the operator '\$OR'"),
                ({"where": {"order": {"cups": {"$gte": 1}}}}, "cannot compare a part of"),
                ({"where": {"cups": [{"$gte": 1}]}}, "cannot compare a part of"),
                ({"where": {"cups": {"$lt": Decimal(10)}}}, "Decimal is stored as text"),
                ({"where": {"cups": {"gte": 1}}}, r"'gte'; did you mean '\$gte'"),
                ({"where": {"cups": {"$gte": 1, "lt": 3}}}, r"'lt'; did you mean '\$lt'"),
                ({"where": {"cups": {"$size": 1}}}, r"unknown operator '\$size'"),
                ({"where": {"cups": {"$gt": None}}}, "requires a number or a string"),
                ({"where": {"cups": {"$in": 1}}}, r"'\$in' in .* requires a list, got int"),
                ({"subject": ""}, "subject must not be empty"),
            ):
                with pytest.raises(InvalidRequest, match=words):
                    await memory.recall(**asked)  # type: ignore[arg-type]
            assert len(await memory.service.history()) == before
            assert await memory.recall() == [Fact("1", "text", {"cups": 1}, "ann")]

    asyncio.run(main())


def test_unsupported_uses_of_a_memory_are_explained(tmp_path: Path) -> None:
    async def main() -> None:
        rows, other = SqliteStore(tmp_path / "r.db"), SqliteStore(tmp_path / "v.db")
        with pytest.raises(InvalidRequest, match="the same store"):
            Memory(rows, files=(both := MemoryStore()), cache=both)
        with pytest.raises(InvalidRequest, match="must be a SqliteStore or a PostgresStore"):
            Memory(MemoryStore())  # type: ignore[arg-type]
        async with Memory(rows, journal="memory:") as memory:
            with pytest.raises(InvalidRequest, match="without vectors="):
                await memory.remember("1", "text", [1])
            with pytest.raises(InvalidRequest, match="without vectors="):
                await memory.recall([1])
            with pytest.raises(InvalidRequest, match="remember"):
                await memory.revise("1", "text")
        async with Memory(SqliteStore(tmp_path / "r.db"), other, journal="memory:") as memory:
            with pytest.raises(InvalidRequest, match="needs an embedding"):
                await memory.remember("1", "text")

    asyncio.run(main())


def test_the_page_prints_what_it_shows(tmp_path: Path) -> None:
    text = PAGE.read_text(encoding="utf-8")
    [(program, shown)] = programs_of(text)
    done = run_program(program, tmp_path)
    assert (done.returncode, done.stderr, done.stdout) == (0, "", shown)


def test_the_example_tells_its_story() -> None:
    done = forked.run(
        [sys.executable, "-W", "error", EXAMPLE], capture_output=True, text=True, timeout=120
    )
    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout == (
        "about tea: I drink tea every morning\n"
        "after the kill: rows ['1', '2', '3', '4'], embeddings ['1', '2', '3']\n"
        "the same after the next start: True\n"
        "vectors 3 is missing: rebuild it\n"
        "repaired: 1\n"
        "erased: {'rows': 3, 'vectors': 3} []\n"
        "in the end: rows ['3'], embeddings ['3']\n"
    )


@pytest.mark.parametrize("parts", [sqlite_parts, postgres_parts])
async def test_only_a_key_on_the_id_alone_counts_as_unique(parts, tmp_path, postgres):
    rows = parts(tmp_path, postgres)["rows"]
    keys = {
        "PRIMARY KEY (id)": True,
        "UNIQUE (id)": True,
        "PRIMARY KEY (id, text)": False,
        "UNIQUE (id, text)": False,
        "UNIQUE (text)": False,
    }
    async with CoordinationService({"rows": rows}, journal="memory:") as service:
        for number, (key, is_unique) in enumerate(keys.items()):
            async with service.transaction() as tx:
                tx.on(rows).execute(f"CREATE TABLE t{number} (id TEXT, text TEXT, {key})")
            found = SimpleNamespace(table=Table(rows, f"t{number}.id"))
            await Rows.find_unique_index(found)
            assert found.has_unique_ids is is_unique, key
