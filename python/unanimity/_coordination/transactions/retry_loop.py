"""The loop that retries a transaction, and the rules that decide whether and when it continues."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Collection
from time import monotonic
from typing import TypeVar

from ..._base.timeouts import delays
from ..._exceptions import UnanimityError

_Result = TypeVar("_Result")
Recover = Callable[[Exception], Awaitable[None]]
"""Waits until the next attempt may start, or raises the error that ends the attempts."""

REJECTIONS = ("transaction.aborted.vote", "transaction.aborted.last_resource")
"""The codes of a store's rejection. A store also rejects a change that conflicts with another."""
_DEADLOCKS = ("lock.deadlock", "transaction.aborted.deadlock")
_CONFLICT_SECONDS = (0.04, 0.1)


async def retry(attempt: Callable[[], Awaitable[_Result]], recover: Recover) -> _Result:
    """Call `attempt` until it returns, and `recover` with the error of each call that fails."""
    while True:
        try:
            return await attempt()
        except Exception as error:
            await recover(error)


class Backoff:
    """Pauses that double up to a limit, with jitter."""

    def __init__(self, first_seconds: float, longest_seconds: float) -> None:
        """Start with the first pause."""
        self._delays = delays(first_seconds, longest_seconds)

    async def sleep(self) -> None:
        """Wait for the next pause."""
        await asyncio.sleep(next(self._delays) * random.uniform(0.5, 1))


class Conflicts:
    """Retries the victim of a deadlock until a deadline, and a rejected transaction a few times."""

    def __init__(self, seconds: float, rejections_max: int, codes: Collection[str]) -> None:
        """`codes` are those of the rejections that a conflict can cause."""
        self._deadline, self._remaining, self._codes = monotonic() + seconds, rejections_max, codes
        self._backoff = Backoff(*_CONFLICT_SECONDS)

    async def recover(self, error: Exception) -> None:
        """See `Recover`."""
        code = error.code if isinstance(error, UnanimityError) else ""
        self._remaining -= code in self._codes
        is_conflict = code in _DEADLOCKS or (code in self._codes and self._remaining > 0)
        if not is_conflict or monotonic() > self._deadline:
            raise error
        await self._backoff.sleep()
