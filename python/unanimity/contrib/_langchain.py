"""A LangChain vector store backed by a `Memory`, whose stores change atomically.

    store = LangChainStore(memory)
    retriever = store.as_retriever()

Each document is stored as a fact with the same id, text and metadata. Invariant: the documents of
one call are stored or deleted atomically.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any
from uuid import uuid4

from langchain_core.documents import Document
from langchain_core.embeddings import Embeddings
from langchain_core.vectorstores import VectorStore

from .._exceptions import InvalidRequest
from .._memory.arguments import captured_embedding, check_subject, checked_limit, plain_metadata
from .._memory.matching import check_filters
from .._memory.ranking import FUSED_SCORE_MAX
from .._memory.search import Query
from ._either_memory import EitherMemory
from ._langchain_filters import compile_filter, plain_part

if TYPE_CHECKING:
    from .. import sync
    from ..memory import Memory

__all__ = ["LangChainStore"]


class LangChainStore(VectorStore):  # type: ignore[misc, unused-ignore]
    """A LangChain vector store backed by a `Memory`, either async or from `unanimity.sync`.

    Pass the embedding model to the memory: `Memory(rows, vectors, embed=OpenAIEmbeddings())`.
    Searches accept a `filter`, which is either a dict with PGVector's operators or a predicate on a
    `Document`. They also accept `subject` and `words`, as in `Memory.recall`.

    Examples:
        >>> from langchain_core.embeddings import DeterministicFakeEmbedding
        >>> from unanimity.contrib.langchain import LangChainStore
        >>> from unanimity.sync import Memory, SqliteStore
        >>> memory = Memory(SqliteStore("facts.db"), SqliteStore("vectors.db"), journal="memory:",
        ...                 embed=DeterministicFakeEmbedding(size=8))
        >>> store = LangChainStore(memory)
        >>> store.add_texts(["Ann drinks tea"], [{"about": "drinks"}], ids=["tea"])
        ['tea']
        >>> store.similarity_search("tea", filter={"about": "drinks"})
        [Document(id='tea', metadata={'about': 'drinks'}, page_content='Ann drinks tea')]
    """

    def __init__(self, memory: Memory | sync.Memory) -> None:
        """Use `memory`, which may also contain other facts."""
        self._either = EitherMemory(memory)
        self._memory, self._core = self._either.memory, self._either.core

    @classmethod
    def from_texts(
        cls,
        texts: list[str],
        embedding: Embeddings,
        metadatas: list[dict[str, Any]] | None = None,
        *,
        ids: list[str] | None = None,
        **kwargs: Any,
    ) -> LangChainStore:
        """Create a store from a list of strings. Other keyword arguments are passed to `Memory`."""
        from ..sync import Memory

        store = cls(Memory(**kwargs, embed=embedding))
        store.add_texts(texts, metadatas, ids=ids)
        return store

    def add_documents(self, documents: list[Document], **kwargs: Any) -> list[str]:
        """Store documents atomically, replacing any with the same ids."""
        return self._either.wait("add_documents", self._add(documents, **kwargs))

    async def aadd_documents(self, documents: list[Document], **kwargs: Any) -> list[str]:
        """Store documents atomically, replacing any with the same ids."""
        return await self._either.run("aadd_documents", self._add(documents, **kwargs))

    def _add(
        self,
        documents: Sequence[Document],
        ids: Sequence[str | None] | None = None,
        subject: str | None = None,
        **_: object,
    ) -> Callable[[], Coroutine[Any, Any, list[str]]]:
        """Copy the documents, and return the function that stores them."""
        # Extra arguments are ignored, because LangChain's index() also passes its batch size.
        given = [document.id for document in documents] if ids is None else ids
        if len(given) != len(documents):
            raise InvalidRequest(f"got {len(documents)} documents but {len(given)} ids")
        names = [str(uuid4()) if id is None else id for id in given]
        # If an id is repeated, the last document wins.
        by_id = dict(zip(names, documents, strict=True))

        editor, embeddings = self._core.editor, self._core.stores.embeddings
        facts = {}
        for id, one in by_id.items():
            facts[id] = editor.checked_fact(id, one.page_content, one.metadata, subject)
            editor.checked_embedding(id, None)

        async def put(tx: Any) -> list[str]:
            # Let a model failure propagate, because a document without an embedding could not be
            # found.
            await asyncio.gather(
                *[editor.put(id, facts[id], None, tx, embeddings.of_prefix) for id in sorted(facts)]
            )
            return names

        return partial(editor.atomically, put)

    def delete(self, ids: list[str] | None = None, **kwargs: Any) -> bool:
        """Delete documents atomically. Unknown ids are ignored."""
        return self._either.wait("delete", partial(self._delete, ids, kwargs))

    async def adelete(self, ids: list[str] | None = None, **kwargs: Any) -> bool:
        """Delete documents atomically. Unknown ids are ignored."""
        ids = None if ids is None else list(ids)
        return await self._either.run("adelete", partial(self._delete, ids, kwargs))

    async def _delete(self, ids: Sequence[str] | None, options: dict[str, Any]) -> bool:
        if unknown := [name for name, value in options.items() if value is not None]:
            raise InvalidRequest(f"delete() takes only ids, got {', '.join(unknown)}")
        if ids is None:
            raise InvalidRequest(
                "delete() requires ids, because the memory may also contain other facts"
            )

        async def forget(tx: Any) -> None:
            await asyncio.gather(*[self._memory.forget(id, tx=tx) for id in sorted(set(ids))])

        await self._core.editor.atomically(forget)
        return True

    def get_by_ids(self, ids: Sequence[str], /) -> list[Document]:
        """Return the documents with these ids. Unknown ids are skipped."""
        return self._either.wait("get_by_ids", partial(self._get, ids))

    async def aget_by_ids(self, ids: Sequence[str], /) -> list[Document]:
        """Return the documents with these ids. Unknown ids are skipped."""
        return await self._either.run("aget_by_ids", partial(self._get, list(ids)))

    async def _get(self, ids: Sequence[str]) -> list[Document]:
        found = await asyncio.gather(*map(self._memory.get, dict.fromkeys(ids)))
        return [_document(fact.id, vars(fact)) for fact in found if fact is not None]

    # ---- searching ------------------------------------------------------------------------------

    def similarity_search(self, query: str, k: int = 4, **kwargs: Any) -> list[Document]:
        """Return the `k` documents that are most similar to the query."""
        return _documents(self.similarity_search_with_score(query, k, **kwargs))

    async def asimilarity_search(self, query: str, k: int = 4, **kwargs: Any) -> list[Document]:
        """Return the `k` documents that are most similar to the query."""
        return _documents(await self.asimilarity_search_with_score(query, k, **kwargs))

    def similarity_search_with_score(
        self, query: str, k: int = 4, **kwargs: Any
    ) -> list[tuple[Document, float]]:
        """Return the most similar documents with their scores. Higher means more similar."""
        return self._either.wait("similarity_search", self._search(query, k, **kwargs))

    async def asimilarity_search_with_score(
        self, query: str, k: int = 4, **kwargs: Any
    ) -> list[tuple[Document, float]]:
        """Return the most similar documents with their scores. Higher means more similar."""
        return await self._either.run("asimilarity_search", self._search(query, k, **kwargs))

    def similarity_search_by_vector(
        self, embedding: list[float], k: int = 4, **kwargs: Any
    ) -> list[Document]:
        """Return the `k` documents that are most similar to an embedding."""
        found = self._either.wait("similarity_search", self._search(embedding, k, **kwargs))
        return _documents(found)

    async def asimilarity_search_by_vector(
        self, embedding: list[float], k: int = 4, **kwargs: Any
    ) -> list[Document]:
        """Return the `k` documents that are most similar to an embedding."""
        found = await self._either.run("asimilarity_search", self._search(embedding, k, **kwargs))
        return _documents(found)

    def _search(
        self,
        query: str | list[float],
        k: int,
        filter: dict[str, Any] | Callable[[Document], bool] | None = None,
        subject: str | None = None,
        words: str | bool = False,
    ) -> Callable[[], Coroutine[Any, Any, list[tuple[Document, float]]]]:
        where: dict[str, Any] = {}
        is_match: Callable[[Document], bool] | None = None
        if callable(filter):
            is_match = filter
        else:
            wanted = plain_metadata(filter, "filter")
            has_metadata, where = compile_filter(wanted), plain_part(wanted)
            if len(where) < len(wanted):
                is_match = lambda document: has_metadata(document.metadata)  # noqa: E731

        check_subject(subject)
        check_filters(where)
        wanted_query = Query(
            captured_embedding(query),
            checked_limit(k),
            where,
            subject,
            words,
            accepts=None if is_match is None else lambda id, fact: is_match(_document(id, fact)),
            filters_text=callable(filter),
        )

        async def search() -> list[tuple[Document, float]]:
            found = await self._core.search.find(wanted_query)
            return [(_document(it.id, it.fact), it.relevance) for it in found]

        return search

    def similarity_search_with_relevance_scores(
        self, query: str, k: int = 4, **kwargs: Any
    ) -> list[tuple[Document, float]]:
        """Return the most similar documents whose score is at least `score_threshold`."""
        _check_threshold(kwargs)
        found: list[tuple[Document, float]]
        found = super().similarity_search_with_relevance_scores(query, k, **kwargs)
        return found

    async def asimilarity_search_with_relevance_scores(
        self, query: str, k: int = 4, **kwargs: Any
    ) -> list[tuple[Document, float]]:
        """Return the most similar documents whose score is at least `score_threshold`."""
        _check_threshold(kwargs)
        found: list[tuple[Document, float]]
        found = await super().asimilarity_search_with_relevance_scores(query, k, **kwargs)
        return found

    def _select_relevance_score_fn(self) -> Callable[[float], float]:
        # The score is already the cosine similarity.
        return float


def _check_threshold(options: dict[str, Any]) -> None:
    threshold = options.get("score_threshold")
    if options.get("words") and threshold is not None and threshold > FUSED_SCORE_MAX:
        raise InvalidRequest(
            f"score_threshold={threshold} can never be met when words is set, because a hybrid "
            f"search scores by rank, with a maximum of {FUSED_SCORE_MAX:.3f}. Remove one of the "
            "two options"
        )


def _documents(found: list[tuple[Document, float]]) -> list[Document]:
    return [document for document, _ in found]


def _document(id: str, fact: Mapping[str, Any]) -> Document:
    return Document(id=id, page_content=fact["text"] or "", metadata=fact["metadata"])
