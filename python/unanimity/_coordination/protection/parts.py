"""The parts of one block, together."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from ..._exceptions import InvalidRequest
from ..._stores.names import _unwrapped, name_in
from ..._stores.part import Part
from .files import FolderPart
from .kinds import CustomPart, Kind, Operation, Values
from .points import PointsPart
from .rows import RowsPart
from .scopes import kind_of
from .storage import SavedPart

_KINDS: dict[str | None, type[Kind]] = {
    "custom": CustomPart,
    "files": FolderPart,
    "rows": RowsPart,
    "points": PointsPart,
}


async def open_parts(
    stores: Mapping[str, Any], declared: Iterable[Part | SavedPart], journal: Path
) -> list[Kind]:
    """Bind parts to a service's stores. Raises InvalidRequest if one cannot be restored."""
    parts = []
    for one in declared:
        name = name_in(stores, one.store)
        store = _unwrapped(stores[name])
        kind = _kind_of(name, store)
        selection = one.selection if kind is CustomPart else store.part(**one.selection).selection
        parts.append(kind(name, store, selection))
        parts[-1].is_saved = isinstance(one, SavedPart)
        await parts[-1].open(journal)
    for part in parts:
        await part.relate(parts)
    return parts


def _kind_of(name: str, store: object) -> type[Kind]:
    if (kind := _KINDS.get(kind_of(store))) is not None:
        return kind
    raise InvalidRequest(
        f"the store '{name}' offers no parts; implement read_part() and get(), or use a transaction"
    )


def locations_of(part: Kind, journal: Path) -> list[str]:
    """Name a part's store. One name stays the same if it moves together with the journal."""
    paths = [str(part.path or "")]
    if part.path is not None and part.path.anchor == journal.anchor:
        paths.append(os.path.relpath(part.path, journal.parent))
    return [f"{part.identity} {it}".strip() for it in paths]


def changes(parts: list[Kind], now: list[Values], target: list[Values]) -> list[Operation]:
    """Return the operations that turn one state of the parts into another."""
    order = sorted(range(len(parts)), key=lambda at: parts[at].rank)
    steps = [(at, parts[at].deletions) for at in reversed(order)]
    steps += [(at, parts[at].writes) for at in order]
    return [
        {"store": parts[at].name, **operation}
        for at, step in steps
        for operation in step(now[at], target[at])
    ]
