"""Moves facts from one recorded state to another. Reverts and drafts are both applied this way.

Invariant: a fact that is not in its expected state is never overwritten.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

from ..._governance.facts.provenance import updated
from ..._stores.similarity import is_same_vector
from ..storage.edits import (
    NO_EMBEDDING,
    Edit,
    State,
    StoredEmbedding,
    is_same_state,
    links_of,
    subjects_of,
)
from ..storage.embeddings import Embeddings, embedding_in
from .in_transaction import JoinedTransaction
from .plan import Plan


@dataclass(frozen=True)
class Transition:
    """An edit whose links are final, and the state to which it applies."""

    expected: State
    edit: Edit
    expected_embedding: Any = None
    """In any form that `Edit.embedding` can have. None is not checked."""


async def inverse(
    embeddings: Embeddings, id: str, old: State, new: State, saved: Mapping[str, Any]
) -> Edit:
    """Return the edit that undoes a change from `old` to `new`, given what that has saved."""
    embedding = await embeddings.for_transition(id, new, old, embedding_in(saved), saved)
    return Edit(old, embedding, saved={"since": None, **saved})


async def apply_transitions(
    joined: JoinedTransaction, transitions: Mapping[str, Transition], *, may_mark_stale: bool
) -> set[str]:
    """Add all transitions to the transaction, or none. Returns the ids that conflict."""
    subjects = subjects_of(*(it.edit.fact for it in transitions.values()))
    await joined.read(transitions, subjects)
    async with joined.planning:
        conflicts = await _changed_embeddings(joined, transitions)
        plan = Plan(joined)
        for id, transition in transitions.items():
            joined.check_changeable(id, deletes=transition.edit.fact is None)
            # Earlier releases recorded no owners.
            plan.edits[id] = replace(
                transition.edit, renews="owners" in (transition.edit.fact or ())
            )
            if not is_same_state(joined.state(id), transition.expected):
                conflicts.add(id)
        conflicts = conflicts or await _check_sources(plan, may_mark_stale)
        if conflicts:
            return conflicts
        for id, links in (await plan.effects()).items():
            old = links_of(plan.edits[id].fact if id in plan.edits else joined.state(id))
            if links is None or links.sources != old.sources or not may_mark_stale:
                conflicts.add(id)
            plan.relink(id, links)
        if not conflicts:
            embeddings = [_vector_of(joined, edit.embedding) for edit in plan.edits.values()]
            await joined.stores.embeddings.check_comparable(*embeddings)
            await plan.add()
        return conflicts


async def _check_sources(plan: Plan, may_mark_stale: bool) -> set[str]:
    """Compare the edited facts' sources with their current versions, and return the conflicts."""
    all_links = {id: links_of(edit.fact) for id, edit in plan.edits.items()}
    sources = {(it.kind, it.name) for links in all_links.values() for it in links.sources}
    versions = await plan.versions(sorted(sources))
    conflicts = {name for (_, name), version in versions.items() if version is None}
    for id, links in () if conflicts else all_links.items():
        if await plan.closes_cycle(id):
            conflicts.add(id)
        elif may_mark_stale:
            plan.relink(id, updated(links, versions))
        elif not links.is_stale:
            conflicts |= {it.name for it in links.sources if versions[it[:2]] != it.digest}
    return conflicts


async def _changed_embeddings(
    joined: JoinedTransaction, transitions: Mapping[str, Transition]
) -> set[str]:
    vectors = joined.stores.vectors
    ids = [id for id, it in transitions.items() if it.expected_embedding is not None]
    if vectors is None or not ids:
        return set()
    stored = {id: StoredEmbedding(it) for id, it in (await vectors.read(ids)).items()}

    def is_expected(id: str) -> bool:
        expected = _vector_of(joined, transitions[id].expected_embedding)
        current = _vector_of(joined, joined.embeddings.get(id, stored.get(id)))
        if expected is None or current is None:
            return expected is current
        return is_same_vector(expected, current)

    return {id for id in ids if not is_expected(id)}


def _vector_of(joined: JoinedTransaction, embedding: Any) -> Any:
    vectors = joined.stores.vectors
    if vectors is None or embedding is NO_EMBEDDING:
        return None
    is_stored = isinstance(embedding, StoredEmbedding)
    return vectors.vector_in(embedding.value) if is_stored else embedding
