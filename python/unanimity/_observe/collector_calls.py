"""Calls a user's metrics collector for the engine, and awaits its async methods.

Invariants: async calls run one at a time, in order; their queue is bounded; neither their errors
nor their delays affect a coordination.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable
from contextvars import Context
from inspect import isawaitable
from typing import Any

from .._base.log import logger
from .._runtime.cleanup import run_later, run_to_completion

_logger = logger("unanimity.metrics")
_WAITING_MAX = 20_000
_CLOSE_SECONDS = 2.0


class CollectorCalls:
    """Has the methods that the engine calls on the event loop."""

    def __init__(self, collector: Any) -> None:
        """Wrap a collector."""
        self._collector = collector
        self._waiting: deque[Awaitable[object]] = deque()
        self._task: asyncio.Future[None] | None = None
        self._has_failed = False

    def increment_counter(self, *args: Any, **kwargs: Any) -> None:
        """Call the collector's method."""
        self._add(self._collector.increment_counter(*args, **kwargs))

    def record_histogram(self, *args: Any, **kwargs: Any) -> None:
        """Call the collector's method."""
        self._add(self._collector.record_histogram(*args, **kwargs))

    async def close(self) -> None:
        """Give the remaining calls a moment to finish."""
        if (task := self._task) is not None and not task.done():
            try:
                await run_to_completion(asyncio.wait([task], timeout=_CLOSE_SECONDS))
            finally:
                task.cancel()

    def _add(self, call: object) -> None:
        if call is None or not isawaitable(call):
            return
        if len(self._waiting) >= _WAITING_MAX:
            _discard(call)
            # The engine counts and logs this.
            raise OverflowError(f"{_WAITING_MAX} async calls are waiting, so metrics are dropped")
        self._waiting.append(call)
        if self._task is None or self._task.done():
            self._task = Context().run(run_later, self._await_all())

    async def _await_all(self) -> None:
        try:
            while self._waiting:
                await self._await(self._waiting.popleft())
        finally:
            while self._waiting:
                _discard(self._waiting.pop())

    async def _await(self, call: Awaitable[object]) -> None:
        try:
            await call
        except Exception as error:
            if not self._has_failed:
                message = "the metrics collector raised %r; further errors will not be logged"
                _logger.warning(message, error)
            self._has_failed = True


def _discard(call: object) -> None:
    if asyncio.iscoroutine(call):
        call.close()
