"""The locations that may still hold a person's data: how they are checked, and what a receipt says.

Invariant: a location is dropped only if a read shows that the data is gone, or if the caller has
checked it. A read that fails shows nothing.

An erasure removes the records from which it has learned the person's ids and these locations, so it
leaves a *note* in the journal for the next one. The note is durable before any such record is
removed, and has only digests of the subject and of values.
"""

from __future__ import annotations

import sqlite3
import sys
from collections import defaultdict
from collections.abc import Collection, Iterable
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from ..._base.batches import batches
from ..._base.formatting import count_of
from ..._base.ids import mint
from ..._base.log import logger
from ..._base.timeouts import awaited
from ..._coordination.internals import Internals
from ..._engine import ERASURE_NOTE_KEY, record_empty
from ..._exceptions import StoreError
from ..._stores import own_method
from ...stores import SqlStore
from .written_rows import Scan, WrittenRows

if TYPE_CHECKING:
    from ..._engine import Change, Trace
    from .person import Scope


REVIEW = "Add the person's to confirmed=, and the others to checked=, and erase again"

_LOG = logger("unanimity.audit")
_IDS_PER_BATCH = 200
_NAMED_MAX = 10
# What a receipt says about each kind of location in a store.
_DESCRIPTIONS = {
    "match": "{data}: the subject, or an id of the person's, occurs in {names}. Delete the "
    "person's rows there",
    "unread": "{data}: {names} could not be searched. Make sure that the store can read its "
    "tables, and that no row-level security applies to it",
    "shared": "{data}: facts that may hold the person's data, but lack their subject: {names}. "
    "Forget them",
    "row": "{count} in store '{store}', {together}, but without a subject: {names}. Set the "
    "subject of each",
    "id": "{count} in store '{store}', {together}, but without a row in '{rows}': {names}. Delete "
    "the person's",
    "projection": "{data}: its projection has received the person's events. Delete what it has "
    "built from them, or clear and rebuild it",
    "unknown": "{data}: operations whose effect is not known, such as procedure calls, custom "
    "steps or statements on an enlisted connection, were {together}. Delete the person's data "
    "there",
    "table": "{data}: {count} that keys= does not cover, {together}: {names}. Delete the person's "
    "entire rows there",
    "key": "{data}: {count} that keys= does not cover, {together}: {names}. Delete the person's "
    "data there",
}
_FORMAT = 1


class Location(NamedTuple):
    """Something that a coordination of the person has written to."""

    kind: str
    """In a store: "table", "key", "id" (under `keys`), "row" (of the first table), "unknown",
    "projection" or "deleted" (a key that may have older versions). Elsewhere: "stream", "run",
    "recipient" (a run that an outbox row is for), "draft", "bus" or "space" (in the journal's
    file). Each erasure finds these again: "match" and "unread" (tables), and "shared" (a fact).
    """
    store: str
    name: str
    table: tuple[str, ...] = ()


