"""Erases a person's data from every store, from the journal, and from free space in files.

A column in one table maps ids to people. All stores delete the person's ids in one coordination.
Every store is then read again, and the journal removes each finished coordination that contains the
person's name or one of the ids. Invariants: a receipt is complete only if everything that these
coordinations wrote was deleted or checked, even by an earlier or interrupted erasure; a receipt
names locations, but has none of the values in them.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from datetime import datetime, timezone
from glob import escape
from pathlib import Path
from time import monotonic
from typing import TYPE_CHECKING

from ..._backends.events.buses import InProcessEventBus, JournalEventBus
from ..._base import erasures
from ..._base.batches import batches
from ..._base.contexts import contextmanager
from ..._base.formatting import count_of
from ..._base.module_names import keep_module_name
from ..._base.paths import exists
from ..._base.workflow_names import INBOX_STORE
from ..._coordination.internals import Internals
from ..._coordination.older.blocks import Blocks
from ..._engine import Coordinator, changes_in
from ..._exceptions import InvalidRequest, LockTimeout, StoreError, UnanimityError
from ..._runtime.attempt import IS_ERASING
from ..._runtime.bridge import in_thread
from ..._stores.sql.outbox import delete_intent, read_intents
from ..._stores.staged.duties import StagedDuties
from ..._types import LockType
from ..._views.model import Facts, Table, View
from ..._views.viewed import Printed
from ...stores import FileStore, SqlStore
from ..facts.marks import ERASING, ERASURE_KEY, NOTED_IDS, commit_private
from ..facts.provenance import document_of
from ..facts.write_order import Place, locks_of_erasure, place_of_erasure
from ..keys.open_coordinations import OpenCoordinations
from ..keys.store_keys import NoRows, StoreKeys, TableKeys, keys_of, syntaxes_of
from .conversations import Conversations
from .dispatchers import Dispatchers
from .draft_erasure import DraftErasure
from .fact_erasure import FactErasure
from .free_space import overwrite_free_space, purge_files
from .journal_erasure import ERASING_IDS, JournalErasure
from .leftovers import REVIEW, Leftovers, Location, listed
from .person import CERTAIN, POSSIBLE, IdMentions, Person, Scope, singulars_of
from .table_search import TableSearch
from .uncovered import UncoveredChanges

if TYPE_CHECKING:
    from ..._coordination.service import ServiceCore

_IDS_PER_BATCH = 200
# Each round finds new data for as long as other callers keep writing about the person.
_ROUNDS_MAX = 10
_PURGES_MIN = 5
_PURGE_SECONDS_MAX = 10
_PAUSE_SECONDS = 0.1
# The time to rewrite a larger journal would depend on other people's data, so the caller must ask.
_REWRITE_BYTES_MAX = 8 << 20
# The limit grows with the first table, which is read anyway, up to 256 MiB.
_ROWS_PER_REWRITE, _REWRITE_ROWS_MAX = 500, 16_000
# The number of events that `parked()` returns without a limit.
_PARKED_EVENTS_DEFAULT = 1000


@dataclass(frozen=True)
class StoreErasure:
    """The part of an `Erasure` receipt that describes one store.

    Attributes:
        store: The name of the store.
        deleted: The number of ids whose data was deleted from the store.
        verified_at: When `erase` read the store again, and confirmed that the deleted data was
            gone.

    Examples:
        >>> from datetime import datetime, timezone
        >>> at = datetime(2030, 1, 2, tzinfo=timezone.utc)
        >>> StoreErasure("vectors", 3, at).deleted
        3
    """

    store: str
    deleted: int
    verified_at: datetime


@dataclass(repr=False)
class Erasure(Printed):
    """The receipt from `CoordinationService.erase`. It contains none of the person's data.

    Each string in `left` describes a place that may still hold the person's data, and what to do
    about it. If such a place is a table, a key or a record, `locations` has a short name for it.
    Read the data in that place, decide whether it belongs to the person, and call `erase` again.
    Pass the name in `checked` if the place holds none of the person's data, or in `confirmed` if it
    is a record that belongs to the person.

    If a key contains the person's identifier, the receipt shows the placeholder `{subject}` instead
    of that identifier. A service does not know about backups, so the receipt never lists them.

    Attributes:
        stores: For each store, how much of the person's data was deleted, and when that was
            verified.
        journal: The number of coordinations that were removed from the journal.
        events: The number of events whose data was removed. The events keep their positions in
            their streams.
        left: A description of each place that may still hold the person's data, with what to do
            about it.
        conversations: The number of LangGraph threads that were deleted.
        locations: A short name, such as "journal/order-7", for each table, key or record that may
            still hold the person's data. After you have reviewed one, pass its name to `erase` in
            `checked` or `confirmed`.

    Examples:
        >>> rows = SqliteStore("rows.db")
        >>> service = CoordinationService({"rows": rows}, journal="memory:")
        >>> create = "CREATE TABLE facts (id TEXT PRIMARY KEY, subject TEXT) WITHOUT ROWID"
        >>> async with service.transaction(coordination_id="ann-1") as tx:
        ...     tx.on(rows).execute(create)
        ...     tx.on(rows).execute("INSERT INTO facts VALUES ('tea', 'ann')")
        'ann-1:0'
        'ann-1:1'
        >>> receipt = await service.erase("ann", {"rows": "facts.id"})
        >>> receipt.stores[0].deleted, receipt.is_complete
        (1, True)
    """

    stores: list[StoreErasure]
    journal: int = 0
    events: int = 0
    left: list[str] = field(default_factory=list)
    conversations: int = 0
    locations: list[str] = field(default_factory=list)

    @property
    def is_complete(self) -> bool:
        """Whether `left` is empty.

        If so, all data that is recorded as the person's has been deleted, and no place in which the
        subject was found still needs your review.
        """
        return not self.left

    def _view(self) -> View:
        rows = [(one.store, one.deleted, one.verified_at) for one in self.stores]
        facts: list[tuple[str, object]] = [
            ("coordinations removed from the journal", self.journal),
            ("events cleared", self.events),
        ]
        if self.conversations:
            facts.append(("conversations deleted", self.conversations))
        elif not any((self.journal, self.events, *(one.deleted for one in self.stores))):
            facts.append(
                ("found", "nothing; check that the subject is spelled exactly as it was stored")
            )
        facts += [("left", words) for words in self.left]
        table = Table("stores", ("store", "deleted", "verified at"), rows)
        return View("", {**vars(self), "is_complete": self.is_complete}, (table, Facts(facts)))

    def __repr__(self) -> str:
        return f"Erasure({sum(one.deleted for one in self.stores)} deleted, {len(self.left)} left)"


class Eraser:
    """One erasure run."""

    def __init__(self, scope: Scope, place: Place) -> None:
        """Prepare the parts of the erasure."""
        self._place = place
        self._scope, self._service, self._person = scope, scope.service, scope.person
        self._stores, self._table, self._column = scope.stores, scope.table, scope.column
        self._deleted = {store.name: 0 for store in scope.stores}
        self._open_coordinations = OpenCoordinations(scope.service, self._deleted, scope.patience)
        self._leftovers = Leftovers(scope)
        self._deleted_ids = self._leftovers.deleted_ids
        self._id_mentions = IdMentions(scope)
        self._resolved: set[Location] = set()
        self._journal = JournalErasure(scope, self._leftovers, self._id_mentions)
        self._file = _journal_file(scope.service)
        self._conversations = Conversations(scope)
        self._facts = FactErasure(scope)
        self._search = TableSearch(scope, self._id_mentions)
        self._drafts = DraftErasure(scope, self._id_mentions)

    async def run(self) -> Erasure:
        """Delete the data, verify the deletion, and clean up the journal and the files."""
        receipt = Erasure([])
        await self._journal.find_ids()
        self._drafts.of_runs = self._leftovers.of_kind("draft")
        with _reading(self._table.name, "nothing was deleted"):
            await self._conversations.revoke_buffered_writes()
            await self._find_linked_rows()
        if self._stores and await self._table.shares_ids(self._column, self._person.spellings):
            raise InvalidRequest(
                f"nothing was deleted, because a row of another subject in '{self._table.name}' "
                "has one of the person's ids; in keys=, name a column whose values are not shared"
            )
        await self._lock_subject(receipt)
        try:
            receipt.left += await self._drafts.find_tables()
            await self._facts.complete_owners()
            await self._delete_all()
            await self._conversations.erase(receipt)
            now = datetime.now(timezone.utc)
            receipt.stores = [
                StoreErasure(name, deleted, now) for name, deleted in self._deleted.items()
            ]
            open_at_erasure = await self._open_coordinations.all_ids()
        finally:
            self._place.leave()
        await self._drafts.notify_runs()
        await self._clean_history(receipt, open_at_erasure)
        await self._count_parked_events(receipt)
        if self._file is not None:
            replaced = self._file.parent.glob(f"{escape(self._file.name)}-replaced-*")
            receipt.left += [
                f"{it}, the journal from before a restore; delete it when you no longer need it"
                for it in await in_thread(sorted, replaced)
            ]
            receipt.left += [
                f"{it}, data that a protected block of an earlier release has saved or replaced; "
                "delete it when you no longer need it"
                for it in await in_thread(Blocks(self._file).leftovers)
            ]
        for name, store in self._service.stores.items():
            if isinstance(store, FileStore):
                deleted = self._deleted_keys(name)
                await purge_files(name, store, self._person, deleted, self._deleted_ids, receipt)
            await overwrite_free_space(name, store, self._person, receipt)
        return receipt

    async def _find_linked_rows(self) -> None:
        """Look at other tables first, because the deletion may clear or delete their links."""
        if traces := self._journal.with_statements:
            self._deleted_ids.update(await self._table.ids_of(self._column, self._person.spellings))
            await UncoveredChanges(self._scope, ()).add_tables_to(self._leftovers, traces)
            await self._leftovers.find_rows()

    def _report_facts_and_drafts(self, receipt: Erasure) -> None:
        person, rows = self._person, self._table.name
        if stale := sorted(self._facts.stale - self._deleted_ids):
            receipt.left.append(
                f"{count_of(len(stale), 'stale fact')}, partly derived from the person's data, in "
                f"store '{rows}': {listed(map(person.masked, stale))}. List them with "
                "Memory.stale(), forget them or revise them with derived_from=, and erase again to "
                "delete their earlier versions"
            )
            receipt.locations += [person.location("store", rows, id) for id in stale]
        if drafts := [person.location("drafts", id) for id in sorted(self._drafts.uncertain)]:
            receipt.left.append(
                f"{count_of(len(drafts), 'draft')} that may be about the person, or that the "
                f"person's runs have made or the person must review: {listed(drafts)}. {REVIEW}"
            )
            receipt.locations += drafts

    async def _lock_subject(self, receipt: Erasure) -> None:
        """Wait for the earlier writes for the subject, and block new ones."""
        requests = {(f"{store}/{ERASURE_KEY}", LockType.EXCLUSIVE) for store in self._drafts.stores}
        *first, last = locks_of_erasure(self._table.name, self._person.text)
        try:
            await self._place.acquire([*first, sorted({*requests, *last})], self._scope.patience)
        except LockTimeout:
            receipt.left.append(
                "data from writes that were still in progress after "
                f"{self._scope.patience:g} seconds; "
                "run `unanimity stuck` to see what is blocking them, and erase again once they "
                "finish"
            )
            self._place.leave()

    async def _delete_all(self) -> None:
        """Repeat the deletion until a read of all stores finds nothing."""
        for attempt in range(_ROUNDS_MAX):
            await self._open_coordinations.wait()
            ids = await self._table.ids_of(self._column, self._person.spellings)
            without_row = await self._without_row(set(ids))
            self._deleted_ids.update(ids)
            # The log and the drafts may have data of the subject even if no store has an id.
            if ids or without_row or not attempt:
                await self._delete(ids + without_row)
            if not ids and not without_row:
                self._leftovers.journal_ids |= self._deleted_ids | self._facts.logged
                return
        raise UnanimityError(
            "the erasure cannot finish, because new data keeps being written for this subject; "
            "stop the writers, and call erase() again"
        )

    async def _without_row(self, present: set[str]) -> list[str]:
        """Return the ids that have no row in the table, but still exist in other stores."""
        found: set[str] = set()
        for some in batches(
            sorted(self._deleted_ids - present) if self._stores else [], _IDS_PER_BATCH
        ):
            reused = await self._read(self._table, some)
            self._deleted_ids.difference_update(reused)
            self._journal.former_ids.update(reused)
            gone = [id for id in some if id not in reused]
            for store in self._stores:
                found.update(await self._read(store, gone))
        return sorted(found)

    async def _delete(self, ids: list[str]) -> None:
        """Delete the ids from all stores in one coordination, with all that depends on them."""
        deleted = dict(self._deleted)
        named = [id for id, it in (await self._search.in_log()).items() if it == CERTAIN]
        forgotten = set(named).difference(await self._table.present(named) if named else ())
        derived, operations = await self._facts.plan(ids, forgotten)
        self._deleted_ids.update(derived)
        names = self._names_of(self._deleted_ids)
        doubtful = self._names_of(self._facts.logged | self._journal.former_ids) - names
        # If this erasure is interrupted, the next one finds the ids by these entries.
        noted = {
            ERASING: self._person.text,
            NOTED_IDS: [[id, self._person.text] for id in ids + derived],
            ERASING_IDS: sorted(self._facts.logged - self._deleted_ids),
        }
        async with self._service.transaction(metadata=noted) as transaction:
            for operation in operations:
                transaction.add(self._table.name, **operation)
            for operation in await self._drafts.operations(names, doubtful):
                transaction.add(**operation)
            for some in batches(ids + derived, _IDS_PER_BATCH):
                for store in self._stores:
                    deleted[store.name] += len(await self._read(store, some))
                    # This also deletes anything that was written since the read.
                    for operation in store.delete_all(some):
                        transaction.add(store.name, **operation)
        self._deleted = deleted

    def _names_of(self, ids: set[str]) -> set[tuple[str, str]]:
        """Return the names under which a draft lists these ids."""
        names = {(self._table.name, it) for it in map(document_of, ids) if it}
        return names | {(store.name, store.key_of(id)) for store in self._stores for id in ids}

    async def _read(self, store: StoreKeys, ids: list[str]) -> Collection[str]:
        is_deleted = any(self._deleted.values())
        done = "everything was deleted, but not verified" if is_deleted else ("nothing was deleted")
        with _reading(store.name, done):
            return await store.read(ids)

    async def _clean_history(self, receipt: Erasure, open_at_erasure: set[str]) -> None:
        """Find out what else the person's coordinations wrote, and then remove them."""
        journal, leftovers = self._journal, self._leftovers
        await journal.find(self._conversations, self._drafts.ids, self._facts)
        finished = [it for it in journal.traces if it.is_finished and ERASING not in it.metadata]
        uncovered = UncoveredChanges(self._scope, self._facts.logged)
        with _reading(self._table.name, "everything was deleted, but the journal was not cleaned"):
            await uncovered.add_to(leftovers, finished)
            await journal.review_leftovers()
        of_runs = await self._drafts.made_by(journal.traces) | self._drafts.sent_to(journal.traces)
        self._drafts.add_unreviewed(of_runs | await journal.drafts_of(journal.traces))
        leftovers.keep_only("draft", self._drafts.of_runs & self._drafts.uncertain)
        self._report_facts_and_drafts(receipt)
        written = set(leftovers.locations)
        await leftovers.check()
        reported = len(receipt.left)
        self._resolved = written - leftovers.locations
        await self._clean_traces(receipt)
        rewrites = await self._plan_rewrite(await journal.remove_notices(receipt))
        # Once the runs are removed, only the note leads to the outbox rows that are meant for them.
        runs = leftovers.of_kind("recipient") | {it.id for it in journal.traces if it.is_run}
        leftovers.keep_only("recipient", runs)
        if journal.has_work:
            await leftovers.write_note(with_ids=True)
        run_ids = [it.id for it in finished if it.is_run]
        await Dispatchers(self._scope).erase(journal.found, run_ids, receipt)
        await journal.remove(receipt, open_at_erasure)
        removed = self._facts.runs - {*await journal.runs_among(self._facts.runs)}
        await commit_private(self._service, self._table.name, self._facts.owners.delete(removed))
        recipients = set[str]()
        for name, store in self._service.stores.items():
            if isinstance(store, SqlStore):
                recipients |= await self._clean_outbox(name, store, runs, receipt)
                await self._search.run(name, store, self._deleted_ids)
        leftovers.keep_only("recipient", recipients)
        # Ids may be personal data too, so they stay only if something must be found by them again.
        needs_ids = (
            len(receipt.left) > reported or journal.is_uncertain_by_id or self._search.has_ids
        )
        needs_ids &= bool(leftovers.journal_ids)
        self._report_bus(receipt)
        if leftovers.of_kind("space"):
            receipt.left.append(
                f"fragments of removed records in unused parts of {self._file}; "
                "erase again with 'space' in confirmed=, which rewrites the entire file"
            )
            receipt.locations.append("space")
        rows = self._table.name
        found = self._search.found - {Location("row", rows, id) for id in self._facts.stale}
        found |= {Location("shared", rows, id) for id in self._facts.shared}
        leftovers.report(found, receipt.left, receipt.locations)
        journal.report_uncertain(receipt)
        obsolete = [*leftovers.notes]
        if needs_ids or leftovers.locations:
            await leftovers.write_note(with_ids=needs_ids)
        await self._purge(obsolete, rewrites, receipt)

    async def _plan_rewrite(self, had_notices: bool) -> bool:
        """Whether to rewrite the journal's file. If it is needed but too costly, it is listed."""
        person, file = self._person, self._file
        is_needed = had_notices or self._journal.has_work or bool(self._leftovers.of_kind("space"))
        self._leftovers.keep_only("space", ())
        if file is None or person.is_checked("space"):
            return False
        # A connection string of PostgreSQL need not be a URL.
        size = file.stat().st_size if exists(file) else 0
        table, rows = self._table._table, len(self._deleted_ids)
        if size > _REWRITE_BYTES_MAX and self._stores:
            rows += len(await table.fetch(f"SELECT 1 FROM {table.name} LIMIT {_REWRITE_ROWS_MAX}"))
        factor = max(1, min(rows, _REWRITE_ROWS_MAX) / _ROWS_PER_REWRITE)
        if person.is_confirmed("space") or size <= _REWRITE_BYTES_MAX * factor:
            return True
        self._leftovers.keep_only("space", [""] * is_needed)
        return False

    async def _purge(self, notes: list[str], rewrites: bool, receipt: Erasure) -> None:
        """Remove obsolete notes, and the last copies of all removed and dropped records."""
        internals = Internals(self._service)
        # Other processes on a busy file journal can be in the way many times in a row.
        deadline = monotonic() + min(self._scope.patience, _PURGE_SECONDS_MAX)
        for attempt in itertools.count(1):
            try:
                await self._journal.remove_coordinations(notes)
                if internals.is_journal_in_cluster:
                    return
                if rewrites:
                    await internals.call_engine(Coordinator.shrink)
                    # Each rewrite adds a copy of the whole file to the write-ahead log.
                    rewrites = False
                await internals.call_engine(Coordinator.purge)
            except UnanimityError as error:
                if "journal" in receipt.locations:
                    return
                if attempt >= _PURGES_MIN and monotonic() >= deadline:
                    receipt.left.append(f"removed records in the journal's files: {error}")
                    return
                await asyncio.sleep(_PAUSE_SECONDS)
            else:
                return

    def _deleted_keys(self, name: str) -> list[str]:
        """Return the person's keys in a store that this erasure has deleted or found gone."""
        keys = next((it for it in self._stores if it.name == name), None)
        deleted = [] if keys is None else list(map(keys.key_of, sorted(self._deleted_ids)))
        others = (it for it in self._resolved if it.store == name)
        return deleted + [it.name for it in others if it.kind in ("key", "deleted")]

    async def _clean_traces(self, receipt: Erasure) -> None:
        """Delete what stores retain for deleted keys, such as older versions."""
        person, known = self._person, {it.name for it in self._stores}
        for name, store in self._service.stores.items():
            others = [it for it in self._resolved if it.store == name]
            is_used = name in known or others
            if not (
                is_used and isinstance(store, StagedDuties) and hasattr(store, "_clean_traces")
            ):
                continue
            with _reading(name, "everything was deleted except older versions of the data"):
                left = await in_thread(store._clean_traces, self._deleted_keys(name))
            if left and not person.is_checked("store", name, "traces"):
                location = person.location("store", name, "traces")
                hint = f"If it is still listed afterwards, add {location!r} to checked="
                receipt.left += [f"{it}. {hint}" for it in left]
                receipt.locations.append(location)
                self._leftovers.locations.update(it._replace(kind="deleted") for it in others)

    def _report_bus(self, receipt: Erasure) -> None:
        """The steps of a choreographed saga travel over the bus, which keeps its messages."""
        bus = self._service.event_bus
        is_volatile = isinstance(bus, InProcessEventBus) or (
            isinstance(bus, JournalEventBus) and Internals(self._service).journal == "memory:"
        )
        if is_volatile or self._person.is_checked("bus"):
            self._leftovers.keep_only("bus", ())
        elif self._leftovers.of_kind("bus"):
            receipt.left.append(
                "the messages of the person's choreographed sagas on the event bus; wait until "
                "the bus has deleted them, then erase again with 'bus' in checked="
            )
            receipt.locations.append("bus")

    # ---- outboxes and the bus -------------------------------------------------------------------

    async def _clean_outbox(
        self, name: str, store: SqlStore, runs: set[str], receipt: Erasure
    ) -> set[str]:
        """Delete rejected requests that mention the subject. The others will run soon.

        Returns those of the person's `runs` for which the outbox may still have a request.
        """
        try:
            waiting, uncertain, recipients = await self._delete_rejected(name, store, runs)
        except (UnanimityError, ValueError) as error:
            receipt.left.append(
                f"the outbox of '{name}', if it has one: {error}; erase again once the store is "
                "available"
            )
            return runs
        if waiting:
            receipt.left.append(
                f"{count_of(waiting, 'request')} in the outbox of '{name}'; erase again once a "
                "service has processed the outbox"
            )
        location = self._person.location("store", name, "unanimity_outbox")
        if uncertain and not self._person.is_checked("store", name, "unanimity_outbox"):
            receipt.left.append(
                f"{count_of(uncertain, 'rejected request')} in the outbox of '{name}' that may be "
                f"about the person; delete the person's rows, and add {location!r} to checked="
            )
            receipt.locations.append(location)
        elif not waiting:
            return set()
        return recipients

    async def _delete_rejected(
        self, name: str, store: SqlStore, runs: set[str]
    ) -> tuple[int, int, set[str]]:
        """Delete the person's rejected requests.

        Returns the numbers of pending and of uncertain ones, and the `runs` that they are for.
        """
        waiting = uncertain = 0
        recipients = set[str]()
        person, syntaxes = self._person, syntaxes_of(self._service.stores)
        rows = await read_intents(store)
        async with self._service.transaction() as transaction:
            for row in rows:
                values = [row["operations"], row["metadata"]]
                mention = max(person.mention_in(values), POSSIBLE * person.has_id_in(values))
                if person.mention_in([row["id"], row["refused"]]):
                    mention = max(mention, POSSIBLE)
                changes = changes_in(row["operations"], syntaxes)
                # The request may also have the data of others, or be for an earlier run.
                targets = runs.intersection(it.run for it in changes if it.store == INBOX_STORE)
                mention = max(mention, POSSIBLE * bool(targets))
                for change in changes:
                    by_id = await self._id_mentions.in_change(change, self._leftovers.journal_ids)
                    mention = max(mention, by_id)
                if row["refused"] is None:
                    waiting += bool(mention)
                elif mention == CERTAIN:
                    transaction.add(name, "execute", **delete_intent(store, row["position"]))
                    continue
                else:
                    uncertain += bool(mention)
                recipients |= targets
        return waiting, uncertain, recipients

    async def _count_parked_events(self, receipt: Erasure) -> None:
        """Count parked events that mention the subject. The bus delivers and removes all others."""
        parked = getattr(self._service.event_bus, "parked", None)
        events = [] if parked is None else await parked()
        limit = _PARKED_EVENTS_DEFAULT
        # The bus has no paging, so ask for more until the list is not full.
        while parked is not None and len(events) == limit:
            limit *= 8
            events = await parked(limit)
        count = sum(bool(self._person.mention_in(one.event)) for one in events)
        if count and not self._person.is_checked("bus", "parked"):
            receipt.locations.append("bus/parked")
            receipt.left.append(
                f"{count_of(count, 'parked event')} on the event bus; fix the handler, then call "
                "redrive()"
            )


