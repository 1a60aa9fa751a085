"""Erases a person's data from every store, from the journal, and from free space in files.

A column in one table maps ids to people. All stores delete the person's ids in one coordination.
Every store is then read again, and the journal removes each finished coordination that contains the
person's name or one of the ids. Invariant: the receipt contains counts and times, but none of the
person's data.
"""

from __future__ import annotations

import json
import sqlite3
from collections.abc import AsyncIterator, Collection, Iterable, Iterator, Mapping
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
from datetime import datetime, timezone
from functools import partial
from glob import escape
from pathlib import Path
from time import sleep
from typing import TYPE_CHECKING, Any

from .._base.batches import batches
from .._base.contexts import contextmanager
from .._base.formatting import count_of
from .._base.paths import exists
from .._coordination.internals import Internals
from .._exceptions import DeadlockDetected, InvalidRequest, LockTimeout, StoreError, UnanimityError
from .._facts.provenance import document_of
from .._locks.held import acquire_locks
from .._runtime.bridge import in_thread
from .._stores.outbox import delete_intent, read_intents
from .._stores.staged_duties import StagedDuties
from .._types import LockType
from .._views.model import Facts, Table, View
from .._views.viewed import Viewed
from ..stores import SqliteStore, SqlStore
from .conversations import Conversations
from .dispatchers import Dispatchers
from .draft_erasure import DraftErasure
from .draft_tables import DRAFT_NAMES
from .effects import applied_part
from .fact_erasure import FactErasure
from .keys import KeyValueKeys, StoreKeys, TableKeys, keys_of
from .literals import literals_of
from .locks import ERASURE_KEY, lock_of_subject
from .open_coordinations import OpenCoordinations
from .records import NOTED_IDS, operations_in, parent_of, read_records, records_of, strings_in
from .uncovered import UncoveredChanges

if TYPE_CHECKING:
    from asyncio import Future

    from .._coordination.service import ServiceCore
    from .._engine import Coordinator
    from .._types import Event

_IDS_PER_BATCH = 200
# Each round finds new data for as long as other callers keep writing about the person.
_ROUNDS_MAX = 10
_EVENTS_PER_PAGE = 1000
_SQLITE_SECONDS = 30
_CHECKPOINTS_MAX = 10
_PAUSE_SECONDS = 0.1
# Running VACUUM on a larger file is slow, and needs as much free disk space as the file occupies.
_VACUUM_BYTES_MAX = 1 << 30
# Finds the tables in which a `Memory` logs the ids whose embeddings have changed.
_SELECT_CHANGES = (
    "SELECT name FROM sqlite_master WHERE type = 'table' AND name GLOB 'memory_vectors*_changes'"
)
# The number of events that `parked()` returns without a limit.
_PARKED_EVENTS_DEFAULT = 1000
# The metadata key by which the journal's cleanup finds the erasure's own coordinations.
_ERASING = "unanimity_erasing"
_STRUCTURAL_FIELDS = ("store", "type", "operation_id", "statement")


@dataclass(frozen=True)
class StoreErasure:
    """The number of ids that one store deleted, and when a read verified that none remained.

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
class Erasure(Viewed):
    """The receipt from `CoordinationService.erase`. It contains none of the person's data.

    `journal` is the number of coordinations removed from the journal. `events` is the number of
    events whose data was removed; they keep their positions in their streams. `conversations` is
    the number of LangGraph threads deleted. Each string in `left` describes a place that may still
    hold the person's data, and what to do about it. A service does not know about backups, so they
    are never listed.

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

    @property
    def is_complete(self) -> bool:
        """Whether all data that the service knows of has been erased."""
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

    def __str__(self) -> str:
        return self.to_text()

    def __repr__(self) -> str:
        return f"Erasure({sum(one.deleted for one in self.stores)} deleted, {len(self.left)} left)"


