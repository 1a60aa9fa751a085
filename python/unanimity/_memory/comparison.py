"""Compares a memory's stores with its rows, and rebuilds what is missing.

It also compares a memory's graph store with the links in its rows store, and copies them again.
Invariant: a fact is copied as it is while its lock is held, so a repair never undoes a change.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from datetime import datetime, timedelta
from functools import partial
from typing import TYPE_CHECKING, Any

from .._base.batches import batches
from .._exceptions import InvalidRequest, UnanimityError
from .._governance.comparison.comparer import Comparer, Rebuild, Repair, check_arguments
from .._governance.comparison.report import Comparison, Difference
from .._governance.facts.graph import LOCATION
from .._governance.facts.marks import NOTED_IDS
from .._governance.keys.graph_keys import LINKS, FactKeys, content_of
from .._governance.keys.journal_pages import records_of
from .._governance.keys.store_keys import StoredContent, TableKeys, keys_of
from .._tables import Operation
from .changes.editor import missing
from .search.keywords import INDEXES_WORDS
from .storage.arguments import embedded
from .storage.unindexed import is_unindexed, unindexed_among

if TYPE_CHECKING:
    from .._coordination.transactions.block import Transaction
    from .core import MemoryCore
    from .storage.stores import MemoryStores


_LISTED_MAX = 1000
_READ_BATCH = 1000
_COPY_BATCH = 200
_PATIENCE_SECONDS = 10.0


class MemoryComparison:
    """One call of `Memory.compare`."""

    def __init__(self, core: MemoryCore) -> None:
        """Compare the stores of a memory, which has been started."""
        self._core, self._stores = core, core.stores
        stores = core.stores
        # The graph store is compared separately, because its contents count too.
        graph = stores.names.get("graph")
        self._keys = {
            name: location for name, location in stores.locations.items() if name != graph
        }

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
            rebuild[self._stores.labels["vectors"]] = partial(self._rebuild_vector, embed)
        service = self._stores.service
        truth = check_arguments(self._keys, self._stores.names["rows"], repair)
        names = {label: self._stores.names[part] for part, label in self._stores.labels.items()}
        stores = []
        for label, location in self._keys.items():
            [keys] = keys_of(service.stores, {names[label]: location}, {})
            keys.label = label
            stores.append(keys)
        comparer = Comparer(service, stores, truth, _PATIENCE_SECONDS, self._read_compared)
        return await comparer.run(rebuild, repair, _LISTED_MAX)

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
            rows, vectors = (
                stores.index(self._stores.labels[name]) for name in ("rows", "vectors")
            )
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


class _RowLinks(TableKeys):
    """The rows, with the content that the graph store should have for each."""

    def __init__(self, stores: MemoryStores) -> None:
        name = stores.names["rows"]
        super().__init__(name, stores.rows.table.store, stores.keys[name], None)
        self.content, self._facts = LINKS, stores.rows

    async def pages(self) -> AsyncIterator[list[tuple[str, bytes | None]]]:
        async for page in super().pages():
            for ids in batches([id for id, _ in page], _READ_BATCH):
                yield [(id, found.digest()) for id, found in (await self.read(ids)).items()]

    async def read(self, ids: list[str]) -> dict[str, StoredContent]:
        facts = await self._facts.read(ids)
        return {id: content_of(fact["subject"], fact["links"]) for id, fact in facts.items()}


class GraphComparer(Comparer):
    """One comparison of a started memory's graph store."""

    def __init__(self, core: MemoryCore) -> None:
        """Compare the graph store of a memory."""
        stores, self._editor = core.stores, core.editor
        assert stores.graph is not None, "checked by the caller"
        self._parts, self._graph = stores, stores.graph
        self._rows = _RowLinks(stores)
        self._nodes = FactKeys(stores.names["graph"], self._graph.store, LOCATION, LINKS)
        super().__init__(
            stores.service,
            [self._rows, self._nodes],
            self._rows.name,
            _PATIENCE_SECONDS,
            stores.whole.read,
        )

    async def run(self, rebuild: Mapping[str, Rebuild], is_repair: bool, limit: int) -> Comparison:
        """Compare the facts, and find the entities that belong to none."""
        name, unused = self._nodes.name, await self._nodes.unused_entities()
        report = await super().run(rebuild, is_repair, limit)
        left: set[str] = set()
        if is_repair and unused:
            async with self._parts.service.transaction() as tx:
                tx.add(name, **self._nodes.delete_unused_entities())
            left = set(await self._nodes.unused_entities())
        for entity in unused:
            is_repaired = entity not in left if is_repair else None
            action = "delete this entity, unless a fact names it"
            report.add(Difference(entity, name, "orphaned", action, is_repaired), limit)
        return report

    async def _resolve(self, repairs: list[Repair], is_repair: bool) -> list[Difference]:
        """Repair in batches, because removing damaged content scans the graph."""
        errors: dict[str, str] = {}
        if is_repair:
            for some in batches(repairs, _COPY_BATCH):
                errors |= await self._repair({one.id: one.current is not None for one in some})
        differences = []
        for one in repairs:
            action = "delete it" if one.expected is None else f"copy it from {self._rows.name}"
            action = f"failed: {errors[one.id]}" if one.id in errors else action
            is_repaired = one.id not in errors if is_repair else None
            differences.append(Difference(one.id, one.store.name, one.kind, action, is_repaired))
        return differences

    async def _repair(self, is_present: Mapping[str, bool]) -> dict[str, str]:
        """Copy facts, and return an error for each that still differs."""
        ids = list(is_present)
        try:
            await self.copy(is_present)
        except UnanimityError as error:
            return dict.fromkeys(ids, str(error))
        found = await self._read_consistently(ids, set())
        message = "it still differs after the repair was committed; compare again"
        return {id: message for id in ids if self._differs(found[id])}

    async def outdated(self) -> dict[str, bool]:
        """Return the rows without a correct copy, and whether the graph has any part of each."""
        copies = {id: digest async for page in self._nodes.pages() for id, digest in page}
        return {
            id: id in copies
            async for page in self._rows.pages()
            for id, digest in page
            if copies.get(id) != digest
        }

    async def copy(self, is_present: Mapping[str, bool]) -> None:
        """Make the graph store match the rows for these ids, in small transactions."""
        for ids in batches(sorted(is_present), _COPY_BATCH):
            await self._copy(ids, [id for id in ids if is_present[id]])

    async def _copy(self, ids: list[str], damaged: list[str]) -> None:
        stores = self._parts

        async def copy(tx: Transaction) -> None:
            await self._editor.part_of(tx).lock(stores.locks.requests(ids, ()))
            facts = await stores.whole.read(lambda: stores.rows.read(ids), lambda _: ids)
            operations = self._nodes.delete_all(damaged)
            for id, fact in facts.items():
                operations += self._graph.write(id, fact["subject"], fact["links"])
            for operation in operations:
                tx.add(self._nodes.name, **operation)

        await self._editor.atomically(copy)
