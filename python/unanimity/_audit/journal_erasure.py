"""The part of an erasure that covers the journal: coordinations, runs and events.

Invariants: a record that is certainly the person's is removed or reported; one that only may be is
reported, and never removed without the caller's confirmation.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from functools import partial
from time import monotonic
from typing import TYPE_CHECKING

from .._base.batches import batches
from .._base.formatting import count_of
from .._base.workflow_names import INBOX_STORE, is_dispatcher, workflows_in
from .._coordination.internals import Internals
from .._engine import RunHistory
from .._exceptions import UnanimityError
from .._facts.marks import NOTED_IDS
from .._stores import own_method
from .draft_tables import DRAFT_NAMES, DRAFT_PREFIX
from .keys import KeyValueKeys, StoreKeys, TableKeys, is_number
from .leftovers import Location, listed
from .note import NOTE_KEY, Note
from .person import CERTAIN, Person, TracedEvent
from .uncovered import is_of_known_people

if TYPE_CHECKING:
    from .._coordination.service import ServiceCore
    from .._engine import Change, Coordinator, Trace
    from .conversations import Conversations
    from .erasure import Erasure

__all__ = ["ERASING", "ERASING_IDS", "JournalErasure"]

ERASING = "unanimity_erasing"
"""The metadata key of the subject in an erasure's own transactions."""
ERASING_IDS = "unanimity_erasing_ids"
"""The metadata key of the ids that such a transaction keeps, but whose history must be removed."""

_IDS_PER_BATCH = 200
_POLL_SECONDS = 0.05
_ATTEMPTS_MAX = 4
_DRAFT_CREATION = "draft_create"
_REVIEW = "Add the person's to confirmed=, and the others to checked=, and erase again"


