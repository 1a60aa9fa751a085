"""Locks that a task lends to the transactions that it runs while holding them.

Without this, a program that locks a key, reads it and then changes it in a transaction would
deadlock with itself. Invariants: a lock is lent to one transaction at a time, and is not released
until that transaction finishes; another task can borrow it only if the holder started that task.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Coroutine
from contextlib import AsyncExitStack
from contextvars import ContextVar
from typing import Any

from .._base.contexts import asynccontextmanager
from .._runtime.cleanup import run_later
from .._types import CoordinationRequest, LockType

__all__ = ["LentLock", "is_any_lent", "is_lendable", "keep_until", "lent_to"]

_lent: ContextVar[tuple[LentLock, ...]] = ContextVar("unanimity_lent_locks", default=())


class LentLock:
    """An exclusive lock that the task that created this object holds until `end`."""

    __slots__ = ("_is_over", "_use", "endings", "manager", "resource_id")

    def __init__(self, manager: object, resource_id: str) -> None:
        """Store the lock's manager and resource."""
        self.manager = manager
        self.resource_id = resource_id
        self._use = asyncio.Lock()
        self._is_over = False
        self.endings: set[asyncio.Future[None]] = set()
        """The ends of transactions that still rely on the lock, but whose callers have returned."""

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

    async def unused(self) -> None:
        """Wait until no transaction is using the lock."""
        async with self._use:
            pass

    @asynccontextmanager
    async def used(self) -> AsyncIterator[bool]:
        """Borrow the lock exclusively. Yields whether it is still held."""
        async with self._use:
            yield not self._is_over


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
            if is_needed and await stack.enter_async_context(lock.used()):
                held.append(lock)
        yield held


def keep_until(locks: list[LentLock], end: Coroutine[Any, Any, None]) -> None:
    """Delay the release of locks until a transaction has finished."""
    ending = run_later(end)
    for lock in locks:
        lock.endings.add(ending)
        ending.add_done_callback(lock.endings.discard)


def _resources_of(request: CoordinationRequest) -> set[str]:
    """Return the names of the locks that a request takes: its stores and its keys."""
    from .. import _engine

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
            needed.add(_engine.resource_of_key(store, key))
    return needed


def is_lendable(lock_type: LockType | str) -> bool:
    """Whether a lock of this type excludes all other requesters."""
    return lock_type in (LockType.EXCLUSIVE, LockType.EXCLUSIVE.value)
