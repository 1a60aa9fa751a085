"""The methods of `CoordinationService` that read event streams, snapshots and projections.

Events are appended by EVENT_SOURCING requests. Invariants: an iterator reads only on demand, so no
queue builds up; every timestamp is a timezone-aware UTC datetime.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import aclosing
from datetime import datetime, timezone
from types import EllipsisType
from typing import TYPE_CHECKING, Any, cast

from .._base.arguments import checked_text
from .._base.times import utc_time
from .._engine import Streams
from .._exceptions import InvalidRequest
from .._stores.upcasting import upcasted
from .._types import Event
from .._values.capture import snapshot
from .inspection import ServiceInspection

if TYPE_CHECKING:
    from .._observe.history.streams import ProjectionRecord, Snapshot
    from .service import ServiceCore

_EVENTS_PER_PAGE = 256
_EVENTS_PER_READ = 1_000
# The long-poll timeout, which lets an iterator notice that it has been closed.
_LONG_POLL_SECONDS = 5.0


def event_of(
    stream_id: str,
    version: int,
    event_type: str,
    data: dict[str, Any],
    metadata: dict[str, Any],
    global_position: int,
    recorded_at: int,
) -> Event:
    """Create an event from the engine's values. The time is in microseconds since the epoch."""
    at = utc_time(recorded_at)
    return Event(stream_id, version, event_type, data, metadata, global_position, at)


def _checked_count(value: object, what: str) -> int:
    if isinstance(value, bool) or not isinstance(value, int):
        raise TypeError(f"{what} must be an int, got {type(value).__name__}")
    if not 0 <= value < 2**63:
        raise InvalidRequest(f"{what} must be a non-negative 64-bit integer, got {value}")
    return value


async def read_all(
    read_page: Callable[[int, int], Awaitable[list[Event]]],
    stream_id: str,
    from_version: int,
    limit: int | None,
) -> list[Event]:
    """Implement `read_stream`. `read_page` takes the first version and a limit."""
    checked_text(stream_id, "stream_id")
    first = _checked_count(from_version, "from_version")
    most = _EVENTS_PER_READ if limit is None else _checked_count(limit, "limit")
    events: list[Event] = []
    while True:
        page = await read_page(first, most)
        events += map(upcasted, page)
        if limit is not None or len(page) < most:
            return events
        first = page[-1].version + 1