@contextmanager
def _reading(store: str, done: str) -> Iterator[None]:
    """Raise StoreError if a store cannot be read. `done` describes what was deleted so far."""
    try:
        yield
    except Exception as error:
        # A custom store may raise any exception.
        message = str(error) if isinstance(error, UnanimityError) else repr(error)
        raise StoreError(
            f"{done}, because store '{store}' cannot be read: {message}",
            store=store,
            hint="erase again once the store is available",
        ) from error


def _fields_of(table: TableKeys, column: str) -> list[str]:
    """Return the names under which a small number stands for a person, such as `user`."""
    stems = [column.removesuffix("_id").removesuffix("Id")]
    if column.lower() == "id":
        stems = singulars_of(table._table.bare_name)
    return [*stems, *(f"{it}_id" for it in stems), "subject"]


def _journal_file(service: ServiceCore) -> Path | None:
    journal = Internals(service).journal
    if Internals(service).is_journal_in_cluster or "://" in journal or journal == "memory:":
        return None
    return Path(journal).resolve()


async def erase(
    service: ServiceCore,
    subject: object,
    keys: Mapping[str, str],
    column: str,
    patience: float,
    checked: Collection[str],
    confirmed: Collection[str],
) -> Erasure:
    """Validate the arguments, and erase the subject."""
    stores = keys_of(service.stores, dict(keys), {})
    table = next((it for it in stores if isinstance(it, TableKeys)), None) if keys else NoRows()
    if table is None:
        raise InvalidRequest(
            f"erase() requires keys= to include a SQL table with a {column!r} column, to find "
            "the ids that belong to the subject"
        )
    person = Person(service, subject, _fields_of(table, column), checked, confirmed)
    token = IS_ERASING.set(True)
    try:
        with place_of_erasure(service, table.name, person.text) as place:
            await service.start()
            scope = Scope(service, person, stores, table, column, patience)
            return await Eraser(scope, place).run()
    finally:
        IS_ERASING.reset(token)
        erasures.count += 1


keep_module_name(__name__)
