"""What a memory's readers see of a change in progress, and of arguments that change later."""

from __future__ import annotations

import asyncio
import threading
from array import array

import numpy
import pytest

import waiting
from oracles.memory_parts import Match, word_counts
from unanimity import CoordinationService, LockTimeout, SqliteStore, sync
from unanimity.contrib.openai_agents import MemorySession
from unanimity.memory import Memory
from unanimity.staged import StagedStore


class Stalling(StagedStore):
    """A vector store that can stop between the deletions and the writes of a commit."""

    def __init__(self, staging):
        super().__init__(staging)
        self.points, self.is_stalled, self.may_write = {}, False, threading.Event()
        self.may_write.set()

    def read(self, key):
        return self.points.get(key)

    def write(self, key, value):
        self.is_stalled = not self.may_write.is_set()
        self.may_write.wait()
        self.points[key] = value

    def delete(self, key):
        self.points.pop(key, None)

    def read_keys(self, prefix):
        yield from list(self.points)

    async def nearest(self, vector, limit=10, where=None):
        scores = {key: numpy.dot(vector, it["vector"]) for key, it in list(self.points.items())}
        return [Match(key, scores[key]) for key in sorted(scores, key=scores.get)[::-1][:limit]]


@pytest.mark.integration
async def test_a_search_waits_for_a_replacement_of_its_subjects_facts(tmp_path, monkeypatch):
    from llama_index.core.vector_stores import VectorStoreQuery

    from unanimity.contrib.langchain import LangChainStore
    from unanimity.contrib.langgraph import LangGraphStore
    from unanimity.contrib.llama_index import LlamaIndexStore

    rows, vectors = SqliteStore(tmp_path / "rows.db"), Stalling(tmp_path / "staging.db")
    service = CoordinationService({"rows": rows, "vectors": vectors}, journal="memory:")
    async with service, Memory(rows, vectors, service=service, embed=word_counts) as memory:
        await memory.put_document("ann.md", ["old tea", "old tea tea"], subject="ann")
        await memory.put_document("bob.md", ["sea"], subject="bob")
        items = LangGraphStore(memory)
        vectors.may_write.clear()
        replacing = asyncio.ensure_future(memory.put_document("ann.md", ["tea"], subject="ann"))
        try:
            await waiting.until(lambda: vectors.is_stalled)
            monkeypatch.setattr(service, "_default_timeout", 0.05)
            assert [it.text for it in await memory.recall("tea", subject="bob")] == ["sea"]
            for search in (
                lambda: memory.recall("tea"),
                lambda: memory.recall("tea", subject="ann"),
                lambda: memory.recall("tea", where={"source": "ann.md"}),
                lambda: items.asearch((), query="tea"),
                lambda: LangChainStore(memory).asimilarity_search("tea"),
                lambda: LlamaIndexStore(memory).aquery(VectorStoreQuery([1, 0, 0])),
            ):
                with pytest.raises(LockTimeout, match="consistent read"):
                    await search()
        finally:
            monkeypatch.undo()
            vectors.may_write.set()
        await replacing
        assert [it.text for it in await memory.recall("tea", limit=1)] == ["tea"]


async def test_a_fact_that_is_being_stored_is_not_reported_as_lacking_an_embedding(
    tmp_path, caplog
):
    rows, vectors = SqliteStore(tmp_path / "rows.db"), Stalling(tmp_path / "staging.db")
    async with Memory(rows, vectors, journal="memory:", embed=word_counts) as memory:
        await memory.put("1", "tea")
        vectors.may_write.clear()
        storing = asyncio.ensure_future(memory.put("2", "tea"))
        try:
            while len(await rows.fetch("SELECT id FROM memory")) < 2:
                await asyncio.sleep(0)
            assert [it.id for it in await memory.recall("tea")] == ["1"]
        finally:
            vectors.may_write.set()
        await storing
    assert "have no embedding" not in caplog.text


