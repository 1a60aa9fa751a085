"""A LangChain vector store backed by a `Memory`, whose stores change atomically.

    store = LangChainStore(memory)
    retriever = store.as_retriever()

Each document is stored as a fact with the same id, text and metadata. Invariant: the documents of
one call are stored or deleted atomically.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Coroutine, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any
from uuid import uuid4

from langchain_core.documents import Document
from langchain_core.embeddings import Embeddings
from langchain_core.vectorstores import VectorStore

from .._base.arguments import check_synchronous
from .._exceptions import InvalidRequest
from .._memory.changes.turns import Turn
from .._memory.search.ranking import FUSED_SCORE_MAX
from .._memory.search.searcher import Query
from .._memory.storage.arguments import (
    captured_embedding,
    check_subject,
    checked_limit,
    plain_filter,
)
from .._memory.storage.metadata_filter import ORDERS, check_filters, comparisons_in, has_values
from ._either_memory import EitherMemory

if TYPE_CHECKING:
    from .. import sync
    from ..memory import Memory


Predicate = Callable[[Mapping[str, Any]], bool]
"""Returns whether the metadata matches."""

_OPERATORS = ("$eq", "$ne", *ORDERS, "$in", "$nin", "$between", "$exists", "$like", "$ilike")
_LOGICAL: dict[str, Callable[[Any], bool]] = {
    "$and": all,
    "$or": any,
    "$not": lambda results: not any(results),
}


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

        async def add() -> list[str]:
            editor.check_reviewed("add_documents")
            with Turn(self._core.stores, facts, [subject]) as turn:
                return await editor.atomically(put, turn)

        return add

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

        with Turn(self._core.stores, ids) as turn:
            await self._core.editor.atomically(forget, turn)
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
            check_synchronous(filter, "filter")
            is_match = filter
        else:
            wanted = plain_filter(filter, "filter")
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


def compile_filter(wanted: Any) -> Predicate:
    """Compile a filter to a predicate. Raises if any part of it is unsupported."""
    if not isinstance(wanted, dict):
        raise InvalidRequest(f"A filter must be a dict, got {wanted!r}")
    parts = [
        _logical(name, one) if name.startswith("$") else _field(name, one)
        for name, one in wanted.items()
    ]
    return lambda metadata: all(part(metadata) for part in parts)


def plain_part(wanted: Mapping[str, Any]) -> dict[str, Any]:
    """Return the conditions of a valid filter that `Memory.recall` accepts as `where`."""
    return {
        name: one
        for name, one in wanted.items()
        if not name.startswith("$") and (not _has_operators(one) or comparisons_in(one))
    }


def _logical(name: str, operands: Any) -> Predicate:
    if name not in _LOGICAL:
        raise InvalidRequest(
            f"Unsupported operator {name!r} in the filter; filters are combined with "
            f"{', '.join(_LOGICAL)}"
        )
    if name == "$not" and isinstance(operands, dict):
        operands = [operands]
    if not isinstance(operands, list) or not operands or not all(operands):
        raise InvalidRequest(f"{name} requires a list of non-empty filters, got {operands!r}")
    parts = [compile_filter(one) for one in operands]
    return lambda metadata: _LOGICAL[name](part(metadata) for part in parts)


def _field(name: str, condition: Any) -> Predicate:
    if not _has_operators(condition):
        return lambda metadata: has_values(metadata, {name: condition})
    parts = [_comparison(name, *one) for one in condition.items()]
    return lambda metadata: all(part(metadata) for part in parts)


def _comparison(name: str, operator: str, operand: Any) -> Predicate:
    def require(is_valid: bool, expected: str) -> None:
        if not is_valid:
            raise InvalidRequest(f"{operator} for {name!r} requires {expected}, got {operand!r}")

    if operator not in _OPERATORS:
        raise InvalidRequest(
            f"Unsupported operator {operator!r} in the filter for {name!r}; the operators are "
            f"{', '.join(_OPERATORS)}"
        )
    if operator == "$between":
        is_pair = isinstance(operand, list) and len(operand) == 2
        require(is_pair and all(map(_is_ordered, operand)), "a list of two numbers or strings")
        return _field(name, {"$gte": operand[0], "$lte": operand[1]})
    if operator == "$exists":
        require(isinstance(operand, bool), "True or False")
        return lambda metadata: (name in metadata) is operand
    if operator in ("$like", "$ilike"):
        require(isinstance(operand, str), "a string")
        matches = _like(operand, ignores_case=operator == "$ilike")
        return lambda metadata: isinstance(metadata.get(name), str) and matches(metadata[name])
    if operator in ORDERS:
        require(_is_ordered(operand), "a number or a string")
    if operator in ("$in", "$nin"):
        require(isinstance(operand, list), "a list")
    return lambda metadata: has_values(metadata, {name: {operator: operand}})


def _like(pattern: str, *, ignores_case: bool) -> Callable[[str], bool]:
    """Compile a SQL LIKE pattern, with backslash as the escape character."""
    segments = [""]
    for token in re.findall(r"\\.|.", pattern, re.DOTALL):
        if token == "%":
            segments.append("")
        else:
            segments[-1] += "." if token == "_" else re.escape(token[-1])
    segments[0] = rf"\A{segments[0]}"
    segments[-1] += r"\Z"
    flags = re.DOTALL | (re.IGNORECASE if ignores_case else 0)
    compiled = [re.compile(segment, flags) for segment in segments]

    def matches(text: str) -> bool:
        # Match one segment at a time, because a single regex with many wildcards can backtrack
        # excessively.
        position = 0
        for segment in compiled:
            if (found := segment.search(text, position)) is None:
                return False
            position = found.end()
        return True

    return matches


def _has_operators(condition: Any) -> bool:
    return isinstance(condition, dict) and any(key.startswith("$") for key in condition)


def _is_ordered(value: Any) -> bool:
    return isinstance(value, (int, float, str)) and not isinstance(value, bool)