class EventStreams(ServiceInspection):
    """The event stream methods of `CoordinationService`."""

    async def read_stream(
        self, stream_id: str, from_version: int = 0, limit: int | None = None
    ) -> list[Event]:
        """Return the events of an event stream in order, starting at `from_version`.

        A stream holds the events that `EVENT_SOURCING` requests have appended for one thing, such
        as an account. An event's version is its number within the stream, starting at 1.

        The read sees every event that was appended before the call, by any process that shares the
        journal. It returns all of them, unless you pass `limit`.
        """

        def read_page(first: int, most: int) -> Awaitable[list[Event]]:
            return self._call_coordinator(Streams.read, stream_id, first, most)

        return await read_all(read_page, stream_id, from_version, limit)

    async def stream_version(self, stream_id: str) -> int:
        """Return the version of an event stream's last event, or 0 if the stream does not exist.

        An event's version is its number within its stream, starting at 1.
        """
        checked_text(stream_id, "stream_id")
        return await self._call_coordinator(Streams.version, stream_id)

    async def subscribe_events(
        self, from_position: int = 0, stream_id: str | None = None
    ) -> AsyncIterator[Event]:
        """Iterate over the events that `EVENT_SOURCING` requests append, and wait for new ones.

        The iterator yields the events whose `global_position`, which is their number across all
        streams, is greater than `from_position`. To receive only one stream's events, pass
        `stream_id`.

        To resume after a restart, pass the `global_position` of the last event that you handled.
        Events from this process arrive immediately, and events from other processes within a tenth
        of a second.
        """
        async with aclosing(self._event_pages(from_position, stream_id)) as pages:
            async for events in pages:
                for event in events:
                    yield event

    async def _event_pages(
        self, from_position: int, stream_id: str | None
    ) -> AsyncGenerator[list[Event], None]:
        position = _checked_count(from_position, "from_position")
        page = _EVENTS_PER_PAGE, _LONG_POLL_SECONDS
        if stream_id is not None:
            checked_text(stream_id, "stream_id")
            version = await self._first_version_after(stream_id, position)
            while True:
                events = await self._read_events(Streams.next_events_of, stream_id, version, *page)
                if events:
                    version = events[-1].version + 1
                    yield events
        while True:
            if events := await self._read_events(Streams.next_events, position, *page):
                position = events[-1].global_position
                yield events

    async def _first_version_after(self, stream_id: str, position: int) -> int:
        """Find the first version of a stream that comes after a global position.

        Versions and positions increase together, so a binary search finds it without reading any
        other stream.
        """
        first, behind = 1, await self.stream_version(stream_id) + 1 if position else 1
        while first < behind:
            middle = (first + behind) // 2
            found = await self.read_stream(stream_id, middle, 1)
            if found and found[0].global_position <= position:
                first = middle + 1
            else:
                behind = middle
        return first

    async def _read_events(self, call: Any, *arguments: object) -> list[Event]:
        events: list[Event] = await self._call_coordinator(call, *arguments)
        return [upcasted(event) for event in events]

    async def save_snapshot(self, stream_id: str, version: int, state: Any) -> bool:
        """Save a snapshot of an event stream, replacing any older snapshot of that stream.

        `state` is the value that you have computed from the stream's events up to `version`, such
        as an account's balance. It is stored as plain JSON.

        Returns False and saves nothing if the stream has not reached that version, or if it already
        has a later snapshot.
        """
        checked_text(stream_id, "stream_id")
        at, state = _checked_count(version, "version"), snapshot(state)
        now = datetime.now(timezone.utc)
        taken_at = int(now.timestamp()) * 1_000_000 + now.microsecond
        return await self._call_coordinator(Streams.save_snapshot, stream_id, at, state, taken_at)

    async def load_snapshot(self, stream_id: str) -> Snapshot | None:
        """Return the snapshot that `save_snapshot` saved for a stream, or None if there is none."""
        checked_text(stream_id, "stream_id")
        row = await self._call_coordinator(Streams.load_snapshot, stream_id)
        if row is None:
            return None
        version, state, taken_at = row
        from .._observe.history.streams import Snapshot

        return Snapshot(stream_id, version, state, utc_time(taken_at))

    async def projections(self) -> list[ProjectionRecord]:
        """Return the progress of each projection, such as the last event that it has applied.

        A projection is a store that implements `apply_event`, and so derives its data from events.
        """
        rows = await self._call_coordinator(Streams.projections)
        from .._observe.history.streams import ProjectionRecord

        return [ProjectionRecord(*row) for row in rows]

    async def rebuild_projection(
        self, store_name: str, *, clear: Callable[[], object] | EllipsisType | None = ...
    ) -> int:
        """Clear a projection's data, and pass all recorded events to it again.

        The call stops the delivery of events to the store in every process, calls `clear`, and
        then replays the events from the first one. Requests can append events in the meantime. It
        returns the position of the last event that existed when the replay began, once the store
        has applied that event. A terminal or a notebook shows its progress.

        If `clear` raises, or your process dies before `clear` has returned, the projection stays
        parked until you call this method again. After that point, the replay continues without you.

        Args:
            store_name: The service's name for the projection.
            clear: A plain or async function without arguments that deletes the store's data, and
                any position that your code saves. Pass None if a replay overwrites the data. You
                can omit it only if the store's `projected_position()` reports no position.
        """
        checked_text(store_name, "store_name")
        from .projections.rebuild import rebuild

        return await rebuild(cast("ServiceCore", self), store_name, clear)

    async def mark_event_applied(self, store_name: str, position: int) -> bool:
        """Make a parked projection continue after the event that it could not apply.

        Use this if the store already has the event, or must do without it. To retry the event
        instead, call `redrive`. Returns False, and changes nothing, unless the projection is parked
        at `position`, which `projections` reports as `parked_at_position`. The service must have
        the store.
        """
        checked_text(store_name, "store_name")
        at = _checked_count(position, "position")
        from .projections.rebuild import mark_applied

        return await mark_applied(cast("ServiceCore", self), store_name, at)
