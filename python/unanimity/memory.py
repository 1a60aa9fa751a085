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
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import ExitStack
from copy import deepcopy
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from functools import partial
from hashlib import sha256
from inspect import isawaitable
from time import monotonic
from typing import TYPE_CHECKING, Any, TypeVar

from ._audit.conversations import has_table
from ._audit.erasure import NOTED_IDS, lock_of_subject
from ._audit.records import records_of
from ._base.batches import batches
from ._base.log import logger
from ._coordination.internals import Internals, TransactionInternals
from ._coordination.transaction import Transaction
from ._exceptions import (
    DeadlockDetected,
    InvalidRequest,
    LockError,
    LockTimeout,
    TransactionAborted,
)
from ._locks.held import acquire_locks
from ._memory.arguments import (
    check_embedding,
    check_id,
    check_subject,
    check_text,
    checked_limit,
    plain_metadata,
)
from ._memory.documents import Chunk, Document, DocumentChanges, facts_of, sources_of
from ._memory.embedder import Embed, Embedder
from ._memory.embedding_policy import embed_prefix
from ._memory.expiry import Expiry
from ._memory.grouped import Change, GroupedChanges
from ._memory.history import FactVersion, History, checked_since
from ._memory.joined import JoinedTransaction
from ._memory.matching import check_filters
from ._memory.rows import COLUMNS, Operation, Rows
from ._memory.search import Search
from ._memory.unindexed import is_unindexed, unindexed_among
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
from ._memory.writer import FactWriter, Operations
from ._runtime.blocking import async_of
from ._runtime.bridge import in_thread
from ._runtime.noted_calls import noted_by
from ._runtime.resource import AsyncResource
from ._service import CoordinationService
from ._stores import is_async
from ._stores.key_pattern import KeyPattern
from ._types import CoordinationResult, LockType
from .stores import PostgresStore, SqlStore

if TYPE_CHECKING:
    from ._audit.comparison import Rebuild
    from ._audit.erasure import Erasure
    from ._audit.report import Comparison

__all__ = ["DocumentChanges", "Fact", "FactVersion", "Memory"]

_logger = logger("unanimity.memory")
_Answer = TypeVar("_Answer")

