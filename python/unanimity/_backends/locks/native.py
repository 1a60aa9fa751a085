"""The base class of the lock managers that are implemented in Rust, and their callbacks.

The engine grants the locks. Acquiring an uncontended lock needs no future and no thread switch.
Invariants: a manager belongs to the event loop and process that first used it; a cancelled await
leaves no request or lock behind; exiting `async with manager.lock(...)` waits for the release to be
acknowledged or to fail, even if the task is cancelled; an exception in one callback is logged, and
the other callbacks still run.
"""

from __future__ import annotations

import asyncio
import inspect
import os
import weakref
from abc import abstractmethod
from asyncio import get_running_loop
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import fields
from functools import partial
from threading import get_ident
from time import monotonic
from types import TracebackType
from typing import TYPE_CHECKING, Any, ClassVar, Literal, TypeVar, get_args

from ... import _engine
from ..._base.log import logger
from ..._base.module_names import keep_module_name
from ..._base.timeouts import awaited
from ..._exceptions import ConfigError, InvalidRequest, LockError, LockLost
from ..._runtime.affinity import LoopBound
from ..._runtime.attempt import BlockTasks, join_threads
from ..._runtime.bridge import bridge_for_running_loop
from ..._runtime.cleanup import run_to_completion
from ..._runtime.portions import taken
from ..._runtime.resource import AsyncResource
from ..._types import LockType
from . import ActiveLock, Deadlock, IDistributedLockManager, LockAcquisitionResult, LockInfo
from .block_locks import LentLock
from .holders import Holders
from .owners import notes_origin
from .releasing import retry_release
from .waits import ON_WAIT

if TYPE_CHECKING:
    from .views import LockTable, WaitGraph

_LOG = logger("unanimity.locks")
_Answer = TypeVar("_Answer")
_Grant = TypeVar("_Grant", ActiveLock, LockAcquisitionResult)
# How long an unresponsive server may delay a cancellation.
_WITHDRAWAL_SECONDS = 1

LostCallback = Callable[[str, str, str], Any]
SuspendedCallback = Callable[[str, str, float], Any]
ResumedCallback = Callable[[str, str], Any]
_Event = Literal["on_lost", "on_suspended", "on_resumed"]


