"""The description of a change to one fact, and the forms in which facts are stored and shown."""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from decimal import Decimal
from typing import Any

from ..._exceptions import InvalidRequest
from ..._governance.facts.links import NO_LINKS, Links, Relation
from ..._governance.facts.owners import recorded
from ..._governance.facts.provenance import STALE, digest_of
from .metadata_filter import is_equal
from .rows import COLUMNS

State = Mapping[str, Any] | None
"""A fact as `Rows` reads it, or None if it does not exist."""

NO_EMBEDDING: Any = object()
"""A sentinel: the fact has no embedding, and its previous one is deleted."""


@dataclass(frozen=True)
class StoredEmbedding:
    """An embedding in the form that `Vectors.read` returns."""

    value: Any


@dataclass(frozen=True)
class LinkArguments:
    """The links that a caller has passed. None keeps the current ones."""

    entities: tuple[str, ...] | None = None
    relations: tuple[Relation, ...] | None = None
    derived_from: tuple[str, ...] | None = None

    def applied_to(self, links: Links) -> Links:
        """Return the new links, except for new sources, which must be looked up."""
        if self.entities is not None:
            links = replace(links, named=self.entities)
        if self.relations is not None:
            links = replace(links, relations=self.relations)
        return links if self.derived_from is None else replace(links, sources=(), is_stale=False)


@dataclass(frozen=True)
class Edit:
    """The new state of a fact."""

    fact: State
    embedding: Any = None
    """None keeps the current embedding."""
    links: LinkArguments = field(default_factory=LinkArguments)
    saved: Mapping[str, Any] = field(default_factory=dict)
    """For a revert: the history and further columns that the reverted change has saved."""
    is_indirect: bool = False
    """Whether a change to a source caused this edit, which then changes only sources or deletes."""
    renews: bool = False
    """Whether the fact has nothing left of its previous owners, besides those that it states."""

    def with_links(self, links: Links) -> Edit:
        """Return the edit with the fact's final links."""
        return self if self.fact is None else replace(self, fact={**self.fact, "links": links})

    def resolved(self, old: State, owners: Collection[str] = ()) -> Edit:
        """Return the edit with `links` applied to those of the old state, and only `owners`."""
        links = self.links.applied_to(links_of(old))
        fact = self.fact and {**self.fact, "links": links, "owners": dict.fromkeys(sorted(owners))}
        return replace(self, fact=fact)


DELETE = Edit(None)


def links_of(fact: State) -> Links:
    """Return a fact's links."""
    return NO_LINKS if fact is None else fact.get("links", NO_LINKS)


def subjects_of(*facts: State) -> tuple[str | None, ...]:
    """Return the distinct subjects, for the journal's note about a change."""
    return tuple(dict.fromkeys(fact["subject"] for fact in facts if fact is not None)) or (None,)


def check_subject_kept(what: str, old: State, subject: str | None) -> None:
    """Reject a write for one subject to the data of another. The message names neither."""
    if old is not None and None not in (old["subject"], subject) and str(old["subject"]) != subject:
        raise InvalidRequest(
            f"{what} belongs to another subject; use a name that is unique across subjects, for "
            "example with the subject as a prefix, or delete the existing data first",
            code="memory.other_subject",
        )


def version_of(fact: State) -> str | None:
    """Return a fact's version as a source."""
    if fact is None:
        return None
    return STALE if links_of(fact).is_stale else digest_of(fact["text"])


def encoded(fact: State, *, has_owners: bool = False) -> str:
    """Serialize a state. Its owners do not count when states are compared."""
    if fact is None:
        return "null"
    # In a user's table, the subject may be a UUID or a number.
    subject = None if fact["subject"] is None else str(fact["subject"])
    fields = {name: fact[name] for name in COLUMNS}
    fields |= {"subject": subject, "links": links_of(fact).to_rows()}
    return json.dumps({**fields, "owners": recorded(fact)} if has_owners else fields)


def decoded(text: str) -> State:
    """The inverse of `encoded`."""
    fact = json.loads(text)
    return None if fact is None else {**fact, "links": Links.from_rows(fact["links"])}


def is_same_state(one: State, other: State) -> bool:
    """Whether two states are equal. PostgreSQL changes the notation of numbers, such as 1e30."""
    return is_equal(*(json.loads(encoded(it), parse_float=Decimal) for it in (one, other)))


def shown(fact: State) -> dict[str, Any] | None:
    """Return a state for a diff. Links are included only if there are any."""
    if fact is None:
        return None
    links = links_of(fact)
    optional = {
        "entities": list(links.entities),
        "relations": [list(relation) for relation in links.relations],
        "derived_from": [source.name for source in links.sources],
        "is_stale": links.is_stale,
        "since": fact.get("since"),
    }
    return {name: fact[name] for name in COLUMNS} | {k: it for k, it in optional.items() if it}


def shown_pair(old: State, new: State, has_embedding: bool) -> tuple[Any, Any]:
    """Return both sides of a diff. A new embedding is mentioned unless new text implies it."""
    before, after = shown(old), shown(new)
    if has_embedding and before and after and before["text"] == after["text"]:
        after["embedding"] = "replaced"
    return before, after
