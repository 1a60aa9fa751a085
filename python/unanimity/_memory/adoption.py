"""`unanimity adopt`: lets a memory take over an existing table and its embeddings.

The data stays in place. Embeddings in a vector database are re-keyed to match their rows, and rows
without an embedding get one. Invariants: nothing changes unless `is_applied` is set; each run
recomputes the remaining work, so an interrupted run can be repeated; the only thing ever deleted is
an embedding's old key, in the same transaction that stores it under the new key.

A graph store receives the nodes and edges of each row for which it has no correct copy.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from .._base.batches import batches
from .._base.log import logger
from .._exceptions import InvalidRequest
from .._governance.keys.store_keys import keys_of
from .._views.model import Facts, Table, View
from .._views.viewed import Printed
from .comparison import GraphComparer
from .storage.unindexed import unindexed_among
from .storage.vectors import VectorDatabase, VectorTable

if TYPE_CHECKING:
    from .core import MemoryCore


_READ_BATCH = 200
_MOVE_BATCH = 50
_EMBED_BATCH = 256


@dataclass(repr=False)
class Adoption(Printed):
    """The existing data and the remaining work. `done` counts the work that this run did."""

    rows: int = 0
    embeddings: int = 0
    to_move: int = 0
    """Embeddings that need to be re-keyed to match their row."""
    to_embed: int = 0
    """Rows without an embedding."""
    surplus: int = 0
    """Embeddings that have no row, or whose row already has another embedding."""
    done: int = 0
    problems: list[str] = field(default_factory=list)
    others: dict[str, tuple[int, int, int]] = field(default_factory=dict)
    """For each other store: its number of ids, of missing rows, and of ids without a row."""
    to_link: int = 0
    """Rows that are missing or different in the graph store."""

    @property
    def is_complete(self) -> bool:
        """Whether no work remains."""
        return not (self.to_move or self.to_embed or self.to_link or self.problems)

    def _view(self) -> View:
        steps = [
            ("rows", self.rows, "used as facts"),
            ("embeddings", self.embeddings, ""),
            ("embeddings under another key", self.to_move, "moved to the key of their row"),
            ("rows without an embedding", self.to_embed, "embedded with the memory's model"),
            ("surplus embeddings", self.surplus, "kept, but never returned by searches"),
        ]
        if self.to_link:
            steps.append(("rows not in the graph", self.to_link, "copied to the graph store"))
        facts: list[tuple[str, object]] = [("done", self.done)] if self.done else []
        facts += [("problem", problem) for problem in self.problems]
        others = [(name, *counts) for name, counts in self.others.items()]
        return View(
            "",
            {**vars(self), "is_complete": self.is_complete},
            (
                Table("memory", ("found", "count", "action"), steps),
                Table(
                    "other stores", ("store", "ids", "missing rows", "ids without a row"), others
                ),
                Facts(facts),
            ),
        )


async def adopt(
    core: MemoryCore, source: str | None, others: Mapping[str, str], *, is_applied: bool
) -> Adoption:
    """Determine the remaining work, and do it if `is_applied`.

    `source` is the payload field that holds a point's row id, if the point's key is not that id.
    `others` gives the locations of the ids in further stores of the memory's service.
    """
    found = await _Adopter(core, source).run(others)
    await _warn_without_unique_index(core)
    if is_applied and not found.report.problems:
        done = await found.apply()
        found = await _Adopter(core, source).run(others)
        found.report.done = done
    return found.report


async def _warn_without_unique_index(core: MemoryCore) -> None:
    """Only warn, because the memory itself checks the ids that it inserts."""
    table = core.stores.rows.table
    await core.stores.rows.find_unique_index()
    if not core.stores.rows.has_unique_ids and await table.exists():
        logger("unanimity.memory").warning(
            "the ids of the facts have no unique index, so other programs can duplicate an "
            "id; run CREATE UNIQUE INDEX %s ON %s (%s)",
            table.quoted(f"{table.bare_name}_fact_id"),
            table.name,
            table.id,
        )


async def unowned_embeddings(core: MemoryCore) -> int:
    """Count the embeddings whose fact has no row."""
    reader = _Adopter(core, None)
    found = await reader._embedded()
    ids = await reader._ids_in(core.stores.names["rows"])
    found -= ids
    # Read again, because a fact may have been forgotten between the two reads.
    return len(found & await reader._embedded(ids)) if found else 0


class _Adopter:
    """One scan of the stores."""

    def __init__(self, core: MemoryCore, source: str | None) -> None:
        self._core, self._stores, self._source = core, core.stores, source
        self.report = Adoption()
        # Maps the key of each embedding that must move to the id of its row.
        self._moves: dict[str, str] = {}
        self._missing: list[str] = []
        self._unlinked: dict[str, bool] = {}

    async def run(self, others: Mapping[str, str]) -> _Adopter:
        """Read all ids."""
        stores, report = self._stores, self.report
        if self._source is not None and not isinstance(stores.vectors, VectorDatabase):
            raise InvalidRequest(
                "an id field can only be used with a vector database; if the embeddings are in a "
                'SQL table, specify their id column with Memory(keys={"vectors": "TABLE.COLUMN"})'
            )
        await stores.start()
        ids = await self._rows()
        if stores.graph is not None and not report.problems:
            self._unlinked = await GraphComparer(self._core).outdated()
            report.to_link = len(self._unlinked)
        if stores.vectors is not None:
            known = await self._embedded(ids)
            report.embeddings = len(known)
            await self._find_moves(ids, known)
            missing = ids - known - set(self._moves.values())
            self._missing = sorted(missing - await unindexed_among(stores.rows, missing))
            report.to_move, report.to_embed = len(self._moves), len(self._missing)
            report.surplus = len(known - ids) - report.to_move
            if self._missing and stores.embeddings.embedder is None:
                report.problems.append(
                    "rows without an embedding require an embedding function: Memory(embed=...)"
                )
        for name, location in others.items():
            known = await self._ids_in(name, location)
            report.others[name] = (len(known), len(ids - known), len(known - ids))
        return self

    async def _rows(self) -> set[str]:
        """Read the row ids, and report rows that a memory cannot use."""
        table, report = self._stores.rows.table, self.report
        select = f"SELECT count(*) AS rows, count(DISTINCT {table.id}) AS ids FROM {table.name}"
        [found] = await table.store.fetch(select)
        report.rows = found["rows"]
        if found["ids"] != found["rows"]:
            report.problems.append(
                f"{found['rows'] - found['ids']} rows have a missing or duplicate id in "
                f"{table.id}; fact ids must be unique"
            )
        if not table.is_postgres and (column := self._stores.rows.columns.get("metadata")):
            wrong = f"{column} IS NOT NULL AND NOT json_valid({column})"
            [found] = await table.store.fetch(
                f"SELECT count(*) AS rows FROM {table.name} WHERE {wrong}"
            )
            if found["rows"]:
                report.problems.append(f"{found['rows']} rows have invalid JSON in {column}")
        return await self._ids_in(self._stores.names["rows"])

    async def _embedded(self, ids: Collection[str] = ()) -> set[str]:
        """Read the ids of the embeddings, spelled like these ids of the rows."""
        vectors = self._stores.vectors
        if isinstance(vectors, VectorTable):
            return await vectors.ids()
        name = self._stores.names["vectors"]
        [store] = keys_of(self._stores.service.stores, {name: self._stores.keys[name]}, {})
        found = await self._ids_in(name)
        return {
            next((it for it in (id, *store.other_spellings(id)) if it in ids), id) for id in found
        }

    async def _ids_in(self, name: str, location: str | None = None) -> set[str]:
        keys = {name: location or self._stores.keys[name]}
        [store] = keys_of(self._stores.service.stores, keys, {})
        return {id async for page in store.pages() for id, _ in page}

    async def _find_moves(self, ids: Collection[str], known: Collection[str]) -> None:
        """Find the rows of the embeddings that are stored under a different key."""
        taken = set(known)
        for some in batches(sorted(set(known) - set(ids)), _READ_BATCH):
            points = await self._database.read(some) if self._source is not None else {}
            for key, point in points.items():
                id = _value_at(point["payload"], str(self._source))
                if id is not None and id in ids and id not in taken:
                    taken.add(id)
                    self._moves[key] = id

    @property
    def _database(self) -> VectorDatabase:
        assert isinstance(self._stores.vectors, VectorDatabase), "checked in run()"
        return self._stores.vectors

    async def apply(self) -> int:
        """Do the remaining work in small transactions, and count the embeddings and nodes."""
        if self._unlinked:
            await GraphComparer(self._core).copy(self._unlinked)
        for some in batches(list(self._moves), _MOVE_BATCH):
            await self._move(some)
        embedder, model = self._stores.embeddings.embedder, self._stores.embeddings.model
        if self._missing and model is not None:
            await model.begin_rebuild()
        for ids in batches(self._missing, _EMBED_BATCH):
            assert embedder is not None, "checked in run()"
            # Run these concurrently, so that they share model calls and coordinations.
            await asyncio.gather(
                *[self._core.editor.embed_again(id, embedder.of_text) for id in ids]
            )
        return len(self._moves) + len(self._missing) + len(self._unlinked)

    async def _move(self, ids: list[str]) -> None:
        """Store embeddings under the keys of their rows, and delete the old keys."""
        name = self._stores.names["vectors"]

        async def move(tx: Any) -> None:
            for id, point in (await self._database.read(ids)).items():
                old, new = self._database.key_of(id), self._database.key_of(self._moves[id])
                tx.add(name, "check", key=old, value=point)
                tx.add(name, "check", key=new, exists=False)
                tx.add(name, "put", key=new, value=point)
                tx.add(name, "delete", key=old)

        await self._core.editor.atomically(move)


def _value_at(payload: Any, path: str) -> str | None:
    """Return a field's value as a string. `a.b` means the field b inside a."""
    for name in path.split("."):
        payload = payload.get(name) if isinstance(payload, Mapping) else None
    return None if payload is None else str(payload)
