"""Describes the data that a part selects or an operation changes, so that the two can be compared.

Invariant: two scopes are disjoint only if their descriptions prove it.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

from ..._engine import Change
from ..._stores.names import _unwrapped
from ...stores import FileStore, PostgresStore, SqliteStore

INSIDE, OUTSIDE, UNSURE = "inside", "outside", "unsure"
Target = tuple[str, str | Sequence[str] | None]
"""A store, and a key or a statement, or else the names of tables. None stands for everything."""
_WITHOUT_VALUES = {"delete", "drop", "truncate", "alter"}
# With any of these words, a statement may change other rows than those that its values name.
_WIDENING = {"select", "with", "or", "not", "case", "is", "between", "conflict", "replace", "merge"}


@dataclass(frozen=True)
class Scope:
    """Some data of one store."""

    place: str
    """The same for all stores that may have the data."""
    path: list[str] = field(default_factory=list)
    """The components of a folder or a file, or the name of a table. Empty for everything."""
    where: dict[str, list[str]] = field(default_factory=dict)
    """The values that the filter allows, by field."""
    identity: str | None = None
    """Tells the stores of one place apart, if both have one."""
    columns: list[str] = field(default_factory=list)
    """The columns of a table, in their order."""

    def overlaps(self, other: Scope) -> bool:
        """Whether the two may have data in common."""
        own, theirs = self.path, other.path
        if self.place != other.place or own[: len(theirs)] != theirs[: len(own)]:
            return False
        if len({self.identity, other.identity} - {None}) > 1:
            return False
        fields = self.where.keys() & other.where.keys()
        return all(self._shares(it, other) for it in fields)

    def _shares(self, name: str, other: Scope) -> bool:
        own, theirs = ({*map(comparable, it.where[name])} for it in (self, other))
        if self.place.startswith("custom") and "prefix" in name:
            pairs = ((a, b) for a in self.where[name] for b in other.where[name])
            return any(a.startswith(b) or b.startswith(a) for a, b in pairs)
        return not own.isdisjoint(theirs)


def overlap(some: Iterable[Scope], others: list[Scope]) -> bool:
    """Whether any two of these scopes overlap."""
    # A generator would take most of the time of a block that meets hundreds of others.
    for one in some:
        for other in others:
            if one.overlaps(other):
                return True
    return False


def comparable(text: str) -> str:
    """Return one spelling for values that a database may take for equal."""
    try:
        number = float({"True": "1", "False": "0"}.get(text, text))
    except ValueError:
        return text.casefold().rstrip().replace("-", "")
    # A large integer would be rounded to its neighbours.
    return text if abs(number) > 1 << 53 else str(number)


def kind_of(store: object) -> str | None:
    """Return the kind of parts that a store offers, if any."""
    if hasattr(store, "read_part") and hasattr(store, "get"):
        return "custom"
    if isinstance(store, FileStore):
        return "files"
    if isinstance(store, (SqliteStore, PostgresStore)):
        return "rows"
    return "points" if hasattr(store, "_points_where") else None


def scope_of_store(name: str, store: Any) -> Scope:
    """Return the scope of everything in a store that offers parts."""
    kind = kind_of(store)
    if kind == "files":
        return Scope("files", _components(Path(store._path).resolve()))
    if kind == "rows" and isinstance(store, SqliteStore):
        return Scope(f"sqlite {Path(store._path).resolve()}")
    if kind == "rows":
        created_at = store._native.created_at()
        return Scope("postgresql", identity=None if created_at is None else str(created_at))
    return Scope(f"points {store._collection_name()}" if kind == "points" else f"custom {name}")


def scope_of_part(name: str, store: Any, selection: Mapping[str, Any]) -> Scope:
    """Return the scope of a part."""
    whole, kind = scope_of_store(name, store), kind_of(store)
    if kind == "files":
        folder = Path(*whole.path, selection.get("folder", ""))
        return replace(whole, path=_components(folder))
    given = selection if kind == "custom" else selection.get("where", {})
    where = {}
    for column, allowed in given.items():
        values = allowed if isinstance(allowed, (list, tuple, set, frozenset)) else [allowed]
        # Other values are conditions in a store's own language.
        if not any(isinstance(it, (Mapping, list, tuple)) for it in values):
            where[column.lower() if kind == "rows" else column] = sorted(map(str, values))
    table = str(selection.get("table", "")).rpartition(".")[2].strip('"').lower()
    return replace(whole, path=[table] if kind == "rows" else [], where=where)


def _components(path: Path) -> list[str]:
    return [os.path.normcase(it) for it in path.parts]


@dataclass(frozen=True)
class Write:
    """Something that an operation may change."""

    store: str
    scope: Scope | None
    """None in a store without parts."""
    key: str | None = None
    statement: Callable[[], Change] | None = None
    """Reads the statement with its parameters, if it uses no other table."""
    is_exact: bool = True
    payload: Mapping[str, Any] = field(default_factory=dict)
    """The fields of the point that it puts."""

    def aims_at(self, part: Scope) -> bool:
        """Whether it names the values of a part's filter, or all rows of the part's table."""
        if self.scope is None or not self.scope.overlaps(part):
            return False
        bound = [(name, str(it)) for name, it in self.payload.items() if name in part.where]
        if self.statement is not None:
            try:
                change = self.statement()
            except (TypeError, ValueError):
                return True
            if not part.where or {"insert", "where", "values"}.isdisjoint(change.names):
                return True
            positions = {str(at): name for at, name in enumerate(part.columns)}
            bound = [(positions.get(column, column), value) for column, value in change.columns]
        return bool(part.where) and all(
            any(column == name and value in allowed for column, value in bound)
            for name, allowed in part.where.items()
        )

    def effect_on(self, parts: list[Scope]) -> str | list[str]:
        """Say where it lies relative to parts, or return a store and a key that decide this."""
        met = [it for it in parts if self.scope is not None and it.overlaps(self.scope)]
        if not met or self.scope is None:
            return OUTSIDE
        if not self.is_exact:
            return UNSURE
        if self.key is not None:
            return [self.store, self.key]
        contains = (it for it in met if len(it.path) <= len(self.scope.path))
        return INSIDE if any(map(self._keeps_to_filter, contains)) else UNSURE

    def _keeps_to_filter(self, part: Scope) -> bool:
        if not part.where or self.statement is None:
            return not part.where
        try:
            change = self.statement()
        except (TypeError, ValueError):
            return False
        names, bound = change.names, change.columns
        positions = {str(at): name for at, name in enumerate(part.columns)}
        bound = [(positions.get(column, column), value) for column, value in bound]
        if names[0] == "insert":
            # Each row must have all of its values.
            is_plain = len({*Counter(column for column, _ in bound).values()}) == 1
            is_plain &= all(column for column, _ in bound)
        else:
            before = names[: names.index("where")] if "where" in names else names
            is_plain = part.where.keys().isdisjoint(before)
        found = {it: {value for column, value in bound if column == it} for it in part.where}
        is_allowed = all(it and it <= {*part.where[name]} for name, it in found.items())
        return is_plain and is_allowed and _WIDENING.isdisjoint(names)


@dataclass(frozen=True)
class Outline:
    """What is needed to find the scopes of a store's operations, even in another process."""

    kind: str
    whole: Scope
    dialect: str | None


