"""The command for event streams: `events tail`.

It reads event-sourcing events from the journal, not the events of an event bus. Invariants: nothing
is changed; only one page of events is in memory at a time, even with --follow.
"""

from __future__ import annotations

import time
from argparse import Namespace
from collections.abc import Iterator
from itertools import islice
from typing import TYPE_CHECKING

from .._base.formatting import moment, plain
from .._types import Event
from .._views.data import as_json
from .journal import open_reader
from .output import UsageError, print_json

if TYPE_CHECKING:
    from .._operate.control.deployment import Reader

_PAGE_SIZE = 500
# How often --follow polls for new events.
_POLL_SECONDS = 0.2


class _Events:
    """Reads events by position, optionally restricted to one stream and one type.

    The position is the global position, or the version if a stream is given. Both start at 1.
    """

    def __init__(self, reader: Reader, stream: str | None, event_type: str | None) -> None:
        self._reader = reader
        self._stream = stream
        self._type = event_type

    def last(self) -> int:
        """Return the position of the last event."""
        if self._stream is None:
            return self._reader.last_event()
        return self._reader.stream_version(self._stream)

    def between(self, after: int, through: int) -> Iterator[Event]:
        """Yield the events in the range (`after`, `through`] in order, one page at a time."""
        while after < through:
            page = self._page(after, min(_PAGE_SIZE, through - after))
            if not page:
                return
            after = self.position_of(page[-1])
            yield from (event for event in page if self._type in (None, event.event_type))

    def latest(self, limit: int) -> list[Event]:
        """Return the last `limit` events in order, reading pages backwards as needed."""
        found: list[Event] = []
        through = self.last()
        while through > 0 and len(found) < limit:
            # Without a type filter every event matches, so read only as many as are needed.
            size = _PAGE_SIZE if self._type is not None else min(_PAGE_SIZE, limit - len(found))
            after = max(0, through - size)
            found = [*self.between(after, through), *found]
            through = after
        return found[-limit:]

    def position_of(self, event: Event) -> int:
        """Return the position of an event."""
        return event.global_position if self._stream is None else event.version

    def _page(self, after: int, limit: int) -> list[Event]:
        if self._stream is None:
            return self._reader.events(after, limit)
        return self._reader.stream(self._stream, after + 1, limit)


def events_verb(arguments: Namespace) -> int:
    """Print events. With --follow, keep printing new ones until interrupted."""
    if arguments.follow and arguments.json:
        raise UsageError("--follow and --json are mutually exclusive")
    with open_reader(arguments.journal) as reader:
        source = _Events(reader, arguments.stream, arguments.type)
        through = source.last()
        if arguments.json:
            print_json(list(_selected(source, arguments)))
            return 0
        for event in _selected(source, arguments):
            print(_line(event))
            through = max(through, source.position_of(event))
        while arguments.follow:
            last = source.last()
            for event in source.between(through, last):
                print(_line(event), flush=True)
            through = last
            time.sleep(_POLL_SECONDS)
    return 0


def _selected(source: _Events, arguments: Namespace) -> Iterator[Event]:
    """Yield the latest events, or those from a given position. --follow lifts the limit."""
    if arguments.position is None:
        return iter(source.latest(arguments.limit))
    found = source.between(arguments.position - 1, source.last())
    return islice(found, None if arguments.follow else arguments.limit)


def _line(event: Event) -> str:
    data = as_json(event.data)
    return plain(
        f"{event.global_position}  {moment(event.recorded_at)}  {event.stream_id} {event.version}  "
        f"{event.event_type}  {data}"
    )
