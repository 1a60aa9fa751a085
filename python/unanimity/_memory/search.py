"""Searches a memory's facts: semantic, keyword or hybrid search, or a plain listing.

Invariants: the rows decide what matches; a fact is returned only if it has a row and has not
expired.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import TYPE_CHECKING, Any

from .._base.forks import cached_property
from .._base.log import logger
from .._exceptions import InvalidRequest
from .matching import has_values
from .unindexed import unindexed_among
from .vectors import LIMIT_GROWTH, searchable
from .words import PostgresWords, SqliteWords, Words, merged, words_in

if TYPE_CHECKING:
    from ..memory import Fact, Memory

__all__ = ["MERGED_MIN", "Search"]

_logger = logger("unanimity.memory")

_Scores = dict[str, float]
_Facts = dict[str, dict[str, Any]]
_PAUSE_SECONDS = 0.02
MERGED_MIN = 50
"""A hybrid search merges at least this many top results from each ranking."""
# The number of candidates to examine per requested result, before falling back to reading all
# matching facts.
_OVERFETCH_FACTOR = 20


class Search:
    """The search operations of a memory."""

    def __init__(self, memory: Memory) -> None:
        """Search the stores of `memory`."""
        self._memory = memory
        # The facts without an embedding that a search has already reported.
        self._reported_missing: set[str] = set()
        self._has_words = False

    @cached_property
    def words(self) -> Words:
        """The full-text index."""
        rows = self._memory._rows
        kind = PostgresWords if rows.table.is_postgres else SqliteWords
        return kind(rows.table, rows.column("text"))

    async def index_words(self) -> None:
        """Create the full-text index if it does not exist."""
        if not self._has_words:
            await self._memory._create("rows", self.words.name, self.words.create())
            self._has_words = True

    def checked_words(self, words: object, text: object) -> str | None:
        """Return the keywords to search for. True means the words of the query text."""
        if words is False or words is None:
            return None
        wanted = text if words is True else words
        if not isinstance(wanted, str):
            raise InvalidRequest(
                'words=True requires a text query; pass one, or use words="some words"'
            )
        if self._memory._files is not None:
            raise InvalidRequest(
                "keyword search requires the text to be stored in the rows, but this memory "
                "stores it in files"
            )
        if words_in(wanted):
            return wanted
        if text is None:
            raise InvalidRequest(f"the keyword query {wanted!r} contains no words to search for")
        # A hybrid search can still use its embedding.
        return None

    async def find(
        self,
        embedding: Any,
        words: str | None,
        limit: int,
        where: Mapping[str, Any],
        subject: str | None,
        skipped: int,
    ) -> list[Fact]:
        """Find the best `limit` facts, and skip the first `skipped` of them."""
        if words is not None:
            scores, rows = await self._by_words(words, embedding, limit, where, subject)
        elif embedding is not None:
            scores, rows = await self._by_embedding(embedding, limit, where, subject)
        else:
            scores, rows = {}, await self._memory._rows.find_valid(where, subject, limit)
        page = list(rows)[skipped:limit]
        facts = await self._memory._with_texts({id: rows[id] for id in page})
        return [self._memory._fact(id, facts[id], scores.get(id)) for id in page if id in facts]

    async def stale(self, limit: int, subject: str | None) -> list[Fact]:
        """Find the first stale facts."""
        links = self._memory._required_links("stale()")

        async def listed(wanted: int) -> _Scores:
            return dict.fromkeys(await links.stale(subject, wanted), 0.0)

        facts = await self._memory._with_texts((await self._with_rows(listed, limit))[1])
        return [self._memory._fact(id, fact) for id, fact in facts.items()]

    async def rank(
        self, embedding: Any, words: str | None, limit: int, among: Collection[str]
    ) -> _Scores:
        """Rank the facts in `among` by embedding, keywords or both, and return the top scores."""
        if not among:
            return {}
        count = limit if words is None else max(limit, MERGED_MIN)
        rankings: list[Collection[str]] = []
        if words is not None:
            rankings.append(await self.words.find(words, count, among))
        if embedding is not None:
            assert self._memory._vectors is not None, "checked by the caller"
            nearest = dict(await self._memory._vectors.nearest(embedding, count, among))
            if words is None:
                return nearest
            rankings.append(nearest)
        return dict(list(merged(rankings).items())[:limit])

    async def _by_words(
        self,
        words: str,
        embedding: Any,
        limit: int,
        where: Mapping[str, Any],
        subject: str | None,
    ) -> tuple[_Scores, _Facts]:
        """Run a keyword search, or a hybrid search if there is an embedding."""
        among = await self._among(where, subject)

        async def ranked(wanted: int) -> _Scores:
            return merged([await self.words.find(words, wanted, among)])

        if embedding is None:
            return await self._with_rows(ranked, limit)
        await self._memory._check_length(embedding)
        count = max(limit, MERGED_MIN)
        by_words, rows = await self._with_rows(ranked, count)
        by_meaning, more = await self._nearest(embedding, count, where, subject)
        scores = merged([by_words, by_meaning])
        rows |= more
        return scores, {id: rows[id] for id in scores}

    async def _by_embedding(
        self, embedding: Any, limit: int, where: Mapping[str, Any], subject: str | None
    ) -> tuple[_Scores, _Facts]:
        """Find the nearest facts, and log a warning if matching facts have no embedding."""
        await self._memory._check_length(embedding)
        scores, rows = await self._nearest(embedding, limit, where, subject)
        if len(scores) < limit and await self._without_embedding(scores, limit, where, subject):
            # Stores commit one after the other, so the embedding may appear in a moment.
            await asyncio.sleep(_PAUSE_SECONDS)
            scores, rows = await self._nearest(embedding, limit, where, subject)
            missing = await self._without_embedding(scores, limit, where, subject)
            if missing:
                self._reported_missing |= missing
                _logger.warning(
                    "%d matching facts, such as %r, have no embedding from this model and "
                    "cannot be found; run compare(repair=True, embed=...) to create the missing "
                    "embeddings",
                    len(missing),
                    min(missing),
                )
        return scores, rows

    async def _nearest(
        self, embedding: Any, limit: int, where: Mapping[str, Any], subject: str | None
    ) -> tuple[_Scores, _Facts]:
        """Return the scores and rows of the nearest matching facts."""
        vectors = self._memory._vectors
        assert vectors is not None, "checked by the caller"
        if where and subject is None:
            quickly = await self.among_nearest(
                embedding, limit, lambda _, metadata: has_values(metadata, where)
            )
            if quickly is not None:
                return quickly
        among, fields = await self._among(where, subject), searchable(where, subject)

        async def ranked(wanted: int) -> _Scores:
            return dict(await vectors.nearest(embedding, wanted, among, fields))

        return ({}, {}) if among is not None and not among else await self._with_rows(ranked, limit)

    async def among_nearest(
        self, embedding: Any, limit: int, is_match: Callable[[str, Any], bool]
    ) -> tuple[_Scores, _Facts] | None:
        """Filter the nearest facts. Returns None if too few of them match.

        Most filters match many facts, and then this is much faster than reading all matches.
        `is_match` receives an id and the metadata.
        """
        vectors = self._memory._vectors
        assert vectors is not None, "checked by the caller"
        scores = dict(await vectors.nearest(embedding, limit * _OVERFETCH_FACTOR, None))
        rows = await self._memory._rows.read_valid(list(scores))
        found = [id for id in scores if id in rows and is_match(id, rows[id]["metadata"])][:limit]
        if len(found) < limit:
            return None
        return {id: scores[id] for id in found}, {id: rows[id] for id in found}

    async def _among(self, where: Mapping[str, Any], subject: str | None) -> Collection[str] | None:
        """Return the ids of the matching facts, or None if there is no filter."""
        if not where and subject is None:
            return None
        return await self._memory._rows.find_ids(where, subject)

    async def _with_rows(
        self, ranked: Callable[[int], Awaitable[_Scores]], limit: int
    ) -> tuple[_Scores, _Facts]:
        """Return the best facts that have a row, in rank order.

        The ranking may include ids without a row, so the limit is raised until enough have one.
        """
        wanted = limit
        while True:
            scores = await ranked(wanted)
            rows = await self._memory._rows.read_valid(list(scores))
            if len(rows) >= limit or len(scores) < wanted:
                found = [id for id in scores if id in rows][:limit]
                return {id: scores[id] for id in found}, {id: rows[id] for id in found}
            wanted *= LIMIT_GROWTH

    async def _without_embedding(
        self,
        found: Collection[str],
        limit: int,
        where: Mapping[str, Any],
        subject: str | None,
    ) -> set[str]:
        """Return the matching facts that the search missed, except those already reported."""
        ids = await self._memory._rows.find_ids(where, subject, limit + len(self._reported_missing))
        missing = set(ids) - set(found) - self._reported_missing
        self._reported_missing |= await unindexed_among(self._memory._rows, missing)
        return missing - self._reported_missing
