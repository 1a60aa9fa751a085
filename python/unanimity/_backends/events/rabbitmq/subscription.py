"""A subscription, which handles its share of the log and resumes after each reconnection.

Invariants: a group member handles a partition only while it owns the group's position in that
partition; it hands over partitions in excess of its share; when it ends, no handler is running and
all positions are stored.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
import uuid
import zlib
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from ...._base.log import logger
from ...._base.timeouts import with_timeout
from ...._exceptions import EventBusError
from ...._runtime.together import together
from ..calls import Handled, HandlerCalls, SubscriberGone
from ..relay import Offer, Relay
from .log import Log
from .names import short
from .parked import ParkedEvents
from .partition import Partition
from .position import Position
from .server import (
    NEW_QUEUE_SECONDS,
    QUORUM,
    Disconnected,
    Link,
    Refusal,
    Server,
    await_response,
    refused,
)

_LOG = logger("unanimity.events")

# The name prefix of a group that is private to one subscription.
OWN_GROUP = "(own) "
_SHARE_PAUSE_SECONDS = 1.0
# The server closes a channel that leaves a message unacknowledged for 30 minutes.
_TOUCH_ROUNDS = 300
_RECONNECT_PAUSE_SECONDS = 0.25
_ATTACH_SECONDS = 30.0
_LOG_PAUSE_SECONDS = 60.0
_WATCH_PAUSE_SECONDS = 1.0


@dataclass(frozen=True)
class Selection:
    """The events that a subscription receives, with its retry and concurrency limits."""

    kind: str | None
    group: str | None
    attempts: int
    max_in_flight: int
    needs_order: bool = True


class Member:
    """A subscription in this process."""

    def __init__(
        self, server: Server, parked: ParkedEvents, selection: Selection, calls: HandlerCalls
    ) -> None:
        """Store the settings without connecting."""
        self._server = server
        self._parked = parked
        self.selection = selection
        self._calls = calls
        self._id = uuid.uuid4().hex
        self._group = selection.group or f"{OWN_GROUP}{self._id}"
        self._concurrency = asyncio.Semaphore(selection.max_in_flight)
        self._stopping = asyncio.Event()
        self._has_parked = False
        # The partitions that this member handles, and the positions that it owns or is waiting for.
        self._handled: dict[int, Partition] = {}
        self._positions: dict[int, Position] = {}
        self._running: asyncio.Task[None] | None = None

    # ---- lifecycle --------------------------------------------------------------------------

    async def begin(self, bus: object, forget: Callable[[Member], None]) -> None:
        """Start the subscription. No event that is published after this returns is missed.

        Keeps a reference to `bus`, which would otherwise be closed when it is garbage-collected.
        `forget` is called when the subscription ends, including when the handler's event loop
        closes.
        """
        await self._server.link()
        if self.selection.group is None:
            for index in range(self._server.names.partitions):
                self._handled[index] = self._new_partition(index)
                self._handled[index].begin_now()
        else:
            # Declare the group now, so that the caller gets the error if it is rejected.
            await self._declare_group(self.selection.group)
        self._running = asyncio.get_running_loop().create_task(self._run(bus))
        self._running.add_done_callback(lambda _: forget(self))
        if self.selection.group is None:
            await self._wait_until_attached()

    async def _wait_until_attached(self) -> None:
        async def attach() -> None:
            for partition in self._handled.values():
                await partition.is_attached.wait()

        try:
            await with_timeout(attach(), _ATTACH_SECONDS)
        except asyncio.TimeoutError as error:
            raise self._server.unavailable("the server is not delivering events") from error

    def stop(self) -> None:
        """Stop starting new work."""
        self._stopping.set()
        for partition in self._handled.values():
            partition.stop()
        for position in self._positions.values():
            position.give_up()

    async def end(self) -> None:
        """Stop, and wait for the handlers to finish."""
        self.stop()
        if self._running is not None:
            await asyncio.wait({self._running})
        if self._has_parked and self.selection.group is None:
            with contextlib.suppress(EventBusError):
                await self._parked.forget(self._group)

    async def _run(self, _bus: object) -> None:
        """Handle events, reconnecting whenever the connection is lost."""
        lost_at: float | None = None
        while not self._stopping.is_set():
            try:
                await self._handle_events(await self._server.link())
            except Exception as error:
                is_known = isinstance(error, (Disconnected, Refusal, EventBusError))
                now = time.monotonic()
                if lost_at is None or now > lost_at + _LOG_PAUSE_SECONDS:
                    lost_at, trace = now, None if is_known else error
                    _LOG.warning(
                        "a subscription is waiting for RabbitMQ to become available: %s",
                        error,
                        exc_info=trace,
                    )
                with contextlib.suppress(asyncio.TimeoutError):
                    await with_timeout(self._stopping.wait(), _RECONNECT_PAUSE_SECONDS)

    async def _handle_events(self, link: Link) -> None:
        if self.selection.group is not None:
            # The group's queues may have been deleted since the last connection.
            await self._declare_group(self.selection.group)
        self._positions.clear()
        async with Log.open(link) as log, link.channel() as positions:
            works = []
            for index in range(self._server.names.partitions):
                if self.selection.group is None:
                    works.append(self._handled[index].run(link, log, None))
                else:
                    works.append(self._handle_when_owner(link, log, positions, index))
            if self.selection.group is not None:
                works.append(self._rebalance(positions))
            await together(*works, self._watch(link, log, positions))

    async def _watch(self, link: Link, log: Log, positions: Any) -> None:
        """Raise when the connection, a channel or a consumer is closed."""
        # Cancelling these futures would close the channels in some versions of the client.
        closings = {
            asyncio.shield(one.closing) for one in (link.connection, log.channel, positions)
        }
        stopping = asyncio.ensure_future(self._stopping.wait())
        try:
            while not self._stopping.is_set():
                closed, _ = await asyncio.wait(
                    {stopping, *closings},
                    timeout=_WATCH_PAUSE_SECONDS,
                    return_when=asyncio.FIRST_COMPLETED,
                )
                if closed - {stopping}:
                    raise Disconnected("the connection to RabbitMQ was closed")
                if log.is_cut_off() or any(one.is_cut_off() for one in self._positions.values()):
                    raise Disconnected("RabbitMQ cancelled one of the subscription's consumers")
                if not self._stopping.is_set():
                    await self._parked.note_wait(link)
        finally:
            for waiting in (stopping, *closings):
                if not waiting.cancel() and not waiting.cancelled():
                    waiting.exception()

    # ---- groups -----------------------------------------------------------------------------

    async def _declare_group(self, group: str) -> None:
        """Declare a group's queues. A group subscribes to all types or to specific ones."""
        names, kind = self._server.names, self.selection.kind
        # The limit only encodes the mode, so that the server rejects a declaration with the other
        # mode.
        mode = {"x-max-length": 1 if kind is None else 2}
        arguments = {**QUORUM, "x-single-active-consumer": True}
        queues = [names.position(group, kind, index) for index in range(names.partitions)]
        link = await self._server.link()
        try:
            is_new = not await link.has_queue(queues[0])
            async with link.channel() as channel:
                await await_response(
                    channel.queue_declare(names.group(group), durable=True, arguments=mode)
                )
                if kind is not None and self.selection.needs_order:
                    await self._claim_order(link, group, kind)
                # Declare the first queue last, so that its existence implies that all the others
                # exist.
                for queue in reversed(queues):
                    await await_response(
                        channel.queue_declare(queue, durable=True, arguments=arguments)
                    )
                await together(*(Position(link, channel, queue).probe() for queue in queues))
            if is_new:
                await asyncio.sleep(NEW_QUEUE_SECONDS)
        except Refusal as refusal:
            if refusal.code != 406 or "x-max-length" not in str(refusal):
                raise self._server.refused(str(refusal)) from refusal
            raise self._server.refused(
                f'group "{group}" would subscribe both to all types and to a single type, so it '
                "would receive events twice; keep only one of the two subscriptions, or use "
                f"another group (this group's state is kept in the queues {names.group(group)}*)"
            ) from refusal
        except Disconnected as error:
            raise self._server.unavailable(str(error)) from error

    async def _claim_order(self, link: Link, group: str, kind: str) -> None:
        """Reject a group's second type in any process, because each type has its own positions."""
        queue = self._server.names.ordered_type(group)
        encoded = {"x-max-length": zlib.crc32(kind.encode()) >> 1}
        try:
            async with link.channel() as channel:
                await await_response(channel.queue_declare(queue, durable=True, arguments=encoded))
        except Refusal as refusal:
            if refusal.code != 406:
                raise
            raise refused(
                f'group "{group}" cannot receive "{kind}" in order with its other type on this '
                'bus; subscribe a new group to "*", or pass older_events="receive" to let the '
                f"types overtake each other (if the other is no longer used, delete {queue})"
            ) from refusal

    async def _handle_when_owner(self, link: Link, log: Log, positions: Any, index: int) -> None:
        """Handle a partition whenever this member owns its position."""
        assert self.selection.group is not None, "only groups have positions"
        queue = self._server.names.position(self.selection.group, self.selection.kind, index)
        while not self._stopping.is_set():
            position = self._positions[index] = Position(link, positions, queue)
            stored = await position.acquire()
            if stored is not None and not self._stopping.is_set():
                partition = self._handled[index] = self._new_partition(index)
                partition.begin_at(stored, self._id)
                try:
                    await partition.run(link, log, position.store)
                finally:
                    del self._handled[index]
            await position.release()

    async def _rebalance(self, channel: Any) -> None:
        """Hand over partitions whenever this member has more than its share."""
        names, selection = self._server.names, self.selection
        queue, rounds = names.members(self._group, selection.kind), 0
        declare = {"durable": True, "auto_delete": True}
        await await_response(channel.queue_declare(queue, **declare))
        await await_response(channel.basic_consume(queue, lambda _: None, no_ack=True))
        while not self._stopping.is_set():
            with contextlib.suppress(asyncio.TimeoutError):
                await with_timeout(self._stopping.wait(), _SHARE_PAUSE_SECONDS)
            members = (await await_response(channel.queue_declare(queue, **declare))).consumer_count
            share = -(-names.partitions // max(members, 1))
            for partition in list(self._handled.values())[share:]:
                partition.stop()
            rounds += 1
            if rounds % _TOUCH_ROUNDS == 0:
                for partition in self._handled.values():
                    partition.touch()

    # ---- events -----------------------------------------------------------------------------

    def _new_partition(self, index: int) -> Partition:
        wanted = None if self.selection.kind is None else short(self.selection.kind)

        def wants(kind: str, headers: dict[str, Any]) -> bool:
            return headers.get("group") in (None, self._group) and wanted in (None, kind)

        return Partition(self._server.names.log(index), wants, self._new_relay, self._park)

    def _new_relay(self, settle: Callable[[Offer], Any]) -> Relay:
        return Relay(self._call, settle, self.selection.attempts, self._concurrency)

    async def _call(self, event: dict[str, Any]) -> Handled:
        try:
            return await self._calls(event)
        except SubscriberGone:
            self.stop()
            raise

    async def _park(self, offer: Offer) -> bool:
        while True:
            try:
                await self._parked.park(offer, self._group)
            except EventBusError as error:
                _LOG.warning("cannot park event %s yet: %s", offer.event_id, error)
                if self._stopping.is_set():
                    return False
            else:
                self._has_parked = True
                return True
