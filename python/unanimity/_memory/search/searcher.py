"""Searches a memory's facts: semantic, keyword or hybrid search, or a plain listing.

`Memory.recall` and the framework adapters all search through this module, which implements
docs/extensions/memory/search-reference.md. Invariants: the rows decide what matches; a fact is
returned only if it has a row and has not expired.

It also finds the facts that name the same entities as other facts. Invariant: the graph only
suggests candidates; the rows decide which of them match.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import chain, zip_longest
from typing import Any, NamedTuple

from ..._base.forks import cached_property
from ..._base.log import logger
from ..._exceptions import InvalidRequest, LockTimeout
from ..storage.edits import links_of
from ..storage.metadata_filter import has_values
from ..storage.stores import Facts, MemoryStores
from ..storage.unindexed import unindexed_among
from ..storage.vectors import LIMIT_GROWTH, searchable
from .keywords import Words
from .ranking import FUSED_RANKS, Nearest, Rank, fused
from .tokens import terms_of_query

_logger = logger("unanimity.memory")

_Ranks = dict[str, Rank]
_OVERALL_RANKS = 2 * FUSED_RANKS
# The limits of the check whether facts really lack an embedding.
_CHECKED_MAX, _CHECK_SECONDS = 100, 0.02


@dataclass(frozen=True)
class Query:
    """What to search for. The first fields are the validated arguments of `Memory.recall`."""

    embedding: Any = None
    limit: int = 10
    where: Mapping[str, Any] = field(default_factory=dict)
    subject: str | None = None
    words: str | bool = False
    offset: int = 0
    hops: int = 0
    accepts: Callable[[str, Mapping[str, Any]], bool] | None = None
    """A further filter, which receives an id and the fact."""
    filters_text: bool = False
    """Whether `accepts` needs the text, even if that is in a file."""
    weights: tuple[float, float] = (1.0, 1.0)
    """The weights of the keywords and of the embedding in a hybrid search."""
    words_limit: int | None = None
    """The number of keyword matches that a hybrid search uses. None means all."""


class Found(NamedTuple):
    """One result."""

    id: str
    fact: dict[str, Any]
    score: float | None = None
    similarity: float | None = None
    hops: int = 0
    relevance: float = 0.0
    """What the results are ordered by, highest first: the similarity, or a score from ranks."""


class Search:
    """The search operations of a memory."""

    def __init__(self, stores: MemoryStores) -> None:
        """Search these stores."""
        self.stores = stores
        self.without_embedding: set[str] = set()
        """The facts that need no further warning."""

    @cached_property
    def words(self) -> Words:
        """The keyword index."""
        return Words(self.stores)

    @cached_property
    def nearest(self) -> Nearest:
        """The ranking of the embeddings."""
        assert self.stores.vectors is not None, "checked by the caller"
        return Nearest(self.stores.vectors)

    async def find(self, query: Query) -> list[Found]:
        """Run a query. If its embedding is a string, that is embedded first."""
        stores, embedding = self.stores, query.embedding
        terms = self._terms(query.words, embedding)
        if isinstance(embedding, str) and stores.embeddings.embedder is not None:
            embedding = await stores.embeddings.embedder.of_query(embedding)
        query = replace(query, embedding=stores.embeddings.checked(embedding))
        await stores.start()
        await stores.embeddings.check_comparable(query.embedding)
        if terms:
            await self.words.prepare()

        async def attempt() -> tuple[list[Found], set[str]]:
            one = _Attempt(self, query, terms)
            return await one.run(), one.missed

        found, missed = await stores.whole.search(attempt, lambda it: _ids_of(it[0]), query.subject)
        if missed:
            await self._warn_if_not_embedded(missed)
        return found

    async def _warn_if_not_embedded(self, missed: set[str]) -> None:
        """A fact may also be missed by an approximate index, or because it is being stored."""
        stores = self.stores
        self.without_embedding |= await unindexed_among(stores.rows, missed)
        ids = sorted(missed - self.without_embedding)[:_CHECKED_MAX]

        async def read() -> set[str]:
            assert stores.vectors is not None, "checked by the caller"
            return (await stores.rows.read(ids)).keys() - (await stores.vectors.read(ids)).keys()

        try:
            missing = await stores.whole.read(read, lambda _: ids, _CHECK_SECONDS) if ids else None
        except LockTimeout:
            return
        if missing:
            if len(missing) == _CHECKED_MAX:
                missing = missed - self.without_embedding
            self.without_embedding |= missing
            _logger.warning(
                "%d matching facts, such as %r, have no embedding from this model and cannot be "
                "found; run compare(repair=True, embed=...) to create the missing embeddings",
                len(missing),
                min(missing),
            )

    async def related(self, entity: str, query: Query) -> list[Found]:
        """Find the first facts that name an entity."""

        async def read() -> list[Found]:
            expansion = Expansion(self.stores, query.limit, query.where, query.subject)
            return await _found(self.stores, await expansion.naming([entity]), {})

        return await self.stores.whole.search(read, _ids_of, query.subject)

    async def stale(self, limit: int, subject: str | None) -> list[Found]:
        """Find the first stale facts."""
        links = self.stores.required_links("stale()")

        async def listed(wanted: int) -> _Ranks:
            return dict.fromkeys(await links.stale(subject, wanted), Rank())

        async def read() -> list[Found]:
            attempt = _Attempt(self, Query(), [])
            return await attempt.results(await attempt.with_rows(listed, limit))

        return await self.stores.whole.search(read, _ids_of, subject)

    def _terms(self, words: object, text: object) -> list[str]:
        """Return the terms to search for. True means those of the query text."""
        if words is False or words is None:
            return []
        wanted = text if words is True else words
        if not isinstance(wanted, str):
            raise InvalidRequest(
                'words=True requires a text query; pass one, or use words="some words"'
            )
        if self.stores.files is not None:
            raise InvalidRequest(
                "keyword search requires the text to be stored in the rows, but this memory "
                "stores it in files"
            )
        terms = terms_of_query(wanted)
        # A hybrid search can still use its embedding.
        if not terms and text is None:
            raise InvalidRequest(f"the keyword query {wanted!r} contains no words to search for")
        return terms


class _Attempt:
    """One attempt at a query. It keeps the rows that it has read."""

    def __init__(self, search: Search, query: Query, terms: list[str]) -> None:
        self._search, self._stores, self._query, self._terms = search, search.stores, query, terms
        self._rows: Facts = {}
        self._is_filtered = bool(query.where or query.accepts or query.subject is not None)
        self._is_ranked = bool(terms) or query.embedding is not None
        self._matching_ids: Collection[str] | None = None
        self.missed: set[str] = set()
        """The matching facts that a search by embedding has not found, although it had room."""

    async def run(self) -> list[Found]:
        query = self._query
        end = query.offset + query.limit
        if not self._is_ranked:
            self._rows = await self._stores.rows.find_valid(query.where, query.subject, end)
            ranks = dict.fromkeys(self._rows, Rank())
        elif self._terms:
            ranks = await self._rank(end, await self._matching())
        else:
            ranks = await self._by_embedding(end)
        found = await self.results(dict(list(ranks.items())[query.offset :]))
        for at, it in enumerate(found):
            is_by_score = self._terms or it.similarity is None
            found[at] = it._replace(relevance=(it.score if is_by_score else it.similarity) or 0.0)
        return found + await self._neighbours(found) if query.hops else found

    async def results(self, ranks: _Ranks, hops: int = 0) -> list[Found]:
        """Complete the ranked facts with their texts and similarities."""
        embedding = self._query.embedding
        unmeasured = {id for id, rank in ranks.items() if rank.similarity is None}
        if embedding is not None and self._terms and unmeasured:
            found = await self._search.nearest.find(embedding, len(unmeasured), unmeasured)
            ranks = ranks | {id: Rank(ranks[id].score, it.similarity) for id, it in found.items()}
        return await _found(self._stores, {id: self._rows[id] for id in ranks}, ranks, hops)

    async def _neighbours(self, last: list[Found]) -> list[Found]:
        """Return the facts of each hop, best match first."""
        query, found = self._query, list[Found]()
        expansion = Expansion(self._stores, query.limit, query.where, query.subject)
        overall: _Ranks = {}
        if self._terms and query.embedding is not None:
            # Ranks among the neighbours alone would favor facts that match both parts only weakly.
            overall = await self._rank(_OVERALL_RANKS, await self._matching())
        for hop in range(1, query.hops + 1):
            expansion.seen.update(_ids_of(last))
            entities = expansion.entities_of(it.fact for it in last)
            if not entities:
                break
            ranked: Facts = {}
            ranks: _Ranks = {}
            if self._is_ranked:
                among = await expansion.candidates(entities)
                if query.where:
                    among.intersection_update(await self._matching() or ())
                ranks = {
                    id: overall[id] for id in [id for id in overall if id in among][: query.limit]
                }
                if missing := query.limit - len(ranks):
                    ranks |= await self._rank(missing, among - ranks.keys())
                ranked = {id: self._rows[id] for id in ranks}
            facts = await expansion.naming(entities, ranked)
            self._rows |= facts
            similarities = {id: Rank(None, ranks.get(id, Rank()).similarity) for id in facts}
            last = await self.results(similarities, hop)
            found += last
        return found

    async def _rank(self, limit: int, among: Collection[str] | None) -> _Ranks:
        """Return the best facts by embedding, keywords or both. None stands for all facts."""
        query = self._query
        if among is not None and not among:
            return {}

        async def by_words(wanted: int) -> _Ranks:
            return dict.fromkeys(await self._search.words.find(self._terms, wanted, among), Rank())

        async def by_meaning(wanted: int) -> _Ranks:
            fields = searchable(query.where, query.subject)
            return await self._search.nearest.find(query.embedding, wanted, among, fields)

        if not self._terms:
            return await self.with_rows(by_meaning, limit)
        if query.embedding is None:
            nearest, scores = {}, fused([await self.with_rows(by_words, limit)], [1.0])
        else:
            depth = max(limit, FUSED_RANKS)
            matches = await self.with_rows(by_words, query.words_limit or depth)
            nearest = await self.with_rows(by_meaning, depth)
            scores = fused([matches, nearest], query.weights)
        best = list(scores)[:limit]
        return {id: Rank(scores[id], nearest.get(id, Rank()).similarity) for id in best}

    async def _by_embedding(self, limit: int) -> _Ranks:
        """Find the nearest facts, and note the matching ones that were not found."""
        query = self._query

        async def matching(ids: list[str]) -> Facts:
            rows = await self._accepted(await self._stores.rows.read_valid(ids))
            self._rows |= rows
            return rows

        if self._is_filtered and query.subject is None:
            ranks = await self._search.nearest.find_filtered(query.embedding, limit, matching)
            if ranks is not None:
                return ranks
        ranks = await self._rank(limit, ids := await self._matching())
        if len(ranks) < limit:
            known = self._search.without_embedding
            if ids is None:
                ids = await self._stores.rows.find_ids({}, None, limit + len(known))
            self.missed = set(ids) - ranks.keys() - known
        return ranks

    async def _matching(self) -> Collection[str] | None:
        """Return the ids of the matching facts, or None if there is no filter."""
        query, rows = self._query, self._stores.rows
        if self._is_filtered and self._matching_ids is None:
            self._matching_ids = (
                await rows.find_ids(query.where, query.subject)
                if query.accepts is None
                else await self._accepted(await rows.find_valid(query.where, query.subject, None))
            )
        return self._matching_ids

    async def _accepted(self, facts: Facts) -> Facts:
        """Return the facts that pass the filters on the metadata and the text."""
        query = self._query
        facts = {id: it for id, it in facts.items() if has_values(it["metadata"], query.where)}
        if query.filters_text:
            facts = await self._stores.with_texts(facts)
        return {
            id: it for id, it in facts.items() if query.accepts is None or query.accepts(id, it)
        }

    async def with_rows(self, ranked: Callable[[int], Awaitable[_Ranks]], limit: int) -> _Ranks:
        """Return the best facts that have a row, in rank order.

        The ranking may include ids without a row, so the limit is raised until enough have one.
        """
        wanted = limit
        while True:
            ranks = await ranked(wanted)
            rows = await self._stores.rows.read_valid(list(ranks))
            if len(rows) >= limit or len(ranks) < wanted:
                self._rows |= rows
                return {id: ranks[id] for id in [id for id in ranks if id in rows][:limit]}
            wanted *= LIMIT_GROWTH


async def _found(stores: MemoryStores, rows: Facts, ranks: _Ranks, hops: int = 0) -> list[Found]:
    facts = await stores.with_texts(rows)
    return [Found(id, fact, *ranks.get(id, Rank()), hops) for id, fact in facts.items()]


def _ids_of(found: list[Found]) -> list[str]:
    return [it.id for it in found]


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