class Eraser:
    """One erasure run."""

    def __init__(
        self,
        service: ServiceCore,
        subject: str,
        stores: list[StoreKeys],
        column: str,
        patience: float,
    ) -> None:
        """Find the table that maps ids to subjects."""
        tables = [store for store in stores if isinstance(store, TableKeys)]
        if not tables:
            raise InvalidRequest(
                f"erase() requires keys= to include a SQL table with a {column!r} column, to find "
                "the ids that belong to the subject"
            )
        self._service, self._subject = service, subject
        self._stores = stores
        self._table, self._column = tables[0], column
        self._open_coordinations = OpenCoordinations(
            service, [store.name for store in stores], patience
        )
        self._timeout_seconds = patience
        # The ids to delete from the stores, and the ids to remove from the journal.
        self._deleted_ids: set[str] = set()
        self._journal_ids: set[str] = set()
        # The coordinations that were open during the erasure. Later ones contain new data about the
        # subject.
        self._open_at_erasure: set[str] = set()
        self._deleted = {store.name: 0 for store in stores}
        self._conversations = Conversations(service, self._table.name, subject)
        self._uncovered = UncoveredChanges(service, stores, self._table)
        self._facts = FactErasure(self._table._table, subject)
        self._drafts = DraftErasure(service, subject, self._table.name)

    async def run(self) -> Erasure:
        """Delete the data, verify the deletion, and clean up the journal and the files."""
        receipt = Erasure([])
        await self._find_deleted_ids()
        with _reading(self._table.name, "nothing was deleted"):
            await self._conversations.revoke_buffered_writes()
        locks = await self._lock_subject(receipt)
        try:
            receipt.left += await self._drafts.find_tables()
            await self._delete_all()
            receipt.conversations, left = await self._conversations.erase()
            receipt.left += left
            now = datetime.now(timezone.utc)
            receipt.stores = [
                StoreErasure(name, deleted, now) for name, deleted in self._deleted.items()
            ]
            self._open_at_erasure = await self._open_coordinations.all_ids()
        finally:
            locks.close()
        await self._drafts.notify_runs()
        if stale := len(self._facts.stale - self._deleted_ids):
            receipt.left.append(
                f"{count_of(stale, 'stale fact')}, partly derived from the person's data; list "
                "them with Memory.stale(), and revise or forget them"
            )
        await self._clean_traces(receipt)
        await self._clean_journal(receipt)
        for name, store in self._service.stores.items():
            if isinstance(store, SqlStore):
                await self._clean_outbox(name, store, receipt)
        await self._count_parked_events(receipt)
        receipt.left += [
            f"{replaced}, the journal from before a restore; delete it when you no longer need it"
            for replaced in await in_thread(_replaced_journals, self._service)
        ]
        for store in self._service.stores.values():
            for file in _files_of(store):
                left = await in_thread(_overwrite_free_space, file)
                if left is not None:
                    receipt.left.append(left)
        return receipt

    async def _lock_subject(self, receipt: Erasure) -> ExitStack:
        """Block new writes for the subject until the returned stack is closed."""
        names = [f"{store}/{ERASURE_KEY}" for store in self._drafts.stores]
        names.append(lock_of_subject(self._table.name, self._subject))
        requests = [(name, LockType.EXCLUSIVE) for name in names]
        locks = ExitStack()
        try:
            manager = await Internals(self._service).lock_manager()
            held = await acquire_locks(manager, requests, self._timeout_seconds)
            locks.callback(held.release_soon)
        except DeadlockDetected:
            # The writer that held one of the locks can proceed now.
            return await self._lock_subject(receipt)
        except LockTimeout:
            receipt.left.append(
                "data from writes that were still in progress after "
                f"{self._timeout_seconds:g} seconds; "
                "run `unanimity stuck` to see what is blocking them, and erase again once they "
                "finish"
            )
        return locks

    async def _delete_all(self) -> None:
        """Repeat the deletion until a read of all stores finds nothing."""
        for attempt in range(_ROUNDS_MAX):
            await self._open_coordinations.wait()
            ids = await self._table.ids_of(self._column, self._subject)
            without_row = await self._without_row(set(ids))
            self._deleted_ids.update(ids)
            # The log and the drafts may have data of the subject even if no store has an id.
            if ids or without_row or not attempt:
                await self._delete(ids + without_row)
            if not ids and not without_row:
                self._journal_ids |= self._deleted_ids | self._facts.logged
                return
        raise UnanimityError(
            "the erasure cannot finish, because new data keeps being written for this subject; "
            "stop the writers, and call erase() again"
        )

    async def _without_row(self, present: set[str]) -> list[str]:
        """Return the ids that have no row in the table, but still exist in other stores."""
        found: set[str] = set()
        for some in batches(sorted(self._deleted_ids - present), _IDS_PER_BATCH):
            reused = await self._read(self._table, some)
            self._deleted_ids.difference_update(reused)
            gone = [id for id in some if id not in reused]
            for store in self._stores:
                found.update(await self._read(store, gone))
        return sorted(found)

    async def _delete(self, ids: list[str]) -> None:
        """Delete the ids from all stores in one coordination, with all that depends on them."""
        deleted = dict(self._deleted)
        derived, operations = await self._facts.plan(ids)
        self._deleted_ids.update(derived)
        affected = self._deleted_ids | self._facts.logged | self._facts.stale
        names = {(self._table.name, it) for it in map(document_of, affected) if it}
        for store in self._stores:
            keys = map(store.key_of, affected) if isinstance(store, KeyValueKeys) else affected
            names.update((store.name, key) for key in keys)
        # If this erasure is interrupted, the next one finds the derived facts by this note.
        noted = {NOTED_IDS: [[id, self._subject] for id in derived], _ERASING: self._subject}
        async with self._service.transaction(metadata=noted) as transaction:
            for operation in operations:
                transaction.add(self._table.name, **operation)
            for operation in await self._drafts.operations(names):
                transaction.add(**operation)
            for some in batches(ids + derived, _IDS_PER_BATCH):
                for store in self._stores:
                    deleted[store.name] += len(await self._read(store, some))
                    # This also deletes anything that was written since the read.
                    for operation in store.delete_all(some):
                        transaction.add(store.name, **operation)
        self._deleted = deleted

    async def _read(self, store: StoreKeys, ids: list[str]) -> Collection[str]:
        is_deleted = any(self._deleted.values())
        done = "everything was deleted, but not verified" if is_deleted else ("nothing was deleted")
        with _reading(store.name, done):
            return await store.read(ids)

    async def _clean_traces(self, receipt: Erasure) -> None:
        """Delete what stores retain for deleted keys, such as older versions."""
        for keys in self._stores:
            store = self._service.stores[keys.name]
            if isinstance(store, StagedDuties) and hasattr(store, "_clean_traces"):
                deleted = sorted(self._deleted_ids)
                if isinstance(keys, KeyValueKeys):
                    deleted = list(map(keys.key_of, deleted))
                with _reading(
                    keys.name, "everything was deleted except older versions of the data"
                ):
                    receipt.left += await in_thread(store._clean_traces, deleted)

    # ---- the journal ----------------------------------------------------------------------------

    async def _find_deleted_ids(self) -> None:
        """Find the subject's previously deleted ids, which now exist only in the journal."""
        async for record in records_of(self._service, texts=[self._subject]):
            # An operation may have been rejected because its id belongs to someone else.
            if (applied := applied_part(record)) is None:
                continue
            self._deleted_ids.update(
                id for id, subject in _noted_ids(record) if subject == self._subject
            )
            # If there are several ids, it is unknown which of them belong to the subject.
            has_one_id = len(_ids_in(record, self._key_values)) == 1
            if has_one_id and self._subject in _strings_in_record(applied):
                self._journal_ids.update(_ids_in(applied, self._key_values))

    async def _clean_journal(self, receipt: Erasure) -> None:
        """Remove the coordinations that contain the subject or one of its ids."""
        ended, still_open, elsewhere = [], 0, 0
        ended_runs, has_open_run = [], False
        async for record in self._records_to_remove():
            if record["completed_at"] is None:
                # Every run counts, because the list of open coordinations omits suspended ones.
                still_open += "run" in record or record["coordination_id"] in self._open_at_erasure
                has_open_run |= "run" in record
            elif self._has_steps_elsewhere(record):
                elsewhere += 1
            else:
                ended.append(record["coordination_id"])
                if "run" in record:
                    ended_runs.append(record["coordination_id"])
                if _ERASING not in record["metadata"]:
                    await self._uncovered.add(record)
        dispatchers = Dispatchers(self._service, self._subject, self._timeout_seconds)
        receipt.left += await dispatchers.erase(ended_runs)
        await self._remove_event_data(receipt)
        try:
            # The stores delete their step records first, as they do when retention removes old
            # coordinations.
            await Internals(self._service).call_engine(partial(_clear_stores_of, ended))
            # Parts go first, because after an interruption only their parents lead to them.
            for some in batches(ended[::-1], _IDS_PER_BATCH):
                receipt.journal += await Internals(self._service).call_engine(
                    partial(_remove, some)
                )
            if not receipt.journal and not Internals(self._service).is_journal_in_cluster:
                # A removal also purges the files of records that runs and schedules have dropped.
                await Internals(self._service).call_engine(partial(_remove, []))
        except UnanimityError as error:
            receipt.left.append(
                f"the journal, which keeps its records until every store responds: {error}. "
                "Erase again once all stores are available"
            )
        else:
            if receipt.journal < len(ended) and not still_open:
                await self._report_kept_children(ended_runs, receipt)
        if still_open:
            hint = ". A workflow run may wait indefinitely; cancel it, or let it finish"
            receipt.left.append(
                f"{count_of(still_open, 'coordination')} still open; run "
                f"`{Internals(self._service).command('stuck')}` to see what to do, then erase "
                f"again{hint if has_open_run else ''}"
            )
        receipt.left += await self._uncovered.left()
        if elsewhere:
            receipt.left.append(
                f"{count_of(elsewhere, 'coordination')} with steps in stores that this service "
                "does not have; erase again with a service that is configured with those stores"
            )

    async def _records_to_remove(self) -> AsyncIterator[dict[str, Any]]:
        """Yield the coordinations with the subject's data, and then their parts, level by level.

        A part need not name the subject. If it were kept, a new run with the same id would take it
        for its own call.
        """
        texts = [self._subject, *self._names_of(self._journal_ids), *self._conversations.deleted]
        texts += self._drafts.ids
        found: set[str] = set()
        parents: set[str] = set()
        while texts:
            new_parents = set()
            async for record in records_of(self._service, texts=texts):
                id = record["coordination_id"]
                if parents:
                    is_wanted = parent_of(record) in parents
                else:
                    is_wanted = self._concerns(record) or self._conversations.concerns(record)
                if is_wanted and id not in found:
                    found.add(id)
                    if _has_parts(record) and record["completed_at"] is not None:
                        new_parents.add(id)
                    yield record
            parents, texts = new_parents, sorted(new_parents)

    async def _report_kept_children(self, run_ids: list[str], receipt: Erasure) -> None:
        """Report finished runs that the journal keeps for a parent without the subject's data."""
        kept = [id for id in run_ids if await read_records(self._service, id) is not None]
        if kept:
            receipt.left.append(
                f"{count_of(len(kept), 'finished child workflow')} of runs that are still open; "
                "erase again once the parents have finished or continued as new"
            )

    def _has_steps_elsewhere(self, record: dict[str, Any]) -> bool:
        """Whether a store of another service still has records of the coordination's steps."""
        has_steps = record["coordination_type"] not in ("two_phase_commit", "event_sourcing")
        # The steps of a workflow run are in its own history.
        has_steps = has_steps and not record.get("run", {}).get("is_recorded")
        return has_steps and not set(record["participating_stores"]) <= set(self._service.stores)

    @property
    def _key_values(self) -> list[StoreKeys]:
        return [store for store in self._stores if not isinstance(store, TableKeys)]

    def _concerns(self, record: dict[str, Any]) -> bool:
        """Whether a coordination contains the subject's data."""
        strings = _strings_in_record(record)
        if self._subject in strings:
            return True
        if "run" not in record and not self._drafts.ids.isdisjoint(strings):
            return True
        # The draft itself may have been deleted.
        drafted = set(record["metadata"].get(DRAFT_NAMES, ()))
        if drafted and not drafted.isdisjoint(self._names_of(self._journal_ids)):
            return True
        return not self._journal_ids.isdisjoint(_ids_in(record, self._stores))

    def _names_of(self, ids: Collection[str]) -> Iterator[str]:
        """Yield the ids, and the keys derived from them, as they appear in operations."""
        yield from ids
        for store in self._stores:
            if isinstance(store, KeyValueKeys):
                yield from map(store.key_of, ids)

    async def _remove_event_data(self, receipt: Erasure) -> None:
        """Remove the data of events that mention the subject, or whose stream is one of the ids."""
        after, found = 0, []
        streams: dict[str, list[int]] = {}
        while events := await self._events_after(after):
            after = events[-1].global_position
            for event in events:
                if self._subject in {event.stream_id, *strings_in([event.data, event.metadata])}:
                    found.append(event.global_position)
                elif event.stream_id in self._journal_ids:
                    streams.setdefault(event.stream_id, []).append(event.global_position)
        # The subject's rows are gone, so an id that still has a row belongs to someone else.
        shared: set[str] = set()
        for some in batches(sorted(streams.keys() - self._deleted_ids), _IDS_PER_BATCH):
            shared.update(await self._read(self._table, some))
        if shared:
            receipt.left.append(
                f"events in {count_of(len(shared), 'stream')} whose id was written together with "
                "the person's data, but has a row of someone else; only the events that mention "
                "the person were cleared"
            )
        found += [position for id in streams.keys() - shared for position in streams[id]]
        if found:
            receipt.events = await Internals(self._service).call_engine(
                lambda coordinator, future: coordinator.remove_event_data(sorted(found), future)
            )

    async def _events_after(self, position: int) -> list[Event]:
        def call(coordinator: Coordinator, future: Future[list[Event]]) -> None:
            coordinator.streams().next_events(position, _EVENTS_PER_PAGE, 0, future)

        try:
            return await Internals(self._service).call_engine(call)
        except InvalidRequest:
            # This journal does not store events.
            return []

    # ---- outboxes and the bus -------------------------------------------------------------------

    async def _clean_outbox(self, name: str, store: SqlStore, receipt: Erasure) -> None:
        """Delete rejected requests that mention the subject. The others will run soon."""
        try:
            waiting = await self._delete_rejected(name, store)
        except UnanimityError as error:
            receipt.left.append(
                f"the outbox of '{name}', if it has one: {error}; erase again once the store is "
                "available"
            )
            return
        if waiting:
            receipt.left.append(
                f"{count_of(waiting, 'request')} in the outbox of '{name}'; erase again once a "
                "service has processed the outbox"
            )

    async def _delete_rejected(self, name: str, store: SqlStore) -> int:
        """Delete rejected requests that mention the subject, and count the pending ones."""
        named = [
            row
            for row in await read_intents(store)
            if self._concerns({key: json.loads(row[key]) for key in ("operations", "metadata")})
        ]
        async with self._service.transaction() as transaction:
            for row in named:
                if row["is_refused"]:
                    transaction.add(name, "execute", **delete_intent(store, row["position"]))
        return sum(not row["is_refused"] for row in named)

    async def _count_parked_events(self, receipt: Erasure) -> None:
        """Count parked events that mention the subject. The bus delivers and removes all others."""
        parked = getattr(self._service.event_bus, "parked", None)
        events = [] if parked is None else await parked()
        limit = _PARKED_EVENTS_DEFAULT
        # The bus has no paging, so ask for more until the list is not full.
        while parked is not None and len(events) == limit:
            limit *= 8
            events = await parked(limit)
        count = sum(self._subject in set(strings_in(one.event)) for one in events)
        if count:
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