class JournalErasure:
    """The records of one person in a journal."""

    def __init__(
        self,
        service: ServiceCore,
        person: Person,
        note: Note,
        stores: list[StoreKeys],
        table: TableKeys,
    ) -> None:
        """`table` says whose the ids in `stores` are."""
        self._service, self._person, self._note = service, person, note
        self._stores, self._table = stores, table
        self.found: list[Trace] = []
        """Everything that the search has returned, including queues and schedules."""
        self.traces: list[Trace] = []
        """The person's coordinations, with their parts."""
        self._uncertain: list[Trace] = []
        self._events: list[TracedEvent] = []
        self._uncertain_events: list[TracedEvent] = []

    async def find_ids(self) -> None:
        """Find the person's previously deleted ids, which now exist only in the journal."""
        note, spellings = self._note, self._person.spellings
        key_values = [it for it in self._stores if not isinstance(it, TableKeys)]
        found = await self._person.find([self._person.digest])
        await self._find_drafts([it.id for it in found if it.is_run and it.mention == CERTAIN])
        for trace in found:
            if NOTE_KEY in trace.metadata:
                note.read(trace)
                continue
            # An operation may have been rejected because its id belongs to someone else.
            if not (applied := [it for it in trace.changes if it.is_applied]):
                continue
            noted = trace.metadata.get(NOTED_IDS, ())
            note.deleted_ids.update(id for id, subject in noted if subject in spellings)
            if trace.metadata.get(ERASING) in spellings:
                note.journal_ids.update(trace.metadata.get(ERASING_IDS, ()))
            mentions = [it.is_applied for it in trace.changes if it.mention == CERTAIN]
            is_certain = trace.mention == CERTAIN and (any(mentions) or not mentions)
            # If there are several ids, it is unknown which of them belong to the subject.
            if is_certain and len(_ids_in(trace, trace.changes, key_values)) == 1:
                note.journal_ids.update(_ids_in(trace, applied, key_values))

    async def _find_drafts(self, run_ids: list[str]) -> None:
        """Find the drafts that these runs have created, which need not name the person."""
        for trace in await self._person.read(run_ids) if run_ids else ():
            read = partial(_read_run, trace.id)
            records = await Internals(self._service).call_engine(read) if trace.is_run else None
            for call in RunHistory(records).calls() if records else ():
                if call.name == _DRAFT_CREATION:
                    self._note.leftovers.add(Location("draft", "", call.arguments()["id"]))

    async def find(
        self, conversations: Conversations, drafts: Collection[str], timeout_seconds: float
    ) -> None:
        """Find the coordinations and events with the person's data."""
        person, leftovers = self._person, self._note.leftovers
        names = set(self._names_of(self._note.journal_ids))
        drafted = {DRAFT_PREFIX + id for id in drafts}
        self.found = await person.find([*names, *conversations.deleted, *drafted])
        ids = {it for it in leftovers.of_kind("run") if person.is_confirmed("journal", it)}
        for trace in self.found:
            if NOTE_KEY in trace.metadata or is_dispatcher(trace.id):
                continue
            if self._concerns(trace, names, drafted) or conversations.concerns(trace):
                ids.add(trace.id)
            elif (trace.mention and not is_of_known_people(trace)) or self._refers_to_id(trace):
                self._uncertain.append(trace)
        ids |= {it.id for it in self._uncertain if person.is_confirmed("journal", it.id)}
        self.traces, deadline = await person.read(ids), monotonic() + timeout_seconds
        # The caller of a run gets its result just before the journal has its end.
        while any(it.is_sealed and not it.is_finished for it in self.traces):
            if monotonic() >= deadline:
                break
            await asyncio.sleep(_POLL_SECONDS)
            self.traces = await person.read(ids)

    def _concerns(self, trace: Trace, names: set[str], drafted: set[str]) -> bool:
        """Whether a coordination certainly contains the person's data."""
        subjects = [
            trace.metadata.get(ERASING),
            *(it for _, it in trace.metadata.get(NOTED_IDS, ())),
        ]
        return (
            trace.mention == CERTAIN
            or any(it in self._person.spellings for it in subjects)
            or any(it.listed_as in drafted for it in trace.changes)
            # The draft itself may have been deleted.
            or not names.isdisjoint(trace.metadata.get(DRAFT_NAMES, ()))
            or not self._note.journal_ids.isdisjoint(_ids_in(trace, trace.changes, self._stores))
        )

    def _refers_to_id(self, trace: Trace) -> bool:
        """Whether a statement has stored one of the person's ids, as in a child table."""
        stem = self._table._table.bare_name.lower().removesuffix("s")
        # An equal number is common, so its column must be named after the table.
        columns = {stem, f"{stem}_id", f"{stem}id"}
        return NOTED_IDS not in trace.metadata and any(
            not is_number(id) or not columns.isdisjoint(change.names)
            for change in trace.changes
            if change.is_applied and change.tables
            for id in self._note.deleted_ids.intersection(change.values)
        )

    @property
    def is_uncertain_by_id(self) -> bool:
        """Whether a reported coordination can only be found again by the person's ids."""
        return any(not it.mention for it in self._uncertain if self._refers_to_id(it))

    def _names_of(self, ids: Collection[str]) -> Iterator[str]:
        """Yield the ids, and the keys derived from them, as they appear in operations."""
        yield from ids
        for store in self._stores:
            if isinstance(store, KeyValueKeys):
                yield from map(store.key_of, ids)

    async def review_leftovers(self) -> None:
        """Sort the events, and the runs that the person's transactions have passed values to."""
        person, leftovers = self._person, self._note.leftovers
        await self._find_events()
        if self._events:
            for name, store in self._service.stores.items():
                if own_method(store, "apply_event") is not None:
                    leftovers.add(Location("projection", name, "projection"))
        own = {it.id for it in self.traces}
        runs = leftovers.of_kind("run")
        passed_to = [it for it in await person.read(runs - own) if it.id in runs]
        uncertain = {it.id: it for it in (*self._uncertain, *passed_to) if it.id not in own}
        self._uncertain = [
            it for id, it in uncertain.items() if not person.is_checked("journal", id)
        ]
        # An open run that the caller has confirmed must be confirmed again once it has finished.
        open_ids = {it.id for it in self.traces if not it.is_finished}
        leftovers.keep_only("run", runs & {*open_ids, *(it.id for it in self._uncertain)})

    async def _find_events(self) -> None:
        """An event is the person's if it mentions them, or if its stream is one of their ids."""
        person, note = self._person, self._note
        streams = note.leftovers.of_kind("stream") | note.journal_ids
        events = await person.find_events(streams)
        # The other events of an aggregate do not repeat whose it is.
        naming = [
            it
            for it in events
            if it.mention == CERTAIN or (it.mention and not person.is_checked(*it.path))
        ]
        if others := {it.stream for it in naming} - streams:
            events = await person.find_events(streams | others)
        own = {it.stream for it in events} & note.journal_ids
        # The subject's rows are gone, so an id that still has a row belongs to someone else.
        for some in batches(sorted(own - note.deleted_ids), _IDS_PER_BATCH):
            own.difference_update(await self._table.present(some))
        for event in events:
            if event.mention == CERTAIN or event.stream in own or person.is_confirmed(*event.path):
                self._events.append(event)
            elif not person.is_checked(*event.path):
                self._uncertain_events.append(event)
        # The journal has a second copy of an event, in the request that appended it.
        appending = {it.coordination_id for it in self._events} - {it.id for it in self.traces}
        positions = {(it.coordination_id, it.stream) for it in self._events}
        self.traces += [
            trace
            for trace in await person.read(appending)
            if any((trace.id, it.stream) in positions for it in trace.changes)
        ]
        linked = streams | {it.stream for it in self._events}
        note.leftovers.keep_only("stream", {it.stream for it in self._uncertain_events} & linked)

    @property
    def has_work(self) -> bool:
        """Whether `remove` would remove anything."""
        return bool(self._events or self.traces)

    async def remove(self, receipt: Erasure, open_at_erasure: Collection[str]) -> None:
        """Remove the finished coordinations and the data of events, and report the others."""
        finished = {it.id: it for it in self.traces if it.is_finished}
        # Coordinations that began after the deletion contain new data about the subject. Every run
        # counts, because the list of open coordinations omits suspended ones.
        still_open = [
            it
            for it in self.traces
            if not it.is_finished and (it.is_run or it.id in open_at_erasure)
        ]
        kept: list[str] = []
        try:
            receipt.journal, kept = await self.remove_coordinations(finished)
            if positions := sorted(it.position for it in self._events):
                receipt.events = await Internals(self._service).call_engine(
                    lambda engine, future: engine.remove_event_data(positions, future)
                )
        except UnanimityError as error:
            receipt.left.append(
                f"the journal, which keeps its records until every store responds: {error}. "
                "Erase again once all stores are available"
            )
            receipt.locations.append("journal")
        if still_open:
            hint = ". A workflow run may wait indefinitely; cancel it, or let it finish"
            receipt.left.append(
                f"{count_of(len(still_open), 'coordination')} still open; run "
                f"`{Internals(self._service).command('stuck')}` to see what to do, then erase "
                f"again{hint if any(it.is_run for it in still_open) else ''}"
            )
        self._report_kept(receipt, [finished[id] for id in kept if id in finished], still_open)
        ids = dict.fromkeys([*(it.id for it in still_open), *kept])
        receipt.locations += [self._person.location("journal", id) for id in ids]

    async def remove_coordinations(self, ids: Iterable[str]) -> tuple[int, list[str]]:
        """Remove coordinations with their parts. Returns their number, and the ids that remain."""
        removed, kept = 0, list(ids)
        wholes = {it.id for it in self.traces if it.whole or it.is_run}
        for attempt in range(_ATTEMPTS_MAX if kept else 0):
            # A transaction stays until its end is recorded and its locks are released.
            await asyncio.sleep(_POLL_SECONDS * attempt)
            more, kept = await Internals(self._service).call_engine(partial(_remove, kept))
            removed += more
            if wholes.issuperset(kept):
                break
        return removed, kept

    def _report_kept(self, receipt: Erasure, kept: list[Trace], still_open: list[Trace]) -> None:
        known = {*self._service.stores, INBOX_STORE}
        elsewhere = {
            it.id: it
            for it in kept
            if any(name not in known and not workflows_in([name]) for name in it.stores)
        }
        if elsewhere:
            stores = sorted({name for it in elsewhere.values() for name in it.stores} - known)
            receipt.left.append(
                f"{count_of(len(elsewhere), 'coordination')} with steps in stores that this "
                f"service does not have ({listed(stores)}); erase again with a service that is "
                "configured with those stores"
            )
        # A run is kept for its parts, and they are kept for an open run.
        explained = {it.id for it in still_open}
        wholes = {it.whole for it in (*kept, *still_open)}
        others = [
            it for it in kept if it.id not in {*elsewhere, *wholes} and it.whole not in explained
        ]
        if children := sum(it.whole is not None for it in others):
            nouns = "finished child workflow or transaction", "finished children or transactions"
            receipt.left.append(
                f"{count_of(children, *nouns)} of runs that are still open; erase again once the "
                "parents have finished or continued as new"
            )
        if children < len(others):
            receipt.left.append(
                f"{count_of(len(others) - children, 'finished coordination')} that the journal "
                "still needs, for example to release locks; erase again"
            )

    def report_uncertain(self, receipt: Erasure) -> None:
        """Report the coordinations and events that may or may not be the person's."""
        person = self._person
        if locations := [person.location("journal", it.id) for it in self._uncertain]:
            written = {
                person.location("store", it.store, name): None
                for trace in self._uncertain
                for it in trace.changes
                if it.is_lasting and not it.stores_nothing
                for name in [*map(".".join, it.tables), *filter(None, [it.key])]
            }
            receipt.left.append(
                f"{count_of(len(locations), 'coordination')} that may be about the person, because "
                "the subject is in a longer text or equals a number, or the record has an id or a "
                f"value of the person's: {listed(locations)}"
                + (f", with writes to {listed(written)}" if written else "")
                + f". Review each with `{Internals(self._service).command('show')}`. {_REVIEW}"
            )
            receipt.locations += locations
        versions = defaultdict(list)
        for event in self._uncertain_events:
            versions[person.location("events", event.stream)].append(event.version)
        if versions:
            receipt.left.append(
                f"events in {count_of(len(versions), 'stream')} that may be about the person, but "
                f"do not say so for certain: {listed(versions)}. Review them with read_stream(). "
                f"{_REVIEW}; append /VERSION to name one event"
            )
            receipt.locations += [f"{name}/{it}" for name in versions for it in versions[name]]


def _ids_in(trace: Trace, changes: Iterable[Change], stores: list[StoreKeys]) -> set[str]:
    """Return the ids that some changes name in these stores, plus those that `Memory` recorded."""
    keys = {store.name: store for store in stores}
    ids = {id for it in changes if it.store in keys for id in keys[it.store].ids_in(it)}
    return ids.union(id for id, _ in trace.metadata.get(NOTED_IDS, ()))


def _read_run(id: str, engine: Coordinator, future: asyncio.Future[str | None]) -> None:
    engine.runs().read(id, future)


def _remove(
    ids: list[str], engine: Coordinator, future: asyncio.Future[tuple[int, list[str]]]
) -> None:
    engine.remove(ids, future)
