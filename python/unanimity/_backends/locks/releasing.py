"""Releases locks whose work is over.

Invariant: a failed release never reaches the caller, whose outcome is already decided. It is logged
and retried in the background.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from time import monotonic
from typing import TYPE_CHECKING

from ..._base.log import logger
from ..._base.timeouts import delays, with_timeout
from ..._exceptions import LockTimeout
from ..._runtime.cleanup import run_later

if TYPE_CHECKING:
    from ..._types import LockType
    from . import IDistributedLockManager, LockAcquisitionResult

_LOG = logger("unanimity.locks")
_PAUSE_SECONDS = (0.1, 2.0)
# The built-in managers retry automatically, and a custom one may never accept the release.
_RETRY_SECONDS = 600.0

Release = Callable[[], Awaitable[object]]
"""For a custom manager, this must be `partial(manager.release_lock, lock_id, requester_id)`."""


async def release_or_retry(what: str, *releases: Release) -> bool:
    """Call each release, and leave the rest to the background after the first that fails.

    Returns False if one has reported that its lock was no longer held.
    """
    were_held = True
    for index, release in enumerate(releases):
        try:
            were_held &= await release() is not False
        except Exception as error:
            retry_release(what, error, release, releases[index + 1 :])
            break
    return were_held


def retry_release(
    what: str, error: Exception, failed: Release, others: Sequence[Release] = ()
) -> None:
    """Log the error of a release, and repeat it and the others until they succeed."""
    if not _is_final(error):
        _LOG.warning("failed to release %s: %s; retrying in the background", what, error)
        _start_retries(what, [failed], pauses_first=True)
        if others:
            _start_retries(what, others, pauses_first=False)


def _is_final(error: Exception) -> bool:
    """Whether the manager is closed, and has released everything, or belongs to another process."""
    return getattr(error, "code", None) in ("lock.closed", "service.forked")


class _Retry:
    """A release that has not succeeded yet."""

    def __init__(self, release: Release) -> None:
        self.release = release
        self.is_over = False
        self.pauses = 0
        """The number of acquisitions that it must not overlap."""
        self._calling = asyncio.Lock()

    async def call(self) -> None:
        async with self._calling:
            if not (self.is_over or self.pauses):
                await self.release()
                self.is_over = True


# The retries of `release_lock`, by loop and requester, each with its method and its lock id.
_pending: dict[tuple[object, object], dict[_Retry, tuple[object, object]]] = {}


def _start_retries(what: str, releases: Sequence[Release], *, pauses_first: bool) -> None:
    retries = [_Retry(it) for it in releases]
    task = run_later(_repeat(what, retries, pauses_first=pauses_first))
    for retry in retries:
        if isinstance(call := retry.release, partial) and len(call.args) == 2:
            lock_id, requester_id = call.args
            key = (task.get_loop(), requester_id)
            _pending.setdefault(key, {})[retry] = (call.func, lock_id)
            task.add_done_callback(partial(_forget, key, retry))


def _forget(key: tuple[object, object], retry: _Retry, _: object) -> None:
    del _pending[key][retry]
    if not _pending[key]:
        del _pending[key]


async def _repeat(what: str, retries: list[_Retry], *, pauses_first: bool) -> None:
    pauses, deadline = delays(*_PAUSE_SECONDS), monotonic() + _RETRY_SECONDS
    pause = next(pauses) if pauses_first else 0
    while retries := [it for it in retries if not it.is_over]:
        await asyncio.sleep(pause)
        pause = next(pauses)
        for retry in retries:
            try:
                await retry.call()
            except Exception as error:
                if _is_final(error):
                    return
                if monotonic() >= deadline:
                    _LOG.error("gave up releasing %s: %s", what, error)
                    retry.is_over = True


async def acquire_after_retries(
    manager: IDistributedLockManager,
    resource_id: str,
    mode: LockType,
    requester_id: str,
    seconds: int,
) -> LockAcquisitionResult:
    """Call a custom manager's `acquire_lock`, so that no retry of a release frees the new lock.

    The manager may reuse lock ids. The requester's retries are therefore called once more, paused
    during the request, and dropped if it returns their id.
    """
    key = (asyncio.get_running_loop(), requester_id)
    paused: list[_Retry] = []

    def pending() -> dict[_Retry, object]:
        found = _pending.get(key, {}).items()
        return {it: id for it, (method, id) in found if method == manager.release_lock}

    async def pause_all() -> None:
        for retry in pending():
            # It is logged already, and continues in the background.
            with suppress(Exception):
                await retry.call()
            retry.pauses += 1
            paused.append(retry)

    try:
        if pending():
            try:
                await with_timeout(pause_all(), max(1, seconds))
            except asyncio.TimeoutError:
                raise LockTimeout(
                    f"could not acquire the lock on '{resource_id}': the lock manager has not "
                    f"responded to an earlier release by {requester_id}"
                ) from None
        result = await manager.acquire_lock(resource_id, mode, requester_id, seconds)
        for retry, lock_id in pending().items():
            retry.is_over |= bool(result.acquired) and lock_id == result.lock_id
        return result
    finally:
        for retry in paused:
            retry.pauses -= 1