def _clear_stores_of(ids: list[str], coordinator: Coordinator, future: Future[None]) -> None:
    coordinator.clear_stores_of(ids, future)


def _remove(ids: list[str], coordinator: Coordinator, future: Future[int]) -> None:
    coordinator.remove(ids, future)


def _has_parts(record: dict[str, Any]) -> bool:
    """Whether a coordination runs transactions, children or steps as separate coordinations."""
    return "run" in record or record["coordination_type"] == "saga_choreography"


def _ids_in(record: dict[str, Any], stores: list[StoreKeys]) -> set[str]:
    """Return the ids that a coordination changed in these stores, plus those `Memory` recorded."""
    ids = {
        id
        for store in stores
        for operation in operations_in(record)
        if operation.get("store") == store.name
        for id in store.ids_in(operation)
    }
    return ids.union(id for id, _ in _noted_ids(record))


def _noted_ids(record: dict[str, Any]) -> list[tuple[str, str | None]]:
    noted: list[tuple[str, str | None]] = record["metadata"].get(NOTED_IDS, [])
    return noted


def _strings_in_record(record: dict[str, Any]) -> set[Any]:
    """Return the strings that callers and stores wrote, excluding store names and types."""
    operations = [
        {key: value for key, value in operation.items() if key not in _STRUCTURAL_FIELDS}
        for operation in operations_in(record)
    ]
    results = [step["result"] for step in record.get("steps", ())]
    texts = set(strings_in([operations, record["metadata"], results]))
    statements = (operation.get("statement") for operation in operations_in(record))
    return texts.union(*map(literals_of, statements))


