"""The part of an erasure that covers event streams: their events, snapshots and ids.

Invariant: an event is cleared only if its subject or its stream makes it the person's, or if the
caller confirms it. Other matches are reported.
"""

from __future__ import annotations

from collections import defaultdict
from functools import partial
from typing import TYPE_CHECKING

from .._base.formatting import count_of
from .._coordination.internals import Internals
from .._engine import erase_snapshots, is_short_number
from .leftovers import REVIEW, listed
from .person import CERTAIN, Person, TracedEvent

if TYPE_CHECKING:
    from .._coordination.service import ServiceCore
    from .erasure import Erasure
    from .note import Note

__all__ = ["StreamErasure"]


class StreamErasure:
    """The events and snapshots of one person."""

    def __init__(self, service: ServiceCore, person: Person, note: Note) -> None:
        """Start without findings."""
        self._service, self._person, self._note = service, person, note
        self.events: list[TracedEvent] = []
        """The events to clear."""
        self.snapshots: list[str] = []
        """The streams whose snapshots must be cleared."""
        self._uncertain: list[TracedEvent] = []
        self._named: list[str] = []

    async def find(self) -> None:
        """Sort the matches, and the other events of their streams."""
        person, note = self._person, self._note
        streams = note.leftovers.of_kind("stream") | note.journal_ids
        found = await person.find_events(streams)
        self._named = sorted({it.stream for it in found if it.part == "names"})
        # The other events of an aggregate do not repeat whose it is.
        naming = {
            it.stream
            for it in found
            if it.part != "names"
            and it.mention
            and not person.is_checked(*it.path, is_exact=it.mention == CERTAIN)
        }
        if naming - streams:
            found = await person.find_events(streams | naming)
        found = [it for it in found if it.part != "names"]
        for it in found:
            is_exact = it.mention == CERTAIN
            # A snapshot can be rebuilt from the events.
            is_own = self._is_own(it) or (is_exact and it.part == "snapshot")
            if is_own or person.is_confirmed(*it.path):
                if it.part == "snapshot":
                    self.snapshots.append(it.stream)
                else:
                    self.events.append(it)
            elif not person.is_checked(*it.path, is_exact=is_exact):
                self._uncertain.append(it)
        # The snapshot of a stream is deleted with any of its events.
        cleared = {it.stream for it in self.events}
        self._uncertain = [
            it for it in self._uncertain if it.part == "data" or it.stream not in cleared
        ]
        linked = streams.union(cleared, self.snapshots)
        note.leftovers.keep_only("stream", {it.stream for it in self._uncertain} & linked)

    def _is_own(self, event: TracedEvent) -> bool:
        if event.owner is not None:
            return str(event.owner) in self._person.spellings
        is_row = event.stream in self._note.deleted_ids and not is_short_number(event.stream)
        return is_row or self._person.mention_in(event.stream) == CERTAIN

    @property
    def is_uncertain_by_id(self) -> bool:
        """Whether a reported event or snapshot can only be found again by the person's ids."""
        return any(it.has_id for it in self._uncertain)

    async def clear(self, receipt: Erasure) -> None:
        """Remove the data of the person's events and snapshots."""
        call_engine = Internals(self._service).call_engine
        if positions := sorted(it.position for it in self.events):
            receipt.events = await call_engine(
                lambda engine, future: engine.remove_event_data(positions, future)
            )
        if self.snapshots and (
            count := await call_engine(partial(erase_snapshots, self.snapshots))
        ):
            receipt.left.append(
                f"{count_of(count, 'snapshot')} that changed during the erasure; erase again"
            )

    def report(self, receipt: Erasure) -> None:
        """Report what may or may not be the person's, and the names that cannot be removed."""
        person, parts = self._person, defaultdict(list)
        for it in self._uncertain:
            parts[person.location("events", it.stream)].append(it.path[-1])
        if parts:
            receipt.left.append(
                f"events in {count_of(len(parts), 'stream')} that may be about the person, but do "
                f"not say so for certain: {listed(parts)}. Review them with read_stream() and "
                f"load_snapshot(). {REVIEW}; append /VERSION or /snapshot to name only one part"
            )
            receipt.locations += [f"{name}/{it}" for name in parts for it in parts[name]]
        named = [it for it in self._named if not person.is_checked("streams", it)]
        if locations := [person.location("streams", it) for it in named]:
            receipt.left.append(
                f"the subject in {count_of(len(locations), 'stream')}: in its id, in the type of "
                f"an event, or in the id of an event's transaction: {listed(locations)}. These "
                "names cannot be removed. If they may stay, add the locations to checked="
            )
            receipt.locations += locations
