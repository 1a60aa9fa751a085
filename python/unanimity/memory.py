"""Agent memory: a fact's row, embedding, text file and cache entry change atomically.

    memory = Memory(rows=SqliteStore("facts.db"), vectors=SqliteStore("vectors.db"))
    await memory.remember("tea", "Ann drinks tea", embedding, subject="ann")

This is a thin layer: every change is one coordination on `memory.service`, and your own
transactions can write to the same stores. Invariant: a fact is either in all of the memory's stores
or in none.
"""

from __future__ import annotations

import asyncio
import json
import os
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from copy import deepcopy
from dataclasses import dataclass, field, fields
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING, Any
from uuid import UUID

from ._base.arguments import checked_text
from ._base.batches import batches
from ._base.times import sortable_time
from ._coordination.internals import Internals, TransactionInternals
from ._coordination.transactions.block import Transaction
from ._exceptions import InvalidRequest
from ._governance.facts.change_log import missing_owners
from ._governance.facts.links import NO_LINKS, Relation
from ._governance.facts.marks import commit_private
from ._governance.facts.write_order import place_of_erasure
from ._memory.changes.documents import Chunk, DocumentChanges, facts_of, sources_of
from ._memory.changes.editor import Editor, missing
from ._memory.changes.in_draft import MemoryDrafts
from ._memory.changes.reverts import MemoryChange, list_changes, log_of
from ._memory.core import MemoryCore
from ._memory.search.searcher import Found, Query, Search
from ._memory.storage.arguments import (
    check_id,
    check_subject,
    check_text,
    checked_limit,
    checked_links,
    checked_name,
    embedded,
    plain_filter,
    plain_metadata,
    require_result,
    revised,
)
from ._memory.storage.edits import DELETE, Edit, LinkArguments, links_of
from ._memory.storage.embedder import Embed
from ._memory.storage.history import FactVersion, checked_since, checked_time
from ._memory.storage.metadata_filter import check_filters
from ._memory.storage.rows import no_column
from ._memory.storage.stores import MemoryStores, check_stores
from ._runtime.blocking import async_of
from ._runtime.noted_calls import noted_by
from ._runtime.resource import AsyncResource
from ._service import CoordinationService
from .stores import SqlStore

if TYPE_CHECKING:
    from ._governance.comparison.report import Comparison
    from ._governance.erasure.eraser import Erasure

__all__ = ["DocumentChanges", "Fact", "FactVersion", "Memory", "MemoryChange", "Relation"]


_JOURNAL_VALUES_MAX = 256
_FORGET_BATCH = 1000


@dataclass(frozen=True)
class Fact:
    """One entry of a `Memory`: its text, id and metadata, as `get` and `recall` return them.

    In a search by embedding, `score` is the value that the vector store reports. That may be a
    distance, for which lower is better. In a keyword or hybrid search, `score` is computed from the
    fact's rank by keywords and its rank by embedding, if any, and higher is better.

    Attributes:
        id: The fact's unique id.
        text: The fact's text. It is None if the memory keeps text in files, and the fact's file is
            missing.
        metadata: The metadata that you stored with the fact.
        subject: The person whom the fact is about or belongs to, or None if you named none.
        score: In a search result, a measure of how well the fact matches the query. Its scale
            depends on the kind of search and on the vector store. For a fixed scale, use
            `similarity`.
        entities: The names of the people or things that you passed as the fact's `entities`.
        relations: The relations that the fact states, such as ("Ann", "works at", "Acme").
        derived_from: What the fact is based on: the ids of other facts, or the `source` of
            documents.

    Examples:
        >>> from unanimity.memory import Fact
        >>> Fact("tea", "Ann drinks tea", {"about": "drinks"}, "ann").text
        'Ann drinks tea'
    """

    id: str
    text: str | None
    metadata: dict[str, Any] = field(default_factory=dict)
    subject: str | None = None
    score: float | None = None
    entities: tuple[str, ...] = field(default=(), repr=False)
    relations: tuple[Relation, ...] = field(default=(), repr=False)
    derived_from: tuple[str, ...] = field(default=(), repr=False)
    is_stale: bool = field(default=False, repr=False)
    """Whether a source in `derived_from` was changed or deleted after this fact was derived."""
    hops: int = field(default=0, repr=False)
    """How many links away from a direct match `recall(hops=...)` found this fact.

    It is 0 for a direct match, 1 if the fact shares an entity with a direct match, and so on.
    """
    similarity: float | None = field(default=None, repr=False, compare=False)
    """The cosine similarity of the fact to the query, in a search with an embedding.

    It ranges from -1 to 1, and a higher value means a better match.
    """

    def __repr__(self) -> str:
        names = [it.name for it in fields(self) if it.repr or getattr(self, it.name)]
        return f"Fact({', '.join(f'{name}={getattr(self, name)!r}' for name in names)})"


