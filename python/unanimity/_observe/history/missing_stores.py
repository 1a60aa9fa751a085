"""Finds open coordinations that no process can finish, because one of their stores is missing.

A service takes over a dead process's coordination only if it has all of its stores. If a new
deployment has removed or renamed one, the coordination stays open, and its prepared data stays
locked in the other stores. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING

from ..._base.formatting import plain

if TYPE_CHECKING:
    from .records import CoordinationRecord

_NAMED_MAX = 5


@dataclass(frozen=True)
class MissingStores:
    """The coordinations that cannot be finished, and the missing stores."""

    ids: tuple[str, ...]
    stores: tuple[str, ...]

    def __str__(self) -> str:
        return self.text()

    def text(self, **options: str) -> str:
        """Return the warning, with a suggested command. `options` identify the journal."""
        from ..._base.formatting import command

        one = len(self.ids) == 1
        shown = ", ".join(f"'{plain(id)}'" for id in self.ids[:_NAMED_MAX])
        more = f" and {len(self.ids) - _NAMED_MAX} more" if len(self.ids) > _NAMED_MAX else ""
        names = ", ".join(f"'{plain(store)}'" for store in self.stores)
        missing = f"store {names} is" if len(self.stores) == 1 else f"stores {names} are"
        noun = "coordination" if one else "coordinations"
        return (
            f"the {noun} {shown}{more} cannot be finished here: the {missing} missing. "
            "Data prepared in the other stores stays locked. Start a service with all of the "
            f"stores, or run `{command('recover', **options)}` with one --store option per "
            "store; if a store is permanently gone, provide a stand-in with the same name"
        )


def find_missing_stores(
    records: Iterable[CoordinationRecord], stores: Iterable[str]
) -> MissingStores | None:
    """Find the missing stores of `records`, which are the open coordinations of dead processes."""
    present = frozenset(stores)
    ids: list[str] = []
    missing: set[str] = set()
    for record in records:
        absent = set(record.participating_stores) - present
        if absent:
            ids.append(record.coordination_id)
            missing |= absent
    return MissingStores(tuple(ids), tuple(sorted(missing))) if ids else None
