"""A group's position in one partition, stored as a message that one process holds at a time.

The queue delivers everything to its single active consumer. To store a new position, the owner
publishes it to the same queue, and acknowledges the old one once the new one has arrived.
Invariants: the queue always contains a position, so a killed owner loses at most its last update;
the next owner sees everything that earlier owners stored before it starts.
"""

from __future__ import annotations

import asyncio
import json
import time
import uuid
from typing import Any

from ...._base.timeouts import with_timeout
from .server import REQUEST_TIMEOUT_SECONDS, Disconnected, Link, Message, await_response

# A queue rejects messages until it has a leader, for example while another process is creating it.
_ELECTION_SECONDS = 5.0
_PAUSE_SECONDS = 0.1


class Position:
    """A consumer of the position queue, which owns the position once it becomes active."""

    def __init__(self, link: Link, channel: Any, queue: str) -> None:
        """Take the channel that receives and publishes positions."""
        self._link = link
        self._channel = channel
        self._queue = queue
        self._tag = uuid.uuid4().hex
        self._inbox: asyncio.Queue[Any] = asyncio.Queue()
        self._is_consuming = False
        # The delivery tags of the unacknowledged messages.
        self._held: list[int] = []

    async def probe(self) -> None:
        """Raise unless the queue accepts messages. It can be declared even if it has no leader."""
        until = time.monotonic() + _ELECTION_SECONDS
        while True:
            try:
                # Owners ignore an empty position.
                return await self._put({}, uuid.uuid4().hex)
            except Disconnected as error:
                if not self._link.connection.is_opened:
                    raise
                if time.monotonic() >= until:
                    raise Disconnected(
                        f"the queue {self._queue} does not accept messages ({error}), so its "
                        "consumer group cannot receive events. Start any RabbitMQ nodes that are "
                        "down. If all are running and the queue still has no leader, delete that "
                        "queue; the group then receives the stored events of its partition again"
                    ) from error
            await asyncio.sleep(_PAUSE_SECONDS)

    async def acquire(self) -> dict[str, Any] | None:
        """Wait until this process owns the position, and return it. It is empty for a new group.

        Returns None after `give_up`.
        """
        consuming = self._channel.basic_consume(
            self._queue, self._inbox.put_nowait, consumer_tag=self._tag
        )
        await await_response(consuming)
        self._is_consuming = True
        # For a new group the queue is empty, so publish a message to learn when we are active.
        await self._put({}, uuid.uuid4().hex)
        message = await self._inbox.get()
        if message is None:
            return None
        first = self._read(message)
        # Everything stored earlier arrives before the next message that we publish.
        found = [first, *await self._put_and_wait({})]
        return max(found, key=lambda position: int(position.get("floor", -1)))

    def give_up(self) -> None:
        """Make `acquire` return if it is still waiting."""
        self._inbox.put_nowait(None)

    def is_cut_off(self) -> bool:
        """Whether the server cancelled the consumer, for example because the queue was deleted."""
        return self._is_consuming and self._tag not in self._channel.consumers

    async def store(self, position: dict[str, Any]) -> None:
        """Replace the position."""
        await self._put_and_wait(position)
        older, self._held = self._held[:-1], self._held[-1:]
        for delivery in older:
            await await_response(self._channel.basic_ack(delivery, wait=False))

    async def release(self) -> None:
        """Cancel the consumer, and hand the position to the next process."""
        self._is_consuming = False
        await await_response(self._channel.basic_cancel(self._tag))
        while not self._inbox.empty():
            if (message := self._inbox.get_nowait()) is not None:
                self._read(message)
        for delivery in self._held:
            await await_response(self._channel.basic_nack(delivery, requeue=True, wait=False))
        self._held.clear()

    async def _put_and_wait(self, position: dict[str, Any]) -> list[dict[str, Any]]:
        """Publish a position, wait for it to arrive, and return the positions that preceded it."""
        mark, before = uuid.uuid4().hex, list[dict[str, Any]]()
        await self._put(position, mark)
        while True:
            try:
                message = await with_timeout(self._inbox.get(), REQUEST_TIMEOUT_SECONDS)
            except asyncio.TimeoutError as error:
                raise Disconnected(
                    "timed out reading the consumer group's position from RabbitMQ"
                ) from error
            if message is None:
                continue
            found = self._read(message)
            if message.header.properties.message_id == mark:
                return before
            before.append(found)

    async def _put(self, position: dict[str, Any], mark: str) -> None:
        message = Message(json.dumps(position).encode(), self._queue, message_id=mark)
        await self._link.publish(message, REQUEST_TIMEOUT_SECONDS, self._channel)

    def _read(self, message: Any) -> dict[str, Any]:
        self._held.append(message.delivery.delivery_tag)
        position: dict[str, Any] = json.loads(message.body)
        return position
