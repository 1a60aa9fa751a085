"""Buffers the store writes of running nodes, and commits them with the nodes' results.

Invariants: a buffered write is committed in the same transaction that guarantees its node will not
run again; writes to one item take effect in call order, whether or not they are buffered; every
reader in the process sees buffered writes, except those of failed attempts.
"""

from __future__ import annotations

import asyncio
from bisect import insort
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from itertools import count, takewhile
from operator import attrgetter
from typing import TYPE_CHECKING, Any
from weakref import WeakValueDictionary

from langgraph.config import get_config

from ..._base.contexts import contextmanager
from ..._governance.erasure.conversations import BUFFERS, erasure_mark
from ..._memory.changes.turns import Turn
from .attempts import TRACKER, Attempt, Outcome, checkpointer_in, is_stored_by_step

if TYPE_CHECKING:
    from ..._coordination.transactions.block import Transaction
    from ..._memory.core import MemoryCore

_SEQUENCE = attrgetter("sequence")


@dataclass(frozen=True)
class PreparedItem:
    """A validated and embedded item, in the form that `Editor.put` accepts."""

    fact: dict[str, Any]
    embedding: Any
    erasure: str | None = None
    """The marker of the subject's latest erasure at the time of the write."""


@dataclass(frozen=True)
class Writer:
    """The attempt that makes a store call."""

    attempt: Attempt
    thread: str
    checkpoints: Mapping[str, str]


@dataclass(eq=False)
class _Write:
    buffer: WriteBuffer
    attempt: Attempt
    thread: str
    id: str
    item: PreparedItem | None
    """None is a deletion."""
    sequence: int

    def drop(self) -> None:
        self.buffer.remove(self)


