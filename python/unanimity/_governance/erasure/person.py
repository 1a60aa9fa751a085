"""The person whose data is being erased: how to find them, and how to name a location without them.

The rules of a search are in `crates/unanimity-core/src/protocol/footprint`.

`IdMentions` decides whether an operation is about one of the person's rows or keys. Invariant: a
short number is certainly an id only where a statement on that table alone binds it to the id
column. Anywhere else, it may be a quantity or the id of another row.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable
from collections.abc import Set as AbstractSet
from functools import partial
from hashlib import sha256
from itertools import product
from typing import TYPE_CHECKING, Any, NamedTuple
from uuid import UUID

from ..._coordination.internals import Internals
from ..._engine import Change, Search, Trace, is_short_number
from ..._exceptions import InvalidRequest, StoreError
from ..._runtime.portions import taken
from ..._tables import Table
from ...stores import SqlStore
from ..facts.owners import owner_of
from ..keys.store_keys import StoreKeys, TableKeys, syntaxes_of

if TYPE_CHECKING:
    from ..._coordination.service import ServiceCore


# How surely a value refers to the person, as in `Mention`. No mention is 0.
POSSIBLE, CERTAIN = 1, 2

_MASK = "{subject}"
_ERASABLE = ("journal", "events", "drafts", "space", "vacuum")
_UNKNOWN = ""
_PLURALS = {"s": "", "es": "", "ies": "y", "ves": "f", "people": "person", "children": "child"}
_REFERENCES = {
    "sqlite": "SELECT lower(own.name) AS t, lower(`from`) AS c FROM sqlite_master AS own, "
    "pragma_foreign_key_list(own.name) WHERE own.type = 'table' AND lower(`table`) = lower(?)",
    "postgresql": "SELECT lower(own.relname) AS t, lower(attname) AS c FROM pg_constraint "
    "JOIN pg_class own ON own.oid = conrelid JOIN pg_class other ON other.oid = confrelid "
    "JOIN pg_attribute ON attrelid = conrelid AND attnum = ANY(conkey) "
    "WHERE other.relname::text = ?",
    "mysql": "SELECT lower(table_name) AS t, lower(column_name) AS c "
    "FROM information_schema.key_column_usage WHERE referenced_table_name = ?",
}


class TracedEvent(NamedTuple):
    """A part of an event stream: the "data" of an event, its "snapshot", or its "names"."""

    part: str
    position: int
    stream: str
    version: int
    coordination_id: str
    mention: int
    has_id: bool
    owner: object

    @property
    def path(self) -> tuple[str, str, str]:
        """The parts of its location."""
        return "events", self.stream, str(self.version) if self.part == "data" else self.part


class Person:
    """A subject, and what the caller has found out about the locations in an earlier receipt."""

    def __init__(
        self,
        service: ServiceCore,
        subject: object,
        fields: list[str],
        checked: Collection[str],
        confirmed: Collection[str],
    ) -> None:
        """Validate the arguments of `erase`. A small number is the subject only in `fields`."""
        if not isinstance(subject, (str, UUID, int)) or isinstance(subject, bool) or subject == "":
            raise InvalidRequest(
                f"subject must be a non-empty str, a UUID or an int, got {subject!r}"
            )
        self._service = service
        # The `str` of an enum's member is its name.
        self.text = str(getattr(subject, "value", subject))
        self.is_short_number = is_short_number(self.text)
        self._search = Search(self.text, fields, syntaxes_of(service.stores))
        self.spellings = self._search.spellings
        self.digest = owner_of(min(self.spellings))
        self.owners = set(map(owner_of, self.spellings))
        self._checked, self._confirmed = _names("checked", checked), _names("confirmed", confirmed)
        for name in sorted(self._confirmed):
            if name.partition("/")[0] not in _ERASABLE:
                raise InvalidRequest(
                    f"confirmed= takes only locations in {', '.join(_ERASABLE)}, got {name!r}; "
                    "delete the person's data there yourself, and pass the location as checked="
                )
            if name in self._checked:
                raise InvalidRequest(f"{name!r} is both checked and confirmed; pass it only once")
        words = [*self.spellings, *(it for it in self.text.split() if len(it) > 2)]
        pattern = "|".join(map(re.escape, words))
        self._words = re.compile(rf"(?<![A-Za-z0-9])({pattern})(?![A-Za-z0-9])", re.IGNORECASE)

    def mention_in(self, value: Any) -> int:
        """Return how surely a value, or the JSON in its strings, refers to the person."""
        return self._search.mention_in(value)

    def look_for_ids(self, ids: Iterable[str], fields: list[str]) -> None:
        """Make searches return what has one of these ids. A short one counts only in `fields`."""
        self._search = self._search.with_ids(list(ids), fields)

    def has_id_in(self, value: Any) -> bool:
        """Whether a value has one of the ids that searches look for."""
        return self._search.has_id_in(value)

    async def find(self, names: Iterable[str] = ()) -> list[Trace]:
        """Find the coordinations that mention the person, or one of these ids, keys or tables."""
        return await self._rows(self._search.find, list(names))

    async def find_continued(self) -> list[Trace]:
        """Find the continued runs without a subject label, and their earlier generations' parts."""
        return await self._rows(self._search.find_continued)

    async def read(self, ids: Iterable[str]) -> list[Trace]:
        """Read these coordinations, and the parts of the finished ones."""
        return await self._rows(self._search.read, list(ids))

    async def find_events(self, streams: set[str]) -> list[TracedEvent]:
        """Find the parts of streams that may be the person's, and the events of these streams."""
        return [TracedEvent(*row) for row in await self._rows(self._search.find_events, streams)]

    async def erase_notices(self, names: set[str]) -> int:
        """Remove the notices that mention the person, or one of these ids or keys."""
        call = partial(self._search.erase_notices, names)
        count: int = await Internals(self._service).call_engine(call)
        return count

    async def _rows(self, call: Callable[..., None], *arguments: object) -> list[Any]:
        rows: Any = await Internals(self._service).call_engine(partial(call, *arguments))
        return await taken(rows, lambda row: row)

    def masked(self, name: str) -> str:
        """Return a key or an id as a receipt shows it."""
        masked = self._words.sub(_MASK, name)
        if masked.replace(_MASK, self.text) == name:
            return masked
        # Another name may be masked in the same way.
        return f"{masked}~{sha256(name.encode()).hexdigest()[:6]}"

    def location(self, *path: str) -> str:
        """Return the name of a location. Its last part may contain the subject."""
        return "/".join([*path[:-1], self.masked(path[-1])]) if len(path) > 1 else path[0]

    def is_checked(self, *path: str, is_exact: bool = False) -> bool:
        """Whether the caller has ruled out a location. An exact match needs its own name."""
        return self._depth(self._checked, path) > max(self._depth(self._confirmed, path), is_exact)

    def is_confirmed(self, *path: str) -> bool:
        """Whether the caller has found a record, an event or a draft to be the person's."""
        return self._depth(self._confirmed, path) > self._depth(self._checked, path)

    def is_confirmed_by_name(self, *path: str) -> bool:
        """Like `is_confirmed`, but a name that stands for several locations does not count."""
        return self._depth(self._confirmed, path) == len(path)

    def _depth(self, names: set[str], path: tuple[str, ...]) -> int:
        """Return the length of the longest start of a path that is named, or 0."""
        for length in range(len(path) if names else 0, 0, -1):
            shown = self.location(*path[:length])
            if path[0] == "events" and length > 2:
                shown = f"{self.location(*path[:2])}/{path[2]}"
            if shown in names or "/".join(path[:length]) in names:
                return length
        return 0

    def without_subject(self, name: str) -> list[str | int]:
        """Split a key or an id into text and the numbers of spellings, to store it."""
        spellings = sorted(self.spellings)
        parts = re.split(f"({'|'.join(map(re.escape, spellings))})", name)
        return [spellings.index(it) if it in spellings else it for it in parts]

    def with_subject(self, parts: list[str | int]) -> str:
        """The inverse of `without_subject`."""
        return "".join(it if isinstance(it, str) else sorted(self.spellings)[it] for it in parts)


