"""The interface of a lock manager, and its data classes.

The built-in lock managers are in `managers`. A service accepts any object with these methods.
Invariant: the names and signatures are part of the public API.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Protocol, overload

from ..._base.module_names import keep_module_name
from ..._types import LockType


class _Grant(Protocol):
    def __call__(
        self, lock_id: str, acquired_at: datetime, fencing_token: int | None = None
    ) -> LockAcquisitionResult: ...


def _grant(
    cls: type[LockAcquisitionResult],
    lock_id: str,
    acquired_at: datetime,
    fencing_token: int | None = None,
) -> LockAcquisitionResult:
    """Create the result for a granted lock."""
    return cls(True, lock_id, acquired_at, None, fencing_token)


class _Success(classmethod):  # type: ignore[type-arg]
    """On the class, a factory for a granted result. On an instance, whether it was granted."""

    @overload  # type: ignore[override]
    def __get__(self, result: None, owner: type[LockAcquisitionResult]) -> _Grant: ...
    @overload
    def __get__(
        self, result: LockAcquisitionResult, owner: type[LockAcquisitionResult]
    ) -> bool: ...
    def __get__(
        self, result: LockAcquisitionResult | None, owner: type[LockAcquisitionResult]
    ) -> Any:
        return super().__get__(None, owner) if result is None else bool(result)


@dataclass
class LockAcquisitionResult:
    """The result of a lock request: the granted lock, or the reason why it was not granted.

    `result.success` and `bool(result)` are true only if the lock was granted. In a custom lock
    manager, create the result for a granted lock with `LockAcquisitionResult.success(lock_id,
    acquired_at)`.

    Attributes:
        acquired: Whether the lock was granted.
        lock_id: The id to pass to `release_lock`, or None if the lock was not granted.
        acquired_at: When the lock was granted, in UTC.
        error_message: Why the lock was not granted.
        fencing_token: A number that increases each time the lock is granted. If you send it with
            your writes, a store can reject a write with a lower number than it has already seen,
            which comes from a writer that has lost its lock.
        deadlock_cycle: If the request was rejected to break a deadlock, the requesters that were
            waiting for each other.
        success: On a result, the same as `acquired`. On the class, a function that creates the
            result for a granted lock.

    Examples:
        >>> async with LocalLockManager() as locks:
        ...     result = await locks.acquire_lock("invoices/7", LockType.EXCLUSIVE, "worker-1", 10)
        ...     await locks.release_lock(result.lock_id, "worker-1")
        True
        >>> result.acquired
        True
    """

    acquired: bool
    # None unless the lock was granted. `Any` spares callers a second check.
    lock_id: str | Any = None
    acquired_at: datetime | None = None
    error_message: str | None = None
    fencing_token: int | None = None
    deadlock_cycle: list[str] | None = None

    success = _Success(_grant)

    def __bool__(self) -> bool:
        return bool(self.acquired)

    @classmethod
    def failed(
        cls, error_message: str, deadlock_cycle: list[str] | None = None
    ) -> LockAcquisitionResult:
        """In a custom lock manager, create the result for a lock request that was not granted.

        Args:
            error_message: Why the lock was not granted.
            deadlock_cycle: After a deadlock, the requesters that were waiting for each other.
        """
        return cls(False, error_message=error_message, deadlock_cycle=deadlock_cycle)


@dataclass
class LockInfo:
    """Describes a lock that is held, or a request that is waiting for a lock.

    Attributes:
        resource_id: The name of the resource that is locked or waited for, such as "invoices/7".
        lock_type: The mode that is held or requested.
        requester_id: The owner of the lock or request.
        state: "held" if the lock has been granted, or "waiting" if the request is still waiting.
        lock_id: The id of a held lock, or None for a waiting request.
        position: For a held lock, its position among the resource's holders. For a waiting request,
            its position in the resource's queue. Both start at 0.
        since: When the lock was granted, or when the request began to wait.
        expires_at: When a held lock expires, or when a waiting request times out. None if there is
            no such time limit.
        fencing_token: For a held lock, a number that increases each time the lock is granted. See
            `ActiveLock.fencing_token`.

    Examples:
        >>> async with LocalLockManager() as locks:
        ...     async with locks.lock("invoices/7", LockType.EXCLUSIVE, "worker-1"):
        ...         for info in await locks.check_lock_status("invoices/7"):
        ...             print(info.state, info.lock_type.value, info.requester_id)
        held exclusive worker-1
    """

    resource_id: str
    lock_type: LockType
    requester_id: str
    state: str
    lock_id: str | None
    position: int
    since: datetime
    expires_at: datetime | None
    fencing_token: int | None


@dataclass
class ActiveLock:
    """A lock that a lock manager has granted to you, for example in `manager.lock(...)`.

    Attributes:
        lock_id: The id to pass to `release_lock` or `renew`.
        resource_id: The name of the locked resource, such as "invoices/7".
        lock_type: The lock's mode, such as `LockType.EXCLUSIVE` or `LockType.SHARED`.
        requester_id: The name of the lock's owner, as given when the lock was requested.
        acquired_at: When the lock was granted, in UTC.
        fencing_token: A number that increases each time the lock is granted. If you send it with
            your writes, a store can reject a write with a lower number than it has already seen,
            which comes from a writer that has lost its lock.
        zk_path: The path of the ZooKeeper node that stores the lock, or None if the lock does not
            come from a `ZooKeeperLockManager`.

    Examples:
        >>> async with LocalLockManager() as locks:
        ...     async with locks.lock("invoices/7", LockType.EXCLUSIVE, "worker-1") as held:
        ...         held.resource_id, held.requester_id, held.is_held
        ('invoices/7', 'worker-1', True)
    """

    lock_id: str
    resource_id: str
    lock_type: LockType
    requester_id: str
    acquired_at: datetime
    fencing_token: int | None = None
    zk_path: str | None = None
    _is_held = True

    @property
    def is_held(self) -> bool:
        """Whether the lock is still held.

        This becomes False when the lock is lost or released, or when the `async with` block that
        acquired it ends. Reading this property does not contact the server that stores the locks.
        With a custom lock manager, it stays True even if the lock is lost.
        """
        return self._is_held


@dataclass
class Deadlock:
    """A deadlock that a lock manager has detected, and has broken by rejecting one request.

    Attributes:
        victim_transaction: The `requester_id` of the lock request that was rejected.
        deadlock_cycle: The ids of the requesters in the deadlock. Each was waiting for the next
            one, and the last was waiting for the first.
        resource_id: The resource that the rejected request was waiting for.
        detected_at: When the manager detected the deadlock.

    Examples:
        >>> async with LocalLockManager() as locks:
        ...     await locks.deadlocks()
        []
    """

    victim_transaction: str
    deadlock_cycle: list[str]
    resource_id: str
    detected_at: datetime


class IDistributedLockManager(ABC):
    """The interface of a lock manager, which grants locks on named resources.

    Examples:
        >>> async def is_first(locks: IDistributedLockManager) -> bool:
        ...     result = await locks.acquire_lock("nightly", LockType.EXCLUSIVE, "worker-1", 0)
        ...     return result.acquired
        >>> await is_first(LocalLockManager())
        True
    """

    @abstractmethod
    async def acquire_lock(
        self,
        resource_id: str,
        lock_type: LockType,
        requester_id: str,
        timeout_seconds: int = 300,
    ) -> LockAcquisitionResult:
        """Request a lock, and wait until it is granted or the request fails.

        Args:
            resource_id: A name that you choose for the thing to lock, such as "invoices/7".
            lock_type: The lock's mode, such as `LockType.EXCLUSIVE` or `LockType.SHARED`.
            requester_id: A name that you choose for the owner of the lock, such as "worker-1".
            timeout_seconds: How long to wait for the lock.
        """

    @abstractmethod
    async def release_lock(self, lock_id: str, requester_id: str) -> bool:
        """Release a lock. Returns True, or False if `requester_id` does not hold that lock.

        Args:
            lock_id: The `lock_id` of the result that `acquire_lock` returned.
            requester_id: The `requester_id` that you passed to `acquire_lock`.
        """

    @abstractmethod
    async def check_lock_status(self, resource_id: str) -> list[LockInfo]:
        """List who holds a lock on a resource, and who is waiting for one.

        The holders come first, followed by the waiting requests in the order of their queue.

        Args:
            resource_id: The name of the resource, as you pass it to `acquire_lock`.
        """


keep_module_name(__name__)