class NativeLockManager(LoopBound, AsyncResource, IDistributedLockManager):
    """The base class of the lock managers. Starts on first use; `async with` also closes it."""

    _DISPLAY_NAME = "lock manager"
    _kind: ClassVar[str]
    """The kind's name in `python/bindings/src/locks/kinds.rs`."""
    detects_deadlocks = True
    """Whether the manager detects deadlocks.

    To turn detection off, set this to False before you first use the manager. A deadlock then lasts
    until one of its requests times out. A `RaftLockManager` always detects deadlocks, and raises
    ConfigError if this is False.
    """
    _times: tuple[float, float] = (0.0, 0.0)

    def __init__(
        self, *, max_wait_time_seconds: float | None = None, lease_seconds: float | None = None
    ) -> None:
        """Validate the arguments. Nothing is opened until first use."""
        LoopBound.__init__(self)
        self._wait_max = positive(max_wait_time_seconds, "max_wait_time_seconds")
        self._lease = positive(lease_seconds, "lease_seconds")
        self._opened: _engine.LockManager | None = None
        self._native: _engine.LockManager
        self._closed = False
        self._holders = Holders()
        self._listeners = Listeners(self._holders)
        # The cancelled requests that the server may still have, with their requesters.
        self._withdrawals: dict[asyncio.Future[None], str] = {}

    def _timing(self) -> dict[str, float | None]:
        """Return the settings for managers that have sessions."""
        session, detection = self._times
        interval = detection if self.detects_deadlocks else None
        return {"session_timeout": session, "detection_interval": interval}

    @abstractmethod
    def _settings(self) -> dict[str, Any]:
        """Return this kind's settings, named as in `python/bindings/src/locks/kinds.rs`."""

    # ---- lifecycle --------------------------------------------------------------------------

    async def start(self) -> None:
        """Start the lock manager now, instead of at its first use.

        If the manager keeps its locks in PostgreSQL or ZooKeeper, this also checks that the server
        responds. You can safely call it more than once.
        """
        self._attach_to_loop()
        await self._resolve(self._native.reach())

    async def close(self) -> None:
        """Release all locks acquired through this manager, and cancel its waiting requests."""
        if self._closed:
            return
        if self._opened is not None:
            self._attach_to_loop()
            future: asyncio.Future[bool] = get_running_loop().create_future()
            self._opened.close(future)
            self._closed = True
            self._holders.released_all(None)
            self._disable_fast_check()
            await run_to_completion(future)
        self._closed = True

    def for_service(self) -> _engine.LockManager:
        """Return the native manager, which is not bound to an event loop."""
        if self._closed:
            raise LockError("the lock manager is closed; create a new one", code="lock.closed")
        if self._opened is None:
            self._pid = os.getpid()
            self._opened = _engine.LockManager(
                self._kind, self._settings(), self._wait_max, self._lease
            )
        return self._opened

    def _attach_to_loop(self) -> None:
        """Bind the manager to the running loop. Raises if it belongs to another loop."""
        loop = get_running_loop()
        native = self.for_service()
        self._check_process()
        if self._loop is None:
            native.attach_to_loop(bridge_for_running_loop(), loop.create_future)
            self._native, self._loop = native, loop
            self._listeners.attach_to_loop(native)
        else:
            self._check_loop(loop)
        self._enable_fast_check(loop)

    async def _resolve(self, answer: _Answer | asyncio.Future[_Answer]) -> _Answer:
        """Return a result, awaiting it first if it is a future."""
        return await answer if asyncio.isfuture(answer) else answer

    async def _await_grant(self, wait: _engine.LockWait[_Answer], requester_id: str) -> _Answer:
        """Wait for a grant. If the wait is cancelled, withdraw the request."""
        if (on_wait := ON_WAIT.get()) is not None:
            on_wait(wait.future)
        try:
            return await wait.future
        except BaseException as error:
            done: asyncio.Future[None] = wait.future.get_loop().create_future()
            if wait.give_up(done) and isinstance(error, asyncio.CancelledError):
                self._withdrawals[done] = requester_id
                done.add_done_callback(self._withdrawals.pop)
                await asyncio.wait([done], timeout=_WITHDRAWAL_SECONDS)
            raise

    async def _after_withdrawals(self, requester_id: str, timeout: float | None) -> float | None:
        """Wait until a requester's cancelled requests are gone, and return the remaining timeout.

        Together with a new request, they could look like a deadlock.
        """
        own = [done for done, whose in self._withdrawals.items() if whose == requester_id]
        if not own or not (timeout is None or (isinstance(timeout, (int, float)) and timeout > 0)):
            return timeout
        limit, began = min(filter(None, (timeout, self._wait_max)), default=None), monotonic()
        await asyncio.wait(own, timeout=limit)
        return None if limit is None else max(0, limit - (monotonic() - began))

    # ---- locking ----------------------------------------------------------------------------

    @notes_origin
    async def acquire_lock(
        self,
        resource_id: str,
        lock_type: LockType | str,
        requester_id: str,
        timeout_seconds: float | None = 300,
        *,
        lease_seconds: float | None = None,
    ) -> LockAcquisitionResult:
        """Request a lock, and wait until it is granted or the request fails.

        After a timeout or a deadlock, the result's `acquired` is False, and its `error_message`
        gives the reason. If the manager keeps its locks on a server, such as PostgreSQL, and that
        server is unavailable, the call raises LockError. If you pass `lease_seconds`, you lose the
        lock after that time, unless you extend it with `renew`.

        Args:
            resource_id: A name that you choose for the thing to lock, such as "invoices/7". It can
                have at most 256 characters.
            lock_type: The lock's mode, such as `LockType.EXCLUSIVE` or `LockType.SHARED`.
            requester_id: A name that you choose for the holder of the lock, such as "worker-1".
                Pass the same name to `release_lock`. Tasks that pass the same name still exclude
                each other, unless one has started the other while it held the lock.
            timeout_seconds: How long to wait for the lock. With 0, the call does not wait. With
                None, it waits indefinitely, or for `max_wait_time_seconds` if you have created the
                manager with that argument.
            lease_seconds: The time after which the lock expires. Defaults to the `lease_seconds`
                with which you created the manager. If neither is set, the lock does not expire.
        """
        if not self._is_loop_running() or get_ident() != self._thread:
            self._attach_to_loop()
        if self._withdrawals:
            timeout_seconds = await self._after_withdrawals(requester_id, timeout_seconds)
        names = (resource_id, lock_type, requester_id)
        return await self._request(self._native.acquire, names, timeout_seconds, lease_seconds)

    async def _request(
        self,
        send: Callable[..., _Grant | _engine.LockWait[_Grant]],
        names: tuple[str, LockType | str, str],
        timeout: float | None,
        lease: float | None,
    ) -> _Grant:
        """Request one lock on behalf of the calling task."""
        owners, lock_ids = self._holders.owners, []
        owner, claims = owners.begin((names[:2],), names[2])
        try:
            answer = send(names, timeout, lease and _seconds(lease), owner)
            if isinstance(answer, _engine.LockWait):
                answer = await self._await_grant(answer, names[2])
            lock_ids = [answer.lock_id]
            return answer
        finally:
            owners.end(claims, lock_ids)

    async def release_lock(self, lock_id: str, requester_id: str) -> bool:
        """Release a lock. Returns True, or False if `requester_id` does not hold that lock.

        Args:
            lock_id: The `lock_id` of the result that `acquire_lock` returned.
            requester_id: The `requester_id` that you passed to `acquire_lock`.
        """
        if not self._is_loop_running() or get_ident() != self._thread:
            self._attach_to_loop()
        answer = self._native.release(lock_id, requester_id)
        self._holders.released(lock_id, requester_id)
        if answer is True or answer is False:
            return answer
        return await answer

    def lock(
        self,
        resource_id: str,
        lock_type: LockType | str,
        requester_id: str,
        timeout_seconds: float | None = 300,
        *,
        lease_seconds: float | None = None,
    ) -> Holding:
        """Acquire a lock when an `async with` block begins, and release it when the block ends.

        In `async with manager.lock(...) as held`, `held` is an `ActiveLock` that describes the
        lock.

        If the lock cannot be acquired, entering the block raises LockTimeout, DeadlockDetected or
        LockError. Exiting the block raises LockLost if the lock was lost while the block was
        running. The arguments are those of `acquire_lock`.
        """
        return Holding(self, (resource_id, lock_type, requester_id), timeout_seconds, lease_seconds)

    @notes_origin
    async def acquire_many(
        self,
        wishes: Iterable[tuple[str, LockType | str]],
        requester_id: str,
        timeout_seconds: float | None = 300,
        *,
        lease_seconds: float | None = None,
    ) -> list[ActiveLock]:
        """Acquire several locks in one call. You get either all of them or none.

        `wishes` has a (resource_id, lock_type) pair for each lock, and the result has the locks in
        the same order. They are acquired in order of resource name, so two such calls cannot
        deadlock with each other. If it fails, the call raises LockTimeout, DeadlockDetected,
        LockLost or LockError, and none of the locks is held.
        """
        return await self._acquire_many(wishes, requester_id, timeout_seconds, lease_seconds)

    async def _acquire_many(
        self,
        wishes: Iterable[tuple[str, LockType | str]],
        requester_id: str,
        timeout_seconds: float | None,
        lease_seconds: float | None = None,
        may_extend: bool = False,
    ) -> list[ActiveLock]:
        if not self._is_loop_running() or get_ident() != self._thread:
            self._attach_to_loop()
        if self._withdrawals:
            timeout_seconds = await self._after_withdrawals(requester_id, timeout_seconds)
        pairs, lock_ids = _pairs(wishes), []
        limits = (timeout_seconds, lease_seconds and _seconds(lease_seconds), may_extend)
        owner, claims = self._holders.owners.begin(pairs, requester_id)
        try:
            answer = self._native.hold_many(pairs, requester_id, limits, owner)
            if isinstance(answer, _engine.LockWait):
                answer = await self._await_grant(answer, requester_id)
            lock_ids = [it.lock_id for it in answer]
            for held in answer:
                self._holders.add(held)
            return answer
        except LockLost as error:
            error.hint = (
                "none of the locks is held; call acquire_many() again, and make lease_seconds "
                "longer than the wait"
            )
            raise
        finally:
            self._holders.owners.end(claims, lock_ids)

    async def _release_many(self, lock_ids: list[str], requester_id: str) -> None:
        """Release several locks with one request."""
        if not self._is_loop_running() or get_ident() != self._thread:
            self._attach_to_loop()
        pending = self._native.release_many(lock_ids, requester_id)
        for lock_id in lock_ids:
            self._holders.released(lock_id, requester_id)
        if pending:
            await asyncio.gather(*pending)

    def _is_own(self, method: str) -> bool:
        """Whether no subclass or patch has replaced a method, so that it need not be called."""
        return getattr(getattr(self, method), "__func__", None) is _OWN_METHODS[method]

    async def renew(self, lock_id: str, lease_seconds: float | None = None) -> bool:
        """Postpone the expiry of a lock. Returns False if the lock is no longer held.

        A renewed lock expires `lease_seconds` from now. That argument defaults to the
        `lease_seconds` with which you created the manager. If neither is set, the call raises
        InvalidRequest for a lock that has an expiry time. For a lock that never expires, the call
        only reports whether the lock is held.
        """
        self._attach_to_loop()
        lease = positive(lease_seconds, "lease_seconds") or self._lease
        if lease is not None:
            return await self._resolve(self._native.renew(lock_id, lease))
        held = await self._held(lock_id)
        if held is not None and held.expires_at is not None:
            raise InvalidRequest(
                f"lock {lock_id} has a lease; pass lease_seconds to specify the length of the "
                "renewed lease",
                code="lock.invalid",
            )
        return held is not None

    async def downgrade(
        self, lock: str | ActiveLock, lock_type: LockType | str, requester_id: str | None = None
    ) -> ActiveLock | None:
        """Change a lock to a weaker mode, such as from `EXCLUSIVE` to `SHARED`.

        You keep holding the resource during the change, so no other writer can lock it in between.
        Returns the new lock, or None if the old one is no longer held. The new lock has a new id
        and a new `fencing_token`, and expires when the old one would have expired. If you pass an
        ActiveLock from `lock()`, that object is updated, and your `async with` block continues with
        the weaker lock. If you pass a lock id, also pass `requester_id`. Cancelling this call does
        not prevent the downgrade.
        """
        self._attach_to_loop()
        held: ActiveLock | None = None
        if isinstance(lock, ActiveLock):
            held = lock
            lock, requester_id = held.lock_id, held.requester_id
        if requester_id is None:
            raise TypeError(
                "requester_id is required with a lock id; pass requester_id, or pass the "
                "ActiveLock instead of its id"
            )
        answer = self._native.downgrade(lock, lock_type, requester_id)
        update = _update_held(self._holders, lock, held, answer)
        return await (run_to_completion(update) if asyncio.isfuture(answer) else update)

    async def release_all(self, requester_id: str) -> int:
        """Release all locks that `requester_id` holds, and return how many there were.

        If that requester is still waiting for other locks, those requests are cancelled.
        """
        self._attach_to_loop()
        answer = self._native.release_all(requester_id)
        self._holders.released_all(requester_id)
        return await self._resolve(answer)

    # ---- inspection -------------------------------------------------------------------------

    async def check_lock_status(self, resource_id: str) -> list[LockInfo]:
        """List who holds a lock on a resource, and who is waiting for one.

        The holders come first, followed by the waiting requests in the order of their queue.

        Args:
            resource_id: The name of the resource, as you pass it to `acquire_lock`.
        """
        self._attach_to_loop()
        if resource_id is None:
            raise TypeError(
                "resource_id must be a str, got None; to list all locks, call list_locks()"
            )
        return await _rows_of(self._native.status(resource_id))

    async def list_locks(self) -> LockTable:
        """List every lock that is held, and every request that is waiting for a lock."""
        self._attach_to_loop()
        infos = await _rows_of(self._native.status(None))
        from .views import LockTable

        return LockTable(infos)

    async def wait_for_graph(self) -> WaitGraph:
        """Return who is waiting for whom, for example to find out why a lock request is blocked.

        The result is a dict. Each key is the `requester_id` of a request that is waiting for a
        lock, and its value lists the ids of the requesters that block it. Like deadlock detection,
        it omits the wait of a request whose id has other locks from another attempt.
        """
        self._attach_to_loop()
        waits = await _rows_of(self._native.wait_for_graph())
        from .views import WaitGraph

        return WaitGraph(dict(waits))

    async def deadlocks(self) -> list[Deadlock]:
        """List the most recent deadlocks that this manager has detected."""
        self._attach_to_loop()
        return self._native.deadlocks()

    async def _held(self, lock_id: str) -> LockInfo | None:
        if not isinstance(lock_id, str):
            raise TypeError(f"lock_id must be a str, got {type(lock_id).__name__}")
        resource_id, *rest = lock_id.rsplit(":", 2)
        if len(rest) != 2 or not resource_id:
            return None
        infos = await self.check_lock_status(resource_id)
        return next((info for info in infos if info.lock_id == lock_id), None)

    # ---- callbacks --------------------------------------------------------------------------

    def on_lost(self, callback: LostCallback) -> None:
        """Register a function to call whenever a lock acquired through this manager is lost.

        A lock is lost if it ends without its owner releasing it, for example because its
        `lease_seconds` have passed. The manager then calls `callback(lock_id, requester_id,
        reason)`.

        The callback runs on the manager's event loop, and can be a coroutine function.
        """
        self._listeners.add("on_lost", callback)

    def on_suspended(self, callback: SuspendedCallback) -> None:
        """Register a function to call when the server that stores the locks stops responding.

        The manager then calls `callback(lock_id, requester_id, seconds_left)` for each lock that it
        holds. If the server responds again within `seconds_left` seconds, you keep the lock, and
        the manager calls the functions that you have registered with `on_resumed`. Otherwise the
        lock is lost, and the manager calls those that you have registered with `on_lost`.

        The lock server is PostgreSQL or ZooKeeper, or for a `RaftLockManager`, a majority of the
        cluster's nodes. A `LocalLockManager` has no server, so it never calls the callback.

        The callback runs on the manager's event loop, and can be a coroutine function.
        """
        self._listeners.add("on_suspended", callback)

    def on_resumed(self, callback: ResumedCallback) -> None:
        """Register a function to call when the server that stores the locks is reachable again.

        If the lock server stops responding, and later responds again, the manager calls
        `callback(lock_id, requester_id)` for each lock that it still holds. Use this to continue
        work that you have paused in an `on_suspended` callback.

        The lock server is PostgreSQL or ZooKeeper, or for a `RaftLockManager`, a majority of the
        cluster's nodes. A `LocalLockManager` has no server, so it never calls the callback.

        The callback runs on the manager's event loop, and can be a coroutine function.
        """
        self._listeners.add("on_resumed", callback)

    def __repr__(self) -> str:
        state = "closed" if self._closed else "open" if self._opened else "not started"
        return f"{type(self).__name__}({state})"