def outlines_of(stores: Mapping[str, Any]) -> dict[str, Outline]:
    """Describe the stores that offer parts."""
    outlines = {}
    for name, store in zip(stores, map(_unwrapped, stores.values()), strict=True):
        # A mock can have the class of a store, but has no data.
        with suppress(AttributeError):
            if (kind := kind_of(store)) is not None:
                dialect = store._dialects[0] if kind == "rows" else None
                outlines[name] = Outline(kind, scope_of_store(name, store), dialect)
    return outlines


def _changes_in(operations: object) -> list[tuple[str, dict[str, Any]]]:
    """List each operation and compensation with its store. The engine rejects malformed ones."""
    changes = []
    for operation in operations if isinstance(operations, (list, tuple)) else ():
        if not isinstance(operation, dict) or not isinstance(name := operation.get("store"), str):
            continue
        if operation.get("type") not in ("check", "note"):
            changes.append((name, operation))
            if isinstance(compensation := operation.get("compensation"), dict):
                changes.append((name, compensation))
    return changes


def writes_of(outlines: Mapping[str, Outline], operations: object) -> list[Write]:
    """List what the operations of a request may change."""
    writes: list[Write] = []
    for name, operation in _changes_in(operations):
        outline = outlines.get(name)
        writes += [Write(name, None)] if outline is None else _writes_in(name, outline, operation)
    return writes


