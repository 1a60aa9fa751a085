"""A LlamaIndex vector store backed by a `Memory`, whose stores change atomically.

    context = StorageContext.from_defaults(vector_store=LlamaIndexStore(memory))
    index = VectorStoreIndex.from_documents(documents, storage_context=context)

Each node is stored as a fact with the same id, text and metadata. Invariant: the nodes of one call
are stored or deleted atomically.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from llama_index.core.bridge.pydantic import PrivateAttr
from llama_index.core.schema import BaseNode, MetadataMode
from llama_index.core.vector_stores.types import (
    BasePydanticVectorStore,
    FilterCondition,
    MetadataFilters,
    VectorStoreQuery,
    VectorStoreQueryMode,
    VectorStoreQueryResult,
)
from llama_index.core.vector_stores.utils import (
    build_metadata_filter_fn,
    metadata_dict_to_node,
    node_to_metadata_dict,
)

from .._exceptions import InvalidRequest
from .._memory.search import MERGED_MIN
from .._memory.words import merged
from ._either_memory import EitherMemory

if TYPE_CHECKING:
    from .. import sync
    from ..memory import Memory

__all__ = ["LlamaIndexStore"]

_Facts = dict[str, dict[str, Any]]
# The keys that LlamaIndex adds to a node's metadata: its document id and its node type.
_DOCUMENT, _KIND = "ref_doc_id", "_node_type"
_SEMANTIC_MODES = (VectorStoreQueryMode.DEFAULT, VectorStoreQueryMode.HYBRID)
_KEYWORD_MODES = (VectorStoreQueryMode.TEXT_SEARCH, VectorStoreQueryMode.HYBRID)


class LlamaIndexStore(BasePydanticVectorStore):  # type: ignore[misc, unused-ignore]
    """A LlamaIndex vector store backed by a `Memory`, either async or from `unanimity.sync`.

    LlamaIndex computes the embeddings, so the memory needs `vectors` but not `embed`.

    Examples:
        >>> from llama_index.core.schema import TextNode
        >>> from llama_index.core.vector_stores import VectorStoreQuery
        >>> from unanimity.contrib.llama_index import LlamaIndexStore
        >>> from unanimity.sync import Memory, SqliteStore
        >>> memory = Memory(SqliteStore("facts.db"), SqliteStore("vectors.db"), journal="memory:")
        >>> store = LlamaIndexStore(memory)
        >>> store.add([TextNode(id_="tea", text="Ann drinks tea", embedding=[1, 0])])
        ['tea']
        >>> store.query(VectorStoreQuery([1, 0])).ids
        ['tea']
    """

    stores_text: bool = True
    _either: EitherMemory = PrivateAttr()

    def __init__(self, memory: Memory | sync.Memory) -> None:
        """Use `memory`, which may also contain other facts."""
        super().__init__(stores_text=True)
        self._either = EitherMemory(memory)

    @classmethod
    def class_name(cls) -> str:
        """Return the class name that LlamaIndex uses for serialization."""
        return "LlamaIndexStore"

    @property
    def client(self) -> Memory:
        """The underlying memory."""
        return self._either.memory

    # ---- writing --------------------------------------------------------------------------------

    def add(self, nodes: Sequence[BaseNode], **kwargs: Any) -> list[str]:
        """Store nodes atomically, replacing any with the same ids."""
        return self._either.wait("add", partial(self._add, nodes))

    async def async_add(self, nodes: Sequence[BaseNode], **kwargs: Any) -> list[str]:
        """Store nodes atomically, replacing any with the same ids."""
        return await self._either.run("async_add", partial(self._add, nodes))

    async def _add(self, nodes: Sequence[BaseNode]) -> list[str]:
        by_id = {node.node_id: node for node in nodes}

        async def put(tx: Any) -> None:
            await asyncio.gather(*[self._put(by_id[id], tx) for id in sorted(by_id)])

        await self.client._atomically(put)
        return [node.node_id for node in nodes]

    async def _put(self, node: BaseNode, tx: Any) -> None:
        text = node.get_content(metadata_mode=MetadataMode.NONE)
        metadata = node_to_metadata_dict(node, remove_text=True)
        await self.client.put(node.node_id, text, node.get_embedding(), metadata, tx=tx)

    def delete(self, ref_doc_id: str, **delete_kwargs: Any) -> None:
        """Atomically delete all nodes of a document."""
        _check_no_options("delete", delete_kwargs)
        self._either.wait("delete", partial(self._delete, documents=[ref_doc_id]))

    async def adelete(self, ref_doc_id: str, **delete_kwargs: Any) -> None:
        """Atomically delete all nodes of a document."""
        _check_no_options("adelete", delete_kwargs)
        await self._either.run("adelete", partial(self._delete, documents=[ref_doc_id]))

    def delete_nodes(
        self,
        node_ids: list[str] | None = None,
        filters: MetadataFilters | None = None,
        **delete_kwargs: Any,
    ) -> None:
        """Atomically delete the nodes that match all the given criteria."""
        _check_no_options("delete_nodes", delete_kwargs)
        _check_selects(node_ids, filters)
        self._either.wait("delete_nodes", partial(self._delete, node_ids, filters))

    async def adelete_nodes(
        self,
        node_ids: list[str] | None = None,
        filters: MetadataFilters | None = None,
        **delete_kwargs: Any,
    ) -> None:
        """Atomically delete the nodes that match all the given criteria."""
        _check_no_options("adelete_nodes", delete_kwargs)
        _check_selects(node_ids, filters)
        await self._either.run("adelete_nodes", partial(self._delete, node_ids, filters))

    def clear(self) -> None:
        """Atomically delete all nodes. The memory's other facts are kept."""
        self._either.wait("clear", self._delete)

    async def aclear(self) -> None:
        """Atomically delete all nodes. The memory's other facts are kept."""
        await self._either.run("aclear", self._delete)

    async def _delete(
        self,
        ids: Collection[str] | None = None,
        filters: MetadataFilters | None = None,
        documents: Collection[str] | None = None,
    ) -> None:
        found = await self._matching(ids, filters, documents)

        async def forget(tx: Any) -> None:
            await asyncio.gather(*[self.client.forget(id, tx=tx) for id in sorted(found)])

        await self.client._atomically(forget)

    # ---- reading --------------------------------------------------------------------------------

    def get_nodes(
        self, node_ids: list[str] | None = None, filters: MetadataFilters | None = None
    ) -> list[BaseNode]:
        """Return the nodes that match all the given criteria."""
        return self._either.wait("get_nodes", partial(self._get, node_ids, filters))

    async def aget_nodes(
        self, node_ids: list[str] | None = None, filters: MetadataFilters | None = None
    ) -> list[BaseNode]:
        """Return the nodes that match all the given criteria."""
        return await self._either.run("aget_nodes", partial(self._get, node_ids, filters))

    async def _get(
        self, ids: Collection[str] | None, filters: MetadataFilters | None
    ) -> list[BaseNode]:
        await self.client.start()

        async def read() -> _Facts:
            found: _Facts = await self.client._with_texts(await self._matching(ids, filters))
            return found

        return [_node(fact) for fact in (await self.client._whole.read(read, list)).values()]

    def query(self, query: VectorStoreQuery, **kwargs: Any) -> VectorStoreQueryResult:
        """Return the nodes that best match the query."""
        _check_no_options("query", kwargs)
        return self._either.wait("query", partial(self._query, query))

    async def aquery(self, query: VectorStoreQuery, **kwargs: Any) -> VectorStoreQueryResult:
        """Return the nodes that best match the query."""
        _check_no_options("aquery", kwargs)
        return await self._either.run("aquery", partial(self._query, query))

    async def _query(self, query: VectorStoreQuery) -> VectorStoreQueryResult:
        memory = self.client
        by_meaning, by_words = query.mode in _SEMANTIC_MODES, query.mode in _KEYWORD_MODES
        is_complete = (query.query_embedding is not None or not by_meaning) and (
            query.query_str is not None or not by_words
        )
        if not (by_meaning or by_words) or not is_complete:
            raise InvalidRequest(
                f"the query's mode {query.mode.value!r} is unsupported, or its required input is "
                "missing; use 'default' with a query_embedding, 'text_search' with a query_str, "
                "or 'hybrid' with both"
            )
        if by_meaning and by_words and query.alpha is not None and not 0 <= query.alpha <= 1:
            raise InvalidRequest(f"alpha must be between 0 and 1, got {query.alpha}")
        if by_meaning:
            memory._check_embedding(query.query_embedding)
        await memory.start()
        embedding = query.query_embedding if by_meaning else None
        words = memory._search.checked_words(query.query_str, embedding) if by_words else None
        if words is not None:
            await memory._search.index_words()
        found = await memory._whole.read(partial(self._nearest, query, embedding, words), list)
        return VectorStoreQueryResult(
            nodes=[_node(fact) for fact, _ in found.values()],
            similarities=[score for _, score in found.values()],
            ids=list(found),
        )

    async def _nearest(
        self, query: VectorStoreQuery, embedding: Any, words: str | None
    ) -> dict[str, tuple[dict[str, Any], float]]:
        """Read the facts that match a query, with their scores."""
        memory = self.client
        # An index passes an empty list when the store holds its nodes, so treat that as no filter.
        ids, documents = query.node_ids or None, query.doc_ids or None
        limit = query.similarity_top_k
        if query.mode == VectorStoreQueryMode.HYBRID:
            limit = query.hybrid_top_k or limit
        await memory._check_length(embedding)
        quickly = None
        if ids is None and words is None:
            is_match = _filter(query.filters, documents)
            quickly = await memory._search.among_nearest(embedding, limit, is_match)
        if quickly is not None:
            scores, matching = quickly
        else:
            matching = await self._matching(ids, query.filters, documents)
            if embedding is None or words is None:
                scores = await memory._search.rank(embedding, words, limit, matching)
            else:
                scores = await self._hybrid(query, words, limit, matching)
        found = await memory._with_texts({id: matching[id] for id in scores})
        return {id: (fact, scores[id]) for id, fact in found.items()}

    async def _hybrid(
        self, query: VectorStoreQuery, words: str, limit: int, among: Collection[str]
    ) -> dict[str, float]:
        """Merge the two rankings. `alpha` is the weight of the embedding ranking."""
        search, count = self.client._search, max(limit, MERGED_MIN)
        alpha = 0.5 if query.alpha is None else query.alpha
        by_words = await search.rank(None, words, query.sparse_top_k or count, among)
        by_meaning = await search.rank(query.query_embedding, None, count, among)
        scores = merged([by_words, by_meaning], [2 * (1 - alpha), 2 * alpha])
        return dict([(id, score) for id, score in scores.items() if score][:limit])

    async def _matching(
        self,
        ids: Collection[str] | None = None,
        filters: MetadataFilters | None = None,
        documents: Collection[str] | None = None,
    ) -> _Facts:
        """Read the nodes that match all the given criteria, keyed by id."""
        await self.client.start()
        where = {_KIND: {"$ne": None}}
        if documents is not None:
            where[_DOCUMENT] = {"$in": list(documents)}  # type: ignore[dict-item]
        found: _Facts = await self.client._rows.find(where, None, None)
        is_match = _filter(filters, documents)
        return {
            id: fact
            for id, fact in found.items()
            if (ids is None or id in ids) and is_match(id, fact["metadata"])
        }


