"""Tracks requests that never began because they were rejected or timed out waiting for a lock.

The journal lists each request. This counts them by cause, with the timeouts of explicit locks.
Invariant: memory use is bounded, no matter how many requests are rejected.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Iterable
from typing import Any

from .._backends.locks.waits import Wait, wait_of
from .._exceptions import LockTimeout
from .._types import LEAVES_ID_FREE, CoordinationResult, Outcome

_LATEST_MAX = 500
_CAUSES_MAX = 100
# The count for a cause restarts if the cause has not been seen for this long.
_EPISODE_SECONDS = 600.0
# A shorter wait is treated as a try-lock, and is not recorded.
_WAITED_MS_MIN = 1_000
_LOCK_FAILURE_PREFIX = "not started: "


class Refusals:
    """The most recent rejections, and a count for each cause."""

    def __init__(self) -> None:
        """Start with no rejections."""
        self._latest: deque[dict[str, Any]] = deque(maxlen=_LATEST_MAX)
        self._causes: dict[str, dict[str, Any]] = {}

    def note(self, result: CoordinationResult) -> None:
        """Record a result if its coordination never began."""
        if result.outcome is Outcome.REFUSED or result.code in LEAVES_ID_FREE:
            began = time.time() - result.execution_duration_ms / 1000
            message = (result.error_message or "").removeprefix(_LOCK_FAILURE_PREFIX)
            stores = map(str, result.participating_stores)
            id, code = str(result.coordination_id), str(result.code)
            self._add(id, code, message, began, stores, wait_of(result), True)

    def note_lock(
        self, requester: str, error: LockTimeout, timeout: float | None, *, is_request: bool = False
    ) -> None:
        """Record a timeout of a lock that the application requested explicitly."""
        wait = wait_of(error)
        waited_ms = _WAITED_MS_MIN if wait is None else wait.waited_ms
        if isinstance(timeout, (int, float)):
            # If a request has several locks, the error only has the wait for the last one.
            waited_ms = max(waited_ms, int(timeout * 1000))
        if waited_ms >= _WAITED_MS_MIN:
            began = time.time() - waited_ms / 1000
            self._add(requester, str(error.code), str(error), began, (), wait, is_request)

    def _add(
        self,
        requester: str,
        code: str,
        message: str,
        began: float,
        stores: Iterable[str],
        wait: Wait | None,
        is_request: bool,
    ) -> None:
        now = time.time()
        # Other messages may contain numbers and ids, so they are grouped by code.
        cause = message if code == "store.paused" else code
        if wait is not None:
            cause = f"no {wait.mode} lock on '{wait.resource}'"
        refusal = {
            "id": requester,
            "is_request": is_request,
            "code": code,
            "message": message,
            "stores": list(stores),
            "began_at": int(began * 1e6),
            "at": int(now * 1e6),
            # Excludes the blockers: they include other waiters, which vary for the same cause.
            "cause": cause,
            # The resource that the request was waiting for.
            "resource": None if wait is None else wait.resource,
        }
        self._latest.append(refusal)
        known = self._causes.pop(cause, None)
        if known is None or now - known["at"] / 1e6 > _EPISODE_SECONDS:
            known = {**refusal, "count": 0, "first_at": refusal["at"]}
        # The dict is in least-recently-seen order.
        self._causes[cause] = {**known, **refusal, "count": known["count"] + 1}
        if len(self._causes) > _CAUSES_MAX:
            del self._causes[next(iter(self._causes))]

    def report(self) -> dict[str, list[dict[str, Any]]]:
        """Return the recent causes with their counts, and the most recent rejections."""
        since = (time.time() - _EPISODE_SECONDS) * 1e6
        causes = [one for one in list(self._causes.values()) if one["at"] >= since]
        return {"causes": causes[::-1], "latest": list(self._latest)[::-1]}
