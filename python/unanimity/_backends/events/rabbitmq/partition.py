"""Reads and handles one partition of the log for one subscription.

Invariants: events are offered to the handler in log order; ids are deduplicated within a window of
`DEDUP_WINDOW` events; the position never advances past an unsettled event, and events that were
settled out of order are stored with it; at most about `BUFFERED_EVENTS_MAX` events or
`BUFFERED_BYTES_MAX` bytes are in memory.
"""

from __future__ import annotations

import asyncio
import json
import uuid
from collections.abc import Awaitable, Callable
from hashlib import sha256
from typing import Any

from .... import _engine
from ...._base.log import logger
from ...._base.timeouts import with_timeout
from ...._runtime.together import together
from ...._runtime.trace_context import with_headers
from ..async_handler import stream_of
from ..relay import Offer, Relay
from .log import Log
from .server import REQUEST_TIMEOUT_SECONDS, Link, Message

_LOG = logger("unanimity.events")

BUFFERED_EVENTS_MAX = 1_000
BUFFERED_BYTES_MAX = 16 << 20
DEDUP_WINDOW = 1_000
# The minimum interval between stored positions. If a process is killed, the events after its last
# stored position are redelivered.
_STORE_PAUSE_SECONDS = 0.1
_MARK_PAUSE_SECONDS = 0.2

Store = Callable[[dict[str, Any]], Awaitable[None]]


def decoded(body: bytes) -> dict[str, Any] | None:
    """Decode an event, or return None if the message is not one."""
    try:
        text = body.decode()
        try:
            event = _engine.values_from_json(text)
        except Exception:
            event = _decode_leniently(json.loads(text))
    except ValueError:
        return None
    return event if isinstance(event, dict) else None


def _decode_leniently(form: Any) -> Any:
    """Decode JSON, falling back to plain data for values whose class this process lacks."""
    if isinstance(form, list):
        return [_decode_leniently(item) for item in form]
    if not isinstance(form, dict):
        return form
    if list(form) == ["$bytes"]:
        try:
            return _engine.values_from_json(json.dumps(form))
        except Exception:
            if isinstance(form["$bytes"], dict) and len(form["$bytes"]) == 1:
                return _decode_leniently(*form["$bytes"].values())
    return {key: _decode_leniently(item) for key, item in form.items()}


