"""Compares a memory's stores with its rows, and rebuilds what is missing."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from datetime import datetime, timedelta
from functools import partial
from typing import TYPE_CHECKING, Any

from .._audit.comparison import Rebuild, compare
from .._audit.records import records_of
from .._audit.report import Comparison
from .._exceptions import InvalidRequest
from .._facts.marks import NOTED_IDS
from .._tables import Operation
from .callbacks import embedded
from .editor import missing
from .graph_comparison import GraphComparer
from .unindexed import is_unindexed, unindexed_among
from .words import INDEXES_WORDS

if TYPE_CHECKING:
    from .core import MemoryCore

__all__ = ["MemoryComparison"]

_LISTED_MAX = 1000


class MemoryComparison:
    """One call of `Memory.compare`."""

    def __init__(self, core: MemoryCore) -> None:
        """Compare the stores of a memory, which has been started."""
        self._core, self._stores = core, core.stores
        stores = core.stores
        # The graph store is compared separately, because its contents count too.
        graph = stores.names.get("graph")
        self._keys = {name: location for name, location in stores.keys.items() if name != graph}

    async def run(
        self, repair: bool, embed: Callable[[str], Any] | None, changed_since: datetime | None
    ) -> Comparison:
        """Compare, and repair if requested."""
        if embed is None and self._stores.embeddings.embedder is not None:
            embed = self._stores.embeddings.of_prefix
        if repair and embed is not None and (model := self._stores.embeddings.model) is not None:
            await model.begin_rebuild()
        if changed_since is not None:
            if not repair or embed is None:
                raise InvalidRequest("changed_since requires repair=True and an embed function")
            await self._embed_changed(embed, changed_since)
        if self._stores.graph is None:
            return await self._compare_ids(repair, embed)
        graph = await GraphComparer(self._core).run({}, repair, _LISTED_MAX)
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
        if self._stores.cache is not None:
            rebuild[self._stores.names["cache"]] = self._rebuild_cached
        if self._stores.vectors is not None and embed is not None:
            rebuild[self._stores.names["vectors"]] = partial(self._rebuild_vector, embed)
        truth = self._stores.names["rows"]
        return await compare(
            self._stores.service,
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
        found = await self._stores.whole.read(read, ids_of, patience)
        if self._stores.vectors is not None:
            stores = list(self._keys)
            rows, vectors = (stores.index(self._stores.names[name]) for name in ("rows", "vectors"))
            for id in await unindexed_among(self._stores.rows, found):
                found[id][vectors] = found[id][vectors] or found[id][rows]
        return found

    async def _embed_changed(self, embed: Callable[[str], Any], since: datetime) -> None:
        """Recompute the embeddings of the facts that have changed since the given time."""
        # A change that started before that time may have committed after it.
        margin = timedelta(seconds=self._stores.patience)
        ids: dict[str, None] = {}
        async for record in records_of(self._stores.service, since=since - margin):
            if INDEXES_WORDS not in record["metadata"]:
                ids |= dict.fromkeys(id for id, _ in record["metadata"].get(NOTED_IDS, ()))
        unindexed = await unindexed_among(self._stores.rows, ids)
        for id in (id for id in ids if id not in unindexed):
            await self._core.editor.embed_again(id, embed)

    async def _rebuild_cached(self, id: str) -> Operation:
        return self._stores.writer.cached(id, await self._read_existing(id))

    async def _rebuild_vector(self, embed: Callable[[str], Any], id: str) -> Operation:
        assert self._stores.vectors is not None
        fact = await self._read_existing(id)
        if fact["text"] is None or is_unindexed(fact):
            raise InvalidRequest(f"the fact {id!r} has no text that can be embedded")
        embedding = self._stores.embeddings.checked(await embedded(embed, fact["text"]))
        await self._stores.embeddings.check_comparable(embedding)
        [operation] = await self._stores.vectors.write(id, embedding, fact)
        return operation

    async def _read_existing(self, id: str) -> dict[str, Any]:
        fact = (await self._stores.read([id], consistently=True)).get(id)
        if fact is None:
            raise missing(id)
        return fact
