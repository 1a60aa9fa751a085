"""Gives each write its locks before it calls the model, in the order of the calls.

Invariants: a turn is created before the first `await` of its call; its locks are held until the
write's coordination has finished, even if the caller is cancelled. With links, the general lock
that makes all erasures wait comes last, so a write can wait for the model or for a fact without it.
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
from ..._governance.facts.owners import owners_of
from ..._governance.facts.provenance import chunks_of, document_of
from ..._governance.facts.write_order import Place, Request
from ..._types import LockType
from ..storage.arguments import check_id
from ..storage.edits import subjects_of
from .documents import stored_chunks

if TYPE_CHECKING:
    from ..storage.stores import Facts, MemoryStores
    from .in_transaction import JoinedTransaction

_Answer = TypeVar("_Answer")
_Read = Callable[[list[str]], Awaitable["Facts"]]


class Turn:
    """The place and the locks of a write that commits automatically. Use it in a `with` block."""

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
        of_chunks = LockType.EXCLUSIVE if stores.uses_old_state else shared
        sources = dict(_locks_of_sources(stores, self._sources, self.ids))
        sources |= {name("source", it): of_chunks for it in map(document_of, self.ids) if it}
        sources |= {name("source", it): LockType.EXCLUSIVE for it in self._documents}
        middle = [*sources.items(), *self._others]
        last = [(name("fact", id), LockType.EXCLUSIVE) for id in self.ids]
        if stores.links is None:
            last += [(lock_of_subject(store, it), shared) for it in self._subjects]
        # The manager sorts each stage by name, which puts facts before sources.
        stages = [first + middle, last] if middle and self.ids else [first + middle + last]
        if stores.links is not None:
            stages.append(stores.locks.announcements(_owners(self._subjects)))
        return stages

    async def take(self, *, is_final: bool = True) -> None:
        """Start the memory, and wait for the locks. `is_final` includes the general one."""
        stores = self._stores
        if not self._is_planned:
            await stores.start()
            self._is_planned, self._stages = True, self._plan()
        is_guarded = is_final and stores.links is not None
        last = stores.locks.requests((), self._subjects) if is_guarded else []
        try:
            await self.place.acquire(self._stages, stores.patience, last)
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

    async def reserve(self, read: _Read | None = None) -> Facts:
        """Take the turn for a call of the model, and return the stored facts.

        Only the erasures of the facts' and the sources' owners wait. `take` must follow.
        """
        await self.take(is_final=False)
        stores, read = self._stores, read or self._stored
        if stores.links is None:
            return await self.read(read)
        found = await read(self.ids)
        sources = await _stored_sources(stores, self._sources)
        self._note_subjects(found)
        owners = owners_of(*found.values(), *sources.values())
        self._stages.append(stores.locks.announcements(owners))
        await self.take(is_final=False)
        self._has_subjects = True
        self.place.note_subjects_locked()
        return found

    async def read(self, read: _Read) -> Facts:
        """Take the turn, lock the subjects of the stored facts too, and return those facts."""
        await self.take(is_final=False)
        if self._stores.links is not None and not self._has_subjects:
            await self.reserve()
        while True:
            await self.take()
            found = await read(self.ids)
            # The facts may be erased before their subjects are locked.
            if not self._note_subjects(found):
                self._has_subjects = True
                self.place.note_subjects_locked()
                return found

    def _note_subjects(self, found: Facts) -> bool:
        """Have `take` lock the facts' subjects. Returns whether any is new."""
        subjects = {str(it) for it in subjects_of(*found.values()) if it is not None}
        unlocked = subjects.difference(self._subjects)
        self._subjects += unlocked
        if unlocked and self._stores.links is None:
            self._stages.append(self._stores.locks.requests((), unlocked))
        return bool(unlocked)

    async def take_with_subjects(self) -> None:
        """Like `read`, for a caller that does not need the facts."""
        if not self._has_subjects:
            await self.reserve()
        await self.take()

    async def _stored(self, ids: list[str]) -> Facts:
        return await _stored(self._stores, ids, self._documents)


async def _stored(stores: MemoryStores, ids: Collection[str], documents: Collection[str]) -> Facts:
    found = await stores.rows.read([*ids], has_owners=stores.links is not None) if ids else {}
    for document in documents:
        found |= await stored_chunks(stores.rows, document)
    return found


async def _stored_sources(stores: MemoryStores, sources: Collection[str]) -> Facts:
    facts = await _stored(stores, sources, ())
    for document in [it for it in sources if it not in facts]:
        facts |= await _stored(stores, await chunks_of(stores.rows.table, document), ())
    return facts


def _owners(subjects: Collection[str | None]) -> set[str]:
    return owners_of(*({"subject": it} for it in subjects))


def _locks_of_sources(
    stores: MemoryStores, sources: Collection[str], ids: Collection[str]
) -> list[Request]:
    """A source may be a document or a fact."""
    names = [stores.locks.name("source", it) for it in sources]
    names += [stores.locks.name("fact", it) for it in sources if it not in ids]
    return [(it, LockType.SHARED) for it in sorted(names)]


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
            with Turn(stores, ids, subjects, documents=documents, sources=sources) as turn:
                await stores.start()
                calls = (
                    lock_of_calls(stores.names["rows"], it) for it in joined.unlocked(subjects)
                )
                await turn.place.let_earlier_ask([(it, LockType.SHARED) for it in calls])
                await _reserve_in(joined, ids, subjects, documents, sources)
        await stores.start()
        for call in earlier:
            await call.wait()
        yield
    finally:
        finished.set()


async def _reserve_in(
    joined: JoinedTransaction,
    ids: Collection[str],
    subjects: Collection[str | None],
    documents: Collection[str],
    sources: Collection[str],
) -> None:
    """Like `Turn.reserve`. The general lock follows with the transaction's first read."""
    stores = joined.stores
    if stores.links is None:
        await joined.lock_documents(documents, LockType.EXCLUSIVE)
        chunks = await _stored(stores, (), documents)
        await joined.read(ids, {*subjects, *subjects_of(*chunks.values())})
        return
    name, changed = stores.locks.name, {*documents, *filter(None, map(document_of, ids))}
    await joined.lock_only(_locks_of_sources(stores, sources, ids))
    await joined.lock_only((name("source", it), LockType.EXCLUSIVE) for it in sorted(changed))
    await joined.lock_only((name("fact", it), LockType.EXCLUSIVE) for it in sorted(ids))
    found = await _stored(stores, ids, documents) | await _stored_sources(stores, sources)
    await joined.announce(_owners(subjects) | owners_of(*found.values()))


@contextmanager
def meanwhile(work: Coroutine[Any, Any, _Answer]) -> Iterator[Awaitable[_Answer]]:
    """Run a model's call during the block, so that callers share it while they wait for locks."""
    task = asyncio.ensure_future(work)
    try:
        yield task
    finally:
        if not task.cancel() and not task.cancelled():
            task.exception()
