"""Locks that can outlive the call that acquired them, for example if that call is cancelled.

Invariants: a cancelled wait leaves no request behind; all callers acquire locks in the same order,
so they cannot deadlock.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial
from time import monotonic
from typing import TYPE_CHECKING

from ..._base.ids import mint
from ..._exceptions import LockTimeout
from ..._runtime.cleanup import run_later
from .native import NativeLockManager
from .owners import OwnedName
from .releasing import Release, release_or_retry

if TYPE_CHECKING:
    from ..._types import LockType
    from . import IDistributedLockManager


class HeldLocks:
    """Locks that are held until `release_soon`."""

    def __init__(self, managers: Sequence[IDistributedLockManager], requester: str) -> None:
        """Create an empty set of locks. Each is taken from all these managers, in this order."""
        self._layers: list[tuple[IDistributedLockManager, list[str]]] = [
            (it, []) for it in managers
        ]
        self.requester: str = OwnedName(requester)
        self.is_lent = False
        """Whether a transaction has the same requester id, and so may have further locks."""

    async def acquire(self, requests: Sequence[tuple[str, LockType]], timeout: float) -> None:
        """Wait until all the locks are granted."""
        until = monotonic() + timeout
        for manager, lock_ids in self._layers:
            await self._acquire(manager, lock_ids, requests, timeout)
            timeout = max(0.0, until - monotonic())

    async def _acquire(
        self,
        manager: IDistributedLockManager,
        lock_ids: list[str],
        requests: Sequence[tuple[str, LockType]],
        timeout: float,
    ) -> None:
        if isinstance(manager, NativeLockManager):
            held = await manager.acquire_many(requests, self.requester, timeout)
            lock_ids += [it.lock_id for it in held]
            return
        for resource, lock_type in sorted(requests):
            # The interface for custom managers takes whole seconds.
            seconds = max(1, round(timeout))
            granted = await manager.acquire_lock(resource, lock_type, self.requester, seconds)
            if not granted.acquired or granted.lock_id is None:
                raise LockTimeout(
                    granted.error_message or (f"could not acquire the lock on '{resource}'")
                )
            lock_ids.append(granted.lock_id)

    def release_soon(self) -> None:
        """Release the locks in the background."""
        for manager, lock_ids in self._layers:
            run_later(self._release(manager, lock_ids))

    async def _release(self, manager: IDistributedLockManager, lock_ids: list[str]) -> None:
        requester = self.requester
        releases: list[Release] = [partial(manager.release_lock, it, requester) for it in lock_ids]
        what = f"the locks of {requester}"
        if not isinstance(manager, NativeLockManager):
            await release_or_retry(what, *releases)
        elif self.is_lent:
            await asyncio.gather(*(release_or_retry(what, it) for it in releases))
        else:
            await release_or_retry(what, partial(manager.release_all, requester))


async def acquire_locks(
    managers: Sequence[IDistributedLockManager],
    requests: Sequence[tuple[str, LockType]],
    timeout: float,
) -> HeldLocks:
    """Acquire all the locks or none of them. Raises LockError on failure."""
    held = HeldLocks(managers, mint())
    try:
        await held.acquire(requests, timeout)
    except BaseException:
        held.release_soon()
        raise
    return held
