"""Records whose data a fact or a run holds. An *owner* is the digest of a subject.

A fact belongs to its subject, and to the owners in this table. Logged and drafted states carry a
copy. Invariants: owners are written with the data; only a new text or a deletion ends them.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from hashlib import sha256
from typing import Any

from .._tables import Operation, Table
from .links import LinkTable
from .marks import OWN_PREFIX

Owners = dict[str, str | None]
"""None for an owner of the current text. A former owner has the time of their last version."""
State = Mapping[str, Any] | None

RUN_PREFIX = f"{OWN_PREFIX}run/"
"""With an incarnation, a slash and an id, this stands for a run."""
UPGRADED = f"{OWN_PREFIX}upgraded"
"""Is its own owner if an earlier release may have journaled derived facts."""
_LISTED = {"listed_as": f"{OWN_PREFIX}owners"}


def owner_of(subject: object) -> str:
    """Return the digest of a subject."""
    return sha256(str(subject).encode()).hexdigest()


def recorded(fact: State) -> Owners:
    """Return a fact's owners besides its subject."""
    return {} if fact is None else fact.get("owners", {})


def owners_of(*facts: State) -> set[str]:
    """Return all owners of these facts' current texts."""
    subjects = {owner_of(it["subject"]) for it in facts if it and it["subject"] is not None}
    return subjects | {it for one in facts for it, until in recorded(one).items() if until is None}


def with_owners(fact: State, owners: Iterable[str]) -> State:
    """Return a state that has these owners too."""
    if fact is None or not (more := set(owners) - owners_of(fact)):
        return fact
    return {**fact, "owners": recorded(fact) | dict.fromkeys(sorted(more))}


def inherit(old: State, new: Mapping[str, Any], since: str | None, *, renews: bool) -> State:
    """Pass on the owners of the version that began at `since`, which is None without a history."""
    owners = {it: until for it, until in recorded(old).items() if until is not None}
    if since is not None:
        owners |= dict.fromkeys(sorted(owners_of(old) - owners_of(new)), since)
    kept = set() if renews else owners_of(old)
    if old is not None and old["subject"] is not None and new["subject"] is None:
        kept.add(owner_of(old["subject"]))
    return with_owners({**new, "owners": recorded(new) | owners}, kept | owners_of(new))


class OwnerTable:
    """The table with one row per owner of a fact or a run."""

    def __init__(self, table: Table) -> None:
        """Keep the owners of the rows in `table`."""
        self._table = table
        self.name = table.companion("owners")
        self._name = table.quoted(self.name)
        merge = "json_object_agg" if table.is_postgres else "json_group_object"
        self.column = (
            f"(SELECT CAST({merge}(owner, until) AS TEXT) FROM {self._name} AS own "
            f"WHERE own.id = {table.id_as_text}) AS unanimity_owners"
        )
        """An expression that reads a fact's owners in the same query as its row."""

    async def exists(self) -> bool:
        """Whether the table has been created."""
        return await self._table.has_column(self.name, "until")

    async def create(self, *, cascades: bool = True) -> list[Operation]:
        """Return the operations that create the table, and a trigger for other programs."""
        table, text = self._table, self._table.sorted_text
        columns = f"id {text}, owner {text}, until {text}, PRIMARY KEY (id, owner)"
        create = f"CREATE TABLE {self._name} ({columns}){table.without_rowid}"
        statements = [create, *table.cascade_to(self.name) * cascades]
        mark = self.add(UPGRADED, {UPGRADED: None}) * await LinkTable(table).exists()
        return [*({"type": "execute", "statement": one} for one in statements), *mark]

    def add(self, id: str, owners: Owners) -> list[Operation]:
        """Return the operations that record owners."""
        insert = f"INSERT INTO {self._name} VALUES (?, ?, ?) ON CONFLICT DO NOTHING"
        return [self._table.execute(insert, id, it, owners[it]) | _LISTED for it in sorted(owners)]

    def delete(self, ids: Iterable[str], owner: str | None = None) -> list[Operation]:
        """Return the operations that remove one owner of these ids, or all."""
        delete = f"DELETE FROM {self._name} WHERE id IN (...)"
        delete += "" if owner is None else f" AND owner = '{owner}'"
        return [it | _LISTED for it in self._table.execute_among(delete, sorted(ids))]

    async def owned_by(self, owners: Iterable[str]) -> dict[str, str | None]:
        """Return the ids of these owners, with values as in `Owners`."""
        select = f"SELECT id, until FROM {self._name} WHERE owner IN (...)"
        rows = await self._table.fetch_among(select, sorted(owners)) if await self.exists() else ()
        return {row["id"]: row["until"] for row in rows}
