"""Compares a memory's stores with its rows, and rebuilds what is missing."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from datetime import datetime, timedelta
from functools import partial
from typing import TYPE_CHECKING, Any

from .._audit.comparison import Rebuild, compare
from .._audit.records import NOTED_IDS, records_of
from .._audit.report import Comparison
from .._exceptions import InvalidRequest
from .callbacks import embedded
from .editor import missing
from .embedding_policy import embed_prefix
from .graph_comparison import GraphComparer
from .rows import Operation
from .unindexed import is_unindexed, unindexed_among

if TYPE_CHECKING:
    from ..memory import Memory

__all__ = ["MemoryComparison"]

_LISTED_MAX = 1000


class MemoryComparison:
    """One call of `Memory.compare`."""

    def __init__(self, memory: Memory) -> None:
        """Compare the stores of `memory`, which has been started."""
        self._memory = memory
        # The graph store is compared separately, because its contents count too.
        graph = memory._names.get("graph")
        self._keys = {name: location for name, location in memory.keys.items() if name != graph}

    async def run(
        self, repair: bool, embed: Callable[[str], Any] | None, changed_since: datetime | None
    ) -> Comparison:
        """Compare, and repair if requested."""
        if embed is None and self._memory._embedder is not None:
            embed = partial(embed_prefix, self._memory)
        if changed_since is not None:
            if not repair or embed is None:
                raise InvalidRequest("changed_since requires repair=True and an embed function")
            await self._embed_changed(embed, changed_since)
        if self._memory._graph is None:
            return await self._compare_ids(repair, embed)
        graph = await GraphComparer(self._memory).run({}, repair, _LISTED_MAX)
        if len(self._keys) == 1:
            return graph
        others = await self._compare_ids(repair, embed)
        return Comparison(
            others.truth,
            keys=others.keys | graph.keys,
            counts=others.counts | graph.counts,
            differences=[*others.differences, *graph.differences][:_LISTED_MAX],
            repaired=others.repaired + graph.repaired,
            # An open change is skipped by both comparisons.
            under_way=max(others.under_way, graph.under_way),
            still_open=sorted({*others.still_open, *graph.still_open}),
        )

    async def _compare_ids(self, repair: bool, embed: Callable[[str], Any] | None) -> Comparison:
        rebuild: dict[str, Rebuild] = {}
        if self._memory._cache is not None:
            rebuild[self._memory._names["cache"]] = self._rebuild_cached
        if self._memory._vectors is not None and embed is not None:
            rebuild[self._memory._names["vectors"]] = partial(self._rebuild_vector, embed)
        truth = self._memory._names["rows"]
        return await compare(
            self._memory.service,
            self._keys,
            truth=truth,
            contents=None,
            limit=_LISTED_MAX,
            patience=10.0,
            repair=repair,
            rebuild=rebuild,
            whole=self._read_compared,
        )

    async def _read_compared(
        self,
        read: Callable[[], Awaitable[dict[str, Any]]],
        ids_of: Callable[[dict[str, Any]], Iterable[str]],
        patience: float,
    ) -> dict[str, Any]:
        """Read ids for `compare`; an unindexed item is complete without an embedding."""
        found = await self._memory._whole.read(read, ids_of, patience)
        if self._memory._vectors is not None:
            stores = list(self._keys)
            rows, vectors = (
                stores.index(self._memory._names[name]) for name in ("rows", "vectors")
            )
            for id in await unindexed_among(self._memory._rows, found):
                found[id][vectors] = found[id][vectors] or found[id][rows]
        return found

    async def _embed_changed(self, embed: Callable[[str], Any], since: datetime) -> None:
        """Recompute the embeddings of the facts that have changed since the given time."""
        # A change that started before that time may have committed after it.
        margin = timedelta(seconds=self._memory._patience)
        ids: dict[str, None] = {}
        async for record in records_of(self._memory.service, since=since - margin):
            ids |= dict.fromkeys(id for id, _ in record["metadata"].get(NOTED_IDS, ()))
        unindexed = await unindexed_among(self._memory._rows, ids)
        for id in (id for id in ids if id not in unindexed):
            try:
                await self._memory.revise(id, embedding=embed)
            except InvalidRequest as error:
                # The fact has been forgotten since.
                if error.code != "memory.missing":
                    raise

    async def _rebuild_cached(self, id: str) -> Operation:
        return self._memory._writer.cached(id, await self._read_existing(id))

    async def _rebuild_vector(self, embed: Callable[[str], Any], id: str) -> Operation:
        assert self._memory._vectors is not None
        fact = await self._read_existing(id)
        if fact["text"] is None or is_unindexed(fact):
            raise InvalidRequest(f"the fact {id!r} has no text that can be embedded")
        embedding = await embedded(embed, fact["text"])
        self._memory._check_embedding(embedding)
        await self._memory._check_length(embedding)
        [operation] = await self._memory._vectors.write(id, embedding, fact)
        return operation

    async def _read_existing(self, id: str) -> dict[str, Any]:
        fact = await self._memory._read_consistently(id)
        if fact is None:
            raise missing(id)
        return fact
