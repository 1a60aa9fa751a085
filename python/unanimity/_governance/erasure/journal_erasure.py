"""The part of an erasure that covers the journal: coordinations, runs and events.

Invariants: a record that is certainly the person's is removed or reported; one that only may be is
reported, and never removed without the caller's confirmation.

It also covers event streams: their events, snapshots and ids. Invariant: an event is cleared only
if its subject or its stream makes it the person's, or if the caller confirms it. Other matches are
reported.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Collection, Iterable
from functools import partial
from operator import attrgetter
from time import monotonic
from typing import TYPE_CHECKING

from ..._base.formatting import count_of
from ..._base.workflow_names import INBOX_STORE, WORKFLOW_KEY, is_dispatcher, workflows_in
from ..._coordination.internals import Internals
from ..._engine import (
    ERASURE_NOTE_KEY,
    Coordinator,
    RunHistory,
    erase_snapshots,
    is_short_number,
)
from ..._exceptions import UnanimityError
from ..._stores import own_method
from ..draft_tables import DRAFT_NAMES, DRAFT_ORIGIN, DRAFT_PREFIX
from ..facts.links import DOCUMENT, FACT
from ..facts.marks import ERASING, NOTED_IDS, OWNERS
from ..facts.owners import RUN_PREFIX
from ..keys.store_keys import StoreKeys, TableKeys
from .conversations import CHECKPOINT_NOTE
from .generations import EarlierGenerations, linked_to, linked_to_parents
from .leftovers import REVIEW, Leftovers, Location, listed
from .person import CERTAIN, POSSIBLE, Scope, TracedEvent
from .senders import hosts_of, senders_to
from .uncovered import is_of_known_people

if TYPE_CHECKING:
    from ..._engine import Change, Trace
    from .conversations import Conversations
    from .eraser import Erasure
    from .fact_erasure import FactErasure
    from .person import IdMentions


ERASING_IDS = "unanimity_erasing_ids"
"""The metadata key of the ids that such a transaction keeps, but whose history must be removed."""

_POLL_SECONDS = 0.05
_ATTEMPTS_MAX = 4
_DRAFT_CREATION = "draft_create"


class JournalErasure:
    """The records of one person in a journal."""

    def __init__(self, scope: Scope, leftovers: Leftovers, ids: IdMentions) -> None:
        """Start without findings."""
        self._service, self._person, self._leftovers = scope.service, scope.person, leftovers
        self._stores, self._patience, self._ids = scope.stores, scope.patience, ids
        self._scope = scope
        self._streams = StreamErasure(scope, leftovers)
        self._generations = EarlierGenerations(scope.person)
        self.found: list[Trace] = []
        """Everything that the search has returned, including queues and schedules."""
        self.traces: list[Trace] = []
        """The person's coordinations, with their parts."""
        self.with_statements: list[Trace] = []
        """The finished coordinations that certainly mention the person, and write to tables."""
        self.former_ids: set[str] = set()
        """The ids that the person has had, and that now have a row of someone else."""
        self._uncertain: list[Trace] = []
        self._found_by_id: set[str] = set()
        self._linked: set[str] = set()

    async def find_ids(self) -> None:
        """Find the person's previously deleted ids, which now exist only in the journal."""
        leftovers, spellings = self._leftovers, self._person.spellings
        key_values = [it for it in self._stores if not isinstance(it, TableKeys)]
        found = await self._person.find([self._person.digest])
        runs = [it.id for it in found if it.is_run and it.mention == CERTAIN]
        for id in await self.drafts_of(await self._person.read(runs) if runs else ()):
            leftovers.add(Location("draft", "", id))
        for trace in found:
            if ERASURE_NOTE_KEY in trace.metadata:
                leftovers.read_note(trace)
                continue
            # An operation may have been rejected because its id belongs to someone else.
            if not (applied := [it for it in trace.changes if it.is_applied]):
                continue
            noted = trace.metadata.get(NOTED_IDS, ())
            if trace.mention == CERTAIN and trace.is_finished and _has_own_statements(trace):
                self.with_statements.append(trace)
            leftovers.deleted_ids.update(id for id, subject in noted if subject in spellings)
            if trace.metadata.get(ERASING) in spellings:
                leftovers.journal_ids.update(trace.metadata.get(ERASING_IDS, ()))
            mentions = [it.is_applied for it in trace.changes if it.mention == CERTAIN]
            is_certain = trace.mention == CERTAIN and (any(mentions) or not mentions)
            # If there are several ids, it is unknown which of them belong to the subject.
            if is_certain and len(_ids_in(trace, trace.changes, key_values)) == 1:
                leftovers.journal_ids.update(_ids_in(trace, applied, key_values))

    async def runs_among(self, names: Collection[str]) -> dict[str, Trace]:
        """Return the runs that still exist, by their names in the table of owners."""
        ids = [it.removeprefix(RUN_PREFIX).partition("/")[2] for it in names]
        runs = [it for it in await self._person.read(ids) if it.is_run] if ids else []
        found = {f"{RUN_PREFIX}{it.metadata[WORKFLOW_KEY]}/{it.id}": it for it in runs}
        return {name: it for name, it in found.items() if name in names}

    async def drafts_of(self, traces: Collection[Trace]) -> set[str]:
        """Return the drafts that these runs have created, which need not name the person."""
        creations = [it for it, _ in await self._generations.draft_creations(traces)]
        ids = {
            change.listed_as.removeprefix(DRAFT_PREFIX)
            for trace in (*creations, *traces)
            for change in trace.changes
            if DRAFT_ORIGIN in trace.metadata and change.listed_as
        }
        for trace in filter(attrgetter("is_run"), traces):
            records = await Internals(self._service).run_records(trace.id)
            calls = RunHistory(records).calls() if records else ()
            ids |= {it.arguments()["id"] for it in calls if it.name == _DRAFT_CREATION}
        return ids

    async def find(
        self, conversations: Conversations, drafts: Collection[str], facts: FactErasure
    ) -> None:
        """Find the coordinations and events with the person's data, or their `facts`."""
        person, leftovers = self._person, self._leftovers
        known = leftovers.journal_ids
        names = known | {store.key_of(id) for store in self._stores for id in known}
        drafted = {DRAFT_PREFIX + id for id in drafts}
        person.look_for_ids(self._leftovers.deleted_ids, self._ids.fields)
        # Only earlier releases have journaled the values of links.
        links = [FACT, DOCUMENT] * await facts.owners.is_upgraded()
        self.found = await person.find(
            {*names, *drafted, *links, *person.owners} | conversations.deleted
        )
        writers = (await self.runs_among(facts.runs)).values()
        for parent in filter(None, (it.whole for it in writers)):
            leftovers.add(Location("run", "", parent))
        ids = {it for it in leftovers.of_kind("run") if person.is_confirmed("journal", it)}
        ids.update(it.id for it in writers)
        for trace in self.found:
            if ERASURE_NOTE_KEY in trace.metadata or is_dispatcher(trace.id):
                continue
            by_id = await self._mention_of_ids(trace, names)
            if by_id == CERTAIN or self._concerns(trace, drafted) or conversations.concerns(trace):
                ids.add(trace.id)
            elif by_id or _is_doubtful(trace):
                self._uncertain.append(trace)
                self._found_by_id.update([trace.id] * by_id)
        ids |= {it.id for it in self._uncertain if person.is_confirmed("journal", it.id)}
        ids |= await self._generations.find()
        self.traces, deadline = await person.read(ids), monotonic() + self._patience
        self._linked = await linked_to(person, self.traces) - ids
        if self._linked:
            ids |= self._linked
            self.traces = await person.read(ids)
        senders = await senders_to(self._scope, self.traces)
        for id in senders.uncertain | await hosts_of(self._scope, self.traces):
            leftovers.add(Location("run", "", id))
        if senders.own:
            self._linked |= senders.own
            ids |= senders.own
            self.traces = await person.read(ids)
        # The caller of a run gets its result just before the journal has its end.
        while any(it.is_sealed and not it.is_finished for it in self.traces):
            if monotonic() >= deadline:
                break
            await asyncio.sleep(_POLL_SECONDS)
            self.traces = await person.read(ids)

    def _concerns(self, trace: Trace, drafted: set[str]) -> bool:
        """Whether a coordination certainly names the person, or one of their drafts."""
        subjects = [
            trace.metadata.get(ERASING),
            *(it for _, it in trace.metadata.get(NOTED_IDS, ())),
        ]
        owners = [*trace.metadata.get(OWNERS, ()), *trace.metadata.get(DRAFT_NAMES, ())]
        return (
            trace.mention == CERTAIN
            or any(it in self._person.spellings for it in subjects)
            or not self._person.owners.isdisjoint(owners)
            or any(it.listed_as in drafted for it in trace.changes)
        )

    async def _mention_of_ids(self, trace: Trace, names: set[str]) -> int:
        """Return the certainty that a coordination concerns the person's ids, or their keys."""
        leftovers, metadata = self._leftovers, trace.metadata
        # The draft itself may have been deleted.
        drafted = names.intersection(metadata.get(DRAFT_NAMES, ()))
        noted = (id for id, _ in metadata.get(NOTED_IDS, ()))
        if not (all(map(is_short_number, drafted)) and leftovers.journal_ids.isdisjoint(noted)):
            return CERTAIN
        mentions = [await self._ids.in_change(it, leftovers.journal_ids) for it in trace.changes]
        if CERTAIN in mentions:
            return CERTAIN
        if NOTED_IDS in metadata or CHECKPOINT_NOTE in metadata:
            # A memory says whose its changes are, but the caller may have added metadata.
            added = {key: it for key, it in metadata.items() if not key.startswith("unanimity")}
            return POSSIBLE * self._person.has_id_in(added)
        if any(mentions):
            # The other ids in the journal may be those of other people's rows.
            mentions = [
                await self._ids.in_change(it, leftovers.deleted_ids) for it in trace.changes
            ]
        return POSSIBLE * bool(drafted or trace.has_id or any(mentions))

    @property
    def is_uncertain_by_id(self) -> bool:
        """Whether something that is reported can only be found again by the person's ids."""
        is_any = any(it.id in self._found_by_id for it in self._uncertain)
        return is_any or any(it.has_id for it in self._streams.uncertain)

    async def review_leftovers(self) -> None:
        """Sort the events, and the runs that the person's transactions have passed values to."""
        person, leftovers = self._person, self._leftovers
        await self._streams.find()
        # The journal has a second copy of an event, in the request that appended it.
        appended = {(it.coordination_id, it.stream) for it in self._streams.events}
        for trace in await person.read({id for id, _ in appended} - {it.id for it in self.traces}):
            if any((trace.id, it.stream) in appended for it in trace.changes):
                self.traces.append(trace)
        if self._streams.events:
            for name, store in self._service.stores.items():
                if own_method(store, "apply_event") is not None:
                    leftovers.add(Location("projection", name, "projection"))
        own = {it.id for it in self.traces}
        runs = leftovers.of_kind("run") | await linked_to_parents(person, self.traces)
        # A message to a debounced run ends up in the last run of the chain that it has joined.
        unchecked = (it for it in self._uncertain if not person.is_checked("journal", it.id))
        runs |= {it.joined for it in unchecked if it.joined is not None}
        passed_to, level = list["Trace"](), runs - own
        while level:
            found = [it for it in await person.read(level) if it.id in level]
            level = {it.joined for it in found if it.joined is not None} - runs - own
            passed_to, runs = passed_to + found, runs | level
        uncertain = {it.id: it for it in (*self._uncertain, *passed_to) if it.id not in own}
        self._uncertain = [
            it for id, it in uncertain.items() if not person.is_checked("journal", id)
        ]
        # An open run that the caller has confirmed must be confirmed again once it has finished.
        open_ids = {it.id for it in self.traces if not it.is_finished}
        runs &= {*open_ids, *(it.id for it in self._uncertain)}
        # Nothing else leads to a rerun or a sender once the run that names the person is gone.
        leftovers.keep_only("run", runs | self._linked)

    @property
    def has_work(self) -> bool:
        """Whether `remove` would remove anything."""
        return bool(self._streams.events or self._streams.snapshots or self.traces)

    async def remove_notices(self, receipt: Erasure) -> bool:
        """Remove refused requests and operators' actions. Returns whether there were any."""
        known = self._leftovers.journal_ids
        names = known | {store.key_of(id) for store in self._stores for id in known}
        names = {it for it in names if not is_short_number(it)} | {it.id for it in self.traces}
        try:
            return await self._person.erase_notices(names | self._person.owners) > 0
        except UnanimityError as error:
            receipt.left.append(f"the journal's list of refused requests: {error}. Erase again")
            return False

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
            receipt.journal, kept = await self.remove_coordinations(sorted(finished))
            leftovers, removed = self._leftovers, finished.keys() - kept
            leftovers.keep_only("run", leftovers.of_kind("run") - removed)
            await self._streams.clear(receipt)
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
        removed, kept, named = 0, list(ids), list[str]()
        wholes = {it.id for it in self.traces if it.whole or it.is_run}
        for attempt in range(_ATTEMPTS_MAX if kept else 0):
            # A transaction stays until its end is recorded and its locks are released.
            await asyncio.sleep(_POLL_SECONDS * attempt)
            done = await Internals(self._service).call_engine(Coordinator.remove, kept)
            more, kept, reserved = done
            removed += more
            # Only the id of these is left, which may itself name the person.
            named += filter(self._person.mention_in, reserved)
            if wholes.issuperset(kept):
                break
        return removed, kept + named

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
                + f". Review each with `{Internals(self._service).command('show')}`. {REVIEW}"
            )
            receipt.locations += locations
        self._generations.report(receipt, {it.id for it in self.traces})
        self._streams.report(receipt)


