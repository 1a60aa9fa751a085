"""Records whose data a fact or a run holds. An *owner* is the digest of a subject.

A fact belongs to its subject, and to the owners in this table. Logged and drafted states carry a
copy. Invariants: owners are written with the data; only a new text or a deletion ends them.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from hashlib import sha256
from typing import TYPE_CHECKING, Any

from ..._base.log import logger
from ..._exceptions import TransactionAborted
from ..._tables import Operation, Table
from .links import LinkTable
from .marks import OWN_PREFIX, commit_private

if TYPE_CHECKING:
    from ..._coordination.service import ServiceCore

Owners = dict[str, str | None]
"""None for an owner of the current text. A former owner has the time of their last version."""
State = Mapping[str, Any] | None

RUN_PREFIX = f"{OWN_PREFIX}run/"
"""With an incarnation, a slash and an id, this stands for a run."""
_UPGRADED = f"{OWN_PREFIX}upgraded"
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
    """One row per owner of a fact or a run.

    If the role cannot create a table, these rows are in the log of changes. They belong to no
    change there, and so are neither listed nor pruned.
    """

    def __init__(self, table: Table, *, is_in_log: bool = False) -> None:
        """Keep the owners of the rows in `table`."""
        self._table, self._is_in_log = table, is_in_log
        self.name = table.companion("changes" if is_in_log else "owners")
        self._name = table.quoted(self.name)
        self._owner, self._until = ("sources", "saved") if is_in_log else ("owner", "until")
        self._rows = f"FROM {self._name} WHERE {'change IS NULL' if is_in_log else '1 = 1'}"
        merge = "json_object_agg" if table.is_postgres else "json_group_object"
        self.column = (
            f"(SELECT CAST({merge}({self._owner}, {self._until}) AS TEXT) {self._rows} "
            f"AND id = {table.id_as_text}) AS unanimity_owners"
        )
        """An expression that reads a fact's owners in the same query as its row."""

    @classmethod
    async def open(
        cls, service: ServiceCore, store: str, table: Table, *, cascades: bool = True
    ) -> OwnerTable:
        """Create the table if possible. If it `cascades`, a trigger covers other programs."""
        own, text = cls(table), table.sorted_text
        if await own.exists():
            return own
        columns = f"id {text}, owner {text}, until {text}, PRIMARY KEY (id, owner)"
        create = f"CREATE TABLE {own._name} ({columns}){table.without_rowid}"
        statements = [create, *table.cascade_to(own.name) * cascades]
        operations = [{"type": "execute", "statement": one} for one in statements]
        operations += own.add(_UPGRADED, {_UPGRADED: None}) * await own.is_upgraded()
        try:
            await commit_private(service, store, operations + await own.take_from_log())
        except TransactionAborted as error:
            if await own.exists():
                return own
            if error.code != "transaction.aborted.vote":
                raise
            if await (in_log := cls(table, is_in_log=True)).exists():
                return in_log
            message = "cannot create the table %s, so erase() will know only subjects: %s"
            logger("unanimity.memory").warning(message, own.name, error)
        return own

    async def exists(self) -> bool:
        """Whether the table has been created."""
        return await self._table.has_column(self.name, self._until)

    async def is_upgraded(self) -> bool:
        """Whether an earlier release may have journaled derived facts."""
        if self._is_in_log or not await self.exists():
            return await LinkTable(self._table).exists()
        return bool(await self.owned_by([_UPGRADED]))

    async def take_from_log(self) -> list[Operation]:
        """Return the operations that move the owners that are in the log to their table."""
        table, log = self._table, OwnerTable(self._table, is_in_log=True)
        if self._is_in_log or not await log.exists():
            return []
        operations = []
        for row in await table.fetch(f"SELECT id, sources, saved {log._rows}"):
            id, owner, until = row.values()
            operations += self.add(id, {owner: until}) + log.delete([id], owner)
        return operations

    def add(self, id: str, owners: Owners) -> list[Operation]:
        """Return the operations that record owners."""
        values = "VALUES (?, ?, ?) ON CONFLICT DO NOTHING"
        if self._is_in_log:
            values = (
                "(id, sources, saved, old_fact, new_fact) SELECT *, 'null', 'null' FROM "
                "(SELECT CAST(? AS TEXT) AS fact, CAST(? AS TEXT) AS owner, CAST(? AS TEXT)) AS it "
                f"WHERE NOT EXISTS (SELECT 1 {self._rows} AND id = fact AND sources = owner)"
            )
        insert = f"INSERT INTO {self._name} {values}"
        return [self._table.execute(insert, id, it, owners[it]) | _LISTED for it in sorted(owners)]

    def delete(self, ids: Iterable[str], owner: str | None = None) -> list[Operation]:
        """Return the operations that remove one owner of these ids, or all."""
        delete = f"DELETE {self._rows} AND id IN (...)"
        delete += "" if owner is None else f" AND {self._owner} = '{owner}'"
        return [it | _LISTED for it in self._table.execute_among(delete, sorted(ids))]

    async def owned_by(self, owners: Iterable[str]) -> dict[str, str | None]:
        """Return the ids of these owners, with values as in `Owners`."""
        select = f"SELECT id, {self._until} {self._rows} AND {self._owner} IN (...)"
        rows = await self._table.fetch_among(select, sorted(owners)) if await self.exists() else ()
        return {row["id"]: row[self._until] for row in rows}
