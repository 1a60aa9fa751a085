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
        fencing_token: A number that increases with each grant. A store can use it to reject a
            writer that has lost its lock.
        deadlock_cycle: If the request was rejected to break a deadlock, the requesters that were
            waiting for each other.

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
        """Create the result for a request that was not granted.

        Args:
            error_message: Why the lock was not granted.
            deadlock_cycle: After a deadlock, the requesters that were waiting for each other.
        """
        return cls(False, error_message=error_message, deadlock_cycle=deadlock_cycle)


@dataclass
class LockInfo:
    """A holder of a lock, or a request that is waiting for it.

    Attributes:
        resource_id: The name that is locked.
        lock_type: The mode that is held or requested.
        requester_id: The owner of the lock or request.
        state: "held" or "waiting".
        lock_id: The id of a held lock, or None for a waiting request.
        position: The position among the holders, or among the waiting requests, starting at 0.
        since: When the lock was granted, or when the request began to wait.
        expires_at: When the lease or the wait expires, or None if it does not.
        fencing_token: For a held lock, a number that increases with each grant, as in `ActiveLock`.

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
    """A lock that was granted.

    Attributes:
        lock_id: The id to pass to `release_lock` or `renew`.
        resource_id: The name that is locked.
        lock_type: The lock's mode.
        requester_id: The lock's owner.
        acquired_at: When the lock was granted, in UTC.
        fencing_token: A number that increases with each grant. A store can use it to reject a
            writer that has lost its lock.
        zk_path: The path of the lock's ZooKeeper node, or None with another manager.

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

        This becomes False when the lock is lost or released, or when its block ends. Reading it
        does not contact the server. With a custom lock manager, it stays True even if the lock is
        lost.
        """
        return self._is_held


@dataclass
class Deadlock:
    """A deadlock that a lock manager has detected, and has broken by rejecting one request.

    `deadlock_cycle` lists the ids of the requesters involved. Each was waiting for the next one,
    and the last was waiting for the first. `victim_transaction` is the requester whose request was
    rejected, and `resource_id` is the resource that it was waiting for.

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
    """The interface of a lock manager, which grants locks on named resources in FIFO order.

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
            resource_id: The name to lock.
            lock_type: The lock's mode.
            requester_id: The owner of the lock.
            timeout_seconds: How long to wait for the lock.
        """

    @abstractmethod
    async def release_lock(self, lock_id: str, requester_id: str) -> bool:
        """Release a lock. Returns False if the requester does not hold it.

        Args:
            lock_id: The id from the result of `acquire_lock`.
            requester_id: The owner that was passed to `acquire_lock`.
        """

    @abstractmethod
    async def check_lock_status(self, resource_id: str) -> list[LockInfo]:
        """List a resource's holders, followed by its waiting requests in queue order.

        Args:
            resource_id: The name that was passed to `acquire_lock`.
        """


keep_module_name(__name__)