_OWN_METHODS = {name: getattr(NativeLockManager, name) for name in ("acquire_many", "release_lock")}


async def _rows_of(answer: _engine.Rows | asyncio.Future[_engine.Rows]) -> list[Any]:
    return await taken(await awaited(answer), lambda row: row)


class Holding:
    """Holds a lock for the duration of an `async with` block."""

    __slots__ = ("_held", "_lease", "_manager", "_names", "_tasks", "_timeout", "lent")

    def __init__(
        self,
        manager: NativeLockManager,
        names: tuple[str, LockType | str, str],
        timeout: float | None,
        lease: float | None,
    ) -> None:
        self._manager = manager
        self._names = names
        self._timeout = timeout
        self._lease = lease
        self._held: ActiveLock | None = None
        self.lent: LentLock | None = None

    async def __aenter__(self) -> ActiveLock:
        manager = self._manager
        if self._held is not None:
            raise LockError(
                f"this context manager already holds {self._held.lock_id}; call lock() again for "
                "each block"
            )
        if not manager._is_loop_running() or get_ident() != manager._thread:
            manager._attach_to_loop()
        timeout = self._timeout
        if manager._withdrawals:
            timeout = await manager._after_withdrawals(self._names[2], timeout)
        held = await manager._request(manager._native.hold, self._names, timeout, self._lease)
        self._held = held
        manager._holders.add(held)
        self.lent = LentLock(manager, held, manager)
        self.lent.offer()
        self._tasks = BlockTasks.begin()
        return held

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        held, self._held = self._held, None
        assert held is not None, "__aenter__ runs before __aexit__"
        try:
            try:
                await join_threads(block=self._tasks, has_raised=kind is not None)
            finally:
                was_held = await self._release_held(held)
        except LockError as failure:
            was_held = held.is_held
            release = partial(self._manager.release_lock, held.lock_id, held.requester_id)
            retry_release(f"lock {held.lock_id}", failure, release)
        finally:
            self._manager._holders.released(held.lock_id, held.requester_id)
        if error is None and not was_held:
            lost = LockLost(
                f"lock {held.lock_id} was not held until the end of the block: it was lost, or it "
                "was released inside the block"
            )
            lost.lock_id = held.lock_id
            raise lost

    async def _release_held(self, held: ActiveLock) -> bool:
        """Release the lock and wait for the acknowledgement, even if the task is cancelled."""
        if self.lent is not None and self.lent.end():
            return await run_to_completion(self._release_after(held, self.lent.unused()))
        if self.lent is not None and self.lent.endings and not self._manager._closed:
            lent = self.lent
            try:
                return await self._manager._held(held.lock_id) is not None
            except LockError:
                return held.is_held
            finally:
                release = partial(self._manager.release_lock, held.lock_id, held.requester_id)
                lent.release_later(held.lock_id, release)
        if self._manager._closed:
            # Closing the manager released all its locks, while the block was still running.
            return False
        if self.lent is not None and self.lent.deliveries:
            return await run_to_completion(self._release_after(held, self.lent.hand_over()))
        answer = self._manager._native.release(held.lock_id, held.requester_id)
        if answer is True or answer is False:
            return answer
        was_held: bool = await run_to_completion(answer)
        return was_held

    async def _release_after(self, held: ActiveLock, wait: Awaitable[None]) -> bool:
        await wait
        return await self._release_held(held)


