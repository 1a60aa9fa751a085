"""The LangGraph store over a memory, compared with LangGraph's in-memory store."""

from __future__ import annotations

import asyncio
import json
import random
from collections.abc import Iterator
from datetime import datetime, timedelta, timezone
from pathlib import Path
from typing import Any, TypedDict

import pytest

import suite

pytest.importorskip("langgraph")
pytest.importorskip("numpy")
from langgraph.graph import START, StateGraph
from langgraph.store.base import (
    BaseStore,
    GetOp,
    InvalidNamespaceError,
    ListNamespacesOp,
    MatchCondition,
    PutOp,
    SearchOp,
)
from langgraph.store.memory import InMemoryStore

from unanimity import InvalidRequest, TransactionAborted, sync
from unanimity.contrib._langgraph_parts import store as _langgraph
from unanimity.contrib.langgraph import LangGraphStore
from unanimity.memory import Memory
from unanimity.stores import FileStore, SqliteStore

WORDS = ("tea", "milk", "sea", "boat")


def embed(texts: list[str]) -> list[list[float]]:
    return [[text.count(word) + 0.01 for word in WORDS] for text in texts]


def memory_in(folder: Path) -> Memory:
    rows, vectors = SqliteStore(folder / "r.db"), SqliteStore(folder / "v.db")
    return Memory(rows, vectors, journal=folder / "journal.db", embed=embed)


@pytest.fixture
def store(tmp_path: Path) -> Iterator[LangGraphStore]:
    """A store for programs without asyncio."""
    rows, vectors = sync.SqliteStore(tmp_path / "r.db"), sync.SqliteStore(tmp_path / "v.db")
    with sync.Memory(rows, vectors, journal="memory:", embed=embed) as memory:
        yield LangGraphStore(memory)


NAMESPACES = [("a",), ("a", "b"), ("a", "b", "c"), ("ab",), ("b", "a"), ("b", "a", "c")]
FILTERS: list[Any] = [
    None,
    {},
    {"n": 2},
    {"n": {"$gt": 1}},
    {"n": {"$gte": 1, "$lt": 3}},
    {"n": {"$ne": 2}},
    {"kind": {"$eq": "tea"}, "n": {"$lte": 2}},
    {"inner": {"x": 1}},
    {"tags": ["a", "b"]},
]


def test_it_answers_as_the_store_of_langgraph(store: LangGraphStore) -> None:
    seed = suite.seed()
    chance = random.Random(seed)
    other = InMemoryStore(index={"dims": len(WORDS), "embed": embed})

    def value() -> dict[str, Any]:
        found: dict[str, Any] = {"kind": chance.choice(WORDS), "n": chance.randrange(4)}
        return found | {"inner": {"x": chance.randrange(2), "y": 1}, "tags": ["a", "b"]}

    def both(method: str, *arguments: Any, **options: Any) -> tuple[Any, Any]:
        return tuple(getattr(one, method)(*arguments, **options) for one in (store, other))

    for _ in range(4):
        ops = []
        for _ in range(30):
            namespace, key = chance.choice(NAMESPACES), chance.choice(["1", "x.y", "..", "/"])
            is_gone = chance.random() < 0.2
            # Use one index setting per key, because the reference keeps embeddings of dropped
            # fields.
            index: Any = {"1": ["kind"], "/": False}.get(key)
            ops.append(PutOp(namespace, key, None if is_gone else value(), index))
        store.batch(ops)
        for op in ops:
            # The reference cannot embed the same text twice in one batch.
            other.batch([op])
    for namespace in [(), *NAMESPACES]:
        for wanted in FILTERS:
            ours, theirs = both("search", namespace, filter=wanted, limit=100)
            assert contents(ours) == contents(theirs), wanted
            ours, theirs = both("search", namespace, filter=wanted, query="tea milk", limit=100)
            assert contents(ours) == contents(theirs), wanted
            assert scores(ours) == pytest.approx(scores(theirs))
        _, theirs = both("search", namespace, query="tea milk", limit=100)
        pages = [
            one
            for offset in range(0, 30, 8)
            for one in store.search(namespace, query="tea milk", limit=8, offset=offset)
        ]
        assert scores(pages) == pytest.approx(scores(theirs))
        for key in ("1", "x.y", "..", "/"):
            ours, theirs = both("get", namespace, key)
            assert contents([ours] if ours else []) == contents([theirs] if theirs else [])
    # The reference also lists namespaces that have become empty.
    filled = InMemoryStore()
    for item in store.search((), limit=1000):
        filled.put(item.namespace, item.key, item.value)
    listings: list[dict[str, Any]] = [
        {},
        {"prefix": ("a",)},
        {"prefix": ("*", "b")},
        {"suffix": ("c",)},
        {"suffix": ("a", "*"), "max_depth": 2},
        {"max_depth": 1},
        {"limit": 2, "offset": 1},
    ]
    for options in listings:
        assert store.list_namespaces(**options) == filled.list_namespaces(**options), options


