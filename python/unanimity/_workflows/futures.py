"""Gives the futures of a run hashes that are the same in every replay.

`asyncio.wait` returns sets, whose order would otherwise depend on memory addresses. A future is
numbered when it is first hashed, so those that asyncio only uses internally do not count.
"""

from __future__ import annotations

import asyncio
from typing import Any

__all__ = ["RunFuture", "number_gathers"]


def _stable_hash(future: Any) -> int:
    loop = future.get_loop()
    if not hasattr(loop, "hashed_futures"):
        return object.__hash__(future)
    if not hasattr(future, "_run_hash"):
        future._run_hash = loop.hashed_futures = loop.hashed_futures + 1
    return future._run_hash  # type: ignore[no-any-return]


class RunFuture(asyncio.Future[Any]):
    """A future that a run's loop has created, such as that of `asyncio.shield`."""

    __slots__ = ("_run_hash",)
    __hash__ = _stable_hash


def number_gathers() -> None:
    """Include the futures of `asyncio.gather`, which does not ask the loop for them.

    Those of other event loops keep their hashes.
    """
    asyncio.tasks._GatheringFuture.__hash__ = _stable_hash  # type: ignore[attr-defined]
