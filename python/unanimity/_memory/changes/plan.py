"""Completes the edits of one call with their effects on derived facts.

Invariants: sources are locked, shared, while a fact is derived from them, so the holder of an
exclusive lock knows all derived facts; derivations have no cycles.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace

from ..._exceptions import InvalidRequest
from ..._governance.facts.links import DOCUMENT, FACT, Links, Source
from ..._governance.facts.owners import owners_of, with_owners
from ..._governance.facts.provenance import (
    STALE,
    SourceKey,
    derived_ids,
    document_of,
    document_version,
    propagate,
)
from ..._types import LockType
from ..storage.edits import Edit, State, links_of, version_of
from .in_transaction import JoinedTransaction


async def apply_edits(
    joined: JoinedTransaction,
    edits: Mapping[str, Edit],
    revised: Collection[str] = (),
    owners: Collection[str] = (),
) -> None:
    """Add a caller's edits to the transaction, which must have read their facts.

    The edits of the `revised` facts are valid only if those still exist. All get `owners`.
    """
    async with joined.planning:
        for id, edit in edits.items():
            joined.check_changeable(id, deletes=edit.fact is None)
        if gone := [id for id in revised if joined.state(id) is None]:
            raise InvalidRequest(
                f"a concurrent call in this transaction has deleted the fact {gone[0]!r}; make "
                "the calls one after the other",
                code="memory.missing",
            )
        plan = Plan(joined)
        for id, edit in edits.items():
            plan.edits[id] = edit.resolved(joined.state(id), owners)
            if edit.links.derived_from:
                await plan.derive(id, edit.links.derived_from)
        for id, links in (await plan.effects()).items():
            plan.relink(id, links)
        await plan.add()


class Plan:
    """Edits that have not been added to the transaction yet."""

    def __init__(self, joined: JoinedTransaction) -> None:
        """Start without edits."""
        self._joined = joined
        self.edits: dict[str, Edit] = {}
        self._owners: dict[SourceKey, set[str]] = {}

    async def _states(self, ids: Collection[str], mode: LockType) -> dict[str, State]:
        states = await self._joined.read([id for id in ids if id not in self.edits], mode=mode)
        return states | {id: self.edits[id].fact for id in ids if id in self.edits}

    async def versions(self, sources: Collection[SourceKey]) -> dict[SourceKey, str | None]:
        """Lock sources, and return the versions that they have after the edits."""
        states = await self._states([it for kind, it in sources if kind == FACT], LockType.SHARED)
        versions = {(FACT, id): version_of(state) for id, state in states.items()}
        documents = [name for kind, name in sources if kind == DOCUMENT]
        await self._joined.lock_documents(documents, LockType.SHARED)
        chunks = {document: await self._joined.chunks_of(document) for document in documents}
        for id, edit in self.edits.items():
            if (ids := chunks.get(document_of(id) or "")) is not None:
                (ids.discard if edit.fact is None else ids.add)(id)
        return versions | {(DOCUMENT, it): document_version(ids) for it, ids in chunks.items()}

    async def derive(self, id: str, names: Collection[str]) -> None:
        """Look up the new sources of an edited fact."""
        if document_of(id) is not None:
            raise InvalidRequest(
                f"{id!r} is a chunk, whose source is its document; remove derived_from"
            )
        versions = await self.versions([(FACT, name) for name in names])
        versions |= await self.versions(
            [(DOCUMENT, name) for name in names if versions[FACT, name] is None]
        )
        sources = []
        for name in names:
            kind = DOCUMENT if versions[FACT, name] is None else FACT
            if (version := versions[kind, name]) is None:
                raise InvalidRequest(
                    f"the fact {id!r} cannot be derived from {name!r}, which is neither a fact "
                    "nor a document; store the source first",
                    code="memory.missing",
                )
            sources.append(Source(kind, name, version))
        is_stale = any(source.digest == STALE for source in sources)
        links = links_of(self.edits[id].fact)
        self.relink(id, replace(links, sources=tuple(sources), is_stale=is_stale))
        if id in names or await self.closes_cycle(id):
            raise InvalidRequest(
                f"the fact {id!r} would be derived from itself; remove it, and the facts that are "
                "derived from it, from derived_from"
            )

    async def closes_cycle(self, id: str) -> bool:
        """Whether an edit gives an existing fact a source that is derived from it."""
        old = self._joined.state(id)
        level = set() if old is None else _parents(self.edits[id].fact) - _parents(old)
        seen: set[str] = set()
        while level and id not in level:
            seen |= level
            states = await self._states(level, LockType.SHARED)
            level = {it for state in states.values() for it in _parents(state)} - seen
        return bool(level)

    async def effects(self) -> dict[str, Links | None]:
        """Lock the derived facts that the edits affect, and return their new links."""
        table = self._joined.stores.links
        if table is None:
            return {}
        changed: set[SourceKey] = set()
        planned: dict[SourceKey, set[str]] = {}
        for id, edit in self.edits.items():
            for source in links_of(edit.fact).sources:
                planned.setdefault((source.kind, source.name), set()).add(id)
        for id, edit in self.edits.items():
            old = self._joined.state(id)
            has_changed = old is not None and version_of(old) != version_of(edit.fact)
            if has_changed or (FACT, id) in planned:
                changed.add((FACT, id))
            if (document := document_of(id)) and (old is None) != (edit.fact is None):
                changed.add((DOCUMENT, document))

        async def read_derived(sources: Collection[SourceKey]) -> dict[str, Links]:
            ids = await derived_ids(table, sources)
            for source in sources:
                ids.update(self._joined.derived.get(source, ()), planned.get(source, ()))
            states = await self._states(sorted(ids), LockType.EXCLUSIVE)
            return {id: links_of(state) for id, state in states.items()}

        return await propagate(await self.versions(changed), read_derived)

    async def add(self) -> None:
        """Give the edits their owners, and add them to the transaction."""
        joined, edited = self._joined, {*self.edits, *map(document_of, self.edits)}
        for id, edit in self.edits.items():
            # A source may have gained an owner after the fact was derived from it.
            joined.attribute(id, await self._owners_of_sources(joined.state(id)))
            is_new = edit.links.derived_from or "owners" not in (edit.fact or ())
            # A fact that is restored with its source does not belong to the replaced version.
            if is_new or edited.isdisjoint(it.name for it in links_of(edit.fact).sources):
                owners = await self._owners_of_sources(edit.fact)
                self.edits[id] = replace(edit, fact=with_owners(edit.fact, owners))
            writer = joined.stores.writer
            self.edits[id] = await writer.with_owners(id, joined.state(id), self.edits[id])
        await joined.add(self.edits)

    async def _owners_of_sources(self, fact: State) -> set[str]:
        owners = set[str]()
        for kind, name, _ in links_of(fact).sources:
            if (kind, name) not in self._owners:
                self._owners[kind, name] = await self._owners_of_ancestry((kind, name))
            owners |= self._owners[kind, name]
        return owners

    async def _owners_of_ancestry(self, source: SourceKey) -> set[str]:
        """A source does not record the owners that its own sources have gained since."""
        joined, owners, level, seen = self._joined, set[str](), {source}, set[SourceKey]()
        while level:
            seen |= level
            ids = set[str]()
            for kind, name in level:
                if (kind, name) in self._owners:
                    owners |= self._owners[kind, name]
                else:
                    ids |= {name} if kind == FACT else await joined.chunks_of(name)
            unread = await joined.stores.rows.read([id for id in ids if id not in joined.before])
            states = [*unread.values(), *(joined.state(id) for id in ids if id in joined.before)]
            owners |= owners_of(*states)
            level = {it[:2] for state in states for it in links_of(state).sources} - seen
        return owners

    def relink(self, id: str, links: Links | None) -> None:
        """Set the links of a fact, or delete it."""
        edit = self.edits.get(id) or Edit(self._joined.state(id), is_indirect=True)
        self.edits[id] = replace(edit, fact=None) if links is None else edit.with_links(links)


def _parents(fact: State) -> set[str]:
    return {source.name for source in links_of(fact).sources if source.kind == FACT}