class Scope(NamedTuple):
    """The arguments of an erasure. `column` of `table` says whose the ids in `stores` are."""

    service: ServiceCore
    person: Person
    stores: list[StoreKeys]
    table: TableKeys
    column: str
    patience: float


def _names(argument: str, given: Collection[str]) -> set[str]:
    is_list = isinstance(given, Collection) and not isinstance(given, str)
    if not is_list or not all(isinstance(it, str) for it in given):
        raise InvalidRequest(
            f"{argument} must be a list of the locations in a receipt, such as "
            f"['store/rows/stock'], got {given!r}"
        )
    return set(given)


def singulars_of(table: str) -> list[str]:
    """Return what a row of a table may be called, such as `entry` for `blog_entries`."""
    names = {table.lower(), table.lower().rpartition("_")[2]}
    ends = ((name, end) for name in names for end in _PLURALS if name.endswith(end))
    return sorted(filter(None, names | {it.removesuffix(end) + _PLURALS[end] for it, end in ends}))


class IdMentions:
    """Looks for ids in the operations of a service."""

    def __init__(self, scope: Scope) -> None:
        """Nothing is read until it is needed."""
        self._stores, self._keys = scope.service.stores, {it.name: it for it in scope.stores}
        self._table, self._column, self._person = scope.table, scope.column.lower(), scope.person
        self._columns: dict[tuple[str, ...], list[str]] = {}
        self._references: set[tuple[str, str]] | None = None
        stems = singulars_of(scope.table._table.bare_name)
        self.fields = [f"{stem}{end}" for stem in stems for end in ("", "_id", "id")]
        """The names under which other tables and values refer to a row."""

    async def in_change(self, change: Change, ids: AbstractSet[str]) -> int:
        """Return how surely an operation is about one of these ids."""
        keys = self._keys.get(change.store)
        own = ids & set(keys.ids_in(change)) if keys is not None else set()
        if not change.has_statement:
            return CERTAIN * bool(own)
        if not (found := ids & set(change.values)):
            return 0
        bound, mention = await self._values_by_column(change), 0
        for id in found:
            columns = {name for name, values in bound.items() if id in values} or {_UNKNOWN}
            others = set(change.names).difference(it.lower() for it in change.table)
            names = columns | others if _UNKNOWN in columns else columns
            is_reference = not is_short_number(id) or not names.isdisjoint(self.fields)
            if not is_reference and change.store == self._table.name:
                references = await self.references()
                tables = (it[-1].lower() for it in change.tables)
                is_reference = not references.isdisjoint(product(tables, names))
            if is_reference and not change.stores_nothing:
                mention = max(mention, POSSIBLE)
            if id in own:
                mention = max(mention, self._in_own_table(keys, change, id, bound))
        return mention

    async def sets_subject(self, change: Change) -> bool:
        """Whether a statement on the first table has the person in the column of the subjects."""
        if change.store != self._table.name or not change.table:
            return False
        subjects = (await self._values_by_column(change))[self._column]
        return bool(subjects & {*self._person.spellings}) and await self._table.is_own(change.table)

    def _in_own_table(
        self, keys: StoreKeys | None, change: Change, id: str, bound: dict[str, set[str]]
    ) -> int:
        """Judge a statement that names the table, or the label, under which the ids are kept."""
        guess = POSSIBLE if is_short_number(id) else CERTAIN
        if not isinstance(keys, TableKeys) or not change.table:
            return guess
        if change.table[-1].lower() != keys._table.bare_name.lower():
            return 0 if is_short_number(id) else CERTAIN
        rows = bound[keys._table.bare_id.lower()]
        if id in rows:
            # The database may have given the id to the person after deleting this row.
            owners = bound[self._column] if keys is self._table else set()
            return guess if owners and owners.isdisjoint(self._person.spellings) else CERTAIN
        is_explained = id not in bound[_UNKNOWN] and any(id in it for it in bound.values())
        # The statement may compute something from the value, or exclude the row.
        return 0 if rows or is_explained else POSSIBLE

    async def references(self) -> set[tuple[str, str]]:
        """Return the tables and columns that have a foreign key to the first table."""
        if self._references is None:
            table = self._table._table
            rows = await table.fetch(_REFERENCES[table.store._dialects[0]], table.bare_name)
            self._references = {(row["t"], row["c"]) for row in rows}
        return self._references

    async def _values_by_column(self, change: Change) -> dict[str, set[str]]:
        bound = defaultdict(set)
        for column, value in change.columns:
            name = _UNKNOWN if column == "rowid" else column
            if column.isdecimal():
                names = await self._columns_of(change)
                name = names[int(column)] if int(column) < len(names) else _UNKNOWN
            bound[name].add(value)
        return bound

    async def _columns_of(self, change: Change) -> list[str]:
        """Return the columns of a statement's table in order, or none if they cannot be read."""
        store, key = self._stores.get(change.store), (change.store, *change.table)
        if key not in self._columns and change.table and isinstance(store, SqlStore):
            name = ".".join(map(Table(store, "table.id").quoted, change.table))
            try:
                types = await store._column_types(f"SELECT * FROM {name} WHERE 1 = 0")
            except StoreError:
                # The table may have been dropped. A value without a column is judged cautiously.
                types = {}
            self._columns[key] = [it.lower() for it in types]
        return self._columns.get(key, [])