def scores(items: list[Any]) -> list[float]:
    return [-1 if one.score is None else one.score for one in items]


def contents(items: list[Any]) -> list[Any]:
    return sorted((one.namespace, one.key, json.dumps(one.value, sort_keys=True)) for one in items)


def test_a_batch_changes_as_one_and_the_times_are_kept(tmp_path: Path) -> None:
    async def main() -> None:
        async with memory_in(tmp_path) as memory:
            store = LangGraphStore(memory, subject=lambda namespace: namespace[-1])
            await store.abatch([PutOp(("users", "ann"), str(n), {"n": n}) for n in range(5)])
            # The other three have created the tables of rows, vectors and owners.
            assert len(await memory.service.history(limit=100)) == 4
            first = await store.aget(("users", "ann"), "1")
            assert first is not None and first.created_at == first.updated_at
            with pytest.raises((InvalidRequest, TransactionAborted)):
                await store.abatch(
                    [
                        PutOp(("users", "ann"), "1", {"n": 7}),
                        PutOp(("users", "ann"), "2", None),
                        PutOp(("users", "ann"), "3", {"n": float("nan")}),
                    ]
                )
            answers = await store.abatch(
                [
                    PutOp(("users", "ann"), "1", {"n": 8}),
                    PutOp(("users", "ann"), "1", {"n": 9}),
                    GetOp(("users", "ann"), "1"),
                    SearchOp(("users",), {"n": {"$gte": 2}}, limit=2, offset=1),
                    ListNamespacesOp((MatchCondition("prefix", ("users",)),)),
                ]
            )
            assert answers[:2] == [None, None] and answers[2] == first
            assert [item.value["n"] for item in answers[3]] == [3, 4]
            assert answers[4] == [("users", "ann")]
            second = await store.aget(("users", "ann"), "1")
            assert second is not None and second.value == {"n": 9}
            assert second.created_at == first.created_at < second.updated_at
            # Facts that were stored directly are not items.
            await memory.remember("tea", "Ann drinks tea", subject="ann")
            assert len(await store.asearch((), query="tea")) == 5
            assert (await memory.compare()).is_same
            await memory.erase("ann")
            assert await store.asearch(()) == []
            with pytest.raises(InvalidNamespaceError):
                await store.aput(("a.b",), "1", {})

    asyncio.run(main())


@pytest.mark.parametrize("label", ["ann.lee", ""])
def test_a_batch_rejects_labels_that_could_name_another_namespace(
    store: LangGraphStore, label: str
) -> None:
    namespace, valid = ("users", label), PutOp(("users",), "k", {"n": 1})
    for op in (
        GetOp(namespace, "k"),
        SearchOp(namespace),
        PutOp(namespace, "k", {"n": 2}),
        PutOp(namespace, "k", None),
    ):
        with pytest.raises(InvalidNamespaceError, match="periods"):
            store.batch([valid, op])
        with pytest.raises(InvalidNamespaceError, match="periods"):
            asyncio.run(store.abatch([valid, op]))
    assert store.search(()) == []