async def test_a_slow_search_finishes_although_replacements_never_stop(tmp_path):
    class Slow(Stalling):
        async def nearest(self, vector, limit=10, where=None):
            # Only a writer that is held back lets this search end undisturbed.
            progress.clear()
            await asyncio.wait([asyncio.ensure_future(progress.wait())], timeout=0.3)
            return await super().nearest(vector, limit, where)

    async def replace():
        version = 0
        while not search.done():
            version += 1
            await memory.put_document("d", [f"sea {version}"])
            progress.set()

    progress, vectors = asyncio.Event(), Slow(tmp_path / "staging.db")
    rows = SqliteStore(tmp_path / "rows.db")
    async with Memory(rows, vectors, journal="memory:", embed=word_counts) as memory:
        await memory.put("tea", "tea")
        search = asyncio.ensure_future(memory.recall("tea", limit=1))
        await replace()
        assert [it.id for it in await search] == ["tea"]


def memory_in(folder, kind=Memory, **options):
    stores = SqliteStore(folder / "rows.db"), SqliteStore(folder / "vectors.db")
    return kind(*stores, journal="memory:", **options)


async def changed_after_its_start(call, change):
    task = asyncio.ensure_future(call)
    await asyncio.sleep(0)
    change()
    return await task


@pytest.mark.parametrize("vector", [list, numpy.array, lambda it: array("f", it)])
async def test_a_memory_copies_its_arguments_before_it_first_waits(tmp_path, vector):
    async def call(method, *arguments, **keywords):
        embedding, metadata = vector([1.0, 0.0]), {"tags": ["given"]}
        given = {
            "embedding": embedding,
            "where" if method == memory.recall else "metadata": metadata,
        }

        def change():
            embedding[0], metadata["tags"][0] = -1.0, "changed"

        return await changed_after_its_start(method(*arguments, **given, **keywords), change)

    async with memory_in(tmp_path) as memory:
        await call(memory.remember, "1", "tea")
        await call(memory.put, "2", "tea")
        await memory.remember("3", "tea", [0, 1])
        await call(memory.revise, "3")
        found = await call(memory.recall)
        assert [(it.id, it.similarity) for it in found] == [("1", 1), ("2", 1), ("3", 1)]


async def test_an_embedding_function_may_reuse_its_output(tmp_path):
    output = numpy.zeros((64, 2))

    def embed(texts):
        output[: len(texts)] = [[1, int(text)] for text in texts]
        return output[: len(texts)]

    async with memory_in(tmp_path, embed=embed) as memory:
        await memory.put_document("d", list(map(str, range(70))))
        assert [it.text for it in await memory.recall([1, 0], limit=2)] == ["0", "1"]


@pytest.mark.integration
async def test_adapters_copy_their_arguments_before_they_first_wait(tmp_path):
    from langchain_core.documents import Document
    from langgraph.store.base import PutOp
    from llama_index.core.schema import TextNode

    from unanimity.contrib.langchain import LangChainStore
    from unanimity.contrib.langgraph import LangGraphStore
    from unanimity.contrib.llama_index import LlamaIndexStore

    memory = memory_in(tmp_path, sync.Memory, embed=word_counts)
    tags = ["given"]
    calls = [
        lambda: LangChainStore(memory).aadd_documents([Document("tea", metadata={"tags": tags})]),
        lambda: LangGraphStore(memory).abatch([PutOp(("a",), "b", {"tags": tags})]),
        lambda: MemorySession("chat", memory).add_items([{"tags": tags}]),
        lambda: LlamaIndexStore(memory).async_add(
            [TextNode(text="tea", metadata={"tags": tags}, embedding=[1, 0, 0])]
        ),
    ]
    try:
        for call in calls:
            tags[:] = ["given"]
            await changed_after_its_start(call(), lambda: tags.append("changed"))
        stored = [repr(it.metadata) for it in await asyncio.to_thread(memory.recall)]
    finally:
        await asyncio.to_thread(memory.close)
    assert len(stored) == len(calls) and all("given" in it and "changed" not in it for it in stored)