def _filter(
    filters: MetadataFilters | None, documents: Collection[str] | None
) -> Callable[[str, dict[str, Any]], bool]:
    """Return a predicate on a fact's id and metadata: whether it is a matching node."""
    has_values = _predicate(filters)

    def is_match(id: str, metadata: dict[str, Any]) -> bool:
        if metadata.get(_KIND) is None:
            return False
        if documents is not None and metadata.get(_DOCUMENT) not in documents:
            return False
        return has_values(metadata)

    return is_match


def _predicate(filters: MetadataFilters | None) -> Callable[[Any], bool]:
    """Evaluate nested groups here, and each single filter with LlamaIndex's own function."""
    if filters is None or not filters.filters:
        return lambda _: True
    parts = [
        _predicate(one)
        if isinstance(one, MetadataFilters)
        else build_metadata_filter_fn(lambda given: given, MetadataFilters(filters=[one]))  # type: ignore[arg-type, return-value, unused-ignore]
        for one in filters.filters
    ]
    condition = filters.condition or FilterCondition.AND
    if condition == FilterCondition.AND:
        return lambda metadata: all(part(metadata) for part in parts)
    if condition == FilterCondition.OR:
        return lambda metadata: any(part(metadata) for part in parts)
    if condition == FilterCondition.NOT:
        return lambda metadata: not any(part(metadata) for part in parts)
    raise InvalidRequest(f"Unsupported filter condition {condition!r}; use 'and', 'or' or 'not'")


def _check_selects(ids: Collection[str] | None, filters: MetadataFilters | None) -> None:
    """Reject a deletion whose empty filter would match every node."""

    def has_empty_group(group: MetadataFilters) -> bool:
        inner = [one for one in group.filters if isinstance(one, MetadataFilters)]
        return not group.filters or any(map(has_empty_group, inner))

    if ids is None and (filters is None or has_empty_group(filters)):
        raise InvalidRequest(
            "delete_nodes() requires node_ids or filters, and a filter group must not be empty, "
            "because it would match every node; use clear() to delete all nodes"
        )


def _check_no_options(method: str, options: Mapping[str, Any]) -> None:
    """Reject options meant for other vector stores, since they are often filters."""
    if names := [name for name, value in options.items() if value is not None]:
        raise InvalidRequest(f"LlamaIndexStore.{method}() does not support {', '.join(names)}")


def _node(fact: dict[str, Any]) -> BaseNode:
    return metadata_dict_to_node(fact["metadata"], text=fact["text"] or "")
