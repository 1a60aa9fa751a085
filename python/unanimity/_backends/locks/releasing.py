"""Releases locks whose work is over.

Invariant: a failed release never reaches the caller, whose outcome is already decided. It is logged
and retried in the background.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from time import monotonic

from ..._base.log import logger
from ..._runtime.cleanup import run_later

_LOG = logger("unanimity.locks")
_PAUSE_SECONDS = (0.1, 2.0)
# The built-in managers continue by themselves, and a custom one may never accept the release.
_RETRY_SECONDS = 600.0

Release = Callable[[], Awaitable[object]]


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
        run_later(_retry(what, [failed], _PAUSE_SECONDS[0]))
        if others:
            run_later(_retry(what, list(others), 0))


def _is_final(error: Exception) -> bool:
    """Whether the manager is closed, and has released everything, or belongs to another process."""
    return getattr(error, "code", None) in ("lock.closed", "service.forked")


async def _retry(what: str, releases: list[Release], pause: float) -> None:
    (shortest, longest), deadline = _PAUSE_SECONDS, monotonic() + _RETRY_SECONDS
    while releases:
        await asyncio.sleep(pause)
        pause = min(max(2 * pause, shortest), longest)
        for release in releases.copy():
            try:
                await release()
            except Exception as error:
                if _is_final(error):
                    return
                if monotonic() < deadline:
                    continue
                _LOG.error("gave up releasing %s: %s", what, error)
            releases.remove(release)