def _files_of(store: Any) -> Iterable[str]:
    """Return a store's SQLite files, whose free space may contain deleted values."""
    if isinstance(store, SqliteStore):
        return [store._path]
    if isinstance(store, StagedDuties):
        path = getattr(store._staging, "_path", None)
        return [] if path is None else [path]
    return []


def _replaced_journals(service: ServiceCore) -> list[str]:
    """Return the directories in which `unanimity restore` has kept replaced journals."""
    journal = Internals(service).journal
    if Internals(service).is_journal_in_cluster or "://" in journal or journal == "memory:":
        return []
    path = Path(journal).resolve()
    return sorted(map(str, path.parent.glob(f"{escape(path.name)}-replaced-*")))


def _overwrite_free_space(file: str) -> str | None:
    """Rewrite a file to purge deleted values. Returns what remains to be done, if anything."""
    if not exists(file):
        return None
    if Path(file).stat().st_size > _VACUUM_BYTES_MAX:
        return (
            f"free space in {file}, which is too large to rewrite automatically; run VACUUM at a "
            "quiet time"
        )
    try:
        with closing(sqlite3.connect(file, timeout=_SQLITE_SECONDS)) as connection:
            if table := _table_with_unstable_rowids(connection):
                return (
                    f"free space in {file}; VACUUM overwrites that space but may change the "
                    f"rowids of {table}, so run VACUUM yourself if nothing depends on those "
                    "rowids"
                )
            for name in _text_indexes(connection):
                # The index retains the words of deleted rows until its segments are merged.
                connection.execute(f"INSERT INTO {name} ({name}) VALUES ('optimize')")
            for (name,) in connection.execute(_SELECT_CHANGES).fetchall():
                connection.execute(f'DELETE FROM "{name}"')
            connection.commit()
            connection.execute("VACUUM")
            for _ in range(_CHECKPOINTS_MAX):
                [(is_busy, _, _)] = connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()
                if not is_busy:
                    return None
                # Another connection is running a checkpoint, and SQLite does not wait for that.
                sleep(_PAUSE_SECONDS)
    except sqlite3.Error as error:
        return f"free space in {file}: {error}; run VACUUM on that file"
    return f"the write-ahead log of {file}, which is in use; run PRAGMA wal_checkpoint(TRUNCATE)"


