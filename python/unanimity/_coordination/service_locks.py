"""Locks that an application acquires through its service: named locks, and key locks.

Invariants: these are the same locks that transactions with strong consistency acquire, so the two
exclude each other; a transaction's locks are owned by its id, so it never waits for itself; they
are released when the transaction finishes. With a custom manager, each lock is taken from that one
first, and then from the built-in one.
"""

from __future__ import annotations

import asyncio
import warnings
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from time import monotonic
from types import TracebackType
from typing import TYPE_CHECKING, Any

from .. import _engine
from .._backends.locks import ActiveLock, IDistributedLockManager, LockAcquisitionResult
from .._backends.locks.block_locks import LentLock, is_change, is_listed, needed_by
from .._backends.locks.failing_changes import watched
from .._backends.locks.native import NativeLockManager
from .._backends.locks.owners import OwnedName, owned_name
from .._backends.locks.releasing import acquire_after_retries, release_or_retry
from .._backends.locks.waits import wait_of
from .._base.batches import batches
from .._base.ids import mint_requester
from .._base.timeouts import with_timeout
from .._exceptions import (
    DeadlockDetected,
    InvalidRequest,
    InvalidUse,
    LockError,
    LockLost,
    LockTimeout,
    UnanimityError,
)
from .._runtime.attempt import BlockTasks, join_threads
from .._runtime.cleanup import run_later, run_to_completion
from .._runtime.together import together
from .._types import CoordinationRequest, Failure, LockType
from .block_requests import Deliveries, Guard, KeyGuard, blocker_of, wanting
from .lock_holders import (
    Hold,
    holds_in,
    name_blockers,
    note_hold,
    note_hold_of_thread,
    showing_wait,
)

if TYPE_CHECKING:
    from .service import ServiceCore

_INTENTS = (LockType.INTENT_EXCLUSIVE, LockType.INTENT_SHARED)
# For fewer keys, concurrent requests save less than their tasks cost.
_TOGETHER_MIN = 8
KEYS_TOGETHER_MAX = 200


class _Default(int):
    """A number that is distinct from an equal one that a caller passes."""


KEY_TIMEOUT = _Default(30)
"""The default timeout of `tx.lock`. Only this one is extended to outlast a silent session."""


@dataclass
class _Requester:
    """The identity that the nested blocks of one task share."""

    id: str = field(default_factory=mint_requester)
    kept: list[LentLock] = field(default_factory=list)
    """The locks of blocks that have ended before their transactions."""

    def next_id(self) -> str:
        """A kept lock ends without its task, so the task must not wait under the same id."""
        self.kept[:] = [it for it in self.kept if it.endings]
        return mint_requester() if self.kept else self.id


