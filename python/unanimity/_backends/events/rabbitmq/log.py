"""A channel that reads the log, and acknowledges deliveries in batches.

On a stream queue, an acknowledgement only requests more messages. Invariant: every delivery is
acknowledged, because the server closes a channel that leaves one unacknowledged for 30 minutes.
"""

from __future__ import annotations

import asyncio
import contextlib
import uuid
from collections.abc import AsyncIterator
from typing import Any

from ...._base.contexts import asynccontextmanager
from .server import Link, await_response

_PREFETCH = 100
_BATCH_SECONDS = 0.002


class Log:
    """One subscription's reader of the log's partitions."""

    def __init__(self, channel: Any) -> None:
        """Use a channel that is dedicated to this reader."""
        self.channel = channel
        self._tags: set[str] = set()
        self._last = 0
        self._has_more = asyncio.Event()

    @classmethod
    @asynccontextmanager
    async def open(cls, link: Link) -> AsyncIterator[Log]:
        """Open the channel."""
        async with link.channel(_PREFETCH) as channel:
            log = cls(channel)
            confirming = asyncio.ensure_future(log._confirm())
            try:
                yield log
            finally:
                confirming.cancel()
                await asyncio.wait({confirming})

    async def read(self, queue: str, start: int | str, inbox: asyncio.Queue[Any]) -> str:
        """Start delivering messages to the inbox. Returns the consumer tag to pass to `stop`."""
        tag = uuid.uuid4().hex

        def take(message: Any) -> None:
            self._last = message.delivery.delivery_tag
            self._has_more.set()
            inbox.put_nowait(message)

        arguments = {"x-stream-offset": start}
        await await_response(
            self.channel.basic_consume(queue, take, consumer_tag=tag, arguments=arguments)
        )
        self._tags.add(tag)
        return tag

    async def stop(self, tag: str) -> None:
        """Stop delivering messages to the inbox."""
        self._tags.discard(tag)
        await await_response(self.channel.basic_cancel(tag))

    def is_cut_off(self) -> bool:
        """Whether the server cancelled a consumer, such as when its queue is deleted or moved."""
        return not self._tags <= self.channel.consumers.keys()

    async def _confirm(self) -> None:
        # Errors can be ignored: they mean that the channel is closed, which the subscription
        # detects separately.
        with contextlib.suppress(Exception):
            while True:
                await self._has_more.wait()
                await asyncio.sleep(_BATCH_SECONDS)
                self._has_more.clear()
                await self.channel.basic_ack(self._last, multiple=True, wait=False)
