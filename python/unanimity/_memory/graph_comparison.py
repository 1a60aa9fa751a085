"""Compares a memory's graph store with the links in its rows store, and copies them again.

Invariant: a fact is copied as it is while its lock is held, so a repair never undoes a change.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from typing import TYPE_CHECKING

from .._audit.comparison import Comparer, Rebuild, Repair
from .._audit.fact_keys import LINKS, FactKeys, content_of
from .._audit.keys import StoredContent, TableKeys
from .._audit.report import Comparison, Difference
from .._base.batches import batches
from .._exceptions import UnanimityError
from .._facts.graph import LOCATION

if TYPE_CHECKING:
    from .._coordination.transaction import Transaction
    from .core import MemoryCore
    from .stores import MemoryStores

__all__ = ["GraphComparer"]

_READ_BATCH = 1000
_COPY_BATCH = 200
_PATIENCE_SECONDS = 10.0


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