async def _update_held(
    holders: Holders, old_id: str, held: ActiveLock | None, answer: object
) -> ActiveLock | None:
    """Update a block's ActiveLock in place after a downgrade."""
    changed: ActiveLock | None = await awaited(answer)
    if changed is None:
        return None
    if held is None:
        held = changed
    for field in fields(ActiveLock):
        setattr(held, field.name, getattr(changed, field.name))
    holders.renamed(old_id, held)
    return held


def _seconds(lease: float) -> float:
    if not hasattr(lease, "__float__"):
        raise TypeError(f"lease_seconds must be a number of seconds, got {type(lease).__name__}")
    return lease


def _pairs(wishes: Iterable[Any]) -> list[tuple[str, LockType | str]]:
    pairs = []
    for wish in wishes:
        pair = () if isinstance(wish, str) or not isinstance(wish, Iterable) else tuple(wish)
        if len(pair) != 2:
            raise InvalidRequest(
                f"wishes must be a list of (resource_id, lock_type) pairs, but contains {wish!r}",
                code="lock.invalid",
            )
        pairs.append(pair)
    return pairs


def positive(value: object, name: str) -> float | None:
    """Validate a number greater than 0, or None."""
    if value is None:
        return None
    if isinstance(value, bool) or not isinstance(value, (int, float)) or not value > 0:
        raise ConfigError(f"{name} must be a number greater than 0 or None, got {value!r}")
    return float(value)


