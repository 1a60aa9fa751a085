"""The LangChain vector store over a memory: LangChain's standard tests, and additional cases."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

pytest.importorskip("langchain_tests")
pytest.importorskip("numpy")
from langchain_core.documents import Document
from langchain_core.embeddings import Embeddings
from langchain_core.indexing import InMemoryRecordManager, index
from langchain_core.vectorstores import VectorStore
from langchain_tests.integration_tests.vectorstores import VectorStoreIntegrationTests

from unanimity import InvalidRequest, InvalidUse, sync
from unanimity.contrib.langchain import LangChainStore
from unanimity.contrib.langgraph import LangGraphStore
from unanimity.memory import Memory
from unanimity.stores import SqliteStore


class Model(Embeddings):
    """Embeds queries differently from documents, as some models do."""

    def embed_documents(self, texts: list[str]) -> list[list[float]]:
        return [[text.count("tea"), text.count("sea"), 0.1] for text in texts]

    def embed_query(self, text: str) -> list[float]:
        return [float(text == "drink"), float(text == "swim"), 0.1]


def memory_in(folder: Path, embed: Embeddings) -> sync.Memory:
    rows, vectors = sync.SqliteStore(folder / "r.db"), sync.SqliteStore(folder / "v.db")
    return sync.Memory(rows, vectors, journal="memory:", embed=embed)


class TestByLangChain(VectorStoreIntegrationTests):  # type: ignore[misc, unused-ignore]
    """LangChain's standard tests for vector stores."""

    @pytest.fixture
    def vectorstore(self, tmp_path: Path) -> Iterator[VectorStore]:
        """An empty store."""
        with memory_in(tmp_path, self.get_embeddings()) as memory:
            yield LangChainStore(memory)


def test_documents_are_found_by_the_models_own_search(tmp_path: Path) -> None:
    rows, vectors = sync.SqliteStore(tmp_path / "r.db"), sync.SqliteStore(tmp_path / "v.db")
    store = LangChainStore.from_texts(
        ["Ann drinks tea", "Bob likes the sea"],
        Model(),
        [{"by": "ann"}, {"by": "bob"}],
        ids=["1", "2"],
        rows=rows,
        vectors=vectors,
        journal="memory:",
    )
    [(found, score)] = store.similarity_search_with_relevance_scores("swim", k=1)
    assert found == Document(id="2", page_content="Bob likes the sea", metadata={"by": "bob"})
    assert 0.9 < score <= 1.0001
    retriever = store.as_retriever(search_kwargs={"k": 1, "filter": {"by": {"$ne": "bob"}}})
    assert [document.id for document in retriever.invoke("swim")] == ["1"]
    assert [one.id for one in store.similarity_search_by_vector([1, 0, 0], k=1)] == ["1"]
    # Hybrid search, with separate words for the full-text part.
    assert store.similarity_search("swim", k=1, words="Ann tea")[0].id == "1"
    with pytest.raises(InvalidRequest, match="requires ids"):
        store.delete()
    with pytest.raises(InvalidRequest, match="2 documents but 1 ids"):
        store.add_documents([Document("a"), Document("b")], ids=["1"])


def test_langchain_indexes_into_it(tmp_path: Path) -> None:
    with memory_in(tmp_path, Model()) as memory:
        store, records = LangChainStore(memory), InMemoryRecordManager("facts")
        records.create_schema()
        for text in ("tea", "sea"):
            chunks = [
                Document(text, metadata={"source": "a"}),
                Document("x", metadata={"source": "a"}),
            ]
            options = {"cleanup": "incremental", "source_id_key": "source"}
            done = index(chunks, records, store, key_encoder="sha256", **options)
        assert (done["num_added"], done["num_skipped"], done["num_deleted"]) == (1, 1, 1)
        assert [document.page_content for document in store.similarity_search("swim")] == [
            "sea",
            "x",
        ]


def test_an_async_program_stores_documents_as_one(tmp_path: Path) -> None:
    async def main() -> None:
        rows, vectors = SqliteStore(tmp_path / "r.db"), SqliteStore(tmp_path / "v.db")
        async with Memory(rows, vectors, journal="memory:", embed=Model()) as memory:
            store = LangChainStore(memory)
            await store.aadd_texts(["tea", "sea"], ids=["1", "2"], subject="ann")
            bad = [Document("tea", id="1", metadata={"n": 1}), Document("\0", id="2")]
            with pytest.raises(InvalidRequest, match="NUL"):
                await store.aadd_documents(bad)
            assert [one.metadata for one in await store.aget_by_ids(["1", "3"])] == [{}]
            assert [one.id for one in await store.asimilarity_search("swim", k=1)] == ["2"]
            await store.adelete(["1"])
            assert (await memory.erase("ann")).left == [] and await memory.recall() == []

    asyncio.run(main())


def test_a_store_does_not_skip_the_review_of_a_draft(tmp_path: Path) -> None:
    with memory_in(tmp_path, Model()) as memory:
        documents, items = LangChainStore(memory), LangGraphStore(memory)
        documents.add_texts(["tea"], ids=["1"])
        draft = memory.service.draft("A draft")
        for function in (
            lambda _: documents.add_texts(["sea"]),
            lambda _: documents.delete(["1"]),
            lambda _: items.put(("notes",), "2", {"text": "sea"}),
        ):
            with pytest.raises(InvalidUse, match="without a review"):
                draft.add(function)
        draft.add(lambda _: (documents.get_by_ids(["1"]), items.get(("notes",), "2")))
        assert [it.id for it in memory.recall()] == ["1"]