class ServiceLock:
    """A named lock for an `async with` block. Created by `CoordinationService.lock`."""

    def __init__(
        self, service: ServiceCore, name: str, mode: LockType, timeout: float | None
    ) -> None:
        """Set the name, the mode and the timeout of the lock."""
        self._service = service
        self._names = (name, mode, "")
        self._requester: _Requester | None = None
        self.covers = True
        """Whether the lock is kept for the block's transactions."""
        self._timeout = timeout
        self._exits = AsyncExitStack()
        self.lent: list[LentLock] = []
        """The block's locks as they are lent to its transactions."""
        self._was_entered = self._is_in_use = False

    def __del__(self) -> None:
        if not getattr(self, "_was_entered", True):
            warnings.warn(
                f"the lock '{self._names[0]}' was never acquired, because its block was never "
                "entered; use `async with service.lock(...):`",
                RuntimeWarning,
                stacklevel=2,
            )

    async def __aenter__(self) -> ActiveLock:
        self.check_not_held_by(asyncio.current_task())
        if self._is_in_use:
            # Both blocks would have the same requester id, and so would not exclude each other.
            raise InvalidUse(
                f"another block is using this object for the lock '{self._names[0]}'; call "
                "service.lock() again for each block"
            )
        self._is_in_use = True
        try:
            return await self._acquire()
        except BaseException:
            self._is_in_use, self._requester = False, None
            raise

    async def _acquire(self) -> ActiveLock:
        service, (name, mode, _) = self._service, self._names
        await service._ready()
        self._requester = self._requester or _Requester()
        guard = None
        if self.covers:
            await _check_lock_manager(service, name)
            guard = Guard(service, service._built_in_locks(), name, mode)
            with wanting(service, name):
                await guard.await_first_attempts(self._timeout)
        self._names = (name, mode, self._requester.next_id())
        try:
            with showing_wait(service, self._names[2]), wanting(service, name):
                await self._enter_after_earlier_blocks(guard)
        except LockTimeout as error:
            service._refusals.note_lock(self._names[2], error, self._timeout)
            await name_blockers(service, error)
            raise
        if not self.covers:
            for lent in self.lent:
                lent.withdraw()
        self.note_held_by(asyncio.current_task())
        return self.lent[0].held

    async def _enter_after_earlier_blocks(self, guard: Guard | None) -> None:
        service, timeout = self._service, self._timeout
        while True:
            async with AsyncExitStack() as exits:
                timeout = await self._enter(exits, guard, timeout)
                if guard is None or not (earlier := await guard.earlier_requests(timeout)):
                    if guard is not None and service._repairs is not None:
                        await service._repairs.note_lock(service, self._names[0])
                    self._exits = exits.pop_all()
                    return
            timeout = await guard.await_requests(earlier, timeout)

    async def _enter(
        self, exits: AsyncExitStack, guard: Guard | None, limit: float | None
    ) -> float | None:
        """Acquire the locks, and return the time that is left."""
        service, (name, mode, requester) = self._service, self._names
        built_in, id, began = service._built_in_locks(), OwnedName(requester), monotonic()
        self.lent, timeout = [], limit
        # The intent of a change on its store is compatible with a shared lock.
        is_on_store = mode is LockType.SHARED and name in service.stores
        changes = _engine.changes_of(name) if is_on_store else None
        for resource in [name] if changes is None else [name, changes]:
            for manager in service._lock_layers():
                holding: Any = (
                    built_in.lock(resource, mode, id, timeout)
                    if manager is built_in
                    else _CustomManagerLock(manager, (resource, mode, id), timeout, self.covers)
                )
                with service._long_lock_waits.watching(resource):
                    await exits.enter_async_context(holding)
                self.lent.append(holding.lent)
                if guard is not None and manager is built_in and resource == name:
                    holding.lent.give_notice = guard.give_notice
                timeout = _time_left(limit, began)
        return timeout

    def note_held_by(self, holder: object) -> None:
        """Note in the caller's context which task or thread holds the lock, or that none does."""
        kept = self._requester.kept if self._requester else []
        note_hold(Hold(self, self._service, holder, self._names[2] if self.covers else None, kept))

    def check_not_held_by(self, task: object) -> None:
        """Join the enclosing blocks of this task or thread. Raises if one has the same lock."""
        self._was_entered = True
        name, mode, _ = self._names
        enclosing = None
        for hold in holds_in(self._service):
            other = hold.source
            if hold.holder is not task:
                continue
            if not isinstance(other, ServiceLock):
                # The waiter must be younger than the transaction, to be the victim of a deadlock.
                enclosing = None
                continue
            if other._names[0] == name and LockType.EXCLUSIVE in (mode, other._names[1]):
                raise InvalidUse(
                    f"this task already holds the lock '{name}' in an enclosing block, so "
                    "acquiring it again would deadlock"
                )
            enclosing = other._requester or enclosing
        self._requester = self._requester or enclosing

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.note_held_by(None)
        try:
            await self._exits.__aexit__(kind, error, trace)
        finally:
            if self._requester is not None:
                self._requester.kept += self.lent
            self._is_in_use, self._requester = False, None