class Memory(AsyncResource):
    """A collection of facts (text, embedding and metadata), updated atomically across its stores.

    Only `rows` is required. By default, the memory creates the tables that it needs, and a
    `CoordinationService` that runs its transactions.

    Args:
        rows: The `SqliteStore` or `PostgresStore` that holds one row per fact.
        vectors: The store for the embeddings. If the store has its own vector search, like
            `QdrantStore` or a `PostgresStore` with pgvector, the memory uses it. With any other
            store, a search scans all embeddings with numpy. If you pass the same store as for
            `rows`, the rows and the embeddings change in one database transaction.
        files: A store for the text of the facts, which is then kept in files instead of the rows.
        cache: A store that holds complete facts, to speed up `get`.
        journal: The journal of the service that the memory creates.
        service: An existing service to use, instead of creating one. The stores that you pass to
            the memory must be among that service's stores.
        keys: To use existing data, pass the column or key pattern that holds the facts' ids in each
            store, such as `{"rows": "notes.id", "files": "notes/{}.txt"}`.
        columns: If you use your own table, maps "text", "metadata" and "subject" to the names of
            its columns. The metadata column holds JSON.
        embed: Your model's embedding function, async or sync. It takes a list of strings and
            returns an embedding for each. A LangChain `Embeddings` object works too. With `embed`,
            you can pass facts and queries as plain text.
        history: Whether to keep every version of each fact, and a log of changes for `revert`.
        expiry: The metadata key, such as "expires_at", that holds the time at which a fact expires.
            `get` and `recall` omit expired facts, and `forget_expired` deletes them.
        graph: Enables the `entities`, `relations` and `derived_from` arguments of `remember`, which
            link a fact to the people or things that it mentions, and to its sources. With True,
            these links are kept in the `rows` store. If you pass a `FalkorStore` or a
            `LadybugStore`, the entities and relations are also written to that store.
        embedding_model: The name of your embedding model. The memory records the name, and then
            rejects embeddings from a process that uses another model. If `embed` is a LangChain
            `Embeddings` object, the default is its `model` or `model_name` attribute.

    Examples:
        >>> from unanimity.memory import Memory
        >>> memory = Memory(rows=SqliteStore("facts.db"), vectors=MemoryStore(), journal="memory:")
        >>> await memory.remember("tea", "Ann drinks tea", [1, 0], subject="ann")
        >>> await memory.remember("sea", "Bob likes the sea", [0, 1], subject="bob")
        >>> [fact.text for fact in await memory.recall([0.9, 0.1], limit=1)]
        ['Ann drinks tea']
    """

    def __init__(
        self,
        rows: SqlStore,
        vectors: Any = None,
        files: Any = None,
        cache: Any = None,
        *,
        journal: str | os.PathLike[str] = "memory-journal.db",
        service: CoordinationService | None = None,
        keys: Mapping[str, str] | None = None,
        columns: Mapping[str, str] | None = None,
        embed: Embed | None = None,
        history: bool = False,
        expiry: str | None = None,
        graph: Any = None,
        embedding_model: str | None = None,
    ) -> None:
        """Validate the arguments. Nothing is opened until first use."""
        # Unwrap objects from unanimity.sync to get the async objects behind them.
        rows, vectors, files, cache, service = map(async_of, (rows, vectors, files, cache, service))
        given = {"rows": rows, "vectors": vectors, "files": files, "cache": cache}
        graph = async_of(graph)
        given["graph"] = None if isinstance(graph, bool) or graph is rows else graph
        stores = {name: store for name, store in given.items() if store is not None}
        self._owns_service = service is None
        check_stores(stores, keys or {})
        distinct = {name: it for name, it in stores.items() if name != "vectors" or it is not rows}
        # Keep large checkpoints out of the journal, since the stores already have them.
        config = {"journal_values_max_bytes": _JOURNAL_VALUES_MAX}
        self.service = service or CoordinationService(distinct, journal=journal, config=config)
        self._stores = MemoryStores(
            self.service,
            stores,
            keys=keys or {},
            columns=columns,
            embed=embed,
            embedding_model=embedding_model,
            has_history=history,
            has_links=graph is not None and graph is not False,
            expiry=expiry,
        )
        self._editor, self._search = Editor(self._stores), Search(self._stores)
        self._core = MemoryCore(self._stores, self._editor, self._search)
        self.keys = self._stores.keys
        """The location of the ids in each store, as the `keys` for `CoordinationService.compare`.
        """
        self.service.name_keys(self.keys, column=self._stores.subject_column or "subject")
        drafts = MemoryDrafts(self._stores)
        Internals(self.service).draft_layers[drafts.name] = drafts

    # ---- lifecycle ------------------------------------------------------------------------------

    async def start(self) -> None:
        """Start the memory's `CoordinationService`, and create the memory's tables if necessary.

        It is safe to call this method more than once.
        """
        await self._stores.start()

    async def close(self) -> None:
        """Close the `CoordinationService` that the memory created for its transactions.

        If you passed your own `service` to the constructor, this method does nothing.
        """
        if self._owns_service:
            await self.service.close()

    # ---- writing --------------------------------------------------------------------------------

    def _note_call(self, call: Any, *_: object, tx: object = None, **__: object) -> None:
        """Register the call, so that the transaction can detect a missing `await`."""
        if tx is None or isinstance(tx, Transaction):
            self._editor.check_reviewed(call.__name__, tx)
        if isinstance(tx, Transaction):
            TransactionInternals(tx).expect_await(call)

    @noted_by(_note_call)
    async def remember(
        self,
        id: str,
        text: str,
        embedding: Any = None,
        metadata: Mapping[str, Any] | None = None,
        *,
        subject: str | None = None,
        since: datetime | None = None,
        entities: Iterable[str] | None = None,
        relations: Iterable[tuple[str, str, str]] | None = None,
        derived_from: Iterable[str] | None = None,
        tx: Transaction | None = None,
    ) -> None:
        """Store a new fact. Raises `TransactionAborted` if the id already exists.

        Args:
            id: The fact's unique id.
            text: The fact's text.
            embedding: The embedding of the text. Omit it if the memory has `embed`, or no
                `vectors`.
            metadata: Stored as JSON, so a date or a Decimal is read back as a str.
            subject: The person whom the fact is about or belongs to. `erase` finds facts by
                subject.
            since: The time at which the fact became true, for the history. Defaults to now. If the
                fact already has a version, this time must not be earlier than that version's
                `since`.
            entities: The names of the entities that the fact is about. The memory must have been
                created with `graph`.
            relations: The relations that the fact states, as (source, name, target) tuples such as
                `("Ann", "works at", "Acme")`.
            derived_from: What the fact is based on: the ids of other facts, or the `source` of
                documents that you stored with `put_document`.
            tx: A transaction block that you have opened on the memory's service. If you pass one,
                the fact is stored when that transaction commits.
        """
        fact = self._editor.checked_fact(id, text, metadata, subject, since)
        embedding = self._editor.checked_embedding(id, embedding)
        links = await self._checked_links(entities, relations, derived_from)
        await self._editor.insert(id, Edit(fact, embedding, links), tx)

    @noted_by(_note_call)
    async def put(
        self,
        id: str,
        text: str,
        embedding: Any = None,
        metadata: Mapping[str, Any] | None = None,
        *,
        subject: str | None = None,
        since: datetime | None = None,
        entities: Iterable[str] | None = None,
        relations: Iterable[tuple[str, str, str]] | None = None,
        derived_from: Iterable[str] | None = None,
        tx: Transaction | None = None,
    ) -> None:
        """Store a fact, replacing any existing one with this id. See `remember` for the arguments.

        If the memory has `embed`, the embedding is computed only if the text has changed.
        Raises `InvalidRequest` if the existing fact belongs to a different subject than `subject`.
        """
        fact = self._editor.checked_fact(id, text, metadata, subject, since)
        embedding = self._editor.checked_embedding(id, embedding)
        given = (() if it is None else it for it in (entities, relations, derived_from))
        links = await self._checked_links(*given)
        await self._editor.put(id, fact, embedding, tx, self._stores.embeddings.of_text, links)

    @noted_by(_note_call)
    async def revise(
        self,
        id: str,
        text: str | Callable[[str], Any] | None = None,
        embedding: Any = None,
        metadata: Mapping[str, Any] | Callable[[dict[str, Any]], Any] | None = None,
        *,
        since: datetime | None = None,
        entities: Iterable[str] | None = None,
        relations: Iterable[tuple[str, str, str]] | None = None,
        derived_from: Iterable[str] | None = None,
        tx: Transaction | None = None,
    ) -> None:
        """Update a fact. The fields whose arguments you omit stay unchanged.

        Raises `InvalidRequest` if the fact does not exist.

        If you change the text, and the memory has `vectors` but no `embed` function, you must pass
        a new `embedding` too.

        `text`, `metadata` and `embedding` can each be a function, async or sync, that returns the
        new value. The function for `text` receives the old text, and the one for `metadata` the old
        metadata. The function for `embedding` receives the new text.

        Revisions of one fact take effect one at a time, so no update is lost. If another caller
        changes the fact first, your functions are called again. For the other arguments, see
        `remember`.
        """
        check_id(id)
        if not callable(text) and text is not None:
            check_text(text)
        if not callable(embedding):
            embedding = self._stores.embeddings.checked(embedding)
        if text is not None and embedding is None and self._stores.vectors is not None:
            if self._stores.embeddings.embedder is None:
                raise InvalidRequest(
                    "cannot change the text of a fact without a new embedding, because searches "
                    "would still use the old one; pass an embedding with the text"
                )
            embedding = self._stores.embeddings.embedder.of_text
        if not callable(metadata) and metadata is not None:
            metadata = plain_metadata(metadata)
        checked_since(since, self._stores.history)
        links = await self._checked_links(entities, relations, derived_from)

        async def make(old: dict[str, Any] | None) -> Edit:
            if old is None:
                raise missing(id)
            revised = await self._revised(old, text, embedding, metadata, since)
            return Edit(*revised, links, renews=derived_from is not None)

        await self._editor.change(id, make, tx, sources=links.derived_from or ())

    async def _revised(
        self,
        old: Mapping[str, Any],
        text: Any,
        embedding: Any,
        metadata: Any,
        since: datetime | None,
    ) -> tuple[dict[str, Any], Any]:
        """Return the new fact and embedding for the arguments of `revise`."""
        new = {**old, "since": since}
        if text is not None:
            new["text"] = await revised(text, old["text"])
            check_text(new["text"])
        if metadata is not None:
            result = await revised(metadata, deepcopy(old["metadata"]))
            new["metadata"] = self._editor.checked_metadata(require_result(result, "metadata"))
        if callable(embedding):
            embedding = self._stores.embeddings.checked(await embedded(embedding, new["text"]))
        await self._stores.embeddings.check_comparable(embedding)
        return new, embedding

    @noted_by(_note_call)
    async def forget(self, id: str, *, tx: Transaction | None = None) -> None:
        """Delete a fact from every store, if it exists. For `tx`, see `remember`."""
        check_id(id)
        await self._editor.delete(id, tx)

    async def forget_expired(self) -> int:
        """Delete the expired facts, and return their number. Call this periodically.

        A fact expires at the time in its metadata, under the key that you passed as `expiry` when
        you created the memory.
        """
        await self.start()

        async def make(id: str, fact: dict[str, Any] | None) -> Edit | None:
            # Another caller may have extended the expiry since the scan.
            is_over = fact is not None and self._valid(_fact(id, fact)) is None
            return DELETE if is_over else None

        expired = await self._stores.rows.find_expired()
        for some in batches(list(expired), _FORGET_BATCH):
            # Run these concurrently, so that they share coordinations.
            await asyncio.gather(*[self._editor.change(id, partial(make, id), None) for id in some])
        return len(expired)

    @noted_by(_note_call)
    async def put_document(
        self,
        source: str,
        chunks: Iterable[Chunk],
        *,
        metadata: Mapping[str, Any] | None = None,
        subject: str | None = None,
        tx: Transaction | None = None,
    ) -> DocumentChanges:
        """Atomically replace all facts from a source, such as a file or web page, with `chunks`.

        Each chunk is a string or a (text, metadata) pair. The `metadata` argument applies to all
        chunks, and a chunk's own metadata overrides it key by key. Each chunk's metadata also gets
        the key "source", whose value is `source`.

        Unchanged chunks are not embedded or written again. An empty list deletes the document.
        Raises `InvalidRequest` if the document belongs to a different subject than `subject`. For
        `tx`, see `remember`.
        """
        check_id(source)
        check_subject(subject)
        if self._stores.vectors is not None and self._stores.embeddings.embedder is None:
            raise InvalidRequest(
                "put_document() requires an embedding function, so that it can embed only new "
                "chunks; pass one to Memory(embed=...)"
            )
        facts = facts_of(source, chunks, metadata, subject)
        return await self._editor.put_document(source, subject, facts, tx)

    async def documents(self) -> list[str]:
        """Return the `source` of each document that you stored with `put_document`, sorted."""
        await self.start()
        return await sources_of(self._stores.rows)

    async def _checked_links(self, entities: Any, relations: Any, sources: Any) -> LinkArguments:
        links = checked_links(entities, relations, sources)
        for name, value in vars(links).items():
            # The start may find the links of another memory. An `await` would lose the call's turn.
            if value and self._stores.links is None:
                await self.start()
                self._stores.required_links(f"{name}=")
        return links

    # ---- reading --------------------------------------------------------------------------------

    async def get(self, id: str, *, tx: Transaction | None = None) -> Fact | None:
        """Return a fact, or None if it does not exist. Uses the memory's cache, if it has one.

        With `tx`, the result includes the transaction's changes, and the fact stays locked until
        the transaction ends.

        If `tx` is the transaction that a draft's `add` method passes to your function, the fact is
        not locked. (A draft is a set of changes that awaits review.) If another caller then changes
        the fact, applying the draft raises `DraftOutdated`.
        """
        check_id(id)
        if (joined := await self._editor.join(tx)) is not None:
            fact = deepcopy((await joined.read([id]))[id])
            joined.depend_on([id])
            return None if fact is None else self._valid(_fact(id, fact))
        return await self._stores.whole.read(partial(self._get, id), lambda _: [id])

    async def _get(self, id: str) -> Fact | None:
        if self._stores.cache is not None:
            cached = await self._stores.cache.get(self._stores.cache_keys.key_of(id))
            if cached is not None:
                # Links are not cached, because `erase` changes them without a memory.
                found = {} if self._stores.links is None else await self._stores.links.read([id])
                links = found[id][1] if found else NO_LINKS
                return self._valid(_fact(id, {**json.loads(cached), "links": links}))
        fact = (await self._stores.read([id])).get(id)
        return None if fact is None else self._valid(_fact(id, fact))

    def _valid(self, fact: Fact) -> Fact | None:
        return (
            None
            if self._stores.expiry is not None and self._stores.expiry.is_over(fact.metadata)
            else fact
        )

    async def history(self, id: str) -> list[FactVersion]:
        """Return the current and earlier versions of the fact with this id, oldest first.

        The memory must have been created with `history=True`, or the call raises `InvalidRequest`.
        If you delete a fact with `forget`, its versions are deleted too.
        """
        check_id(id)
        if self._stores.history is None:
            raise InvalidRequest(
                "the memory does not keep a history; create it with Memory(history=True)"
            )
        await self.start()
        return await self._stores.history.read(id)

    async def recall(
        self,
        embedding: Any = None,
        *,
        limit: int = 10,
        where: Mapping[str, Any] | None = None,
        subject: str | None = None,
        words: str | bool = False,
        offset: int = 0,
        hops: int = 0,
    ) -> list[Fact]:
        """Search for facts by meaning, by keywords, or both (hybrid search), best match first.

        A search by embedding ranks facts by cosine similarity, and a keyword search ranks them by
        BM25. Facts that match equally well are ordered by id. If you pass neither `embedding` nor
        `words`, the call returns the facts that match `where` and `subject`, in id order.

        Args:
            embedding: The embedding to find the nearest facts to. If the memory has `embed`, you
                can pass text instead.
            limit: The maximum number of results.
            where: Filters on metadata, with plain values or comparisons such as `{"$gte": 2}`.
                Values are compared as complete JSON values: 1 equals 1.0 but not True or "1", and a
                list matches only an equal list. None also matches facts that lack the key.
            subject: Restricts the results to one subject.
            words: Keywords to search for. A fact matches if it contains at least one of them,
                without stemming. If you pass text as `embedding`, `words=True` uses the words of
                that text as the keywords. If there is also an embedding, the two rankings are
                merged.
            offset: The number of results to skip, for pagination.
            hops: Adds facts that mention the same entities as the results. With 1, up to `limit`
                facts that share an entity with a result are appended to the results. With 2, facts
                that share an entity with those added facts are appended too, and so on. The added
                facts are ranked and filtered like the first results.
        """
        limit = checked_limit(limit)
        check_subject(subject)
        skipped = 0 if offset == 0 else checked_limit(offset, "offset")
        hops = 0 if hops == 0 else checked_limit(hops, "hops")
        check_filters(filters := plain_filter(where, "where"))
        query = Query(embedding, limit, filters, subject, words, skipped, hops)
        return _facts(await self._search.find(query))

    async def related(
        self,
        entity: str,
        *,
        limit: int = 10,
        where: Mapping[str, Any] | None = None,
        subject: str | None = None,
    ) -> list[Fact]:
        """Return the facts that are about an entity, such as "Ann", in id order.

        You link a fact to entities when you store it; see `entities` in `remember`. The memory must
        have been created with `graph`. For `limit`, `where` and `subject`, see `recall`.
        """
        entity, limit = checked_name("the entity", entity), checked_limit(limit)
        check_subject(subject)
        check_filters(filters := plain_filter(where, "where"))
        await self.start()
        return _facts(await self._search.related(entity, Query(None, limit, filters, subject)))

    async def stale(self, *, limit: int = 100, subject: str | None = None) -> list[Fact]:
        """Return the facts whose sources have changed since they were derived, in id order.

        A fact's sources are the facts and documents that you passed as its `derived_from`. To
        remove a fact from this list, revise it, and pass its sources again:
        `revise(id, new_text, derived_from=fact.derived_from)`.
        """
        limit = checked_limit(limit)
        check_subject(subject)
        await self.start()
        return _facts(await self._search.stale(limit, subject))

    # ---- reverting ------------------------------------------------------------------------------

    async def changes(
        self,
        id: str | None = None,
        *,
        transaction: str | None = None,
        limit: int = 20,
        before: str | None = None,
    ) -> list[MemoryChange]:
        """List the recorded changes to the memory's facts, newest first. `revert` can undo them.

        The memory must have been created with `history=True`.

        Args:
            id: List only the changes to this fact, or to the document with this source.
            transaction: List only the change that was made by the transaction with this id.
            limit: The maximum number of changes.
            before: To get the next page, pass the id of the last change that you have received.
        """
        for name, value in (("id", id), ("transaction", transaction), ("before", before)):
            if value is not None:
                checked_text(value, name)
        await self.start()
        return await list_changes(self._stores, id, transaction, before, checked_limit(limit))

    @noted_by(_note_call)
    async def revert(self, change: MemoryChange | str, *, tx: Transaction | None = None) -> None:
        """Undo an earlier change to the memory's facts, in all of its stores.

        `change` is a `MemoryChange` that the `changes` method has returned, or its id.

        If a fact that the change affected has been changed again since then, the call raises
        `RevertConflict`, and undoes nothing. In that case, revert the later change first. For `tx`,
        see `remember`.
        """
        id = change.id if isinstance(change, MemoryChange) else checked_text(change, "change")
        await self._editor.revert(id, tx)

    async def prune_changes(self, *, before: datetime) -> int:
        """Remove the changes made before `before` from the change log, and return their number.

        The change log holds the records that the `changes` method lists and that `revert` uses.

        The removed changes can no longer be reverted. Their records hold the old text of facts,
        even of forgotten ones, so this also deletes that text.
        """
        log, time = log_of(self._stores), sortable_time(checked_time(before, "before"))
        await self.start()
        count, delete = await log.pruning(time)
        rows, column = self._stores.rows, self._stores.subject_column
        upgrade = (
            await missing_owners(rows.table, rows.owners, column) if rows.owners and column else []
        )
        await commit_private(self.service, self._stores.names["rows"], [*upgrade, delete])
        return count

    # ---- audits ---------------------------------------------------------------------------------

    async def compare(
        self,
        *,
        repair: bool = False,
        embed: Callable[[str], Any | Awaitable[Any]] | None = None,
        changed_since: datetime | None = None,
    ) -> Comparison:
        """Find facts that a store lacks, and entries in a store that belong to no fact.

        This works like `CoordinationService.compare`, with the rows as the source of truth. With
        `repair=True`, entries without a row are deleted, and missing cache entries are written.
        Missing embeddings are created too, if the memory has an embedding function or you pass
        `embed`, a function from one string to its embedding.

        If you pass `changed_since`, a repair also recomputes the embeddings of all facts that have
        changed since that time, in any process that uses this journal. You need this when you
        switch to a new embedding model, and fill a new table or collection while your application
        is running. Until you restart the application with the new model, it writes embeddings only
        to the old table or collection. After the restart, call
        `compare(repair=True, changed_since=...)` with the time at which you began to fill the new
        table or collection.
        """
        from ._memory.comparison import MemoryComparison

        await self.start()
        return await MemoryComparison(self._core).run(repair, embed, changed_since)

    async def erase(
        self,
        subject: str | UUID | int,
        *,
        checked: Collection[str] = (),
        confirmed: Collection[str] = (),
    ) -> Erasure:
        """Delete all data about one person, the `subject` of facts, and return a receipt.

        For the receipt, and for `checked` and `confirmed`, see `CoordinationService.erase`.

        If any process that uses this journal is changing the subject's facts, the call waits for
        that change to finish, and also deletes the data that the change has written. Two kinds of
        data cannot be attributed to a subject: embeddings without a row, and LangGraph
        conversations without a subject. The call does not delete such data, but reports it in the
        list `left` of the returned `Erasure`.
        """
        name: Any = str(subject) if isinstance(subject, UUID) or type(subject) is int else subject
        check_subject(name)
        with place_of_erasure(self.service, self._stores.names["rows"], name or ""):
            await self.start()
            if self._stores.subject_column is None:
                raise no_column("subject")
            receipt = await self.service.erase(
                subject,
                self.keys,
                column=self._stores.subject_column,
                checked=checked,
                confirmed=confirmed,
            )
        if self._stores.vectors is not None:
            from ._memory.adoption import unowned_embeddings

            if count := await unowned_embeddings(self._core):
                receipt.left.append(
                    f"{count} embeddings in store '{self._stores.names['vectors']}' have no row, "
                    "so their subject is unknown; call compare(repair=True) to delete them"
                )
        return receipt

    def __repr__(self) -> str:
        return f"Memory({', '.join(self._stores.names)})"


def _fact(
    id: str,
    fact: Mapping[str, Any],
    score: float | None = None,
    similarity: float | None = None,
    hops: int = 0,
) -> Fact:
    links = links_of(fact)
    sources = tuple(source.name for source in links.sources)
    linked = (links.entities, links.relations, sources, links.is_stale)
    return Fact(
        id, fact["text"], fact["metadata"], fact["subject"], score, *linked, hops, similarity
    )


def _facts(found: list[Found]) -> list[Fact]:
    return [_fact(it.id, it.fact, it.score, it.similarity, it.hops) for it in found]
