"""The order of search results, whichever store holds the embeddings.

Invariant: a ranking is a prefix of every longer ranking for the same query, so pages line up.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import chain
from typing import Any, NamedTuple

from .._base.log import logger
from .vectors import LIMIT_GROWTH, Vectors

__all__ = ["FUSED_RANKS", "FUSED_SCORE_MAX", "Nearest", "Rank", "by_similarity", "fused"]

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
# Chroma Cloud returns no more than this.
_RERANKED = 300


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
        # Whether the store's own order has ever differed from that of the cosine.
        self._must_rerank = self._has_warned = False

    async def find(
        self,
        embedding: Any,
        limit: int,
        among: Collection[str] | None,
        fields: Mapping[str, Any] | None = None,
    ) -> dict[str, Rank]:
        """Return the most similar facts. For the arguments, see `Vectors.nearest`."""
        # The extra one shows whether the store has cut through a group of equal embeddings.
        wanted = limit + 1
        while True:
            wanted = max(wanted, _RERANKED) if self._must_rerank else wanted
            found = dict(await self._vectors.nearest(embedding, wanted, among, fields))
            measured = await self._vectors.similarities(embedding, found)
            if measured is None:
                return {id: Rank(found[id]) for id in list(found)[:limit]}
            cosines, is_in_order = measured
            self._must_rerank |= not is_in_order
            is_complete = len(found) < wanted
            if not is_complete and self._must_rerank and wanted < _RERANKED:
                continue
            if is_complete or sum(map(len, _ties(cosines)[:-1])) >= limit:
                if not (is_complete or is_in_order):
                    self._warn()
                best = list(by_similarity(cosines).items())[:limit]
                return {id: Rank(found[id], similarity) for id, similarity in best}
            wanted *= LIMIT_GROWTH

    def _warn(self) -> None:
        if not self._has_warned:
            self._has_warned = True
            _logger.warning(
                "the embeddings are not normalized, and their store does not search by cosine "
                "distance, so a search ranks only the %d nearest facts by the store's metric; "
                "normalize the embeddings, or configure the store for cosine distance",
                _RERANKED,
            )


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
