"""A LlamaIndex vector store backed by a `Memory`, whose stores change atomically.

    context = StorageContext.from_defaults(vector_store=LlamaIndexStore(memory))
    index = VectorStoreIndex.from_documents(documents, storage_context=context)

Each node is stored as a fact with the same id, text and metadata. Invariant: the nodes of one call
are stored or deleted atomically.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Mapping, Sequence
from copy import deepcopy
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
from .._memory.changes.turns import Turn
from .._memory.search.searcher import Query
from .._memory.storage.arguments import captured_embedding, checked_limit, plain_metadata
from .._types import LockType
from ._either_memory import EitherMemory

if TYPE_CHECKING:
    from .. import sync
    from ..memory import Memory


_Facts = dict[str, dict[str, Any]]
_NodeParts = tuple[str, str, Any, dict[str, Any]]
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
        return self._either.wait("add", partial(self._add, list(map(_parts_of, nodes))))

    async def async_add(self, nodes: Sequence[BaseNode], **kwargs: Any) -> list[str]:
        """Store nodes atomically, replacing any with the same ids."""
        return await self._either.run("async_add", partial(self._add, list(map(_parts_of, nodes))))

    async def _add(self, nodes: Sequence[_NodeParts]) -> list[str]:
        by_id = {parts[0]: parts for parts in nodes}

        async def put(tx: Any) -> None:
            await asyncio.gather(*[self.client.put(*by_id[id], tx=tx) for id in sorted(by_id)])

        with self._turn(by_id, LockType.SHARED) as turn:
            await self._either.core.editor.atomically(put, turn)
        return [parts[0] for parts in nodes]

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
        await self._either.run(
            "adelete_nodes", partial(self._delete, *deepcopy((node_ids, filters)))
        )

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
        async def forget(tx: Any) -> None:
            found = await self._matching(ids, filters, documents)
            await asyncio.gather(*[self.client.forget(id, tx=tx) for id in sorted(found)])

        with self._turn((), LockType.EXCLUSIVE) as turn:
            await self._either.core.editor.atomically(forget, turn)

    def _turn(self, ids: Collection[str], mode: LockType) -> Turn:
        """A deletion finds its nodes by their metadata, so it is ordered with all additions."""
        stores = self._either.core.stores
        return Turn(stores, ids, others=[(stores.locks.name("nodes", ""), mode)])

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
        return await self._either.run(
            "aget_nodes", partial(self._get, *deepcopy((node_ids, filters)))
        )

    async def _get(
        self, ids: Collection[str] | None, filters: MetadataFilters | None
    ) -> list[BaseNode]:
        stores = self._either.core.stores
        await stores.start()

        async def read() -> _Facts:
            return await stores.with_texts(await self._matching(ids, filters))

        return [_node(fact) for fact in (await stores.whole.search(read, list)).values()]

    def query(self, query: VectorStoreQuery, **kwargs: Any) -> VectorStoreQueryResult:
        """Return the nodes that best match the query."""
        _check_no_options("query", kwargs)
        return self._either.wait("query", partial(self._query, _query_of(query)))

    async def aquery(self, query: VectorStoreQuery, **kwargs: Any) -> VectorStoreQueryResult:
        """Return the nodes that best match the query."""
        _check_no_options("aquery", kwargs)
        return await self._either.run("aquery", partial(self._query, _query_of(query)))

    async def _query(self, query: Query) -> VectorStoreQueryResult:
        found = await self._either.core.search.find(query)
        return VectorStoreQueryResult(
            nodes=[_node(it.fact) for it in found],
            similarities=[it.relevance for it in found],
            ids=[it.id for it in found],
        )

    async def _matching(
        self,
        ids: Collection[str] | None = None,
        filters: MetadataFilters | None = None,
        documents: Collection[str] | None = None,
    ) -> _Facts:
        """Read the nodes that match all the given criteria, keyed by id."""
        await self.client.start()
        where, is_match = _conditions(ids, filters, documents)
        found = await self._either.core.stores.rows.find(where, None, None)
        return {id: fact for id, fact in found.items() if is_match(id, fact)}


def _parts_of(node: BaseNode) -> _NodeParts:
    """Copy a node as the arguments of `Memory.put`."""
    text = node.get_content(metadata_mode=MetadataMode.NONE)
    metadata = plain_metadata(node_to_metadata_dict(node, remove_text=True))
    return node.node_id, text, captured_embedding(node.get_embedding()), metadata


def _query_of(query: VectorStoreQuery) -> Query:
    """Validate and copy a query."""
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
    # An index passes an empty list when the store holds its nodes, so treat that as no filter.
    where, is_match = _conditions(query.node_ids or None, query.filters, query.doc_ids or None)
    is_hybrid = by_meaning and by_words
    # `alpha` is the weight of the embedding.
    alpha = 0.5 if query.alpha is None else query.alpha
    return Query(
        captured_embedding(query.query_embedding) if by_meaning else None,
        checked_limit((is_hybrid and query.hybrid_top_k) or query.similarity_top_k),
        where,
        words=(query.query_str or "") if by_words else False,
        accepts=is_match,
        weights=(2 * (1 - alpha), 2 * alpha),
        words_limit=query.sparse_top_k,
    )


def _conditions(
    ids: Collection[str] | None, filters: MetadataFilters | None, documents: Collection[str] | None
) -> tuple[dict[str, Any], Callable[[str, Mapping[str, Any]], bool]]:
    """Return the `where` that selects nodes, and a predicate for the remaining criteria."""
    where: dict[str, Any] = {_KIND: {"$ne": None}}
    if documents is not None:
        where[_DOCUMENT] = {"$in": list(documents)}
    wanted, has_values = None if ids is None else set(ids), _predicate(deepcopy(filters))
    return where, lambda id, fact: (wanted is None or id in wanted) and has_values(fact["metadata"])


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
