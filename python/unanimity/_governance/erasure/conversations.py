"""The LangGraph part of an erasure: conversations, and the buffered writes of running nodes.

Invariants: a write that a node buffered before an erasure, in any process, is never committed; a
conversation that may belong to the subject is either deleted or listed in the receipt.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import suppress
from time import time
from typing import TYPE_CHECKING, Any, Protocol
from uuid import uuid4
from weakref import WeakSet

from ..._base.batches import batches
from ..._base.forks import live_members
from ..._base.formatting import count_of
from ..._tables import Operation, Table
from ...stores import SqlStore
from ..facts.owners import owner_of

if TYPE_CHECKING:
    from ..._engine import Change, Trace
    from .eraser import Erasure
    from .person import Scope


CHECKPOINT_NOTE = "unanimity_checkpoint"
"""The metadata key that marks a checkpointer's coordinations, which change only its tables and
facts.
"""
ERASURES = "memory_erasures"
CREATE_ERASURES = (
    f"CREATE TABLE IF NOT EXISTS {ERASURES} (digest TEXT PRIMARY KEY, mark TEXT, erased_at BIGINT)"
)
THREAD_OWNERS = "memory_checkpoint_owners"
_TABLES = ("memory_checkpoints", "memory_checkpoint_values", "memory_checkpoint_writes")
# A marker must outlive the nodes that were running at the time of its erasure.
_MARK_SECONDS = 7 * 24 * 3600
_THREADS_PER_BATCH = 200


class Buffer(Protocol):
    """Uncommitted writes in this process."""

    rows: Any

    def discard_subject(self, subject: str) -> None:
        """Discard a subject's writes."""


class Owners(Protocol):
    """What a checkpointer in this process knows about its conversations."""

    rows: Any

    def subject_of(self, thread: str) -> str | None:
        """Return a conversation's subject. Raises `LookupError` if it is unknown."""

    def running(self) -> Collection[str]:
        """Return the conversations whose graphs are running."""


# Erasures include the members of these sets, for as long as they exist.
BUFFERS: WeakSet[Buffer] = WeakSet()
CHECKPOINTERS: WeakSet[Owners] = WeakSet()


async def erasure_mark(store: SqlStore, subject: str) -> str | None:
    """Return a value that changes with each erasure of a subject, or None if none is recent."""
    select = f"SELECT mark FROM {ERASURES} WHERE digest = ?"
    rows = await Table(store, f"{ERASURES}.digest").fetch(select, owner_of(subject))
    return str(rows[0]["mark"]) if rows else None


class Conversations:
    """The conversations in the store that maps ids to subjects, for the duration of one erasure."""

    def __init__(self, scope: Scope) -> None:
        """The conversations are in the store of the first table."""
        self._service, self._name, self._person = scope.service, scope.table.name, scope.person
        self._store = scope.table._table.store
        self._sql = Table(self._store, f"{ERASURES}.digest")
        self.deleted: set[str] = set()
        """The threads that this erasure or `delete_thread` has deleted."""

    async def revoke_buffered_writes(self) -> None:
        """Prevent the writes that running nodes have buffered from being committed."""
        if await self._sql.has_column(ERASURES, "mark"):
            now, digest = int(time()), owner_of(self._person.text)
            insert = (
                f"INSERT INTO {ERASURES} (digest, mark, erased_at) VALUES (?, ?, ?) ON CONFLICT "
                "(digest) DO UPDATE SET mark = excluded.mark, erased_at = excluded.erased_at"
            )
            await self._execute(
                self._sql.execute(
                    f"DELETE FROM {ERASURES} WHERE erased_at < ?", now - _MARK_SECONDS
                ),
                self._sql.execute(insert, digest, uuid4().hex, now),
            )
        for buffer in live_members(BUFFERS):
            if buffer.rows is self._store:
                buffer.discard_subject(self._person.text)

    async def erase(self, receipt: Erasure) -> None:
        """Delete the subject's conversations, and report those that remain."""
        if not await self._sql.has_column(_TABLES[0], "thread"):
            return
        owners = [one for one in live_members(CHECKPOINTERS) if one.rows is self._store]
        running = {thread for one in owners for thread in one.running()}
        select = " UNION ".join(f"SELECT DISTINCT thread FROM {table}" for table in _TABLES)
        stored = {row["thread"] for row in await self._store.fetch(select)}
        subjects = {thread: _owners_of(thread, owners) for thread in stored | running}
        tables = [*_TABLES]
        if await self._sql.has_column(THREAD_OWNERS, "thread"):
            tables.append(THREAD_OWNERS)
            for row in await self._store.fetch(f"SELECT * FROM {THREAD_OWNERS}"):
                subjects.setdefault(row["thread"], set()).add(row["owner"])
        own = {thread for thread, found in subjects.items() if found & self._person.owners}
        shared = {thread for thread in own if subjects[thread] - self._person.owners - {""}}
        own -= shared
        deletes = [f"DELETE FROM {table} WHERE thread = ?" for table in tables]
        for some in batches(sorted(own), _THREADS_PER_BATCH):
            await self._execute(*(self._sql.execute(it, id) for id in some for it in deletes))
        # The journal may still have threads that were deleted earlier, with an unknown subject.
        self.deleted = own | {
            change.values[0]
            for trace in await self._person.find([_TABLES[0]])
            for change in self._changes_in(trace)
            if change.names == ["delete", "from", _TABLES[0], "where", "thread"]
        }
        receipt.left += [
            f"the LangGraph conversation {self._person.masked(it)!r}, which also belongs to "
            "someone else; delete it with delete_thread(), and erase again"
            for it in sorted(shared)
        ]
        if unknown := sum(not found for found in subjects.values()):
            receipt.left.append(
                f"{count_of(unknown, 'LangGraph conversation')} with no known subject in store "
                f"'{self._name}'; delete this person's conversations with delete_thread() and "
                "erase again, or run the erasure from a process that has a "
                "LangGraphCheckpointer(memory, subject=...)"
            )
        if own & running:
            receipt.left.append(
                f"{count_of(len(own & running), 'LangGraph conversation')} still running; more "
                "checkpoints will be stored, so erase again afterwards"
            )
        receipt.conversations = len(own & stored)

    def concerns(self, trace: Trace) -> bool:
        """Whether a coordination changed a deleted conversation."""
        return any(change.values[0] in self.deleted for change in self._changes_in(trace))

    def _changes_in(self, trace: Trace) -> Iterator[Change]:
        """Yield the statements on the checkpoints. Their first value is the thread."""
        for change in trace.changes:
            # For a long statement, the journal may store only a digest.
            is_named = not change.names or not set(_TABLES).isdisjoint(change.names)
            if change.store == self._name and change.values and is_named:
                yield change

    async def _execute(self, *operations: Operation) -> None:
        async with self._service.transaction() as tx:
            for operation in operations:
                tx.add(self._name, **operation)


def _owners_of(thread: str, checkpointers: list[Owners]) -> set[str]:
    """Return the conversation's owner according to each checkpointer that knows it."""
    found = set()
    for one in checkpointers:
        with suppress(LookupError):
            subject = one.subject_of(thread)
            found.add("" if subject is None else owner_of(subject))
    return found
