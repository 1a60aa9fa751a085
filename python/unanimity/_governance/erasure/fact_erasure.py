"""The part of an erasure that covers derived facts and the log of changes.

The tables are found by name, so that the command line erases as much as a `Memory` does. Invariant:
the person stays an owner of a fact that remains, until an erasure has deleted their last version.
"""

from __future__ import annotations

from collections.abc import Collection

from ..._base.batches import batches
from ..._base.times import sortable_time
from ..._tables import Operation
from ..facts.change_log import ChangeLog, missing_owners
from ..facts.links import DOCUMENT, FACT, Links, LinkTable, Source
from ..facts.marks import commit_private
from ..facts.owners import RUN_PREFIX, OwnerTable, State, owner_of, owners_of, recorded
from ..facts.provenance import (
    STALE,
    SourceKey,
    chunks_of,
    derived_ids,
    digest_of,
    document_of,
    document_version,
    propagate,
)
from ..keys.embedding_tables import EmbeddingTables
from .person import Scope

_IDS_PER_BATCH = 500


class FactErasure:
    """Plans the consequences of deleting a subject's facts. The caller holds the erasure lock."""

    def __init__(self, scope: Scope) -> None:
        """The facts are the rows of the first table."""
        self._scope, self._table, self._person = scope, scope.table._table, scope.person
        self._links, self._log = LinkTable(self._table), ChangeLog(self._table)
        self.owners = OwnerTable(self._table)
        self._subjects: dict[str, str | None] = {}
        self.stale: set[str] = set()
        """The facts that remain, but were partly derived from deleted ones."""
        self.shared: set[str] = set()
        """The other facts that the person owns, but whose subject they are not."""
        self.logged: set[str] = set()
        """The facts whose changes are removed from the log and the journal."""
        self.runs: set[str] = set()
        """The runs that have written the person's facts, as the table of owners names them."""

    async def complete_owners(self) -> None:
        """Record the owners that earlier releases have not."""
        service, store, table = self._scope.service, self._scope.table.name, self._table
        if await self._log.exists() or await self._links.exists():
            self.owners = await OwnerTable.open(service, store, table)
            missing = await missing_owners(table, self.owners, self._scope.column)
            await commit_private(service, store, missing)

    async def plan(
        self, ids: Collection[str], mentioning: Collection[str]
    ) -> tuple[list[str], list[Operation]]:
        """Return the derived facts to delete with `ids`, and the other necessary operations.

        `mentioning` facts are forgotten ones that had no owner, and named the person.
        """
        person, derived, has_links = self._person, [], await self._links.exists()
        pending, operations = await self._left_by_earlier_releases()
        owned = await self.owners.owned_by(person.owners)
        self.runs = {id for id in owned if id.startswith(RUN_PREFIX)}
        owned = pending | {id: until for id, until in owned.items() if id not in self.runs}
        affected = await self._affected(set(ids)) if ids and has_links else {}
        for id, links in affected.items():
            if links is None:
                derived.append(id)
            else:
                owned[id] = None
                self.stale.add(id)
                operations += self._links.write(id, self._subjects[id], links)
        deleted = {*ids, *derived}
        if deleted:
            for table in await EmbeddingTables(self._table).keys(self._scope.table.name):
                for some in batches(sorted(deleted), _IDS_PER_BATCH):
                    operations += table.delete_all(some) if await table.read(some) else []
        current = [id for id, until in owned.items() if until is None and id not in deleted]
        remaining = set(await self._scope.table.present(current)) if current else set()
        found = await self._links.read(sorted(remaining)) if has_links else {}
        self.stale |= {id for id, (_, links) in found.items() if links.is_stale}
        self.shared = remaining - self.stale
        self.logged.update(owned)
        if await self.owners.exists():
            operations += self.owners.delete(deleted)
            operations += [it for one in person.owners for it in self.owners.delete(owned, one)]
            for id in sorted(remaining):
                operations += self.owners.add(id, {person.digest: None})
        elif has_links:
            # Nothing records whose a stale fact is.
            self.shared |= {*await self._links.stale(None, None)} - self.stale - deleted
        if await self._log.exists():
            operations += await self._changes(
                deleted | remaining, {*mentioning}, {*pending}, {*affected}
            )
            history = self._table.quoted(f"{self._table.bare_name}_history")
            versions = f"FROM {history} WHERE id = ?"
            delete = f"DELETE {versions} AND since < (SELECT max(since) {versions}) AND since <= "
            for id in sorted(owned.keys() - deleted):
                operations.append(
                    self._table.execute(f"{delete}coalesce(?, since)", id, id, owned[id])
                )
        return derived, operations

    async def _changes(
        self, current: set[str], mentioning: set[str], pending: set[str], affected: set[str]
    ) -> list[Operation]:
        """Delete the changes that the person owns, and those without an owner that led to them."""
        owners, ids, positions = self._person.owners, current | mentioning | pending, []
        for subject in self._person.spellings:
            ids |= await self._log.ids_of(subject, owner_of(subject))
        gained: dict[Source, int] = {}
        leading, names = set(current), {*ids, *map(document_of, ids)}
        for some in batches(sorted(ids), _IDS_PER_BATCH):
            later: dict[tuple[str, str], set[str]] = {}
            last: dict[str, int] = {}
            for row, old, new in reversed([it async for it in self._log.states(some)]):
                id, known = row["id"], owners_of(old, new)
                known.update(recorded(old) if row["has_versions"] else ())
                is_own = bool(known & owners) or id in pending or not (old or new)
                is_own |= not known and (id in mentioning or (id in leading and new is not None))
                for it in filter(None, (new, old)):
                    version, own = (id, it["text"]), owners_of(it)
                    if own & owners or (it is new and id in affected):
                        later.setdefault(version, set()).update(own)
                    # A recorded source may have become the person's later. That only adds owners.
                    if any(one.name in names for one in Links.from_rows(it["links"]).sources):
                        is_own |= version in later and own <= later[version]
                affected.discard(id)
                (leading.add if is_own and old is not None else leading.discard)(id)
                if is_own:
                    positions.append(row["position"])
                    self.logged.add(id)
                    end, had = last.setdefault(id, row["position"]), owners_of(old)
                    is_same = old and new and old["text"] == new["text"]
                    if not had or (is_same and owners_of(new) & owners - had):
                        gained |= dict.fromkeys(_as_sources(id, old), end)
        return self._log.erase(positions) + await self._derived_earlier(gained)

    async def _derived_earlier(self, gained: dict[Source, int]) -> list[Operation]:
        """Delete the old texts that were derived from a source before it became the person's.

        Only current facts get a source's new owner. `gained` has the last position of each source.
        """
        derived, level = await self._log.derived_ids() if gained else {}, set(gained)
        positions, versions = set[int](), set[tuple[str, str]]()

        def end_of(state: State, position: int) -> int:
            sources = Links.from_rows(state["links"]).sources if state else ()
            keys = (it if it.kind == FACT else it._replace(digest="") for it in sources)
            return max((end for it in keys if (end := gained.get(it, 0)) > position), default=0)

        while level:
            ids, level = {id for it in level for id in derived.get(it[:2], ())}, set()
            for some in batches(sorted(ids), _IDS_PER_BATCH):
                in_history = set[str]()
                async for row, old, new in self._log.states(some):
                    id, position = row["id"], row["position"]
                    ends = end_of(old, position), end_of(new, position)
                    if any(ends) or (row["has_versions"] and id in in_history):
                        positions.add(position)
                        self.logged.add(id)
                    if row["has_versions"]:
                        in_history.discard(id)
                    elif ends[0]:
                        in_history.add(id)
                        versions.add((id, row["since"]))
                    for state, end in zip((old, new), ends, strict=True):
                        more = {it for it in _as_sources(id, state) if gained.get(it, 0) < end}
                        gained |= dict.fromkeys(more, end)
                        level |= more
        own = f"FROM {self._table.quoted(f'{self._table.bare_name}_history')} WHERE id = ?"
        delete = f"DELETE {own} AND since = ? AND since < (SELECT max(since) {own})"
        deletions = [self._table.execute(delete, id, since, id) for id, since in sorted(versions)]
        return self._log.erase(sorted(positions)) + deletions

    async def _left_by_earlier_releases(self) -> tuple[dict[str, str | None], list[Operation]]:
        """Take over the facts that their erasures have left stale."""
        table, name = self._table, self._table.companion("erasures")
        if not await table.has_column(name, "digest"):
            return {}, []
        own, digest = f"FROM {table.quoted(name)} WHERE digest = ?", self._person.digest
        ids = level = {row["id"] for row in await table.fetch(f"SELECT id {own}", digest)}
        while level := await derived_ids(self._links, [(FACT, id) for id in level]) - ids:
            ids = ids | level
        links, now = await self._links.read(sorted(ids)), sortable_time(None)
        owned = {id: None if id in links and links[id][1].is_stale else now for id in ids}
        return owned, [table.execute(f"DELETE {own}", digest)]

    async def _affected(self, ids: set[str]) -> dict[str, Links | None]:
        versions: dict[SourceKey, str | None] = {(FACT, id): None for id in ids}
        for document in set(filter(None, map(document_of, ids))):
            chunks = await chunks_of(self._table, document)
            versions[DOCUMENT, document] = document_version(chunks - ids)

        async def read_derived(sources: Collection[SourceKey]) -> dict[str, Links]:
            found = await self._links.read(sorted(await derived_ids(self._links, sources) - ids))
            self._subjects |= {id: subject for id, (subject, _) in found.items()}
            return {id: links for id, (_, links) in found.items()}

        return await propagate(versions, read_derived)


def _as_sources(id: str, state: State) -> list[Source]:
    """Return how a derived fact links to this state. Any version of a document counts."""
    if state is None:
        return []
    version = STALE if Links.from_rows(state["links"]).is_stale else digest_of(state["text"])
    document = document_of(id)
    return [Source(FACT, id, version), *([Source(DOCUMENT, document, "")] if document else [])]
