"""Gives each write its locks before it calls the model, in the order of the calls.

Invariants: a turn is created before the first `await` of its call; its locks are held until the
write's coordination has finished, even if the caller is cancelled.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Coroutine, Iterator
from contextlib import ExitStack
from itertools import chain
from typing import TYPE_CHECKING, Any, TypeVar

from ..._base.contexts import asynccontextmanager, contextmanager
from ..._exceptions import LockError, LockTimeout, TransactionAborted
from ..._governance.facts.marks import lock_of_calls, lock_of_subject
from ..._governance.facts.provenance import document_of
from ..._governance.facts.write_order import Place, Request
from ..._types import LockType
from ..storage.arguments import check_id
from ..storage.edits import subjects_of
from .documents import stored_chunks

if TYPE_CHECKING:
    from ..storage.stores import Facts, MemoryStores
    from .in_transaction import JoinedTransaction

_Answer = TypeVar("_Answer")


class Turn:
    """The place and the locks of a write that commits by itself. Use it in a `with` block."""

    def __init__(
        self,
        stores: MemoryStores,
        ids: Collection[str] | None = (),
        subjects: Collection[str | None] = (),
        *,
        documents: Collection[str] = (),
        sources: Collection[str] = (),
        others: Collection[Request] = (),
        is_grouped: bool = False,
    ) -> None:
        """Take a place for changing facts and documents, which are derived from `sources`.

        If `ids` is None, later calls wait until they are set. `is_grouped` means that the write has
        no transaction, so a failure to lock is reported as its abort.
        """
        for id in ids or ():
            check_id(id)
        self._stores, self._is_grouped = stores, is_grouped
        self.ids = sorted(set(ids or ()))
        self._subjects = sorted({it for it in subjects if it is not None})
        self._documents, self._sources, self._others = documents, sources, others
        self._users = 1
        self._has_subjects = False
        # The start may find links, which need another lock.
        self._is_planned = ids is not None and stores.is_ready
        self._stages = self._plan()
        self.place = Place(stores.service, None if ids is None else chain(*self._stages))

    def __enter__(self) -> Turn:
        return self

    def __exit__(self, *_: object) -> None:
        self._users -= 1
        if not self._users:
            self.place.leave()

    def kept(self) -> ExitStack:
        """Keep the locks until the returned stack is closed too."""
        self._users += 1
        stack = ExitStack()
        stack.callback(self.__exit__)
        return stack

    def _plan(self) -> list[list[Request]]:
        """Return the locks in the order of a transaction: sources, facts, and then subjects."""
        stores, store = self._stores, self._stores.names["rows"]
        name, shared = stores.locks.name, LockType.SHARED
        first = [(lock_of_calls(store, it), shared) for it in self._subjects]
        first += stores.locks.requests((), ())
        of_chunks = LockType.EXCLUSIVE if stores.uses_old_state else shared
        sources = {name("source", it): shared for it in self._sources}
        sources |= {name("fact", it): shared for it in self._sources if it not in self.ids}
        sources |= {name("source", it): of_chunks for it in map(document_of, self.ids) if it}
        sources |= {name("source", it): LockType.EXCLUSIVE for it in self._documents}
        middle = [*sources.items(), *self._others]
        last = [(name("fact", id), LockType.EXCLUSIVE) for id in self.ids]
        last += [(lock_of_subject(store, it), shared) for it in self._subjects]
        # The manager sorts each stage by name, which puts facts before sources.
        return [first + middle, last] if middle and self.ids else [first + middle + last]

    async def take(self) -> None:
        """Start the memory, and wait for the locks."""
        stores = self._stores
        if not self._is_planned:
            await stores.start()
            self._is_planned, self._stages = True, self._plan()
        try:
            await self.place.acquire(self._stages, stores.patience)
        except LockError as error:
            if not self._is_grouped:
                raise
            # This raises if the service was closed while we were waiting.
            await stores.service.start()
            is_late = isinstance(error, LockTimeout)
            raise TransactionAborted(
                f"the fact {self.ids[0]!r} was not changed: "
                + (
                    f"timed out after {stores.patience:g} seconds waiting for another "
                    "change to it, or an erasure of its subject, to finish"
                    if is_late
                    else f"cannot acquire its locks: {error}"
                ),
                code=f"transaction.aborted.{'lock_timeout' if is_late else 'locks_unavailable'}",
                hint="try again",
            ) from error

    async def read(self, read: Callable[[list[str]], Awaitable[Facts]]) -> Facts:
        """Take the turn, lock the subjects of the stored facts too, and return those facts."""
        while True:
            await self.take()
            found = await read(self.ids)
            subjects = {str(it) for it in subjects_of(*found.values()) if it is not None}
            if not (unlocked := subjects.difference(self._subjects)):
                self._has_subjects = True
                self.place.note_subjects_locked()
                return found
            # The facts may be erased before their subjects are locked.
            self._subjects += unlocked
            store = self._stores.names["rows"]
            self._stages.append([(lock_of_subject(store, it), LockType.SHARED) for it in unlocked])

    async def take_with_subjects(self) -> None:
        """Like `read`, for a caller that does not need the facts."""
        if self._has_subjects:
            await self.take()
        else:
            await self.read(self._stored)

    async def _stored(self, ids: list[str]) -> Facts:
        found = await self._stores.rows.read(ids, has_owners=False) if ids else {}
        for document in self._documents:
            found |= await stored_chunks(self._stores.rows, document)
        return found


@asynccontextmanager
async def turn_in(
    joined: JoinedTransaction,
    ids: Collection[str] = (),
    subjects: Collection[str | None] = (),
    *,
    documents: Collection[str] = (),
    sources: Collection[str] = (),
) -> AsyncIterator[None]:
    """Order a call in the caller's transaction, which gets the locks and keeps them."""
    stores = joined.stores
    if joined.has_turn:
        yield
        return
    earlier = [joined.calls[it] for it in (*ids, *documents, *sources) if it in joined.calls]
    finished = asyncio.Event()
    joined.calls |= dict.fromkeys((*ids, *documents), finished)
    try:
        if not joined.is_draft:
            with Turn(stores, ids, subjects, documents=documents) as turn:
                await stores.start()
                calls = (
                    lock_of_calls(stores.names["rows"], it) for it in joined.unlocked(subjects)
                )
                await turn.place.let_earlier_ask([(it, LockType.SHARED) for it in calls])
                await joined.lock_documents(documents, LockType.EXCLUSIVE)
                stored = [await stored_chunks(stores.rows, it) for it in documents]
                found = subjects_of(*(fact for chunks in stored for fact in chunks.values()))
                await joined.read(ids, {*subjects, *found})
        await stores.start()
        for call in earlier:
            await call.wait()
        yield
    finally:
        finished.set()


@contextmanager
def meanwhile(work: Coroutine[Any, Any, _Answer]) -> Iterator[Awaitable[_Answer]]:
    """Run a model's call during the block, so that callers share it while they wait for locks."""
    task = asyncio.ensure_future(work)
    try:
        yield task
    finally:
        if not task.cancel() and not task.cancelled():
            task.exception()
