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
import re
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from contextlib import ExitStack
from copy import deepcopy
from dataclasses import dataclass, field, fields
from datetime import datetime
from functools import partial
from hashlib import sha256
from random import random
from time import monotonic
from typing import TYPE_CHECKING, Any, TypeVar

from ._audit.conversations import has_table
from ._audit.locks import ERASURE_KEY, lock_of_subject
from ._base.arguments import checked_text
from ._base.batches import batches
from ._base.log import logger
from ._base.times import sortable_time
from ._coordination.internals import Internals, TransactionInternals
from ._coordination.transaction import Transaction
from ._drafts.recording import DraftTransaction, is_recording
from ._exceptions import (
    DeadlockDetected,
    InvalidRequest,
    LockError,
    LockTimeout,
    TransactionAborted,
)
from ._facts.change_log import ChangeLog
from ._facts.graph import LOCATION, FactGraph, is_graph_store
from ._facts.links import NO_LINKS, LinkTable, Relation
from ._locks.held import acquire_locks
from ._memory.arguments import (
    check_embedding,
    check_id,
    check_subject,
    check_text,
    checked_limit,
    checked_links,
    checked_name,
    plain_metadata,
)
from ._memory.callbacks import embedded, require_result, revised
from ._memory.documents import Chunk, Document, DocumentChanges, facts_of, sources_of
from ._memory.drafted import DraftedChanges, MemoryDrafts
from ._memory.editor import PAUSE_SECONDS, TRANSIENT_CODES, TRIES_MAX, Editor, Make, missing
from ._memory.edits import DELETE, Edit, LinkArguments, links_of
from ._memory.embedder import Embed, Embedder
from ._memory.expansion import Expansion
from ._memory.expiry import Expiry
from ._memory.history import FactVersion, History, checked_since, checked_time
from ._memory.joined import JoinedTransaction
from ._memory.matching import check_filters
from ._memory.reverts import MemoryChange, list_changes, log_of, revert
from ._memory.rows import COLUMNS, Operation, Rows
from ._memory.search import Search
from ._memory.vectors import (
    PostgresVectors,
    ScannedVectors,
    VectorDatabase,
    VectorKeys,
    Vectors,
    VectorTable,
    load_numpy,
)
from ._memory.whole import ConsistentFactReader
from ._memory.writer import FactWriter
from ._runtime.blocking import async_of
from ._runtime.bridge import in_thread
from ._runtime.noted_calls import noted_by
from ._runtime.resource import AsyncResource
from ._service import CoordinationService
from ._stores.key_pattern import KeyPattern
from ._types import LockType
from .stores import PostgresStore, SqlStore

if TYPE_CHECKING:
    from ._audit.erasure import Erasure
    from ._audit.report import Comparison

__all__ = ["DocumentChanges", "Fact", "FactVersion", "Memory", "MemoryChange", "Relation"]

_logger = logger("unanimity.memory")
_Answer = TypeVar("_Answer")

_KEYS = {"rows": "memory.id", "files": "memory/{}.txt", "cache": "memory:{}", "graph": LOCATION}
_VECTOR_TABLE, _VECTOR_KEYS = "memory_vectors.id", "memory_vectors/{}"
# Each new model gets a separate table, such as memory_vectors_2.
_OWN_VECTOR_TABLE = re.compile(r"memory_vectors\w*\.id")
_JOURNAL_VALUES_MAX = 256
_FORGET_BATCH = 1000


