"""The journal record in which an erasure leaves its unfinished work for the next one.

An erasure removes the records from which it has learned the person's ids, and where else their data
went. Without a note, a second erasure would find nothing, and call that complete. Invariants: the
note is durable before any such record is removed; it has only digests of the subject and of values.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

from .._base.ids import mint
from .._coordination.internals import Internals
from .._engine import ERASURE_NOTE_KEY, record_empty
from .._exceptions import StoreError
from .leftovers import Leftovers, Location

if TYPE_CHECKING:
    from .._coordination.service import ServiceCore
    from .._engine import Trace
    from .keys import TableKeys
    from .person import Person

__all__ = ["Note"]

_FORMAT = 1


class Note:
    """What the erasures of one person know."""

    def __init__(self, person: Person, leftovers: Leftovers) -> None:
        """Start without ids."""
        self._person, self.leftovers = person, leftovers
        self.deleted_ids: set[str] = set()
        """The ids to delete from the stores."""
        self.journal_ids: set[str] = set()
        """The ids whose coordinations are removed from the journal."""
        self.stored: list[str] = []
        """The coordinations that have the notes about this person."""
        leftovers.ids = self.deleted_ids

    def read(self, trace: Trace) -> None:
        """Add the note in a coordination, if it is about this person."""
        note, name = trace.metadata[ERASURE_NOTE_KEY], self._person.with_subject
        if note["subject"] != self._person.digest:
            return
        if note["format"] > _FORMAT:
            raise StoreError(
                f"the erasure {trace.id} has format {note['format']}, but this release reads only "
                f"format {_FORMAT}; upgrade unanimity"
            )
        self.stored.append(trace.id)
        self.deleted_ids.update(map(name, note["deleted_ids"]))
        self.journal_ids.update(map(name, note["journal_ids"]))
        for kind, store, own, table, links, marks in note["locations"]:
            location = Location(kind, store, name(own), tuple(map(name, table)))
            counts = {(column, digest): count for column, digest, count in marks}
            self.leftovers.restore(location, set(map(name, links)), counts)

    async def write(self, service: ServiceCore, table: TableKeys, *, with_ids: bool) -> None:
        """Store the note in a new coordination, which makes the others obsolete."""
        stored, locations = self._person.without_subject, list[Any]()
        for it in sorted(self.leftovers.locations):
            links, marks = self.leftovers.seen_in(it)
            names = [stored(it.name), [*map(stored, it.table)], [*map(stored, links)]]
            counts = [[*mark, count] for mark, count in sorted(marks.items())]
            locations.append([it.kind, it.store, *names, counts])
        note = {
            "format": _FORMAT,
            "subject": self._person.digest,
            "deleted_ids": list(map(stored, sorted(self.deleted_ids) * with_ids)),
            "journal_ids": list(
                map(stored, sorted(self.journal_ids - self.deleted_ids) * with_ids)
            ),
            "locations": locations,
        }
        record = (mint(), table.name, {ERASURE_NOTE_KEY: note})
        await Internals(service).call_engine(partial(record_empty, *record))
        self.stored.append(record[0])
