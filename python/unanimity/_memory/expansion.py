"""Expands search results to the facts that name the same entities.

Invariant: the graph only suggests candidates; the rows decide which of them match.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import chain, zip_longest
from typing import TYPE_CHECKING, Any

from .edits import links_of
from .matching import has_values
from .vectors import LIMIT_GROWTH

if TYPE_CHECKING:
    from ..memory import Fact, Memory

__all__ = ["Expansion"]


class Expansion:
    """One traversal, which returns each fact at most once."""

    def __init__(
        self, memory: Memory, limit: int, where: Mapping[str, Any], subject: str | None
    ) -> None:
        """Return at most `limit` matching facts per hop."""
        self._memory, self._limit, self._where, self._subject = memory, limit, where, subject
        self._graph = memory._graph or memory._required_links("a search along the graph")
        self._seen: set[str] = set()

    async def expand(self, facts: list[Fact], hops: int) -> list[Fact]:
        """Return the facts, followed by those of each hop."""
        self._seen.update(fact.id for fact in facts)
        found = list(facts)
        for hop in range(1, hops + 1):
            entities = list(dict.fromkeys(name for fact in facts for name in fact.entities))
            if not entities:
                break
            facts = await self.naming(entities, hop)
            found += facts
        return found

    async def naming(self, entities: Sequence[str], hops: int = 0) -> list[Fact]:
        """Return the first fact of each entity, then the second of each, and so on."""
        found: dict[str, dict[str, Any]] = {}
        depth = self._limit // len(entities) + 2
        while entities and len(found) < self._limit:
            ids = await self._graph.facts_naming(entities, self._subject, depth)
            turns = chain.from_iterable(zip_longest(*(ids.get(name, ()) for name in entities)))
            candidates = [id for id in dict.fromkeys(turns) if id and id not in self._seen]
            await self._select(candidates, set(entities), found)
            entities = [name for name in entities if len(ids.get(name, ())) == depth]
            depth *= LIMIT_GROWTH
        facts = await self._memory._with_texts(found)
        return [self._memory._fact(id, fact, None, hops) for id, fact in facts.items()]

    async def _select(
        self, candidates: list[str], entities: set[str], found: dict[str, dict[str, Any]]
    ) -> None:
        count = self._limit
        while candidates:
            some, candidates = candidates[:count], candidates[count:]
            rows = await self._memory._rows.read_valid(some)
            for id in some:
                self._seen.add(id)
                if id in rows and self._is_match(rows[id], entities):
                    found[id] = rows[id]
                    if len(found) == self._limit:
                        return
            count *= LIMIT_GROWTH

    def _is_match(self, fact: Mapping[str, Any], entities: set[str]) -> bool:
        return (
            self._subject in (None, fact["subject"])
            and has_values(fact["metadata"], self._where)
            and not entities.isdisjoint(links_of(fact).entities)
        )