@dataclass(frozen=True)
class Fact:
    """A stored fact. In search results, `score` measures how well it matches the query.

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
    """Whether a source has changed or was deleted since the fact was derived."""
    hops: int = field(default=0, repr=False)
    """In search results, the distance in the graph from the facts that matched the query."""

    def __repr__(self) -> str:
        names = [it.name for it in fields(self) if it.repr or getattr(self, it.name)]
        return f"Fact({', '.join(f'{name}={getattr(self, name)!r}' for name in names)})"


class Memory(AsyncResource):
    """A collection of facts (text, embedding and metadata), updated atomically across its stores.

    Only `rows` is required. By default, the memory creates its own tables and its own service.

    Args:
        rows: The `SqliteStore` or `PostgresStore` that holds one row per fact.
        vectors: The store for the embeddings. It can have a built-in vector search, like
            `QdrantStore` or a `PostgresStore` with pgvector. In any other store, searches use numpy
            to scan all embeddings. If your own table has both the text and an `embedding` column,
            pass the same store as for `rows`.
        files: A store for the text of the facts, which is then kept in files instead of the rows.
        cache: A store that holds complete facts, to speed up `get`.
        journal: The journal of the service that the memory creates.
        service: An existing service to use instead. It must have the memory's stores.
        keys: The location of the ids in your own tables or keys, such as `{"rows": "notes.id",
            "files": "notes/{}.txt"}`.
        columns: The columns of your own table that hold the "text", the "metadata" (JSON) and the
            "subject".
        embed: Your model's embedding function, async or sync. It takes a list of strings and
            returns an embedding for each. With it, you can pass facts and queries as plain text.
        history: Whether to keep every version of each fact, and what is needed to revert changes.
        expiry: The metadata key, such as "expires_at", that holds the time at which a fact expires.
        graph: Enables entities, relations and sources. True keeps them in the rows store. A
            `FalkorStore` or a `LadybugStore` also gets the entities and relations.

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
    ) -> None:
        """Validate the arguments. Nothing is opened until first use."""
        # Unwrap objects from unanimity.sync to get the async objects behind them.
        rows, vectors, files, cache, service = map(async_of, (rows, vectors, files, cache, service))
        given = {"rows": rows, "vectors": vectors, "files": files, "cache": cache}
        graph = async_of(graph)
        given["graph"] = None if isinstance(graph, bool) or graph is rows else graph
        stores = {name: store for name, store in given.items() if store is not None}
        self._owns_service = service is None
        # Keep text and embeddings out of the journal, since the stores already have them.
        config = {"journal_values_max_bytes": _JOURNAL_VALUES_MAX}
        _check_stores(stores, keys or {})
        own_keys = {
            **_KEYS,
            "vectors": _VECTOR_TABLE if isinstance(vectors, SqlStore) else _VECTOR_KEYS,
        }
        chosen = {**own_keys, **(keys or {})}
        # A user's table may hold the embeddings alongside the text.
        is_one_table = vectors is rows and "rows" in (keys or {})
        if is_one_table:
            chosen["vectors"] = (keys or {}).get("vectors", chosen["rows"])
            is_one_table = chosen["vectors"] == chosen["rows"]
        distinct = {name: it for name, it in stores.items() if name != "vectors" or it is not rows}
        self.service = service or CoordinationService(distinct, journal=journal, config=config)
        self._names = {name: self._name_in_service(store) for name, store in stores.items()}
        if len(set(self._names.values())) < len(stores) - is_one_table:
            raise InvalidRequest(
                "two parts of the memory use the same store; pass a separate store for each of "
                'rows, vectors, files and cache. Only an existing table with an "embedding" '
                "column can serve as both rows and vectors; name that table with "
                'keys={"rows": "notes.id"}'
            )
        self._has_own_table = chosen["rows"] == _KEYS["rows"] and columns is None
        if columns is None:
            columns = {name: name for name in COLUMNS}
        self._expiry = None if expiry is None else Expiry(expiry)
        in_rows = _without_text(columns) if files else columns
        self._rows = Rows(rows, chosen["rows"], in_rows, self._expiry)
        self._history = History(self._rows.table) if history else None
        self._log = ChangeLog(self._rows.table) if history else None
        if graph is not None and graph is not False:
            self._rows.links = LinkTable(self._rows.table)
        self._graph = FactGraph(graph) if "graph" in stores else None
        # Embeddings that were saved from another location may be those of another model.
        self._vector_location = f"{self._names.get('vectors')} {chosen['vectors']}"
        self._vectors = (
            None
            if vectors is None
            else _vectors_of(vectors, chosen["vectors"], is_in_rows=is_one_table)
        )
        self._files, self._cache = files, cache
        self._file_keys = KeyPattern(chosen["files"], "the keys of files", files)
        self._cache_keys = KeyPattern(chosen["cache"], "the keys of cache")
        self._writer = FactWriter(
            self._rows,
            self._vectors,
            None if files is None else self._file_keys,
            None if cache is None else self._cache_keys,
            self._history,
            self._graph,
        )
        self._search = Search(self)
        self._whole = ConsistentFactReader(self.service, self._names, self._writer)
        if embed is not None and vectors is None:
            raise InvalidRequest("embed= requires a store for the embeddings; pass one as vectors=")
        self._embedder = None if embed is None else Embedder(embed)
        self._editor = Editor(self)
        # The length of the stored embeddings, or None while it is unknown.
        self._length: int | None = None
        self._is_ready = False
        # State that is shared by a framework's adapters, keyed by its type.
        self._extensions: dict[type, Any] = {}
        self.keys = {self._names[name]: chosen[name] for name in stores}
        """The location of the ids in each store, as the `keys` for `CoordinationService.compare`.
        """
        self._subject_column = columns.get("subject")
        self.service.name_keys(self.keys, column=self._subject_column or "subject")
        drafts = MemoryDrafts(self)
        Internals(self.service).draft_layers[drafts.name] = drafts

    def _name_in_service(self, store: Any) -> str:
        for name, known in self.service.stores.items():
            if known is store:
                return name
        raise InvalidRequest(
            f"the service does not have the store {store!r}; pass the same store to both the "
            "service and the memory"
        )

    # ---- lifecycle ------------------------------------------------------------------------------

    async def start(self) -> None:
        """Start the service, and create the memory's tables if necessary. Idempotent."""
        if self._is_ready:
            return
        await self.service.start()
        if isinstance(self._vectors, ScannedVectors):
            # Import numpy in a thread, because the import is slow.
            await in_thread(load_numpy)
        if self._has_own_table:
            await self._create("rows", self._table_of("rows"), self._rows.create())
        if isinstance(self._vectors, VectorTable) and _OWN_VECTOR_TABLE.fullmatch(
            self.keys[self._names["vectors"]]
        ):
            table, operations = self._table_of("vectors"), await self._vectors.create()
            if (loaded := self._vectors.keep_loaded()) is not None:
                # A table created by an earlier release has no change log yet, so check for that
                # instead.
                table, operations = loaded.name, operations + loaded.create()
            await self._create("vectors", table, operations)
        # Without this, a memory that lacks graph= would leave derived facts behind.
        if self._links is None and await (links := LinkTable(self._rows.table)).exists():
            self._rows.links = links
        for companion in (self._history, self._log, self._links):
            if companion is not None:
                await self._create("rows", companion.name, companion.create())
        if self._graph is not None:
            await self._graph.create()
        self._is_ready = True

    def _table_of(self, name: str) -> str:
        return self.keys[self._names[name]].rpartition(".")[0]

    async def _create(self, name: str, table: str, operations: list[Operation]) -> None:
        """Create a table or an index if it does not exist."""
        store = self.service.stores[self._names[name]]
        if not operations or await has_table(store, table):
            return
        try:
            async with self.service.transaction() as transaction:
                for operation in operations:
                    transaction.add(self._names[name], **operation)
        except TransactionAborted:
            # Another process may have created it concurrently.
            if not await has_table(store, table):
                raise

    async def close(self) -> None:
        """Close the service, if the memory created it."""
        if self._owns_service:
            await self.service.close()

    # ---- writing --------------------------------------------------------------------------------

    def _note_call(self, call: Any, *_: object, tx: object = None, **__: object) -> None:
        """Register the call, so that the transaction can detect a missing `await`."""
        if isinstance(tx, Transaction):
            TransactionInternals(tx).expect_await(call)
        elif tx is None and is_recording(self.service):
            _logger.warning(
                "%s() was called without tx= while a draft was being collected, so it takes "
                "effect without a review",
                call.__name__,
            )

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
            since: The time at which the fact became true, for the history. Defaults to now.
            entities: The names of the entities that the fact is about. Requires `graph`.
            relations: The (source, name, target) relations that the fact states.
            derived_from: The ids of facts and the sources of documents that the fact is based on.
            tx: A transaction of the memory's service. The fact is stored when it commits.
        """
        fact = self._checked_fact(id, text, embedding, metadata, subject, since)
        links = await self._checked_links(entities, relations, derived_from)
        joined = self._joined(tx)
        await self.start()
        if embedding is None:
            embedding = await self._embedding_of(text)
        await self._editor.insert(id, Edit(fact, embedding, links), joined)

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
        """
        fact = self._checked_fact(id, text, embedding, metadata, subject, since)
        given = (() if it is None else it for it in (entities, relations, derived_from))
        links = await self._checked_links(*given)

        async def make(old: dict[str, Any] | None) -> Edit:
            made = embedding
            if made is None and (old is None or old["text"] != text):
                made = await self._embedding_of(text)
            await self._check_length(made)
            return Edit(fact, made, links)

        await self._change(id, make, tx, (subject,), derives=bool(links.derived_from))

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
        """Update a fact. Omitted arguments stay unchanged, but new text needs a new embedding.

        `text`, `metadata` and `embedding` can each be a function, async or sync. It receives the
        old text, the old metadata, or (for the embedding) the new text, and returns the new value.
        Revisions of one fact are serialized, so no update is lost, and a function is called again
        if the fact was changed concurrently. For the other arguments, see `remember`.
        """
        check_id(id)
        if not callable(text) and text is not None:
            check_text(text)
        if not callable(embedding):
            self._check_embedding(embedding)
        if text is not None and embedding is None and self._vectors is not None:
            if self._embedder is None:
                raise InvalidRequest(
                    "cannot change the text of a fact without a new embedding, because searches "
                    "would still use the old one; pass an embedding with the text"
                )
            embedding = self._embedder.of_text
        if not callable(metadata):
            plain_metadata(metadata)
        checked_since(since, self._history)
        links = await self._checked_links(entities, relations, derived_from)

        async def make(old: dict[str, Any] | None) -> Edit:
            if old is None:
                raise missing(id)
            return Edit(*await self._revised(old, text, embedding, metadata, since), links)

        await self._change(id, make, tx, derives=bool(links.derived_from))

    async def _change(
        self,
        id: str,
        make: Make,
        tx: Transaction | None,
        new_subjects: Collection[str | None] = (),
        *,
        derives: bool = False,
    ) -> None:
        """Change a fact with the edit that `make` returns for its current state."""
        joined = self._joined(tx)
        await self.start()
        await self._editor.change(id, make, joined, new_subjects, derives=derives)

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
            new["metadata"] = self._checked_metadata(require_result(result, "metadata"))
        if callable(embedding):
            embedding = await embedded(embedding, new["text"])
            self._check_embedding(embedding)
        await self._check_length(embedding)
        return new, embedding

    @noted_by(_note_call)
    async def forget(self, id: str, *, tx: Transaction | None = None) -> None:
        """Delete a fact from every store, if it exists. For `tx`, see `remember`."""
        check_id(id)
        joined = self._joined(tx)
        await self.start()
        await self._editor.delete(id, joined)

    async def forget_expired(self) -> int:
        """Delete the expired facts, and return their number. Call this periodically."""
        await self.start()

        async def make(id: str, fact: dict[str, Any] | None) -> Edit | None:
            # Another caller may have extended the expiry since the scan.
            is_over = fact is not None and self._valid(self._fact(id, fact)) is None
            return DELETE if is_over else None

        expired = await self._rows.find_expired()
        for some in batches(list(expired), _FORGET_BATCH):
            # Run these concurrently, so that they share coordinations.
            await asyncio.gather(*[self._change(id, partial(make, id), None) for id in some])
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

        Each chunk is a string or a (text, metadata) pair. A chunk's metadata is merged into
        `metadata`, and every chunk gets the source as `metadata["source"]`. Unchanged chunks are
        not embedded or written again. An empty list deletes the document. For `subject` and `tx`,
        see `remember`.
        """
        check_id(source)
        check_subject(subject)
        if self._vectors is not None and self._embedder is None:
            raise InvalidRequest(
                "put_document() requires an embedding function, so that it can embed only new "
                "chunks; pass one to Memory(embed=...)"
            )
        document = Document(self, source, facts_of(source, chunks, metadata, subject))
        joined = self._joined(tx)
        await self.start()
        if joined is not None:
            return await document.replace(joined)
        return await self._atomically(lambda own: document.replace(self._part_of(own)))

    async def documents(self) -> list[str]:
        """Return the sources of all documents, sorted by name."""
        await self.start()
        return await sources_of(self._rows)

    async def _atomically(self, work: Callable[[Transaction], Awaitable[_Answer]]) -> _Answer:
        """Change several facts atomically with `work(tx)`, which is retried after a conflict."""
        tries, deadline = 0, monotonic() + self._patience
        while True:
            try:
                async with self.service.transaction() as tx:
                    answer = await work(tx)
                return answer
            except (TransactionAborted, DeadlockDetected) as error:
                # A program that bypasses this journal may have changed a fact.
                is_deadlock = error.code.endswith(".deadlock")
                tries += not is_deadlock
                is_passing = is_deadlock or error.code in TRANSIENT_CODES
                if not is_passing or tries == TRIES_MAX or monotonic() > deadline:
                    raise
            await asyncio.sleep(PAUSE_SECONDS * (tries + random()))

    def _joined(self, tx: Transaction | None) -> JoinedTransaction | None:
        """Return the memory's part of the caller's transaction, if there is one."""
        return None if tx is None else self._part_of(tx)

    def _part_of(self, tx: Transaction) -> JoinedTransaction:
        JoinedTransaction.check(tx, self.service)
        parts = TransactionInternals(tx).parts
        if self not in parts:
            parts[self] = (
                DraftedChanges(self, tx)
                if isinstance(tx, DraftTransaction)
                else JoinedTransaction(self, tx)
            )
        joined: JoinedTransaction = parts[self]
        return joined

    def _lock_name(self, kind: str, id: str) -> str:
        """Return the name of a lock. The name does not reveal the id."""
        store = self._names["rows"]
        return f"{store}/{kind}/{sha256(f'{self.keys[store]} {id}'.encode()).hexdigest()}"

    def _lock_requests(
        self,
        ids: Iterable[str],
        subjects: Iterable[str | None],
        mode: LockType = LockType.EXCLUSIVE,
    ) -> list[tuple[str, LockType]]:
        """Return the locks for these facts and subjects, in the order of acquisition."""
        store = self._names["rows"]
        # Through its sources, any fact may depend on a subject that is being erased.
        requests = [] if self._links is None else [(f"{store}/{ERASURE_KEY}", LockType.SHARED)]
        requests += [(self._lock_name("fact", id), mode) for id in ids]
        known = sorted(subject for subject in subjects if subject is not None)
        return requests + [(lock_of_subject(store, subject), LockType.SHARED) for subject in known]

    async def _locked(
        self,
        ids: Collection[str],
        subjects: Collection[str | None],
        joined: JoinedTransaction | None,
    ) -> ExitStack:
        """Lock facts against other changes, and their subjects against `erase`."""
        requests = self._lock_requests(ids, subjects)
        locks = ExitStack()
        if joined is not None:
            await joined.lock(requests)
            return locks
        try:
            held = await acquire_locks(
                await Internals(self.service).lock_manager(), requests, self._patience
            )
        except LockError as error:
            # This raises if the service was closed while we were waiting.
            await self.service.start()
            is_late = isinstance(error, LockTimeout)
            raise TransactionAborted(
                f"the fact {min(ids)!r} was not changed: "
                + (
                    f"timed out after {self._patience:g} seconds waiting for another change to "
                    "it, or an erasure of its subject, to finish"
                    if is_late
                    else f"cannot acquire its locks: {error}"
                ),
                code=f"transaction.aborted.{'lock_timeout' if is_late else 'locks_unavailable'}",
                hint="try again",
            ) from error
        locks.callback(held.release_soon)
        return locks

    @property
    def _patience(self) -> float:
        """The timeout of a change, in seconds."""
        return Internals(self.service).default_timeout

    def _checked_fact(
        self,
        id: str,
        text: str,
        embedding: Any,
        metadata: Any,
        subject: str | None,
        since: datetime | None = None,
    ) -> dict[str, Any]:
        """Validate the arguments that describe a complete fact."""
        check_id(id)
        check_text(text)
        check_subject(subject)
        self._check_embedding(embedding)
        if embedding is None and self._vectors is not None and self._embedder is None:
            raise InvalidRequest(
                f"the fact {id!r} needs an embedding, because the memory has a vector store; pass "
                "one, or pass an embedding function to Memory(embed=...)"
            )
        return {
            "text": text,
            "metadata": self._checked_metadata(metadata),
            "subject": subject,
            "since": checked_since(since, self._history),
        }

    async def _checked_links(self, entities: Any, relations: Any, sources: Any) -> LinkArguments:
        links = checked_links(entities, relations, sources)
        for name, value in vars(links).items():
            if value:
                await self.start()
                self._required_links(f"{name}=")
        return links

    @property
    def _links(self) -> LinkTable | None:
        return self._rows.links

    def _required_links(self, what: str) -> LinkTable:
        if self._links is None:
            raise InvalidRequest(f"{what} requires a graph; create the memory with graph=True")
        return self._links

    def _checked_metadata(self, metadata: Any) -> dict[str, Any]:
        plain = plain_metadata(metadata)
        if self._expiry is not None:
            self._expiry.check(plain)
        return plain

    async def _embedding_of(self, text: str) -> Any:
        """Compute the embedding of text that is being stored. Returns None without vectors."""
        if self._vectors is None or self._embedder is None:
            return None
        embedding = await self._embedder.of_text(text)
        self._check_embedding(require_result(embedding, "embedding"))
        return embedding

    def _check_embedding(self, embedding: Any) -> None:
        if embedding is None:
            return
        if self._vectors is None:
            raise InvalidRequest(
                "the memory was created without vectors=, so it cannot store or search by "
                "embeddings"
            )
        check_embedding(embedding, isinstance(self._vectors, VectorDatabase))

    async def _check_length(self, embedding: Any) -> None:
        """Reject an embedding whose length differs from that of the stored ones."""
        if embedding is None or isinstance(embedding, Mapping) or len(embedding) == self._length:
            return
        assert self._vectors is not None, "checked by the caller"
        # Reread the length, since another process may have replaced all embeddings.
        self._length = await self._vectors.length() or len(embedding)
        if len(embedding) != self._length:
            raise InvalidRequest(
                f"the embedding has {len(embedding)} dimensions, but the stored embeddings have "
                f"{self._length}; use the same model for all embeddings. To switch models, "
                "create a new collection or table, and fill it with compare(repair=True, "
                "embed=...)"
            )

    # ---- reading --------------------------------------------------------------------------------

    async def get(self, id: str, *, tx: Transaction | None = None) -> Fact | None:
        """Return a fact, from the cache if there is one, or None if it does not exist.

        With `tx`, the result includes the transaction's changes, and the fact stays locked until
        the transaction ends. A draft locks nothing, but is outdated if the fact changes.
        """
        check_id(id)
        joined = self._joined(tx)
        await self.start()
        if joined is not None:
            fact = deepcopy((await joined.read([id]))[id])
            joined.depend_on([id])
            return None if fact is None else self._valid(self._fact(id, fact))
        return await self._whole.read(partial(self._get, id), lambda _: [id])

    async def _get(self, id: str) -> Fact | None:
        if self._cache is not None:
            cached = await self._cache.get(self._cache_keys.key_of(id))
            if cached is not None:
                # Links are not cached, because `erase` changes them without a memory.
                found = {} if self._links is None else await self._links.read([id])
                links = found[id][1] if found else NO_LINKS
                return self._valid(self._fact(id, {**json.loads(cached), "links": links}))
        fact = await self._read(id)
        return None if fact is None else self._valid(self._fact(id, fact))

    def _valid(self, fact: Fact) -> Fact | None:
        return None if self._expiry is not None and self._expiry.is_over(fact.metadata) else fact

    async def history(self, id: str) -> list[FactVersion]:
        """Return a fact's versions, oldest first. A forgotten fact has no history."""
        check_id(id)
        if self._history is None:
            raise InvalidRequest(
                "the memory does not keep a history; create it with Memory(history=True)"
            )
        await self.start()
        return await self._history.read(id)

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

        With neither an embedding nor `words`, it lists the matching facts in id order.

        Args:
            embedding: The embedding to find the nearest facts to. If the memory has `embed`, you
                can pass text instead.
            limit: The maximum number of results.
            where: Filters on metadata, with plain values or comparisons such as `{"$gte": 2}`.
                Values are compared as complete JSON values: 1 equals 1.0 but not True or "1", and a
                list matches only an equal list. None also matches facts that lack the key.
            subject: Restricts the results to one subject.
            words: Keywords, of which a fact must contain at least one (without stemming). True uses
                the words of the query text. If there is also an embedding, the two rankings are
                merged.
            offset: The number of results to skip, for pagination.
            hops: The number of times to append up to `limit` facts that share an entity with the
                previous results. The filters apply to them too.
        """
        limit = checked_limit(limit)
        check_subject(subject)
        skipped = 0 if offset == 0 else checked_limit(offset, "offset")
        hops = 0 if hops == 0 else checked_limit(hops, "hops")
        named = self._search.checked_words(words, embedding)
        if isinstance(embedding, str) and self._embedder is not None:
            embedding = await self._embedder.of_query(embedding)
        self._check_embedding(embedding)
        filters = plain_metadata(where, "where")
        check_filters(filters)
        await self.start()
        if named is not None:
            await self._search.index_words()

        async def find() -> list[Fact]:
            end = limit + skipped
            facts = await self._search.find(embedding, named, end, filters, subject, skipped)
            if not hops:
                return facts
            return await Expansion(self, limit, filters, subject).expand(facts, hops)

        return await self._whole.read(find, _ids_of)

    async def related(
        self,
        entity: str,
        *,
        limit: int = 10,
        where: Mapping[str, Any] | None = None,
        subject: str | None = None,
    ) -> list[Fact]:
        """Return the facts that name an entity, in id order. See `recall` for the filters."""
        entities, limit = [checked_name("the entity", entity)], checked_limit(limit)
        check_subject(subject)
        check_filters(filters := plain_metadata(where, "where"))
        await self.start()
        return await self._whole.read(
            lambda: Expansion(self, limit, filters, subject).naming(entities), _ids_of
        )

    async def stale(self, *, limit: int = 100, subject: str | None = None) -> list[Fact]:
        """Return the facts whose sources have changed since they were derived, in id order."""
        limit = checked_limit(limit)
        check_subject(subject)
        await self.start()
        return await self._whole.read(partial(self._search.stale, limit, subject), _ids_of)

    @staticmethod
    def _fact(id: str, fact: Mapping[str, Any], score: float | None = None, hops: int = 0) -> Fact:
        links = links_of(fact)
        sources = tuple(source.name for source in links.sources)
        linked = (links.entities, links.relations, sources, links.is_stale)
        return Fact(id, fact["text"], fact["metadata"], fact["subject"], score, *linked, hops)

    async def _read(self, id: str) -> dict[str, Any] | None:
        return (await self._with_texts(await self._rows.read([id]))).get(id)

    async def _read_consistently(self, id: str) -> dict[str, Any] | None:
        return await self._whole.read(partial(self._read, id), lambda _: [id])

    async def _with_texts(self, facts: dict[str, dict[str, Any]]) -> dict[str, dict[str, Any]]:
        """Read the text of each fact, if it is stored in files.

        Stores commit one after the other, so a missing file may appear in a moment, or its row may
        disappear. If the file stays missing, the text is None, and `compare` reports it.
        """
        if self._files is None:
            return facts
        missing = list(facts)
        for attempt in range(TRIES_MAX):
            if attempt:
                await asyncio.sleep(PAUSE_SECONDS * attempt)
                rows = await self._rows.read(missing)
                for id in missing:
                    if id not in rows:
                        del facts[id]
                    else:
                        facts[id] = rows[id]
            for id in [id for id in missing if id in facts]:
                content = await self._files.get(self._file_keys.key_of(id))
                facts[id]["text"] = content.decode() if isinstance(content, bytes) else content
            missing = [id for id in missing if id in facts and facts[id]["text"] is None]
            if not missing:
                break
        return facts

    # ---- reverting ------------------------------------------------------------------------------

    async def changes(
        self,
        id: str | None = None,
        *,
        transaction: str | None = None,
        limit: int = 20,
        before: str | None = None,
    ) -> list[MemoryChange]:
        """List the changes that can be passed to `revert`, newest first. Requires `history`.

        Args:
            id: List only the changes to this fact, or to the document with this source.
            transaction: List only the change of the transaction with this id.
            limit: The maximum number of changes.
            before: The id of the last change of the previous page.
        """
        for name, value in (("id", id), ("transaction", transaction), ("before", before)):
            if value is not None:
                checked_text(value, name)
        await self.start()
        return await list_changes(self, id, transaction, before, checked_limit(limit))

    @noted_by(_note_call)
    async def revert(self, change: MemoryChange | str, *, tx: Transaction | None = None) -> None:
        """Undo a change in all stores, or raise `RevertConflict`. For `tx`, see `remember`."""
        id = change.id if isinstance(change, MemoryChange) else checked_text(change, "change")
        joined = self._joined(tx)
        await self.start()
        if joined is not None:
            return await revert(joined, id)
        await self._atomically(lambda own: revert(self._part_of(own), id))

    async def prune_changes(self, *, before: datetime) -> int:
        """Delete the records of older changes, with their forgotten facts, and count them."""
        log, time = log_of(self), sortable_time(checked_time(before, "before"))
        await self.start()
        count, delete = await log.pruning(time)
        async with self.service.transaction() as tx:
            tx.add(self._names["rows"], **delete)
        return count

    # ---- audits ---------------------------------------------------------------------------------

    async def compare(
        self,
        *,
        repair: bool = False,
        embed: Callable[[str], Any | Awaitable[Any]] | None = None,
        changed_since: datetime | None = None,
    ) -> Comparison:
        """Find facts that are missing or orphaned in a store. See `CoordinationService.compare`.

        The rows are the source of truth. With `repair=True`, entries without a row are deleted, and
        missing cache entries are written. Missing embeddings are created too, if the memory has an
        embedding function or you pass `embed`, a function from one string to its embedding.

        With `changed_since`, a repair also recomputes the embeddings of all facts that any process
        on this journal has changed since that time. Use this when you switch models, because a
        process that still used the old model stored its embeddings elsewhere.
        """
        from ._memory.comparison import MemoryComparison

        await self.start()
        return await MemoryComparison(self).run(repair, embed, changed_since)

    async def erase(self, subject: str) -> Erasure:
        """Delete everything that belongs to a subject. See `CoordinationService.erase`.

        Changes that are already in progress, in any process on this journal, are waited for and
        then deleted too. The receipt's `left` reports data that cannot be attributed to a subject:
        embeddings without a row, and LangGraph conversations without a subject.
        """
        check_subject(subject)
        await self.start()
        if self._subject_column is None:
            raise InvalidRequest(
                "columns= does not specify which column holds the subject of a fact"
            )
        receipt = await self.service.erase(subject, self.keys, column=self._subject_column)
        if self._vectors is not None:
            from ._memory.adoption import unowned_embeddings

            if count := await unowned_embeddings(self):
                receipt.left.append(
                    f"{count} embeddings in store '{self._names['vectors']}' have no row, so "
                    "their subject is unknown; call compare(repair=True) to delete them"
                )
        return receipt

    def __repr__(self) -> str:
        return f"Memory({', '.join(self._names)})"


def _ids_of(facts: list[Fact]) -> list[str]:
    return [fact.id for fact in facts]


def _check_stores(stores: Mapping[str, Any], keys: Mapping[str, str]) -> None:
    for name in keys:
        if name not in stores:
            raise InvalidRequest(
                f"keys= refers to the store {name!r}, but the memory's only stores are "
                f"{', '.join(stores)}"
            )
    if "graph" in stores and not is_graph_store(stores["graph"]):
        raise InvalidRequest(
            "graph must be True (to use the rows store), a FalkorStore or a LadybugStore, got "
            f"{type(stores['graph']).__name__}"
        )
    if keys.get("graph", LOCATION) != LOCATION:
        raise InvalidRequest("the labels of a memory's graph are fixed; remove 'graph' from keys=")
    for name in ("files", "cache"):
        if isinstance(stores.get(name), SqlStore):
            raise InvalidRequest(
                f"{name} must be a key-value store, such as a FileStore, not a SQL store"
            )


def _without_text(columns: Mapping[str, str]) -> dict[str, str]:
    return {name: column for name, column in columns.items() if name != "text"}


def _vectors_of(store: Any, location: str, *, is_in_rows: bool) -> Vectors:
    if isinstance(store, PostgresStore):
        return PostgresVectors(store, location, is_in_rows)
    if isinstance(store, SqlStore):
        return VectorTable(store, location, is_in_rows)
    return (VectorDatabase if hasattr(store, "nearest") else VectorKeys)(store, location)