def _table_with_unstable_rowids(connection: sqlite3.Connection) -> str | None:
    """Return a user table whose rowids VACUUM may change, if there is one."""
    select = "SELECT name, upper(sql) FROM sqlite_master WHERE type = 'table'"
    for name, sql in connection.execute(select).fetchall():
        if name.startswith(("unanimity_", "sqlite_")) or "WITHOUT ROWID" in sql:
            continue
        if sql.startswith("CREATE VIRTUAL"):
            # A virtual table stores its rows in other tables.
            continue
        keys = "SELECT upper(type) FROM pragma_table_info(?) WHERE pk > 0"
        if connection.execute(keys, (name,)).fetchall() != [("INTEGER",)]:
            return str(name)
    return None


def _text_indexes(connection: sqlite3.Connection) -> list[str]:
    """Return the quoted names of the FTS5 tables."""
    select = "SELECT name FROM sqlite_master WHERE sql LIKE 'CREATE VIRTUAL%USING fts5%'"
    return [f"`{name.replace('`', '``')}`" for (name,) in connection.execute(select).fetchall()]


async def erase(
    service: ServiceCore,
    subject: str,
    keys: Mapping[str, str],
    column: str,
    patience: float,
) -> Erasure:
    """Validate the arguments, and erase the subject."""
    if not isinstance(subject, str) or not subject:
        raise InvalidRequest(f"subject must be a non-empty str, got {subject!r}")
    stores = keys_of(service.stores, dict(keys), {})
    return await Eraser(service, subject, stores, column, patience).run()
