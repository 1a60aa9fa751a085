"""Publishes `COORDINATION_FAILED` for requests that were rejected before they began.

The engine publishes the events of every coordination that did begin. Invariant: a bus that raises
or hangs neither delays the caller nor changes the result.
"""

from __future__ import annotations

import asyncio
from datetime import datetime, timezone
from typing import Any

from .._base.log import logger
from .._base.timeouts import awaited
from .._runtime.cleanup import run_to_completion
from .._stores import is_async
from .._types import CoordinationResult, Outcome

_LOG = logger("unanimity.events")
_PENDING_MAX = 10_000
_PUBLISH_SECONDS = 30
_CLOSE_SECONDS = 1


class RejectionEvents:
    """Tracks the rejection events that a service is publishing."""

    def __init__(self) -> None:
        """Start with no pending events."""
        self._pending: set[asyncio.Task[None]] = set()

    def publish(self, bus: Any, result: CoordinationResult) -> None:
        """Publish an event in the background if the result is a rejection."""
        if bus is None or result.outcome is not Outcome.REFUSED:
            return
        if len(self._pending) >= _PENDING_MAX:
            _LOG.debug(
                "dropping the event for %s because the event bus is too slow",
                result.coordination_id,
            )
            return
        event = {
            "type": "COORDINATION_FAILED",
            "coordination_id": result.coordination_id,
            "error_message": result.error_message,
            "failed_at": datetime.now(timezone.utc).isoformat(),
            "rejected": True,
        }
        task = asyncio.ensure_future(_publish(bus, event))
        self._pending.add(task)
        task.add_done_callback(self._pending.discard)

    async def close(self) -> None:
        """Wait briefly for pending events, then drop them."""
        if self._pending:
            _, late = await run_to_completion(asyncio.wait(self._pending, timeout=_CLOSE_SECONDS))
            for task in late:
                task.cancel()


async def _publish(bus: Any, event: dict[str, Any]) -> None:
    try:
        publish = bus.publish_event
        sent = publish(event) if is_async(publish) else await asyncio.to_thread(publish, event)
        await awaited(sent, _PUBLISH_SECONDS)
    except Exception as error:
        _LOG.warning("cannot publish the rejection of %s: %r", event["coordination_id"], error)