def _ids_in(trace: Trace, changes: Iterable[Change], stores: list[StoreKeys]) -> set[str]:
    """Return the ids that some changes name in these stores, plus those that `Memory` recorded."""
    keys = {store.name: store for store in stores}
    ids = {id for it in changes if it.store in keys for id in keys[it.store].ids_in(it)}
    return ids.union(id for id, _ in trace.metadata.get(NOTED_IDS, ()))


def _is_doubtful(trace: Trace) -> bool:
    """Whether it has a match without an owner, or the text of a derived fact without a subject."""
    unowned = {id for id, subject in trace.metadata.get(NOTED_IDS, ()) if subject is None}
    values = {it for change in trace.changes if change.listed_as in unowned for it in change.values}
    return bool(values & {FACT, DOCUMENT} or (trace.mention and not is_of_known_people(trace)))


def _has_own_statements(trace: Trace) -> bool:
    """Whether a coordination has written to tables, and is not one of a memory or an erasure."""
    is_ours = not trace.metadata.keys().isdisjoint((NOTED_IDS, CHECKPOINT_NOTE))
    return not is_ours and any(it.tables for it in trace.changes)


class StreamErasure:
    """The events and snapshots of one person."""

    def __init__(self, scope: Scope, leftovers: Leftovers) -> None:
        """Start without findings."""
        self._service, self._person, self._leftovers = scope.service, scope.person, leftovers
        self.events: list[TracedEvent] = []
        """The events to clear."""
        self.snapshots: list[str] = []
        """The streams whose snapshots must be cleared."""
        self.uncertain: list[TracedEvent] = []
        self._named: list[str] = []

    async def find(self) -> None:
        """Sort the matches, and the other events of their streams."""
        person, leftovers = self._person, self._leftovers
        streams = leftovers.of_kind("stream") | leftovers.journal_ids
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
                self.uncertain.append(it)
        # The snapshot of a stream is deleted with any of its events.
        cleared = {it.stream for it in self.events}
        self.uncertain = [
            it for it in self.uncertain if it.part == "data" or it.stream not in cleared
        ]
        linked = streams.union(cleared, self.snapshots)
        leftovers.keep_only("stream", {it.stream for it in self.uncertain} & linked)

    def _is_own(self, event: TracedEvent) -> bool:
        if event.owner is not None:
            return str(event.owner) in self._person.spellings
        is_row = event.stream in self._leftovers.deleted_ids and not is_short_number(event.stream)
        return is_row or self._person.mention_in(event.stream) == CERTAIN

    async def clear(self, receipt: Erasure) -> None:
        """Remove the data of the person's events and snapshots."""
        call_engine = Internals(self._service).call_engine
        if positions := sorted(it.position for it in self.events):
            receipt.events = await call_engine(Coordinator.remove_event_data, positions)
        if self.snapshots and (
            count := await call_engine(partial(erase_snapshots, self.snapshots))
        ):
            receipt.left.append(
                f"{count_of(count, 'snapshot')} that changed during the erasure; erase again"
            )

    def report(self, receipt: Erasure) -> None:
        """Report what may or may not be the person's, and the names that cannot be removed."""
        person, parts = self._person, defaultdict(list)
        for it in self.uncertain:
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
