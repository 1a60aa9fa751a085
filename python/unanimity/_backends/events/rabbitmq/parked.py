"""The parked events of a bus, which are kept in a dedicated queue.

RabbitMQ cannot peek into a queue, so a reader takes all messages and then requeues them.
Invariants: only one process reads at a time, so that no reader misses messages held by another; an
event is parked before its group advances, and is redriven before it is removed here, so a crash in
between can duplicate an event but never lose it.
"""

from __future__ import annotations

import asyncio
import contextlib
import heapq
import json
import time
import uuid
from collections.abc import AsyncIterator
from typing import Any

from .... import _engine
from ...._base.contexts import asynccontextmanager
from ...._runtime.trace_context import headers_of, without_trace
from .. import ParkedEvent
from ..async_handler import stream_of
from ..relay import Offer
from .names import short
from .partition import decoded
from .server import (
    REQUEST_TIMEOUT_SECONDS,
    Disconnected,
    Link,
    Message,
    Refusal,
    Server,
    await_response,
)

_PAUSE_SECONDS = 0.02
_COUNT_SECONDS = 5.0


class ParkedEvents:
    """The queue of parked events."""

    def __init__(self, server: Server, patience_seconds: float, waits: _engine.Waits) -> None:
        """Store the server and the timeout for requests to it."""
        self._server = server
        self._timeout_seconds = patience_seconds
        self._reading = asyncio.Lock()
        self._waits, self._count_at = waits, 0.0

    async def note_wait(self, link: Link) -> None:
        """Tell `stuck` their number, if that is due. Listing them would block other readers."""
        if time.monotonic() < self._count_at:
            return
        self._count_at, queue = time.monotonic() + _COUNT_SECONDS, self._server.names.parked
        with contextlib.suppress(Refusal):
            async with link.channel() as channel:
                found = await await_response(channel.queue_declare(queue, passive=True))
            if found.message_count:
                cause = f"they are parked ({found.message_count}); the bus's parked() lists them"
                remedy = "fix the handler, then call redrive() on the bus"
                self._waits.note(f"the events in '{queue}'", cause, remedy, 3 * _COUNT_SECONDS)

    async def park(self, offer: Offer, group: str) -> None:
        """Store an event that has run out of attempts."""
        about = {
            "group": group,
            "event_id": offer.event_id,
            "attempts": offer.attempts,
            "error": offer.trouble,
            "parked_at": time.time_ns() // 1000,
            "trace": headers_of(offer.event),
        }
        body = _engine.values_to_json(without_trace(offer.event), "event").encode()
        queue, headers = self._server.names.parked, {"parked": json.dumps(about)}
        await self._server.publish(Message(body, queue, headers=headers), self._timeout_seconds)

    async def oldest(self, limit: int) -> list[ParkedEvent]:
        """List up to `limit` parked events, oldest first."""
        # Read them all, because a quorum queue puts requeued messages at the back.
        async with self._messages() as (_, messages):
            oldest = heapq.nsmallest(
                limit, messages, key=lambda one: _parked_info(one)["parked_at"]
            )
            return [_parked_event(message) for message in oldest]

    async def redrive(self, event_id: str, group: str) -> bool:
        """Redeliver an event to its group. Returns False if it is not parked."""
        names = self._server.names
        async with self._messages() as (channel, messages):
            for message in messages:
                about = _parked_info(message)
                if (about["event_id"], about["group"]) != (event_id, group):
                    continue
                event = decoded(message.body) or {}
                queue = names.log(names.partition_of(stream_of(event)))
                again = Message(
                    message.body,
                    queue,
                    message_id=short(event_id),
                    kind=short(str(event.get("type"))),
                    headers={
                        "group": group,
                        "redriven": uuid.uuid4().hex,
                        **about.get("trace", {}),
                    },
                )
                await self._server.publish(again, self._timeout_seconds)
                await await_response(channel.basic_ack(message.delivery.delivery_tag))
                messages.remove(message)
                return True
        return False

    async def forget(self, group: str) -> None:
        """Delete the parked events of a group that no longer exists."""
        async with self._messages() as (channel, messages):
            for message in [one for one in messages if _parked_info(one)["group"] == group]:
                await await_response(channel.basic_ack(message.delivery.delivery_tag))
                messages.remove(message)

    @asynccontextmanager
    async def _messages(self) -> AsyncIterator[tuple[Any, list[Any]]]:
        """Take all messages. Those still in the list on exit are requeued."""
        queue = self._server.names.parked
        async with self._reading, self._exclusive_channel() as channel:
            messages: list[Any] = []
            while True:
                message = await await_response(channel.basic_get(queue))
                if not getattr(message.delivery, "delivery_tag", None):
                    break
                messages.append(message)
            try:
                yield channel, messages
            finally:
                for message in messages:
                    tag = message.delivery.delivery_tag
                    await await_response(channel.basic_nack(tag, requeue=True, wait=False))
                await self._wait_until_requeued(channel, len(messages))

    async def _wait_until_requeued(self, channel: Any, count: int) -> None:
        """Wait until the requeued messages are visible to the next reader."""
        queue, until = self._server.names.parked, time.monotonic() + 1.0
        while time.monotonic() < until:
            found = await await_response(channel.queue_declare(queue, passive=True))
            if found.message_count >= count:
                return
            await asyncio.sleep(_PAUSE_SECONDS)

    @asynccontextmanager
    async def _exclusive_channel(self) -> AsyncIterator[Any]:
        """Open a channel, with exclusive access to the parked events."""
        name, until = self._server.names.parked_mutex, time.monotonic() + self._timeout_seconds
        while True:
            async with (await self._server.link()).channel() as channel:
                try:
                    await await_response(channel.queue_declare(name, exclusive=True))
                except Refusal as refusal:
                    if refusal.code != 405:
                        raise self._server.refused(str(refusal)) from refusal
                    if time.monotonic() > until:
                        raise self._server.unavailable(
                            "timed out waiting for another process to finish reading the parked "
                            "events; try again"
                        ) from refusal
                else:
                    try:
                        yield channel
                    except (Disconnected, Refusal) as error:
                        raise self._server.unavailable(str(error)) from error
                    finally:
                        with contextlib.suppress(Disconnected, Refusal):
                            await await_response(
                                channel.queue_delete(name), REQUEST_TIMEOUT_SECONDS
                            )
                    return
            await asyncio.sleep(_PAUSE_SECONDS)


def _parked_info(message: Any) -> dict[str, Any]:
    about: dict[str, Any] = json.loads(message.header.properties.headers["parked"])
    return about


def _parked_event(message: Any) -> ParkedEvent:
    about = _parked_info(message)
    return ParkedEvent.from_engine(
        decoded(message.body) or {},
        about["event_id"],
        about["group"],
        about["attempts"],
        about["error"],
        about["parked_at"],
    )