class _CustomManagerLock:
    """Holds a lock from a custom lock manager for the duration of a block."""

    def __init__(
        self,
        manager: IDistributedLockManager,
        names: tuple[str, LockType, str],
        timeout: float | None,
        covers: bool,
    ) -> None:
        self._covers = covers
        self._manager, self._names, self._timeout = manager, names, timeout
        self._held: ActiveLock | None = None

    async def __aenter__(self) -> ActiveLock:
        self._held = await _acquired(self._manager, self._names, self._timeout)
        self.lent = LentLock(None, self._held, None)
        self._tasks: BlockTasks | None = None
        try:
            # A manager that cannot list a lock which it has just granted cannot report its loss.
            with suppress(Exception):
                if self._covers and await is_listed(self._manager, self._held):
                    self.lent = LentLock(None, self._held, self._manager)
        except BaseException:
            await self.__aexit__()
            raise
        self.lent.offer()
        self._tasks = BlockTasks.begin()
        return self._held

    async def __aexit__(self, kind: object = None, *error: object) -> None:
        try:
            await join_threads(block=self._tasks, has_raised=kind is not None)
        finally:
            await self._end()

    async def _end(self) -> None:
        assert self._held is not None, "__aexit__ is only called after __aenter__"
        release = partial(self._manager.release_lock, self._held.lock_id, self._held.requester_id)
        self._held._is_held = False
        self.lent.end()
        if self.lent.endings:
            self.lent.release_later(self._held.lock_id, release)
        else:
            await run_to_completion(self._hand_over(release))

    async def _hand_over(self, release: Callable[[], Awaitable[bool]]) -> None:
        await self.lent.hand_over()
        await release_or_retry(f"lock {self.lent.held.lock_id}", release)


