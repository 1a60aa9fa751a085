"""Finds the facts that name the same entities as other facts.

Invariant: the graph only suggests candidates; the rows decide which of them match.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from itertools import chain, zip_longest
from typing import Any

from .edits import links_of
from .matching import has_values
from .stores import Facts, MemoryStores
from .vectors import LIMIT_GROWTH

__all__ = ["Expansion"]


class Expansion:
    """One traversal, which returns each fact at most once."""

    def __init__(
        self, stores: MemoryStores, limit: int, where: Mapping[str, Any], subject: str | None
    ) -> None:
        """Return at most `limit` matching facts per hop."""
        self._rows, self._limit, self._where, self._subject = stores.rows, limit, where, subject
        self._graph, self._links = stores.graph, stores.required_links("a search along the graph")
        self.seen: set[str] = set()
        """The facts that were already returned or rejected."""

    @staticmethod
    def entities_of(facts: Iterable[Mapping[str, Any]]) -> list[str]:
        """Return the distinct entities of these facts, in order."""
        return list(dict.fromkeys(name for fact in facts for name in links_of(fact).entities))

    async def candidates(self, entities: Sequence[str]) -> set[str]:
        """Return all further facts of the subject that name one of the entities."""
        ids = await self._facts_naming(entities, None)
        return set(chain.from_iterable(ids.values())) - self.seen

    async def naming(self, entities: Sequence[str], ranked: Facts | None = None) -> Facts:
        """Return the `ranked` facts, then the first of each entity, the second, and so on."""
        wanted = set(entities)
        found = {id: fact for id, fact in (ranked or {}).items() if self._is_match(fact, wanted)}
        self.seen.update(ranked or ())
        depth = self._limit // len(entities) + 2
        while entities and len(found) < self._limit:
            ids = await self._facts_naming(entities, depth)
            turns = chain.from_iterable(zip_longest(*(ids.get(name, ()) for name in entities)))
            candidates = [id for id in dict.fromkeys(turns) if id and id not in self.seen]
            await self._select(candidates, set(entities), found)
            entities = [name for name in entities if len(ids.get(name, ())) == depth]
            depth *= LIMIT_GROWTH
        return found

    async def _facts_naming(
        self, entities: Sequence[str], limit: int | None
    ) -> dict[str, list[str]]:
        if self._graph is not None and await self._graph.is_filled_from(self._links):
            return await self._graph.facts_naming(entities, self._subject, limit)
        return await self._links.facts_naming(entities, self._subject, limit)

    async def _select(self, candidates: list[str], entities: set[str], found: Facts) -> None:
        count = self._limit
        while candidates:
            some, candidates = candidates[:count], candidates[count:]
            rows = await self._rows.read_valid(some)
            for id in some:
                self.seen.add(id)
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
