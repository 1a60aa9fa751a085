"""The order of search results, whichever store holds the embeddings.

Invariant: a ranking is a prefix of every longer ranking for the same query, so pages line up.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from itertools import chain
from typing import Any, NamedTuple

from ..._base.batches import batches
from ..._base.log import logger
from ..storage.vectors import LIMIT_GROWTH, RESULTS_MAX, Hit, VectorDatabase, Vectors

_logger = logger("unanimity.memory")

# The constant k of reciprocal rank fusion. With this value, the top few ranks score nearly the
# same.
_RRF_K = 60
FUSED_SCORE_MAX = 2 / (_RRF_K + 1)
"""The score of an id that ranks first in both of two rankings."""
FUSED_RANKS = 50
"""The number of top ranks of each ranking whose scores add up."""
# Stores compute with 32-bit floats, so smaller differences depend on the store.
_NOISE = 1e-6
_TIES_MAX = 10_000
# The number of candidates to examine per requested result, before falling back to reading all
# matching facts.
_OVERFETCH_FACTOR = 20


class Rank(NamedTuple):
    """How well a fact matches. See the fields of `Fact`."""

    score: float | None = None
    similarity: float | None = None


def by_similarity(cosines: Mapping[str, float]) -> dict[str, float]:
    """Sort ids by their cosines, and by id where those differ only by rounding errors."""
    similarities, last = {}, 1.0
    for id in chain.from_iterable(_ties(cosines)):
        # Thresholds of 0 and 1 must work, and no result may score higher than the previous one.
        whole = float(round(cosines[id]))
        last = min(last, whole if abs(cosines[id] - whole) <= _NOISE else cosines[id])
        similarities[id] = last
    return similarities


def _ties(cosines: Mapping[str, float]) -> list[list[str]]:
    """Return the groups of equally similar ids, best first."""
    groups: list[list[str]] = []
    for id in sorted(cosines, key=cosines.__getitem__, reverse=True):
        if not groups or cosines[groups[-1][-1]] - cosines[id] > _NOISE:
            groups.append([])
        groups[-1].append(id)
    return list(map(sorted, groups))


class Nearest:
    """Ranks embeddings by cosine similarity, and equal ones by id."""

    def __init__(self, vectors: Vectors) -> None:
        """Search `vectors`."""
        self._vectors = vectors
        self._has_warned = False

    async def find(
        self,
        embedding: Any,
        limit: int,
        among: Collection[str] | None,
        fields: Mapping[str, Any] | None = None,
    ) -> dict[str, Rank]:
        """Return the most similar facts. For the arguments, see `Vectors.nearest`."""
        vectors = self._vectors
        # The extra one shows whether the store has cut through a group of equal embeddings.
        wanted = limit + 1
        while not await vectors.has_other_order(embedding):
            found = await vectors.search(embedding, wanted, among, fields)
            hits = await vectors.measured(embedding, found)
            is_last = len(found) < wanted or wanted > limit + _TIES_MAX
            if (is_last or _settles(hits, limit)) and not await vectors.has_other_order(embedding):
                return _ranks(hits, limit)
            larger = wanted * LIMIT_GROWTH
            wanted = min(larger, RESULTS_MAX) if wanted < RESULTS_MAX else larger
        found = await vectors.search(embedding, RESULTS_MAX, among, fields)
        if len(found) < RESULTS_MAX:
            return _ranks(await vectors.measured(embedding, found), limit)
        self._warn()
        return await self._scan(embedding, limit, among)

    async def _scan(
        self, embedding: Any, limit: int, among: Collection[str] | None
    ) -> dict[str, Rank]:
        """Measure every candidate, because the store may rank the most similar one last."""
        vectors, cosines = self._vectors, dict[str, float]()
        assert isinstance(vectors, VectorDatabase), "only a built-in search has another order"
        ids = list(among) if among is not None else await vectors.ids()
        for some in batches(ids, RESULTS_MAX):
            cosines |= _cosines(await vectors.measured(embedding, [Hit(id, 0.0) for id in some]))
        best, scores = list(by_similarity(cosines).items())[:limit], dict[str, float]()
        for some in batches([id for id, _ in best], RESULTS_MAX):
            scores |= {
                it.id: it.score for it in await vectors.search(embedding, len(some), {*some})
            }
        return {id: Rank(scores.get(id), similarity) for id, similarity in best}

    async def find_filtered(
        self,
        embedding: Any,
        limit: int,
        matching: Callable[[list[str]], Awaitable[Collection[str]]],
    ) -> dict[str, Rank] | None:
        """Filter the nearest facts. Returns None if that does not determine the result.

        Most filters match many facts, and then this is much faster than reading all matches.
        """
        vectors = self._vectors
        if await vectors.has_other_order(embedding):
            return None
        found = await vectors.search(embedding, limit * _OVERFETCH_FACTOR, None)
        ids = await matching([hit.id for hit in found])
        hits = await vectors.measured(embedding, [it for it in found if it.id in ids][: limit + 3])
        is_known = _settles(hits, limit) and not await vectors.has_other_order(embedding)
        return _ranks(hits, limit) if is_known else None

    def _warn(self) -> None:
        if not self._has_warned:
            self._has_warned = True
            _logger.warning(
                "the embeddings are not normalized, and their store does not search by cosine "
                "distance, so each search reads all of them, which is slow; normalize the "
                "embeddings, or configure the store for cosine distance"
            )


def _cosines(hits: list[Hit]) -> dict[str, float]:
    return {hit.id: hit.cosine for hit in hits if hit.cosine is not None}


def _settles(hits: list[Hit], limit: int) -> bool:
    """Whether no later hit of the store can be among the first `limit`."""
    if not (cosines := _cosines(hits)):
        return len(hits) >= limit
    return sum(map(len, _ties(cosines)[:-1])) >= limit


def _ranks(hits: list[Hit], limit: int) -> dict[str, Rank]:
    """Sparse vectors and multivectors have no cosines, and keep their order."""
    scores = {hit.id: hit.score for hit in hits}
    order: Mapping[str, float | None] = by_similarity(_cosines(hits)) or dict.fromkeys(scores)
    return {id: Rank(scores[id], order[id]) for id in list(order)[:limit]}


def fused(rankings: Iterable[Iterable[str]], weights: Sequence[float]) -> dict[str, float]:
    """Merge rankings by reciprocal rank fusion: ids that rank high in several come first.

    Scores of different kinds are not comparable, but ranks are. Only the top ranks add up, so the
    first n results are known from the first `max(n, FUSED_RANKS)` of each ranking.
    """
    sums: dict[str, float] = {}
    best: dict[str, float] = {}
    for ranking, weight in zip(rankings, weights, strict=True):
        for rank, id in enumerate(ranking if weight else (), 1):
            score = weight / (_RRF_K + rank)
            best[id] = max(best.get(id, 0.0), score)
            sums[id] = sums.get(id, 0.0) + score * (rank <= FUSED_RANKS)
    scores = {id: max(sums[id], best[id]) for id in sums}
    return dict(sorted(scores.items(), key=lambda one: (-one[1], one[0])))