def writes_to_tables(name: str, whole: Scope, tables: Sequence[str] | None) -> list[Write]:
    """List what an enlisted connection may change. None stands for unknown tables."""
    paths = [[]] if tables is None else [[it.lower()] for it in tables]
    return [Write(name, replace(whole, path=it), is_exact=False) for it in paths]


def targets_of(outlines: Mapping[str, Outline], operations: object) -> list[Target]:
    """Return the fields that determine the scopes of operations. This is cheaper than those."""
    targets: dict[Target, None] = {}
    for name, operation in _changes_in(operations):
        if (outline := outlines.get(name)) is not None:
            text = operation.get("statement" if outline.kind == "rows" else "key")
            targets[name, text if isinstance(text, str) else None] = None
    return [*targets]


def scopes_of_targets(outlines: Mapping[str, Outline], targets: Iterable[Target]) -> list[Scope]:
    """Return the scopes that `writes_of` or `writes_to_tables` would."""
    writes: list[Write] = []
    for name, it in targets:
        if it is None or isinstance(it, str):
            writes += _writes_in(name, outlines[name], {"key": it, "statement": it})
        else:
            writes += writes_to_tables(name, outlines[name].whole, it)
    return [it.scope for it in writes if it.scope is not None]


def _writes_in(name: str, outline: Outline, operation: dict[str, Any]) -> Iterator[Write]:
    kind, whole, key = outline.kind, outline.whole, operation.get("key")
    if kind == "rows":
        yield from _writes_of_statement(name, outline, operation)
    elif not isinstance(key, str):
        yield Write(name, whole, is_exact=False)
    elif kind == "files":
        yield Write(name, replace(whole, path=whole.path + _components(Path(key))))
    elif kind == "custom":
        yield Write(name, replace(whole, where={"prefix": [key]}), key)
    else:
        point = operation.get("value")
        payload = point.get("payload") if isinstance(point, Mapping) else None
        yield Write(name, whole, key, payload=payload if isinstance(payload, Mapping) else {})


def _writes_of_statement(name: str, outline: Outline, operation: dict[str, Any]) -> Iterator[Write]:
    whole, text = outline.whole, operation.get("statement")
    syntaxes = {name: str(outline.dialect)}
    change = Change({"store": name, "statement": str(text)}, syntaxes)
    if not isinstance(text, str) or not change.is_understood:
        yield Write(name, whole, is_exact=False)
    elif change.table and (change.tables or "delete" in change.names):
        read = partial(Change, {**operation, "store": name}, syntaxes)
        yield Write(name, replace(whole, path=[change.table[-1].lower()]), statement=read)
    elif _WITHOUT_VALUES.isdisjoint(change.names):
        yield from (Write(name, replace(whole, path=[it[-1].lower()])) for it in change.tables)
    else:
        yield from writes_to_tables(name, whole, list(dict.fromkeys(change.names)))
