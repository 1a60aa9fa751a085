"""The blocking `Memory`, for programs without asyncio. It is exported by `unanimity.sync`."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Mapping
from datetime import datetime
from typing import TYPE_CHECKING, Any

from .._memory.changes.documents import Chunk, DocumentChanges
from .._memory.storage.embedder import Embed
from .._runtime.blocking import Attribute, BlockingContext, blocking, forwarded
from .._runtime.bridge import in_thread
from .._stores import is_async
from ..memory import Fact, MemoryChange
from ..memory import Memory as _Memory

if TYPE_CHECKING:
    from . import CoordinationService, SqlStore, Transaction


class Memory(BlockingContext, async_class=_Memory):
    """The blocking version of `unanimity.memory.Memory`: facts updated atomically across stores.

    Examples:
        >>> from unanimity.sync import Memory, SqliteStore
        >>> with Memory(SqliteStore("facts.db"), journal="memory:") as memory:
        ...     memory.remember("tea", "Ann drinks tea")
        ...     memory.get("tea").text
        'Ann drinks tea'
    """

    @forwarded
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

    service = Attribute["CoordinationService"]()
    keys = Attribute[dict[str, str]]()
    start = blocking(_Memory.start)
    close = blocking(_Memory.close)
    related = blocking(_Memory.related)
    stale = blocking(_Memory.stale)
    changes = blocking(_Memory.changes)
    prune_changes = blocking(_Memory.prune_changes)
    recall = blocking(_Memory.recall)
    documents = blocking(_Memory.documents)
    history = blocking(_Memory.history)
    forget_expired = blocking(_Memory.forget_expired)
    compare = blocking(_Memory.compare)
    erase = blocking(_Memory.erase)

    @forwarded
    def remember(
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
        """Store a new fact. Raises `TransactionAborted` if the id already exists."""

    @forwarded
    def put(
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
        """Store a fact, replacing any existing one with this id."""

    def put_document(
        self,
        source: str,
        chunks: Iterable[Chunk],
        *,
        metadata: Mapping[str, Any] | None = None,
        subject: str | None = None,
        tx: Transaction | None = None,
    ) -> DocumentChanges:
        """Atomically replace all facts from a source with `chunks`."""
        given = {"metadata": metadata, "subject": subject, "tx": tx}
        changes: DocumentChanges = self._wait("put_document", (source, chunks), given)
        return changes

    def revise(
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
        """Update a fact; omitted parts stay unchanged. Functions run in a thread, and may block."""
        given = (id, _in_a_thread(text), embedding, _in_a_thread(metadata))
        links = {"entities": entities, "relations": relations, "derived_from": derived_from}
        self._wait("revise", given, {"since": since, "tx": tx, **links})

    def get(self, id: str, *, tx: Transaction | None = None) -> Fact | None:
        """Return a fact, or None if it does not exist. With `tx`, lock it."""
        fact: Fact | None = self._wait("get", (id,), {"tx": tx})
        return fact

    def revert(self, change: MemoryChange | str, *, tx: Transaction | None = None) -> None:
        """Undo a change in all stores, or raise `RevertConflict`."""
        self._wait("revert", (change,), {"tx": tx})

    def forget(self, id: str, *, tx: Transaction | None = None) -> None:
        """Delete a fact from every store, if it exists."""
        self._wait("forget", (id,), {"tx": tx})


def _in_a_thread(value: Any) -> Any:
    """Wrap a sync function so that it runs in a thread. Return anything else unchanged."""
    if not callable(value) or is_async(value):
        return value

    async def call(old: Any) -> Any:
        return await in_thread(value, old)

    return call