class Listeners:
    """The callbacks of one manager, by event."""

    def __init__(self, holders: Holders) -> None:
        self._holders = holders
        self._callbacks: dict[_Event, list[Callable[..., Any]]] = {}
        self._tasks: set[asyncio.Future[Any]] = set()

    def add(self, event: _Event, callback: Callable[..., Any]) -> None:
        """Add a callback."""
        if not callable(callback):
            raise TypeError(f"callback must be callable, got {type(callback).__name__}")
        self._callbacks.setdefault(event, []).append(callback)

    def attach_to_loop(self, native: _engine.LockManager) -> None:
        """Subscribe to the native manager, now that it is bound to its event loop."""
        # Use a weak reference, because the garbage collector cannot see cycles through the engine.
        self_ref = weakref.ref(self)

        def notify(event: _Event, *arguments: object) -> None:
            if (listeners := self_ref()) is not None:
                listeners._notify(event, arguments)

        native.listen(*(partial(notify, event) for event in get_args(_Event)))

    def _notify(self, event: _Event, arguments: tuple[object, ...]) -> None:
        if event == "on_lost":
            self._holders.owners.released(str(arguments[0]), str(arguments[1]))
            self._holders.lost(str(arguments[0]), str(arguments[2]), bool(arguments[3]))
            # The application's callbacks take no cause.
            arguments = arguments[:3]
        for callback in list(self._callbacks.get(event, ())):
            try:
                started = callback(*arguments)
                if inspect.isawaitable(started):
                    task = asyncio.ensure_future(_logged(event, started))
                    self._tasks.add(task)
                    task.add_done_callback(self._tasks.discard)
            except Exception:
                _LOG.exception("an %s callback raised an exception", event)


async def _logged(event: str, started: Any) -> None:
    try:
        await started
    except Exception:
        _LOG.exception("an %s callback raised an exception", event)


keep_module_name(__name__)
