"""Completes the edits of one call with their effects on derived facts.

Invariants: sources are locked, shared, while a fact is derived from them, so the holder of an
exclusive lock knows all derived facts; derivations have no cycles; a fact records all owners of its
sources, so no edit needs to read the owners of further ancestors.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace
from functools import partial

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
        if self._joined.stores.links is None:
            return {}
        changed, planned = set[SourceKey](), self._edited_by_source()
        for id, edit in self.edits.items():
            old = self._joined.state(id)
            has_changed = old is not None and version_of(old) != version_of(edit.fact)
            if has_changed or (FACT, id) in planned:
                changed.add((FACT, id))
            if (document := document_of(id)) and (old is None) != (edit.fact is None):
                changed.add((DOCUMENT, document))
        return await propagate(await self.versions(changed), partial(self._derived, planned))

    def _edited_by_source(self) -> dict[SourceKey, set[str]]:
        planned: dict[SourceKey, set[str]] = {}
        for id, edit in self.edits.items():
            for source in links_of(edit.fact).sources:
                planned.setdefault((source.kind, source.name), set()).add(id)
        return planned

    async def _derived(
        self, planned: Mapping[SourceKey, set[str]], sources: Collection[SourceKey]
    ) -> dict[str, Links]:
        """Lock the facts that are or were directly derived from these sources."""
        table = self._joined.stores.links
        ids = set() if table is None else await derived_ids(table, sources)
        for source in sources:
            ids.update(self._joined.derived.get(source, ()), planned.get(source, ()))
        states = await self._states(sorted(ids), LockType.EXCLUSIVE)
        return {id: links_of(state) for id, state in states.items()}

    async def add(self) -> None:
        """Give the edits their owners, and add them to the transaction."""
        joined, edited = self._joined, {*self.edits, *map(document_of, self.edits)}
        for id, edit in self.edits.items():
            # Earlier releases did not pass on the owners that a source gained.
            joined.attribute(id, await self._owners_of_sources(joined.state(id)))
            is_new = edit.links.derived_from or "owners" not in (edit.fact or ())
            # A fact that is restored with its source does not belong to the replaced version.
            owners = await self._owners_of_sources(edit.fact, () if is_new else edited)
            owned = replace(edit, fact=with_owners(edit.fact, owners))
            self.edits[id] = await joined.stores.writer.with_owners(id, joined.state(id), owned)
        # A draft passes them on when it is applied.
        if joined.stores.links is not None and not joined.is_draft:
            await self._pass_on_owners()
        await joined.add(self.edits)

    async def _owners_of_sources(self, fact: State, skipped: Collection[object] = ()) -> set[str]:
        joined, owners = self._joined, set[str]()
        for kind, name, _ in (it for it in links_of(fact).sources if it.name not in skipped):
            if (kind, name) not in self._owners:
                ids = {name} if kind == FACT else await joined.chunks_of(name)
                unread = [id for id in ids if id not in joined.before]
                states = await joined.stores.rows.read(unread)
                read = (joined.state(id) for id in ids if id in joined.before)
                self._owners[kind, name] = owners_of(*states.values(), *read)
            owners |= self._owners[kind, name]
        return owners

    async def _pass_on_owners(self) -> None:
        """Give the owners of the edited facts to all facts that are derived from them."""
        level, planned = list(self.edits), self._edited_by_source()
        while level:
            passed: dict[SourceKey, set[str]] = {}
            for id in level:
                old, owners = self._joined.state(id), owners_of(self.edits[id].fact)
                if (FACT, id) in planned or (old is not None and owners - owners_of(old)):
                    passed[FACT, id] = owners
                if owners and (document := document_of(id)):
                    passed.setdefault((DOCUMENT, document), set()).update(owners)
            level = []
            for id, links in (await self._derived(planned, passed)).items():
                edit = self.edits.get(id) or Edit(self._joined.state(id), is_indirect=True)
                owners = {it for source in links.sources for it in passed.get(source[:2], ())}
                if owners - owners_of(edit.fact):
                    self.edits[id] = replace(edit, fact=with_owners(edit.fact, owners))
                    level.append(id)

    def relink(self, id: str, links: Links | None) -> None:
        """Set the links of a fact, or delete it."""
        edit = self.edits.get(id) or Edit(self._joined.state(id), is_indirect=True)
        self.edits[id] = replace(edit, fact=None) if links is None else edit.with_links(links)


def _parents(fact: State) -> set[str]:
    return {source.name for source in links_of(fact).sources if source.kind == FACT}
