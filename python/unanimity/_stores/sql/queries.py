"""Tracks the running queries of a SQL store, so that none outlives its caller or its service."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator
from time import monotonic

from ..._base.contexts import contextmanager
from ..._engine import Query

_POLL_SECONDS = 0.01
# How long a closing service waits for its cancel requests, which an exit would drop.
_CANCEL_SECONDS = 1.0


class Queries:
    """The queries of one store and of its snapshots. Their callers may be in any thread."""

    def __init__(self) -> None:
        """Start with none."""
        self.awaited: set[Query] = set()
        self.cancelled: set[Query] = set()

    @contextmanager
    def running(self) -> Iterator[Query]:
        """Cancel the query if the block ends before it does."""
        self.awaited.add(query := Query())
        try:
            yield query
        finally:
            self.awaited.discard(query)
            if query.is_running():
                query.cancel()
                self.cancelled -= {it for it in self.cancelled.copy() if not it.is_running()}
                self.cancelled.add(query)


async def end_queries(of_stores: Iterable[Queries], may_wait: Callable[[], bool]) -> None:
    """Let the queries that are running now finish while `may_wait` is true, and cancel the rest."""
    stores = list(of_stores)
    running = [query for it in stores for query in it.awaited.copy()]
    try:
        await _wait(
            lambda: [it for it in running if any(it in s.awaited for s in stores)], may_wait
        )
    finally:
        for query in running:
            query.cancel()
    running += [query for it in stores for query in it.cancelled.copy()]
    deadline = monotonic() + _CANCEL_SECONDS
    await _wait(lambda: running, lambda: monotonic() < deadline)


async def _wait(queries: Callable[[], list[Query]], may_wait: Callable[[], bool]) -> None:
    while any(it.is_running() for it in queries()) and may_wait():
        await asyncio.sleep(_POLL_SECONDS)