def test_a_stored_item_with_a_period_in_a_label_stays_in_its_namespace(tmp_path: Path) -> None:
    with sync.Memory(sync.SqliteStore(tmp_path / "r.db"), journal="memory:") as memory:
        store, other = LangGraphStore(memory), ("users", "ann", "lee")
        # Earlier releases accepted such a label in a batch.
        own = _langgraph._description(
            PutOp(("users", "ann.lee"), "k", {}), datetime.now(timezone.utc), None
        )
        memory.remember("users.ann.lee..k", "{}", metadata={"langgraph_item": own})
        assert store.get(other, "k") is None and store.search(("users", "ann")) == []
        with pytest.raises(InvalidRequest, match="forget"):
            store.put(other, "k", {"n": 1})
        with pytest.raises(InvalidRequest, match="forget"):
            store.delete(other, "k")
        assert [item.namespace for item in store.search(("users",))] == [("users", "ann.lee")]


def test_items_expire_unless_they_are_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    now = datetime(2030, 1, 1, tzinfo=timezone.utc)

    class Clock(datetime):
        @classmethod
        def now(cls, tz: Any = None) -> datetime:
            return now

    monkeypatch.setattr(_langgraph, "datetime", Clock)

    async def main() -> None:
        nonlocal now
        async with memory_in(tmp_path) as memory:
            store = LangGraphStore(memory, ttl={"default_ttl": 10})
            for key in ("read", "searched", "left"):
                await store.aput(("a",), key, {"about": key})
            await store.aput(("a",), "stays", {}, ttl=None)
            now += timedelta(minutes=9)
            assert await store.aget(("a",), "read")
            assert len(await store.asearch(("a",), filter={"about": "searched"})) == 1
            assert await store.aget(("a",), "left", refresh_ttl=False)
            now += timedelta(minutes=9)
            assert await store.aget(("a",), "left") is None
            found = {item.key for item in await store.asearch((), refresh_ttl=False)}
            assert found == {"read", "searched", "stays"}
            assert len(await memory.recall()) == 4 and await store.asweep() == 1
            assert len(await memory.recall()) == 3
            now += timedelta(minutes=9)
            assert await store.alist_namespaces() == [("a",)] and await store.asweep() == 2
            assert [item.key for item in await store.asearch(())] == ["stays"]

    asyncio.run(main())


class State(TypedDict):
    question: str
    answer: str


def test_an_agent_remembers_in_another_conversation(tmp_path: Path, store: LangGraphStore) -> None:
    def answer(state: State, *, store: BaseStore) -> dict[str, str]:
        found = store.search(("facts",), query=state["question"], limit=1)
        store.put(("facts",), state["question"], {"text": state["question"]})
        return {"answer": found[0].value["text"] if found else "nothing"}

    async def answer_async(state: State, *, store: BaseStore) -> dict[str, str]:
        found = await store.asearch(("facts",), query=state["question"], limit=1)
        await store.aput(("facts",), state["question"], {"text": state["question"]})
        return {"answer": found[0].value["text"] if found else "nothing"}

    def graph(node: Any, store: BaseStore) -> Any:
        builder = StateGraph(State)
        builder.add_node("answer", node)
        builder.add_edge(START, "answer")
        return builder.compile(store=store)

    asked = graph(answer, store)
    assert asked.invoke({"question": "I like tea"})["answer"] == "nothing"
    assert asked.invoke({"question": "tea?"})["answer"] == "I like tea"

    async def main() -> None:
        # A store without asyncio serves an async graph, too.
        asked = graph(answer_async, store)
        assert (await asked.ainvoke({"question": "tea!"}))["answer"] in ("I like tea", "tea?")
        async with memory_in(tmp_path / "other") as memory:
            asked = graph(answer_async, LangGraphStore(memory))
            await asked.ainvoke({"question": "The sea"})
            assert (await asked.ainvoke({"question": "sea?"}))["answer"] == "The sea"
            # In an async program, plain nodes run in threads.
            asked = graph(answer, LangGraphStore(memory))
            assert (await asked.ainvoke({"question": "sea!"}))["answer"] in ("The sea", "sea?")

    (tmp_path / "other").mkdir()
    asyncio.run(main())


def test_a_memory_is_needed(tmp_path: Path) -> None:
    with pytest.raises(InvalidRequest, match=r"memory must be a Memory .* got FileStore"):
        LangGraphStore(FileStore(tmp_path))  # type: ignore[arg-type]