class WriteBuffer:
    """The uncommitted writes of one memory."""

    def __init__(self, core: MemoryCore) -> None:
        """Create an empty buffer. Use `of` instead of calling this."""
        self._stores, self._editor = core.stores, core.editor
        self.rows = core.stores.rows.table.store
        """The store that holds the memory's rows."""
        self._by_id: dict[str, list[_Write]] = {}
        self._by_thread: dict[str, dict[_Write, None]] = {}
        self._sequence = count()
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        BUFFERS.add(self)

    @classmethod
    def of(cls, core: MemoryCore) -> WriteBuffer:
        """Return the buffer shared by all stores and checkpointers on a memory."""
        with TRACKER.lock:
            if cls not in core.extensions:
                core.extensions[cls] = cls(core)
            buffer: WriteBuffer = core.extensions[cls]
            return buffer

    # ---- for the store --------------------------------------------------------------------------

    def current_writer(self) -> Writer | None:
        """Return the running attempt, if a checkpointer on this memory will store its result."""
        try:
            config = get_config()
        except RuntimeError:
            return None
        place = config.get("configurable") or {}
        checkpointer = checkpointer_in(place)
        if getattr(checkpointer, "_buffer", None) is not self or not is_stored_by_step(place):
            return None
        with TRACKER.lock:
            attempt = TRACKER.attempt_of(config)
            if attempt is None or attempt.namespace != place.get("checkpoint_ns"):
                return None
            if any(one.outcome is not Outcome.RUNNING for one in attempt.owners()):
                return None
            if not TRACKER.will_be_stored(attempt, str(place["thread_id"])):
                return None
        return Writer(attempt, str(place["thread_id"]), place["checkpoint_map"])

    def add(self, writer: Writer, items: Mapping[str, PreparedItem | None], sequence: int) -> bool:
        """Buffer items. Returns False if the attempt has succeeded since the call started."""
        with TRACKER.lock:
            owners = list(writer.attempt.owners())
            if any(one.outcome is Outcome.FAILED for one in owners):
                # Discard the items: the node will run again and repeat the call.
                return True
            if any(one.outcome is not Outcome.RUNNING for one in owners):
                return False
            for graph in writer.attempt.graph.lineage():
                # Any enclosing attempt can become the owner.
                for attempt in filter(None, (writer.attempt, graph.parent)):
                    attempt.checkpoints = {
                        one.namespace: writer.checkpoints[one.namespace]
                        for one in attempt.graph.lineage()
                        if one.namespace in writer.checkpoints
                    }
            for id, item in items.items():
                write = _Write(self, writer.attempt, writer.thread, id, item, sequence)
                insort(self._by_id.setdefault(id, []), write, key=_SEQUENCE)
                self._by_thread.setdefault(writer.thread, {})[write] = None
                for owner in owners:
                    owner.writes.append(write)
            return True

    def visible(self) -> dict[str, PreparedItem | None]:
        """Return the latest buffered write of each item."""
        with TRACKER.lock:
            return {
                write.id: write.item
                for writes in list(self._by_id.values())
                for write in list(writes)
                if all(one.outcome is not Outcome.FAILED for one in write.attempt.owners())
            }

    def next_sequence(self) -> int:
        """Return the number of a call, which orders its writes among the buffered ones."""
        with TRACKER.lock:
            return next(self._sequence)

    def turn_for(self, ids: Collection[str], subjects: Collection[str | None]) -> Turn:
        """Take the place of a call that commits items."""
        return Turn(self._stores, ids, subjects, is_grouped=len(ids) == 1)

    async def write_through(
        self, items: Mapping[str, PreparedItem | None], sequence: int, turn: Turn
    ) -> None:
        """Commit items atomically, superseding their earlier buffered writes."""
        if len(items) == 1:
            # Without an explicit transaction, the write is batched with those of other callers.
            await self._store(items, None, turn)
        else:
            await self._editor.atomically(lambda tx: self._store(items, tx), turn)
        self._drop_through(dict.fromkeys(items, sequence))

    async def write_late(self, items: Mapping[str, PreparedItem | None], sequence: int) -> None:
        """Commit the items of a call that has outlasted its node."""

        async def work(tx: Transaction) -> None:
            await self._store(await self._without_erased(items, tx), tx)

        with Turn(self._stores, items, _subjects_of(items.values())) as turn:
            await self._editor.atomically(work, turn)
            self._drop_through(dict.fromkeys(items, sequence))

    # ---- for the checkpointer -------------------------------------------------------------------

    @contextmanager
    def claim(self, thread: str, task: str) -> Iterator[list[Attempt]]:
        """Retain a finished task's writes while its result is stored, even if its graph ends."""
        with TRACKER.lock:
            attempts = [one for one in self._attempts(thread) if one.is_settled_by(task)]
            for attempt in attempts:
                attempt.outcome = Outcome.RECORDED
        try:
            yield attempts
        except BaseException:
            with TRACKER.lock:
                # The next checkpoint also includes the result. If there is none, the task runs
                # again.
                for attempt in (one for one in attempts if not one.is_result_stored):
                    attempt.outcome = Outcome.SUCCEEDED
                    if attempt.namespace not in attempt.graph.attempts:
                        attempt.discard()
            raise

    async def commit_result(
        self, thread: str, claimed: Sequence[Attempt], change: Callable[[Transaction], None]
    ) -> None:
        """Commit a task's result, which `change` adds to the transaction."""
        if not claimed:
            return await self._commit([], change)
        async with self._lock_of(thread):
            await self._commit(self._ready(thread, claimed, {}), change)
            self._note_committed(claimed)

    async def commit_checkpoint(
        self,
        thread: str,
        namespace: str,
        checkpoint: str,
        completed: str | None,
        change: Callable[[Transaction], None],
    ) -> None:
        """Commit a checkpoint, which has the results of the tasks that ran from `completed`."""
        async with self._lock_of(thread):
            with TRACKER.lock:
                # LangGraph does not wait for task results to be stored before it stores the
                # checkpoint.
                finished = [
                    one
                    for one in self._attempts(thread)
                    if one.outcome in (Outcome.SUCCEEDED, Outcome.RECORDED)
                    and one.graph.namespace == namespace
                    and completed is not None
                    and one.checkpoints.get(namespace) == completed
                ]
            await self._commit(self._ready(thread, finished, {namespace: checkpoint}), change)
            TRACKER.note_stored(thread, namespace, checkpoint)
            self._note_committed(finished)

    def _note_committed(self, attempts: Sequence[Attempt]) -> None:
        """Mark results as stored. Writes that are still buffered wait for a checkpoint."""
        with TRACKER.lock:
            for attempt in attempts:
                attempt.outcome, attempt.is_result_stored = Outcome.RECORDED, True
                if attempt.writes:
                    *_, top = attempt.graph.lineage()
                    top.deferred.append(attempt)

    def _attempts(self, thread: str) -> list[Attempt]:
        """Return the attempts that have or own buffered writes in a thread."""
        writes = list(self._by_thread.get(thread, ()))
        return list(dict.fromkeys(one for write in writes for one in write.attempt.owners()))

    def _ready(
        self, thread: str, finished: Sequence[Attempt], storing: Mapping[str, str]
    ) -> list[Attempt]:
        """Return the attempts whose results a resumed run would find after the next commit.

        A result is reachable only through the checkpoints that its task ran from. With
        `durability="async"`, a task can finish before those are stored.
        """
        with TRACKER.lock:
            stored = [one for one in self._attempts(thread) if one.is_result_stored]
            return [
                attempt
                for attempt in dict.fromkeys([*stored, *finished])
                if not any(
                    id > storing.get(namespace, "") and TRACKER.is_pending(thread, namespace, id)
                    for namespace, id in attempt.checkpoints.items()
                )
            ]

    async def _commit(
        self, attempts: Sequence[Attempt], change: Callable[[Transaction], None]
    ) -> None:
        with TRACKER.lock:
            writes = [
                write
                for attempt in attempts
                for write in attempt.writes
                if not _has_failed_below(write.attempt, attempt)
            ]
        latest: dict[str, _Write] = {}

        async def work(tx: Transaction) -> None:
            with TRACKER.lock:
                # A later write may have been committed while we waited for the locks.
                current = [one for one in writes if one in self._by_id.get(one.id, ())]
            latest.clear()
            latest.update((one.id, one) for one in sorted(current, key=_SEQUENCE))
            items = {id: write.item for id, write in latest.items()}
            await self._store(await self._without_erased(items, tx), tx)
            change(tx)

        ids, subjects = {it.id for it in writes}, _subjects_of(it.item for it in writes)
        with Turn(self._stores, ids, subjects) if writes else nullcontext() as turn:
            await self._editor.atomically(work, turn)
            self._drop_through({id: write.sequence for id, write in latest.items()})
        with TRACKER.lock:
            for attempt in attempts:
                attempt.discard()

    async def _without_erased(
        self, items: Mapping[str, PreparedItem | None], tx: Transaction
    ) -> dict[str, PreparedItem | None]:
        """Omit the items whose subject has been erased, by any process, since they were written."""
        subjects = _subjects_of(items.values())
        if not subjects:
            return dict(items)
        # With these locks held, an erasure has either left its marker already, or will wait and
        # then delete the items.
        await self._editor.part_of(tx).lock(self._stores.locks.requests(sorted(items), subjects))
        marks = {subject: await erasure_mark(self.rows, subject) for subject in subjects}
        return {
            id: item
            for id, item in items.items()
            if item is None or marks.get(item.fact["subject"]) in (None, item.erasure)
        }

    async def _store(
        self,
        items: Mapping[str, PreparedItem | None],
        tx: Transaction | None,
        turn: Turn | None = None,
    ) -> None:
        # Go in id order, so that two transactions cannot deadlock.
        for id in sorted(items):
            if (item := items[id]) is None:
                await self._editor.delete(id, tx, turn)
            else:
                embed = self._stores.embeddings.of_prefix
                await self._editor.put(id, item.fact, item.embedding, tx, embed, turn=turn)

    # ---- removing -------------------------------------------------------------------------------

    def remove(self, write: _Write) -> None:
        """Remove a write, if it is still buffered."""
        with TRACKER.lock:
            if write not in self._by_thread.get(write.thread, ()):
                return
            self._by_id[write.id].remove(write)
            del self._by_thread[write.thread][write]
            if not self._by_id[write.id]:
                del self._by_id[write.id]
            if not self._by_thread[write.thread]:
                del self._by_thread[write.thread]

    def _drop_through(self, sequences: Mapping[str, int]) -> None:
        """Remove committed writes, and the earlier writes that they supersede."""
        with TRACKER.lock:
            for id, sequence in sequences.items():
                for write in list(self._by_id.get(id, ())):
                    if write.sequence <= sequence:
                        self.remove(write)

    def discard_subject(self, subject: str) -> None:
        """Remove the writes of an erased subject."""
        with TRACKER.lock:
            for write in [one for writes in list(self._by_id.values()) for one in writes]:
                if write.item is not None and write.item.fact["subject"] == subject:
                    self.remove(write)

    def _lock_of(self, thread: str) -> asyncio.Lock:
        return self._locks.setdefault(thread, asyncio.Lock())


def _subjects_of(items: Iterable[PreparedItem | None]) -> set[str]:
    return {item.fact["subject"] for item in items if item is not None} - {None}


def _has_failed_below(attempt: Attempt, owner: Attempt) -> bool:
    """Whether an attempt, or any attempt between it and its owner, has failed."""
    below = takewhile(lambda one: one is not owner, attempt.owners())
    return any(one.outcome is Outcome.FAILED for one in below)