class Partition:
    """Tracks which events of a partition have been read, and which of those are settled."""

    def __init__(
        self,
        queue: str,
        wants: Callable[[str, dict[str, Any]], bool],
        make_relay: Callable[[Callable[[Offer], Awaitable[None]]], Relay],
        park: Callable[[Offer], Awaitable[bool]],
    ) -> None:
        """`wants` selects messages by their type and headers.

        `park` returns False if the subscription ends before the event is parked.
        """
        self._queue = queue
        self._wants = wants
        self._make_relay = make_relay
        self._park = park
        self._relay: Relay | None = None
        # The next offset to read, and the first offset whose event is handled.
        self._next = self._first = 0
        self._is_new = True
        # `_open` has the sizes of the events that are read but unsettled, in order. `_settled` has
        # the settled offsets after the first of them.
        self._open: dict[int, int] = {}
        self._held_bytes = 0
        self._settled: set[int] = set()
        # The offset and the type of each recent id.
        self._seen: dict[str, tuple[int, str]] = {}
        # How many processes died while handling the first event, and the current owner.
        self._crash_count = 0
        self._owner = ""
        self._inbox: asyncio.Queue[Any] = asyncio.Queue()
        self._changed = asyncio.Event()
        self._has_room = asyncio.Event()
        self._is_stopping = self._is_over = False
        # A subscription without a group publishes this marker, and starts right after it.
        self._mark: str | None = None
        self.is_attached = asyncio.Event()

    # ---- lifecycle --------------------------------------------------------------------------

    def begin_at(self, position: dict[str, Any], owner: str) -> None:
        """Start at a stored position. An empty position means the start of the log."""
        self._owner = owner
        self.is_attached.set()
        floor = position.get("floor")
        if floor is None:
            return
        self._is_new = False
        self._first = floor
        # Reread earlier events to rebuild the deduplication window.
        self._next = max(floor - DEDUP_WINDOW, 0)
        self._settled = set(position["settled"])
        has_died = position["is_busy"] and position["owner"] != owner
        self._crash_count = position["deaths"] + has_died

    def begin_now(self) -> None:
        """Start with the events that are published from now on."""
        self._mark = uuid.uuid4().hex

    def stop(self) -> None:
        """Make `run` return once the running handlers have finished."""
        self._is_stopping = True
        self._has_room.set()
        self._inbox.put_nowait(None)

    def touch(self) -> None:
        """Store the position again."""
        self._changed.set()

    async def run(self, link: Link, log: Log, store: Store | None) -> None:
        """Read and handle events until `stop`. `store` persists the position."""
        self._is_over = False
        self._relay = self._make_relay(self._settle)
        works = [self._read_and_handle(log)]
        if store is not None:
            works.append(self._store_positions(store))
        if not self.is_attached.is_set():
            works.append(self._find_mark(link))
        await together(*works)

    # ---- reading ----------------------------------------------------------------------------

    async def _read_and_handle(self, log: Log) -> None:
        assert self._relay is not None, "run() has created the relay"
        try:
            while not self._is_stopping:
                await self._read(log)
                self._has_room.clear()
                if not self._is_stopping and self._is_full():
                    await self._has_room.wait()
        finally:
            # No handler may still be running when the next owner takes over the partition.
            await self._relay.stop()
            for offset in self._open:
                self._next = min(self._next, offset)
            self._open.clear()
            self._held_bytes = 0
            self._is_over = True
            self._changed.set()

    async def _read(self, log: Log) -> None:
        """Read until the in-memory limit is reached."""
        inbox = self._inbox = asyncio.Queue()
        if self._is_stopping:
            return
        start: int | str = self._next
        if self._is_new:
            start = "first" if self._mark is None else "next"
        tag = await log.read(self._queue, start, inbox)
        while not (self._is_full() or self._is_stopping):
            message = await inbox.get()
            if message is not None:
                self._take(message)
        await log.stop(tag)

    def _take(self, message: Any) -> None:
        properties = message.header.properties
        headers = properties.headers or {}
        offset = int(headers["x-stream-offset"])
        if offset < self._next and not self._is_new:
            # The server starts delivery at a chunk boundary, which may be before the requested
            # offset.
            return
        self._is_new, self._next = False, offset + 1
        if "mark" in headers:
            if headers["mark"] == self._mark:
                self.is_attached.set()
            return
        if not self.is_attached.is_set():
            return
        # Publishers in other languages may set nothing but the routing key.
        kind = properties.message_type or message.delivery.routing_key.partition(".")[2]
        given_id = headers.get("redriven") or properties.message_id
        own_id, is_repeated = self._identify(given_id, kind, offset)
        if offset < self._first or offset in self._settled or is_repeated:
            return
        self._changed.set()
        if not self._wants(kind, headers):
            return
        event = exact = decoded(message.body)
        if exact is None:
            event = decoded(message.body.decode(errors="replace").encode())
        if event is None or not isinstance(event.get("type"), str):
            _LOG.warning("skipping a message in %s that is not a bus event", self._queue)
            return
        if own_id != given_id:
            event["event_id"] = own_id
        event_id = properties.message_id or f"{self._queue}:{offset}"
        event_id = str(event.setdefault("event_id", event_id))
        offer = Offer(with_headers(event, headers), event_id, stream_of(event), offset)
        if exact is None:
            offer.event = {"type": event["type"], "event_id": event_id, "raw_message": message.body}
            offer.trouble, offer.is_invalid = "the message is not valid UTF-8", True
            _LOG.error(
                "event %s is parked because %s; fix its publisher. The parked event has the "
                "message's bytes in 'raw_message'",
                event_id,
                offer.trouble,
            )
        elif self._crash_count and not self._open:
            offer.attempts = self._crash_count
            offer.trouble = (
                f"{self._crash_count} processes exited or lost their connection to the bus while "
                "handling this event"
            )
        self._open[offset] = len(message.body)
        self._held_bytes += len(message.body)
        assert self._relay is not None, "run() has created the relay"
        self._relay.offer(offer)

    def _identify(self, message_id: str | None, kind: str, offset: int) -> tuple[str | None, bool]:
        """Return a message's id, a derived one if another type has it, and whether it repeats."""
        if message_id is None:
            return None, False
        while (before := self._seen.setdefault(message_id, (offset, kind)))[1] != kind:
            # As in the engine's `BusEvent::renamed`.
            message_id = sha256(f"{message_id}\0{kind}".encode(errors="replace")).hexdigest()[:32]
        while len(self._seen) > DEDUP_WINDOW:
            del self._seen[next(iter(self._seen))]
        return message_id, before[0] != offset

    async def _find_mark(self, link: Link) -> None:
        """Publish markers until one arrives, because the server confirms a consumer too early."""
        while not (self.is_attached.is_set() or self._is_stopping):
            mark = Message(b"null", self._queue, headers={"mark": self._mark})
            await link.publish(mark, REQUEST_TIMEOUT_SECONDS)
            try:
                await with_timeout(self.is_attached.wait(), _MARK_PAUSE_SECONDS)
            except asyncio.TimeoutError:
                continue

    # ---- positions --------------------------------------------------------------------------

    async def _settle(self, offer: Offer) -> None:
        """Mark an event as settled, parking it first if it has run out of attempts."""
        if offer.trouble is not None and not await self._park(offer):
            return
        if next(iter(self._open), None) == offer.position:
            self._crash_count = 0
        self._held_bytes -= self._open.pop(offer.position, 0)
        self._settled.add(offer.position)
        if len(self._settled) > 2 * BUFFERED_EVENTS_MAX:
            self._prune_settled()
        self._changed.set()
        if not self._is_full(0.5):
            self._has_room.set()

    def _is_full(self, part: float = 1.0) -> bool:
        """Whether the given fraction of the in-memory limit is used."""
        count, size = len(self._open), self._held_bytes
        return count >= BUFFERED_EVENTS_MAX * part or size >= BUFFERED_BYTES_MAX * part

    def _prune_settled(self) -> int:
        """Drop settled offsets before the first unsettled event, and return that event's offset."""
        floor = max(next(iter(self._open), self._next), self._first)
        self._settled = {offset for offset in self._settled if offset >= floor}
        return floor

    def _position(self) -> dict[str, Any]:
        return {
            "floor": self._prune_settled(),
            "settled": sorted(self._settled),
            "owner": self._owner,
            "is_busy": bool(self._open),
            "deaths": self._crash_count,
        }

    async def _store_positions(self, store: Store) -> None:
        while True:
            await self._changed.wait()
            self._changed.clear()
            is_last = self._is_over
            await store({} if self._is_new else self._position())
            if is_last:
                return
            if not self._is_over:
                await asyncio.sleep(_STORE_PAUSE_SECONDS)