class KeyLocks:
    """The locks that a transaction acquires inside its block."""

    def __init__(self, service: ServiceCore, requester_id: str) -> None:
        """Use the transaction's id as the requester id."""
        self._service, self._manager = service, service._built_in_locks()
        self._held_in_custom: list[ActiveLock] = []
        self._forget_thread: Callable[[], object] | None = None
        self._requester_id = requester_id
        self._held: list[ActiveLock] = []
        self._changes: dict[str, Deliveries] = {}
        self._renewing: asyncio.Future[None] | None = None
        self._has_ended = False

    async def _keep(self, granted: list[ActiveLock]) -> None:
        """Add locks, or release them if the block has already exited on a sibling task's error."""
        self._held += granted
        if self._has_ended:
            await self.release()
            raise InvalidUse(
                f"the block of the transaction {self._requester_id} ended while a task was waiting "
                "for a lock; await tx.lock() inside the block"
            )

    async def take(self, store: str, key: str, mode: LockType, timeout: float | None) -> None:
        """Lock a key the way a transaction does, with an intent lock on its store."""
        intent = LockType.INTENT_SHARED if mode is LockType.SHARED else LockType.INTENT_EXCLUSIVE
        wishes = [(store, intent), (_engine.resource_of_key(store, key), mode)]
        service, id = self._service, self._requester_id
        guard = KeyGuard(service, self._manager, wishes[1][0], mode)
        guard.ignore(id)
        while True:
            began = monotonic()
            granted, in_custom = await self._acquire(wishes, timeout)
            timeout = _time_left(timeout, began)
            if not (earlier := await guard.earlier_requests(timeout)):
                break
            await self._give_back(granted, in_custom)
            timeout = await guard.await_requests(earlier, timeout)
        await self._keep([])
        hold = Hold(self, service, asyncio.current_task(), id, lend=self._lend)
        note_hold(hold)
        if self._forget_thread is None:
            self._forget_thread = note_hold_of_thread(hold)

    async def take_if_free(self, store: str, keys: list[str], mode: LockType) -> bool:
        """Lock all of these keys or none, after `take` has locked another one in the same mode.

        It never waits, so the order in which the manager takes them cannot cause a deadlock.
        """
        service, manager, guarded = self._service, self._manager, []
        is_own = service._manager() is manager and manager._is_own("acquire_many")
        if len(keys) < _TOGETHER_MIN or not is_own:
            return False

        async def check_guard(name: str) -> None:
            if await Guard(service, manager, name, mode).has_holders():
                guarded.append(name)

        names, granted = [_engine.resource_of_key(store, key) for key in keys], list[ActiveLock]()
        # `take` reports the error, if it recurs.
        with suppress(LockError):
            granted, _ = await self._acquire([(name, mode) for name in names], 0)
            await together(*map(check_guard, names))
            if not guarded:
                await self._keep([])
                return True
        if granted:
            await self._give_back(granted, [])
        return False

    async def _give_back(self, granted: list[ActiveLock], in_custom: list[ActiveLock]) -> None:
        self._held = [it for it in self._held if it not in granted]
        self._held_in_custom = [it for it in self._held_in_custom if it not in in_custom]
        await run_to_completion(self._release(granted, in_custom))

    async def _acquire(
        self, wishes: list[tuple[str, LockType]], timeout: float | None
    ) -> tuple[list[ActiveLock], list[ActiveLock]]:
        """Acquire and keep locks. Returns those of the built-in and of the custom manager."""
        service, manager, id = self._service, self._manager, self._requester_id
        name, began = owned_name(id, (await service._ready()).lock_owner()), monotonic()
        may_extend, in_custom = timeout is KEY_TIMEOUT, []
        with showing_wait(service, id), service._long_lock_waits.watching(wishes[1][0]):
            if (custom := service._manager()) is not manager:
                for resource_id, kind in wishes:
                    in_custom.append(await _acquired(custom, (resource_id, kind, name), timeout))
                    self._held_in_custom.append(in_custom[-1])
                    await self._keep([])
                timeout = _time_left(timeout, began)
            granted = await (
                manager._acquire_many(wishes, name, timeout, may_extend=may_extend)
                if manager._is_own("acquire_many")
                else manager.acquire_many(wishes, name, timeout)
            )
        await self._keep(granted)
        return granted, in_custom

    def _lend(self, change: str, needed: set[str]) -> set[str]:
        names = needed & {
            it.resource_id for it in self._held if it.lock_type is not LockType.SHARED
        }
        for name in names.difference(self._service.stores):
            self._changes.setdefault(name, Deliveries(self._service, name)).add(change)
        return names

    async def await_changes(self, request: CoordinationRequest) -> None:
        """Keep the transaction from overtaking the changes that have used the locks of its keys."""
        if not self._changes or is_change(request):
            return
        for name in sorted(needed_by(request)[0] & self._changes.keys()):
            if blocker := await blocker_of(self._service, request, name, self._changes[name]):
                raise LockTimeout(
                    f"the transaction {self._requester_id} has made no changes, because the key "
                    f"'{name}' is blocked by {blocker}",
                    coordination_id=self._requester_id,
                )

    async def check(self) -> None:
        """Raise LockLost if any lock was lost, since the data that was read may be stale."""
        # The intent lock on the store does not protect any data that was read.
        locks = [it for it in self._held if it.lock_type not in _INTENTS]
        if len(locks) < _TOGETHER_MIN:
            for held in locks:
                await self._check_one(held)
        else:
            for some in batches(locks, KEYS_TOGETHER_MAX):
                await together(*map(self._check_one, some))

    async def _check_one(self, held: ActiveLock) -> None:
        if not await self._manager.renew(held.lock_id):
            error = LockLost(
                f"lock {held.lock_id} was lost before the transaction {self._requester_id} "
                "finished; no changes were made",
                coordination_id=self._requester_id,
                retryable=True,
            )
            error.lock_id, error.failure = held.lock_id, Failure("interrupted", is_temporary=True)
            raise error

    def named_in(self, request: CoordinationRequest) -> CoordinationRequest:
        """Return a request that the engine rejects if a lock ends before the request has begun."""
        ids = [it.lock_id for it in self._held if it.lock_type not in _INTENTS]
        if not ids:
            return request
        if (lease := self._manager._lease) is not None and self._renewing is None:
            self._renewing = run_later(_renew(self._manager, ids, lease / 3))
        notes = {_engine.ORIGIN_KEY: {"read_locks": ids}}
        return replace(request, metadata={**request.metadata, **notes})

    def outlast_request(self, timeout: float) -> None:
        """Keep the locks until the request has finished. It may not have its own yet."""
        held = self._take_all()

        async def release_afterwards() -> None:
            try:
                with suppress(UnanimityError, asyncio.TimeoutError):
                    await with_timeout(self._service._end_of(self._requester_id), timeout)
            finally:
                await run_to_completion(self._release(*held))

        run_later(release_afterwards())

    async def release(self) -> None:
        """Release the locks, even if the task is cancelled. A failure is only logged."""
        held, self._has_ended = self._take_all(), True
        if self._forget_thread is not None:
            self._forget_thread()
        note_hold(Hold(self, self._service, None, None))
        if any(held):
            try:
                await join_threads()
            finally:
                await run_to_completion(self._release(*held))

    def _take_all(self) -> tuple[list[ActiveLock], list[ActiveLock]]:
        held = self._held, self._held_in_custom
        self._held, self._held_in_custom = [], []
        return held

    async def _release(self, held: list[ActiveLock], in_custom: list[ActiveLock]) -> None:
        if self._renewing is not None:
            self._renewing.cancel()
        manager, id = self._manager, self._requester_id
        ids, what = [it.lock_id for it in reversed(held)], f"the locks of {id}"
        if manager._is_own("release_lock"):
            await release_or_retry(what, partial(manager._release_many, ids, id))
        else:
            await release_or_retry(what, *(partial(manager.release_lock, it, id) for it in ids))
        release = self._service._manager().release_lock
        await release_or_retry(what, *(partial(release, it.lock_id, id) for it in in_custom[::-1]))