class Leftovers:
    """The ids and the locations that the erasures of one person have found."""

    def __init__(self, scope: Scope) -> None:
        """Start without locations."""
        self._service, self._person = scope.service, scope.person
        self._keys = {store.name: store for store in scope.stores}
        self._table, self._column = scope.table, scope.column
        self.deleted_ids: set[str] = set()
        """The ids to delete from the stores."""
        self.journal_ids: set[str] = set()
        """The ids whose coordinations are removed from the journal."""
        self.notes: list[str] = []
        """The coordinations that have the notes about this person."""
        self.locations: set[Location] = set()
        self._rows: dict[Location, WrittenRows] = {}
        self._errors: dict[str, str] = {}

    def add(self, location: Location, change: Change | None = None, id: str = "") -> None:
        """Add a location that a change of the coordination `id` has written to."""
        self.locations.add(location)
        if location.kind != "table" or change is None:
            return
        values = set(change.values)
        links = values.intersection(self._person.spellings) or values & self.deleted_ids
        rows = self._rows.setdefault(location, WrittenRows())
        rows.add((id, change.operation_id, *change.values), change, links)

    def read_note(self, trace: Trace) -> None:
        """Add the note in a coordination, if it is about this person."""
        note, name = trace.metadata[ERASURE_NOTE_KEY], self._person.with_subject
        if note["subject"] != self._person.digest:
            return
        if note["format"] > _FORMAT:
            raise StoreError(
                f"the erasure {trace.id} has format {note['format']}, but this release reads only "
                f"format {_FORMAT}; upgrade unanimity"
            )
        self.notes.append(trace.id)
        self.deleted_ids.update(map(name, note["deleted_ids"]))
        self.journal_ids.update(map(name, note["journal_ids"]))
        for kind, store, own, table, links, marks in note["locations"]:
            self.add(location := Location(kind, store, name(own), tuple(map(name, table))))
            # An interrupted erasure leaves several notes.
            known = self._rows.setdefault(location, WrittenRows(seen=sys.maxsize))
            links = set(map(name, links))
            known.links = known.links | links if links and known.links is not None else None
            known.marks |= {(column, digest): count for column, digest, count in marks}

    async def write_note(self, *, with_ids: bool) -> None:
        """Store the note in a new coordination, which makes the others obsolete."""
        stored, locations = self._person.without_subject, list[Any]()
        for it in sorted(self.locations):
            rows = self._rows.get(it, WrittenRows())
            links, marks = (
                (sorted(rows.links), rows.marks) if rows.links and rows.seen else ([], {})
            )
            names = [stored(it.name), [*map(stored, it.table)], [*map(stored, links)]]
            counts = [[*mark, count] for mark, count in sorted(marks.items())]
            locations.append([it.kind, it.store, *names, counts])
        ids = {"deleted_ids": self.deleted_ids, "journal_ids": self.journal_ids - self.deleted_ids}
        note = {
            "format": _FORMAT,
            "subject": self._person.digest,
            **{name: [*map(stored, sorted(it) * with_ids)] for name, it in ids.items()},
            "locations": locations,
        }
        record = (mint(), self._table.name, {ERASURE_NOTE_KEY: note})
        await Internals(self._service).call_engine(partial(record_empty, *record))
        self.notes.append(record[0])

    async def find_rows(self) -> None:
        """Find the person's rows in other tables, before a foreign key's action unlinks them."""
        for it in sorted(it for it in self.locations if it.kind == "table"):
            store = self._service.stores.get(it.store)
            try:
                if isinstance(store, SqlStore) and not await self._is_first_table(it):
                    await self._has_rows(store, it)
            except (StoreError, sqlite3.Error) as error:
                # `check` repeats the read. The message may contain personal data.
                message = "erase could not read the table %s in store '%s' (%s), and will try again"
                _LOG.warning(message, self._person.masked(it.name), it.store, type(error).__name__)

    def of_kind(self, kind: str) -> set[str]:
        """Return the names of the locations of one kind."""
        return {it.name for it in self.locations if it.kind == kind}

    def keep_only(self, kind: str, names: Collection[str]) -> None:
        """Replace the locations of a kind that is not in a store."""
        others = {it for it in self.locations if it.kind != kind}
        self.locations = others | {Location(kind, "", name) for name in names}

    async def check(self) -> None:
        """Drop the locations in stores that hold none of the person's data."""
        groups = defaultdict(list)
        for it in sorted(self.locations):
            if it.store and self._person.is_checked("store", it.store, self._name_of(it)):
                self.locations.remove(it)
            elif it.store in self._service.stores:
                groups[it.kind, it.store, it.name if it.kind == "table" else ""].append(it)
        # Whether a key is dropped depends on its row.
        for (kind, store, _), group in sorted(groups.items(), key=lambda it: it[0][0] != "row"):
            try:
                for some in batches(group, _IDS_PER_BATCH):
                    present = await self._present(kind, store, some)
                    self.locations.difference_update(it for it in some if it.name not in present)
            except Exception as error:
                # Raising would lose the receipt, and the message may contain personal data.
                self._errors[store] = type(error).__name__

    async def _present(self, kind: str, name: str, some: list[Location]) -> Collection[str]:
        store, keys = self._service.stores[name], self._keys.get(name)
        names = [it.name for it in some]
        if kind == "row" and keys is self._table:
            return await self._table.present(names, null_column=self._column)
        if kind == "id" and keys is not None:
            found = list(await keys.present(names))
            return set(found) - (set(await self._table.present(found)) - self.of_kind("row"))
        if kind == "key" and own_method(store, "get") is not None:
            return [key for key in names if await awaited(store.get(key)) is not None]
        if kind == "table" and isinstance(store, SqlStore):
            return names if await self._has_rows(store, some[0]) else ()
        return () if kind == "deleted" else names

    async def _has_rows(self, store: SqlStore, location: Location) -> bool:
        """Whether a table may still have a row that the person's statements wrote."""
        scan = Scan(store, location.table, self._person.digest)
        if await self._is_first_table(location):
            scan.only_without(self._column, is_explained=bool(self.deleted_ids))
        return await self._rows[location].may_remain(scan)

    async def _is_first_table(self, location: Location) -> bool:
        return location.store == self._table.name and await self._table.is_own(location.table)

    def _name_of(self, location: Location) -> str:
        keys = self._keys.get(location.store)
        return keys.key_of(location.name) if keys and location.kind == "id" else location.name

    def report(self, found: set[Location], left: list[str], locations: list[str]) -> None:
        """Add the locations in stores to a receipt, and those that a search has `found`."""
        groups, rows = defaultdict(list), self.of_kind("row")
        all = {
            it[1:3]: it for it in sorted(found) if not self._person.is_checked("store", *it[1:3])
        }
        known = [it for it in self.locations if it.store and it.kind != "deleted"]
        for it in sorted([*known, *(all[it] for it in all.keys() - {it[1:3] for it in known})]):
            if it.kind == "id" and it.name in rows:
                # It shares the fate of its row, unless only the row is deleted.
                continue
            groups[it.kind not in ("id", "row"), it.store, it.kind].append(self._name_of(it))
        for (_, store, kind), names in sorted(groups.items()):
            own = [self._person.location("store", store, name) for name in names]
            text = _DESCRIPTIONS[kind].format(
                data=f"{'other data' if store in self._keys else 'data'} in store '{store}'",
                count=count_of(len(names), "key" if kind == "id" else kind),
                names=listed(map(self._person.masked, names)),
                store=store,
                rows=self._table.name,
                together="written together with the person's data",
            )
            advice = "If a location has none of the person's data, add it to checked="
            if error := self._errors.get(store):
                advice = (
                    f"It could not be checked, because a read failed with {error}; it may have "
                    f"been renamed or dropped. {advice}"
                )
            left.append(f"{text}, and erase again. {advice}: {listed(own)}")
            locations += own


def listed(names: Iterable[str]) -> str:
    """Show the first few names. The receipt's `locations` has all of them."""
    names = list(names)
    more = f" and {len(names) - _NAMED_MAX} more" if len(names) > _NAMED_MAX else ""
    return ", ".join(map(repr, names[:_NAMED_MAX])) + more
