"""The locks of blocks, which cover the transactions and sagas that start inside them.

Invariants: a lock is not released until these have finished, whatever its name. An exclusive lock
that they need themselves is lent to one of them at a time, because they would otherwise wait for
their own block. A task is inside a block if it has entered it, or was started in it.

A block's lock ends with its process, but a transaction's locks last until recovery has finished it.
Each transaction therefore takes an intent lock on the *guard* of its block, and the next block
waits for the results of the guard's holders.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import Future
from contextlib import AsyncExitStack
from contextvars import ContextVar
from dataclasses import replace

from ..._base.contexts import asynccontextmanager
from ..._base.log import logger
from ..._engine import HELD_LOCKS_KEY, READ_LOCKS_KEY, RUN_KEY, WORKFLOW_KEY, resource_of_key
from ..._exceptions import LockError
from ..._runtime.cleanup import run_later
from ..._types import CoordinationRequest, CoordinationType, LockType
from . import ActiveLock

_LOG = logger("unanimity.locks")
_GUARDED = (CoordinationType.TWO_PHASE_COMMIT, CoordinationType.SAGA_ORCHESTRATION)
_lent: ContextVar[tuple[LentLock, ...]] = ContextVar("unanimity_lent_locks", default=())


class LentLock:
    """A lock that the task that created this object holds until `end`."""

    __slots__ = ("_held", "_is_over", "_use", "endings", "guard", "manager", "resource_id")

    def __init__(self, manager: object, held: ActiveLock) -> None:
        """`manager` is None for a lock that no transaction can borrow."""
        self.manager = manager
        self.resource_id = held.resource_id
        self.guard: str | None = None
        self._held = held
        self._use = asyncio.Lock()
        self._is_over = False
        self.endings: set[Future[None]] = set()
        """The ends of transactions that rely on the lock. They may run on other event loops."""

    def offer(self) -> None:
        """Lend the lock to transactions that the current task or thread starts from now on."""
        if self not in _lent.get():
            _lent.set((*_lent.get(), self))

    def withdraw(self) -> None:
        """Stop lending the lock to transactions that the current task or thread starts."""
        _lent.set(tuple(one for one in _lent.get() if one is not self))

    def end(self) -> bool:
        """Stop lending the lock, and return whether a transaction is still using it."""
        self._is_over = True
        self.withdraw()
        return self._use.locked()

    def release_later(self, lock_id: str, release: Callable[[], Awaitable[bool]]) -> None:
        """Release the lock after its transactions. A block that has timed out must not wait."""

        async def after_endings() -> None:
            for ending in [*self.endings]:
                await asyncio.wrap_future(ending)
            try:
                if not await release():
                    _LOG.warning(
                        "lock %s was lost before a transaction of its block had finished", lock_id
                    )
            except LockError as error:
                if error.code != "lock.closed":
                    _LOG.warning("failed to release lock %s: %s", lock_id, error)

        run_later(after_endings())

    async def unused(self) -> None:
        """Wait until no transaction is using the lock."""
        async with self._use:
            pass

    @property
    def is_lendable(self) -> bool:
        """Whether the block still holds the lock, and excludes all other requesters."""
        return not self._is_over and self._held.lock_type is LockType.EXCLUSIVE

    @asynccontextmanager
    async def used(self) -> AsyncIterator[bool]:
        """Borrow the lock exclusively. Yields whether it is still lendable."""
        async with self._use:
            yield self.is_lendable


def is_any_lent() -> bool:
    """Whether the current task has locks to lend."""
    return bool(_lent.get())


@asynccontextmanager
async def lent_to(request: CoordinationRequest, manager: object) -> AsyncIterator[list[LentLock]]:
    """Lend the locks that a request needs."""
    needed = _resources_of(request)
    async with AsyncExitStack() as stack:
        held = []
        # Borrow in a fixed order, so that two transactions of one task cannot deadlock.
        for lock in sorted(_lent.get(), key=lambda one: one.resource_id):
            is_needed = lock.manager is manager and lock.resource_id in needed
            if is_needed and lock.is_lendable and await stack.enter_async_context(lock.used()):
                held.append(lock)
        yield held


def covering(request: CoordinationRequest, borrowed: list[LentLock]) -> set[LentLock]:
    """Return the locks of the enclosing blocks that must outlast a request."""
    metadata = request.metadata if isinstance(request.metadata, dict) else {}
    # A workflow run is independent of its starter, and may last for years.
    is_of_run = WORKFLOW_KEY in metadata or RUN_KEY in metadata
    around = [it for it in _lent.get() if not (it._is_over or is_of_run)]
    # A request that acquires the same lock itself may be waiting for the block to end.
    needed = _resources_of(request) if around else ()
    return {*borrowed, *(it for it in around if it.resource_id not in needed)}


def annotated(
    request: CoordinationRequest, borrowed: list[LentLock], locks: set[LentLock]
) -> CoordinationRequest:
    """Return a request that names the locks which it has borrowed, and the guards of `locks`."""
    if not isinstance(request.metadata, dict) or request.consistency_level != "strong":
        return request
    metadata = dict(request.metadata)
    if borrowed:
        metadata[HELD_LOCKS_KEY] = [it.resource_id for it in borrowed]
    for lock in locks:
        if lock.guard and request.coordination_type in _GUARDED:
            guard = [lock.guard, request.coordination_id, lock._held.lock_type is LockType.SHARED]
            metadata[READ_LOCKS_KEY] = [*metadata.get(READ_LOCKS_KEY, ()), guard]
    return request if metadata == request.metadata else replace(request, metadata=metadata)


def cover(locks: set[LentLock]) -> Future[None] | None:
    """Keep the locks, if there are any, until the returned future has a result."""
    if not locks:
        return None
    ending: Future[None] = Future()
    ending.set_running_or_notify_cancel()
    for lock in locks:
        lock.endings.add(ending)
        ending.add_done_callback(lock.endings.discard)
    return ending


def _resources_of(request: CoordinationRequest) -> set[str]:
    """Return the names of the locks that a request takes: its stores and its keys."""
    if request.consistency_level != "strong":
        return set()
    needed: set[str] = set()
    for operation in request.operations if isinstance(request.operations, list) else ():
        store = operation.get("store") if isinstance(operation, dict) else None
        if not isinstance(store, str):
            continue
        key = operation.get("resource", operation.get("key"))
        needed.add(store)
        if isinstance(key, str):
            needed.add(resource_of_key(store, key))
    return needed
