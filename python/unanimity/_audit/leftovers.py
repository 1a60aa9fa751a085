"""The locations that may still hold a person's data: how they are checked, and what a receipt says.

Invariant: a location is dropped only if a read shows that the data is gone, or if the caller has
checked it. A read that fails shows nothing.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from inspect import isawaitable
from typing import TYPE_CHECKING, NamedTuple

from .._base.batches import batches
from .._base.formatting import count_of
from .._stores import own_method
from .._tables import Table
from ..stores import SqlStore
from .keys import KeyValueKeys, StoreKeys, TableKeys, as_text, is_number

if TYPE_CHECKING:
    from .._coordination.service import ServiceCore
    from .._engine import Change
    from .person import Person

__all__ = ["Leftovers", "Location", "listed"]

_IDS_PER_BATCH = 200
# SQLite limits the depth of an expression to 1,000.
_TESTS_MAX = 500
_ESCAPABLE = re.compile(r"[^A-Za-z0-9 @.-]+")
_NAMED_MAX = 10


class Location(NamedTuple):
    """Something that a coordination of the person has written to."""

    kind: str
    """In a store: "table", "key", "id" (under `keys`), "row" (of the first table), "unknown",
    "projection" or "deleted" (a key that may have older versions). Elsewhere: "stream", "run",
    "draft", "bus" or "space" (in the journal's file).
    """
    store: str
    name: str
    table: tuple[str, ...] = ()


@dataclass
class _Rows:
    """What is known about the rows that the person's statements wrote to one table."""

    links: set[str] | None = field(default_factory=set)
    """Forms of the subject, and ids of the person. Each row has one. None if that is not known."""
    values: set[str] | None = field(default_factory=set)
    """The strings that were written. None if a statement may have copied others."""
    were_seen: bool = False
    """Whether a read has found rows by these links."""


class Leftovers:
    """The locations of one person."""

    def __init__(
        self,
        service: ServiceCore,
        person: Person,
        stores: list[StoreKeys],
        table: TableKeys,
        column: str,
    ) -> None:
        """`column` of `table` says whose the ids in `stores` are."""
        self._service, self._person = service, person
        self._keys = {store.name: store for store in stores}
        self._table, self._column = table, column
        self.ids: Collection[str] = ()
        """The person's ids."""
        self.locations: set[Location] = set()
        self._rows: dict[Location, _Rows] = {}
        self._errors: dict[str, str] = {}

    def add(self, location: Location, change: Change | None = None) -> None:
        """Add a location that a change has written to."""
        self.locations.add(location)
        if location.kind != "table" or change is None:
            return
        rows, values = self._rows.setdefault(location, _Rows()), set(change.values)
        links = values.intersection(self._person.spellings) or values.intersection(self.ids)
        rows.were_seen &= rows.links is not None and links <= rows.links
        rows.links = rows.links | links if links and rows.links is not None else None
        is_plain = rows.values is not None and "select" not in change.names
        rows.values = values.union(rows.values or ()) if is_plain else None

    def restore(self, location: Location, links: set[str]) -> None:
        """Add a location that an earlier erasure has listed, with the result of `links_of`."""
        self.locations.add(location)
        self._rows[location] = _Rows(links or None, None, were_seen=True)

    def links_of(self, location: Location) -> list[str]:
        """Return the values by which the person's rows in a table were found."""
        rows = self._rows.get(location)
        return sorted(rows.links) if rows and rows.links and rows.were_seen else []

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
        for (kind, store, _), group in groups.items():
            try:
                for some in batches(group, _IDS_PER_BATCH):
                    present = await self._present(kind, store, some)
                    self.locations.difference_update(it for it in some if it.name not in present)
            except Exception as error:
                # Raising would lose the receipt, and the message may contain personal data.
                self._errors[store] = type(error).__name__

    async def _present(self, kind: str, name: str, some: list[Location]) -> Collection[str]:
        store, keys, names = (
            self._service.stores[name],
            self._keys.get(name),
            [it.name for it in some],
        )
        if kind == "row" and keys is self._table:
            return await self._table.present(names, null_column=self._column)
        if kind == "id" and keys is not None:
            found = list(await keys.present(names))
            return set(found).difference(await self._table.present(found))
        if kind == "key" and own_method(store, "get") is not None:
            present = []
            for key in names:
                value = store.get(key)
                present += [key] * ((await value if isawaitable(value) else value) is not None)
            return present
        if kind == "table" and isinstance(store, SqlStore):
            return names if await self._has_rows(store, some[0]) else ()
        return () if kind == "deleted" else names

    async def _has_rows(self, store: SqlStore, location: Location) -> bool:
        """Whether a table may still have a row that the person's statements wrote."""
        table, rows = Table(store, "table.id", "the table"), self._rows[location]
        select = f"SELECT * FROM {'.'.join(map(table.quoted, location.table))} WHERE 1 = 1"
        is_first = location.store == self._table.name and await self._table.is_own(location.table)
        if is_first:
            # The person's rows are deleted, and the others are someone else's.
            select += f" AND {table.quoted(self._column)} IS NULL"
        if not (first := await store.fetch(f"{select} LIMIT 1")):
            return False
        columns = [as_text(table, table.quoted(it)) for it in first[0]]

        async def has_any(test: str, values: Collection[str]) -> bool:
            for some in batches(sorted(values), max(1, _TESTS_MAX // len(columns))):
                condition = " OR ".join(test.format(it) for it in columns for _ in some)
                query = f"{select} AND ({condition}) LIMIT 1"
                if await table.fetch(query, *some * len(columns)):
                    return True
            return False

        if rows.links is None:
            return True
        if await has_any("{} = ?", rows.links):
            rows.were_seen = True
            return True
        if rows.were_seen:
            return False
        # A row may have lost its link, as by ON DELETE SET NULL, or have it inside a longer value.
        texts = {it for it in rows.values or () if not is_number(it)}
        if not is_first and texts <= rows.links:
            return True
        patterns = {f"%{_ESCAPABLE.sub('%', it.lower())}%" for it in texts | rows.links}
        return await has_any("lower({}) LIKE ?", patterns)

    def _name_of(self, location: Location) -> str:
        keys = self._keys.get(location.store)
        if location.kind == "id" and isinstance(keys, KeyValueKeys):
            return keys.key_of(location.name)
        return location.name

    def report(self, left: list[str], locations: list[str]) -> None:
        """Add the locations in stores to a receipt."""
        groups = defaultdict(list)
        for it in sorted(it for it in self.locations if it.store and it.kind != "deleted"):
            groups[it.kind not in ("id", "row"), it.store, it.kind].append(self._name_of(it))
        for (_, store, kind), names in sorted(groups.items()):
            own = [self._person.location("store", store, name) for name in names]
            shown = listed(map(self._person.masked, names))
            error = self._errors.get(store)
            left.append(
                f"{self._describe(kind, store, len(names), shown)}, and erase again. "
                + (
                    f"It could not be checked, because a read failed with {error}. "
                    if error
                    else ""
                )
                + f"If a location has none of the person's data, add it to checked=: {listed(own)}"
            )
            locations += own

    def _describe(self, kind: str, store: str, count: int, names: str) -> str:
        together = "written together with the person's data"
        data = f"{'other data' if store in self._keys else 'data'} in store '{store}'"
        if kind == "row":
            return (
                f"{count_of(count, 'row')} in store '{store}', {together}, but without a subject: "
                f"{names}. Set the subject of each"
            )
        if kind == "id":
            return (
                f"{count_of(count, 'key')} in store '{store}', {together}, but without a row in "
                f"'{self._table.name}': {names}. Delete the person's"
            )
        if kind == "projection":
            return (
                f"{data}: its projection has received the person's events. Delete what it has "
                "built from them, or clear and rebuild it"
            )
        if kind == "unknown":
            return (
                f"{data}: operations whose effect is not known, such as procedure calls, custom "
                f"steps or statements on an enlisted connection, were {together}. Delete the "
                "person's data there"
            )
        return (
            f"{data}: {count_of(count, kind)} that keys= does not cover, {together}: {names}. "
            "Delete the person's data there"
        )


def listed(names: Iterable[str]) -> str:
    """Show the first few names. The receipt's `locations` has all of them."""
    names = list(names)
    more = f" and {len(names) - _NAMED_MAX} more" if len(names) > _NAMED_MAX else ""
    return ", ".join(map(repr, names[:_NAMED_MAX])) + more