def _time_left(timeout: float | None, began: float) -> float | None:
    return None if timeout is None else max(0.0, timeout - (monotonic() - began))


async def _renew(manager: NativeLockManager, lock_ids: list[str], interval: float) -> None:
    """Keep leases while their request waits for its other locks. The engine notices a loss."""
    while True:
        await asyncio.sleep(interval)
        for lock_id in lock_ids:
            with suppress(LockError):
                await manager.renew(lock_id)


def names_held_in(service: ServiceCore) -> set[str]:
    """Return the names of the `service.lock` blocks around the caller."""
    sources = (it.source for it in holds_in(service))
    return {it._names[0] for it in sources if isinstance(it, ServiceLock)}


async def _check_lock_manager(service: ServiceCore, name: str) -> None:
    """Raise InvalidRequest if a lock would not exclude another service that has the same stores."""
    if (await service._ready()).has_protected_store():
        reasons: list[str] = await service._call_coordinator(_engine.Coordinator.lock_objections)
        if reasons:
            raise InvalidRequest(
                f"cannot acquire the lock '{name}': {reasons[0]}", code="request.other_lock_manager"
            )


async def _acquired(
    manager: IDistributedLockManager, names: tuple[str, LockType, str], timeout: float | None
) -> ActiveLock:
    """Acquire a lock. Raises LockTimeout, DeadlockDetected or LockError on failure."""
    resource_id, mode, requester_id = names
    # The interface takes whole seconds, and has no way to wait indefinitely.
    seconds = 365 * 86_400 if timeout is None else max(0, round(timeout))
    result = await watched(acquire_after_retries(manager, resource_id, mode, requester_id, seconds))
    if not result.acquired or result.lock_id is None or result.acquired_at is None:
        raise _lock_error(resource_id, result)
    return ActiveLock(
        result.lock_id, resource_id, mode, requester_id, result.acquired_at, result.fencing_token
    )


def _lock_error(resource_id: str, result: LockAcquisitionResult) -> LockError:
    message = result.error_message or f"could not acquire the lock on '{resource_id}'"
    if result.deadlock_cycle:
        error = DeadlockDetected(message)
        error.deadlock_cycle = result.deadlock_cycle
        return error
    timeout = LockTimeout(message)
    vars(timeout)["_lock_wait"] = wait_of(result)
    return timeout