_KEYS = {"rows": "memory.id", "files": "memory/{}.txt", "cache": "memory:{}"}
_VECTOR_TABLE, _VECTOR_KEYS = "memory_vectors.id", "memory_vectors/{}"
# Each new model gets a separate table, such as memory_vectors_2.
_OWN_VECTOR_TABLE = re.compile(r"memory_vectors\w*\.id")
_JOURNAL_VALUES_MAX = 256
# The maximum number of attempts to change or read a fact that is being changed concurrently.
_TRIES_MAX = 5
_FORGET_BATCH = 1000
_PAUSE_SECONDS = 0.02
# The abort codes that a conflicting change can cause, which are worth a retry.
_TRANSIENT_CODES = ("transaction.aborted.vote", "transaction.aborted.deadlock")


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
        history: Whether to keep every version of each fact, with the time at which it took effect.
        expiry: The metadata key, such as "expires_at", that holds the time at which a fact expires.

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
    ) -> None:
        """Validate the arguments. Nothing is opened until first use."""
        # Unwrap objects from unanimity.sync to get the async objects behind them.
        rows, vectors, files, cache, service = map(async_of, (rows, vectors, files, cache, service))
        given = {"rows": rows, "vectors": vectors, "files": files, "cache": cache}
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
        )
        self._search = Search(self)
        self._whole = ConsistentFactReader(self.service, self._names, self._writer)
        if embed is not None and vectors is None:
            raise InvalidRequest("embed= requires a store for the embeddings; pass one as vectors=")
        self._embedder = None if embed is None else Embedder(embed)
        self._changes = GroupedChanges(self._coordinate)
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
        if self._history is not None:
            await self._create("rows", self._history.name, self._history.create())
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
            tx: A transaction of the memory's service. The fact is stored when it commits.
        """
        fact = self._checked_fact(id, text, embedding, metadata, subject, since)
        joined = self._joined(tx)
        await self.start()
        if embedding is None:
            embedding = await self._embedding_of(text)
        # Lock before any other await, so that changes are applied in the order of their calls.
        with await self._locked([id], (subject,), joined) as locks:
            await self._check_length(embedding)
            operations = await self._writer.insert(id, fact, embedding)
            change = Change(id, (subject,), operations, locks.pop_all())
        if joined is not None and tx is not None:
            # With an explicit id, this may be a repeat that finds its own fact, and must get its
            # original result.
            is_free = not TransactionInternals(tx).has_generated_id or joined.has_forgotten(id)
            if not is_free and await self._rows.read([id]):
                raise _exists(id)
            return joined.add(change)
        try:
            await self._changes.run(change)
        except TransactionAborted as error:
            if error.code in _TRANSIENT_CODES and await self._rows.read([id]):
                raise _exists(id, error.result) from error
            raise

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
        tx: Transaction | None = None,
    ) -> None:
        """Store a fact, replacing any existing one with this id. See `remember` for the arguments.

        If the memory has `embed`, the embedding is computed only if the text has changed.
        """
        fact = self._checked_fact(id, text, embedding, metadata, subject, since)

        async def make(old: dict[str, Any] | None) -> Operations:
            made = embedding
            if made is None and (old is None or old["text"] != text):
                made = await self._embedding_of(text)
            await self._check_length(made)
            if old is None:
                return await self._writer.insert(id, fact, made)
            return await self._writer.update(id, old, fact, made)

        await self._change(id, make, tx, (subject,))

    @noted_by(_note_call)
    async def revise(
        self,
        id: str,
        text: str | Callable[[str], Any] | None = None,
        embedding: Any = None,
        metadata: Mapping[str, Any] | Callable[[dict[str, Any]], Any] | None = None,
        *,
        since: datetime | None = None,
        tx: Transaction | None = None,
    ) -> None:
        """Update a fact. Omitted arguments stay unchanged, but new text needs a new embedding.

        `text`, `metadata` and `embedding` can each be a function, async or sync. It receives the
        old text, the old metadata, or (for the embedding) the new text, and returns the new value.
        Revisions of one fact are serialized, so no update is lost, and a function is called again
        if the fact was changed concurrently. For `since` and `tx`, see `remember`.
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

        async def make(old: dict[str, Any] | None) -> Operations:
            if old is None:
                raise _missing(id)
            return await self._revised(id, old, text, embedding, metadata, since)

        await self._change(id, make, tx)

    async def _change(
        self,
        id: str,
        make: Callable[[dict[str, Any] | None], Awaitable[Operations]],
        tx: Transaction | None,
        new_subjects: Collection[str | None] = (),
    ) -> None:
        """Change a fact with the operations that `make` returns for its current state."""
        joined = self._joined(tx)
        await self.start()
        by, refusals = monotonic() + self._patience, 0
        while True:
            # Read once to find the subject, then again while holding the locks.
            subject = await self._subject_of(id)
            subjects = tuple(dict.fromkeys((subject, *new_subjects)))
            with await self._locked([id], subjects, joined) as locks:
                old = await self._read(id)
                if (None if old is None else old["subject"]) != subject:
                    continue
                is_gone = joined is not None and joined.has_forgotten(id)
                operations = await make(None if is_gone else old)
                change = Change(id, subjects, operations, locks.pop_all())
            if joined is not None:
                return joined.add(change)
            try:
                return await self._changes.run(change)
            except TransactionAborted as error:
                # We held the lock, so only a writer that uses another journal can have changed the
                # fact.
                is_changed = await self._read(id) != old
                refusals += not is_changed
                if refusals == _TRIES_MAX or not (is_changed or error.code in _TRANSIENT_CODES):
                    raise
                if monotonic() > by:
                    raise TransactionAborted(
                        f"the fact {id!r} was not changed: for {self._patience:g} seconds, every "
                        "attempt conflicted with a concurrent change",
                        result=error.result,
                        hint=(
                            "try again, and use the same journal in all programs, so that their "
                            "changes are isolated from each other"
                        ),
                    ) from error
            await asyncio.sleep(_PAUSE_SECONDS * refusals)

    async def _revised(
        self,
        id: str,
        old: Mapping[str, Any],
        text: Any,
        embedding: Any,
        metadata: Any,
        since: datetime | None,
    ) -> Operations:
        """Build the operations for the arguments of `revise`."""
        new = {**old, "since": since}
        if text is not None:
            new["text"] = await _revised(text, old["text"])
            check_text(new["text"])
        if metadata is not None:
            result = await _revised(metadata, deepcopy(old["metadata"]))
            new["metadata"] = self._checked_metadata(_require_result(result, "metadata"))
        if callable(embedding):
            embedding = await _embedded(embedding, new["text"])
            self._check_embedding(embedding)
        await self._check_length(embedding)
        return await self._writer.update(id, old, new, embedding)

    @noted_by(_note_call)
    async def forget(self, id: str, *, tx: Transaction | None = None) -> None:
        """Delete a fact from every store, if it exists. For `tx`, see `remember`."""
        check_id(id)
        joined = self._joined(tx)
        await self.start()
        subject = await self._subject_of(id)
        locks = await self._locked([id], (subject,), joined)
        change = Change(id, (subject,), self._writer.delete(id), locks)
        if joined is not None:
            return joined.add(change, is_there=False)
        await self._changes.run(change)

    async def forget_expired(self) -> int:
        """Delete the expired facts, and return their number. Call this periodically."""
        await self.start()

        async def make(id: str, fact: dict[str, Any] | None) -> Operations:
            # Another caller may have extended the expiry since the scan.
            is_over = fact is not None and self._valid(self._fact(id, fact)) is None
            return self._writer.delete(id) if is_over else {}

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
        tries = 0
        while True:
            try:
                async with self.service.transaction() as tx:
                    answer = await work(tx)
                return answer
            except (TransactionAborted, DeadlockDetected) as error:
                # A program that bypasses this journal may have changed a fact.
                is_passing = isinstance(error, DeadlockDetected) or error.code in _TRANSIENT_CODES
                tries += 1
                if not is_passing or tries == _TRIES_MAX:
                    raise
            await asyncio.sleep(_PAUSE_SECONDS * tries)

    async def _subject_of(self, id: str) -> str | None:
        """Return a fact's subject, or None if it has none or does not exist."""
        fact = (await self._rows.read([id])).get(id)
        return None if fact is None else fact["subject"]

    def _joined(self, tx: Transaction | None) -> JoinedTransaction | None:
        """Return the memory's part of the caller's transaction, if there is one."""
        return None if tx is None else self._part_of(tx)

    def _part_of(self, tx: Transaction) -> JoinedTransaction:
        JoinedTransaction.check(tx, self.service)
        parts = TransactionInternals(tx).parts
        if self not in parts:
            parts[self] = JoinedTransaction(tx, self._names, self._patience)
        joined: JoinedTransaction = parts[self]
        return joined

    def _lock_name(self, kind: str, id: str) -> str:
        """Return the name of a lock. The name does not reveal the id."""
        store = self._names["rows"]
        return f"{store}/{kind}/{sha256(f'{self.keys[store]} {id}'.encode()).hexdigest()}"

    async def _locked(
        self,
        ids: Collection[str],
        subjects: Collection[str | None],
        joined: JoinedTransaction | None,
    ) -> ExitStack:
        """Lock facts against other changes, and their subjects against `erase`."""
        store = self._names["rows"]
        requests = [(self._lock_name("fact", id), LockType.EXCLUSIVE) for id in ids]
        known = [subject for subject in subjects if subject is not None]
        requests += [(lock_of_subject(store, subject), LockType.SHARED) for subject in known]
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
        self._check_embedding(_require_result(embedding, "embedding"))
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

    async def _coordinate(self, changes: Sequence[Change]) -> None:
        """Run one coordination for a group of changes."""
        noted = {NOTED_IDS: [one for change in changes for one in change.noted]}
        async with self.service.transaction(metadata=noted) as transaction:
            for change in changes:
                for name, operations in change.operations.items():
                    for operation in operations:
                        transaction.add(self._names[name], **operation)

    # ---- reading --------------------------------------------------------------------------------

    async def get(self, id: str) -> Fact | None:
        """Return a fact, from the cache if there is one, or None if it does not exist."""
        check_id(id)
        await self.start()
        return await self._whole.read(partial(self._get, id), lambda _: [id])

    async def _get(self, id: str) -> Fact | None:
        if self._cache is not None:
            cached = await self._cache.get(self._cache_keys.key_of(id))
            if cached is not None:
                return self._valid(Fact(id, **json.loads(cached)))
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
        """
        limit = checked_limit(limit)
        check_subject(subject)
        skipped = 0 if offset == 0 else checked_limit(offset, "offset")
        named = self._search.checked_words(words, embedding)
        if isinstance(embedding, str) and self._embedder is not None:
            embedding = await self._embedder.of_query(embedding)
        self._check_embedding(embedding)
        filters = plain_metadata(where, "where")
        check_filters(filters)
        await self.start()
        if named is not None:
            await self._search.index_words()
        recall = partial(
            self._search.find, embedding, named, limit + skipped, filters, subject, skipped
        )
        return await self._whole.read(recall, lambda facts: [fact.id for fact in facts])

    @staticmethod
    def _fact(id: str, fact: Mapping[str, Any], score: float | None = None) -> Fact:
        return Fact(id, fact["text"], fact["metadata"], fact["subject"], score)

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
        for attempt in range(_TRIES_MAX):
            if attempt:
                await asyncio.sleep(_PAUSE_SECONDS * attempt)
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
        await self.start()
        if embed is None and self._embedder is not None:
            embed = partial(embed_prefix, self)
        if changed_since is not None:
            if not repair or embed is None:
                raise InvalidRequest("changed_since requires repair=True and an embed function")
            await self._embed_changed(embed, changed_since)
        rebuild: dict[str, Rebuild] = {}
        if self._cache is not None:
            rebuild[self._names["cache"]] = self._rebuild_cached
        if self._vectors is not None and embed is not None:
            rebuild[self._names["vectors"]] = partial(self._rebuild_vector, embed)
        from ._audit.comparison import compare

        truth = self._names["rows"]
        return await compare(
            self.service,
            self.keys,
            truth=truth,
            contents=None,
            limit=1000,
            patience=10.0,
            repair=repair,
            rebuild=rebuild,
            whole=self._read_compared,
        )

    async def _read_compared(
        self,
        read: Callable[[], Awaitable[dict[str, Any]]],
        ids_of: Callable[[dict[str, Any]], Iterable[str]],
        patience: float,
    ) -> dict[str, Any]:
        """Read ids for `compare`; an unindexed item is complete without an embedding."""
        found = await self._whole.read(read, ids_of, patience)
        if self._vectors is not None:
            stores = list(self.keys)
            rows, vectors = (stores.index(self._names[name]) for name in ("rows", "vectors"))
            for id in await unindexed_among(self._rows, found):
                found[id][vectors] = found[id][vectors] or found[id][rows]
        return found

    async def _embed_changed(self, embed: Callable[[str], Any], since: datetime) -> None:
        """Recompute the embeddings of the facts that have changed since the given time."""
        # A change that started before that time may have committed after it.
        margin = timedelta(seconds=self._patience)
        ids: dict[str, None] = {}
        async for record in records_of(self.service, since=since - margin):
            ids |= dict.fromkeys(id for id, _ in record["metadata"].get(NOTED_IDS, ()))
        unindexed = await unindexed_among(self._rows, ids)
        for id in (id for id in ids if id not in unindexed):
            try:
                await self.revise(id, embedding=embed)
            except InvalidRequest as error:
                # The fact has been forgotten since.
                if error.code != "memory.missing":
                    raise

    async def _rebuild_cached(self, id: str) -> Operation:
        return self._writer.cached(id, await self._read_existing(id))

    async def _rebuild_vector(self, embed: Callable[[str], Any], id: str) -> Operation:
        assert self._vectors is not None
        fact = await self._read_existing(id)
        if fact["text"] is None or is_unindexed(fact):
            raise InvalidRequest(f"the fact {id!r} has no text that can be embedded")
        embedding = await _embedded(embed, fact["text"])
        self._check_embedding(embedding)
        await self._check_length(embedding)
        [operation] = await self._vectors.write(id, embedding, fact)
        return operation

    async def _read_existing(self, id: str) -> dict[str, Any]:
        fact = await self._read_consistently(id)
        if fact is None:
            raise _missing(id)
        return fact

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


def _exists(id: str, result: CoordinationResult | None = None) -> TransactionAborted:
    return TransactionAborted(
        f"the fact {id!r} already exists",
        result=result,
        code="memory.exists",
        retryable=False,
        hint="use revise() to update it, put() to replace it, or forget() to delete it first",
    )


def _missing(id: str) -> InvalidRequest:
    return InvalidRequest(
        f"the fact {id!r} does not exist; create it with remember() first", code="memory.missing"
    )


def _check_stores(stores: Mapping[str, Any], keys: Mapping[str, str]) -> None:
    for name in keys:
        if name not in stores:
            raise InvalidRequest(
                f"keys= refers to the store {name!r}, but the memory's only stores are "
                f"{', '.join(stores)}"
            )
    for name in ("files", "cache"):
        if isinstance(stores.get(name), SqlStore):
            raise InvalidRequest(
                f"{name} must be a key-value store, such as a FileStore, not a SQL store"
            )


async def _revised(value: Any, old: Any) -> Any:
    """Return the new value: the argument itself, or its result if it is a function."""
    if not callable(value):
        return value
    result = value(old)
    return await result if isawaitable(result) else result


def _require_result(result: Any, what: str) -> Any:
    """Reject None, as returned by a function that mutates its argument, such as `dict.update`."""
    if result is None:
        raise InvalidRequest(f"the {what} function returned None; it must return the new {what}")
    return result


async def _embedded(embed: Callable[[str], Any], text: str | None) -> Any:
    """Call the model for one embedding. A sync function runs in a thread."""
    result = await (embed(text or "") if is_async(embed) else in_thread(embed, text or ""))
    return _require_result(result, "embedding")


def _without_text(columns: Mapping[str, str]) -> dict[str, str]:
    return {name: column for name, column in columns.items() if name != "text"}


def _vectors_of(store: Any, location: str, *, is_in_rows: bool) -> Vectors:
    if isinstance(store, PostgresStore):
        return PostgresVectors(store, location, is_in_rows)
    if isinstance(store, SqlStore):
        return VectorTable(store, location, is_in_rows)
    return (VectorDatabase if hasattr(store, "nearest") else VectorKeys)(store, location)
