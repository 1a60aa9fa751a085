"""Records which model made a memory's embeddings.

A table or collection holds the embeddings of one model. The table `models` in the rows store has
that model's name, if it is known, and a *generation* that changes whenever the embeddings are
rebuilt. An embedding that is saved elsewhere, in a change or a draft, carries a *stamp* of both.
Invariant: a saved embedding is stored again only if its stamp shows the current model.
"""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import Any

from ..._base.arguments import checked_text
from ..._base.ids import mint
from ..._base.log import logger
from ..._exceptions import InvalidRequest, TransactionAborted
from ..._governance.facts.marks import OWN_PREFIX
from ..._tables import Operation, Table
from ...staged import StagedStore
from ...stores import PostgresStore
from .vectors import VectorDatabase, Vectors

_logger = logger("unanimity.memory")

Create = Callable[[Callable[[], Awaitable[bool]], list[Operation]], Awaitable[None]]
"""`MemoryStores.create` for the rows store."""


def _name_in(embed: object) -> str | None:
    """Return the name of a LangChain model. Different deployments may have the same one."""
    names = (getattr(embed, attribute, None) for attribute in ("model", "model_name"))
    return next((name for name in names if isinstance(name, str) and name), None)


class Model:
    """The model of one table or collection of embeddings."""

    def __init__(
        self,
        name: str | None,
        embed: object,
        vectors: Vectors,
        location: str,
        rows: Table,
        create: Create,
    ) -> None:
        """`location` is the store's name and its keys, by which earlier releases knew a model."""
        # Only a name from the caller proves that two models are the same.
        self._given_name = None if name is None else checked_text(name, "embedding_model")
        self._name, self._vectors, self._location = name or _name_in(embed), vectors, location
        self._has_table = False
        self._rows, self._create = rows, create
        self._table = rows.quoted(rows.companion("models"))
        self._place = ""
        self._recorded_name: str | None = None
        self._generation = ""

    async def refresh(self) -> None:
        """Read the record, and write it if this is the first use of the model's name."""
        self._place = self._place or await self._find_place()
        self._recorded_name, self._generation = await self._read()
        if self._name is not None and self._recorded_name is None:
            await self._record(self._generation)
        await self._claim_if_empty()

    async def _claim_if_empty(self) -> None:
        if self._is_mismatch and await self._vectors.is_empty():
            await self._record(mint())

    @property
    def _is_mismatch(self) -> bool:
        return None not in (self._name, self._recorded_name) and self._name != self._recorded_name

    async def check(self) -> None:
        """Raise if the stored embeddings are those of another model."""
        if self._name is None:
            return
        # Another process may have claimed the store while it was empty.
        self._recorded_name, self._generation = await self._read()
        await self._claim_if_empty()
        if self._is_mismatch:
            raise InvalidRequest(
                f"the stored embeddings were made by the model {self._recorded_name!r}, but this "
                f"memory uses {self._name!r}. To switch models, create a new collection or table, "
                "and fill it with compare(repair=True). If the model is the same, pass "
                f"embedding_model={self._recorded_name!r}",
                code="memory.other_model",
            )

    async def begin_rebuild(self) -> None:
        """Start a new generation if there are no embeddings, since any model may fill them in."""
        if await self._vectors.is_empty():
            self._recorded_name, self._generation = await self._read()
            await self._record(mint())

    async def _read(self) -> tuple[str | None, str]:
        select = f"SELECT name, generation FROM {self._table} WHERE place = ?"
        name = self._rows.companion("models")
        self._has_table = self._has_table or await self._rows.has_column(name, "generation")
        rows = await self._rows.fetch(select, self._place) if self._has_table else []
        return (rows[0]["name"], rows[0]["generation"]) if rows else (None, "")

    async def _record(self, generation: str) -> None:
        """Replace the record, unless another process has changed it since it was read."""
        old = self._recorded_name, self._generation
        create = (
            f"CREATE TABLE IF NOT EXISTS {self._table} (place TEXT PRIMARY KEY, "
            f"name TEXT, generation TEXT NOT NULL){self._rows.without_rowid}"
        )
        upsert = (
            f"INSERT INTO {self._table} AS old (place, name, generation) VALUES (?, ?, ?) "
            "ON CONFLICT (place) DO UPDATE "
            "SET name = excluded.name, generation = excluded.generation "
            "WHERE coalesce(old.name, '') = ? AND old.generation = ?"
        )
        operations = [
            self._rows.execute(create),
            self._rows.execute(upsert, self._place, self._name, generation, old[0] or "", old[1]),
        ]

        async def has_changed() -> bool:
            return await self._read() != old

        listed = [{**it, "listed_as": f"{OWN_PREFIX}models"} for it in operations]
        try:
            await self._create(has_changed, listed[1:] if self._has_table else listed)
        except TransactionAborted as error:
            # The program may lack the privilege, and can do without the record.
            _logger.warning("cannot record the embedding model in %s: %s", self._table, error)
        self._recorded_name, self._generation = await self._read()

    async def _find_place(self) -> str:
        """Describe the table or collection, without anything that depends on the machine."""
        store = self._vectors.store
        parts = [type(store).__name__, self._vectors.location]
        if isinstance(store, PostgresStore):
            [row] = await store.fetch("SELECT current_database() || '.' || current_schema() AS it")
            parts.append(row["it"] or "")
        elif isinstance(store, StagedStore):
            parts.append(store._area_name())
        path = getattr(store, "_path", None) or getattr(store, "_folder", None)
        if isinstance(path, (str, Path)):
            # A folder with all files can be moved.
            base = Path(getattr(self._rows.store, "_path", path)).parent.resolve()
            target = Path(path).resolve()
            parts.append(
                os.path.relpath(target, base) if base.anchor == target.anchor else str(path)
            )
        return " ".join(parts)

    @property
    def stamp(self) -> dict[str, Any]:
        """The fields to save with an embedding."""
        name, kind = self._given_name, type(self._vectors).__name__
        model = {"name": name, "kind": kind, "place": self._place, "generation": self._generation}
        return {"location": self._location, "model": model}

    def has_made(self, saved: Mapping[str, Any], *, is_cautious: bool) -> bool:
        """Whether the embedding with this stamp can be stored as it is."""
        other, own = saved.get("model"), self.stamp["model"]
        if other is None:
            # In earlier releases, the location of a vector database omitted the collection.
            is_vague = is_cautious and isinstance(self._vectors, VectorDatabase)
            return saved.get("location") == self._location and not (is_vague or self._generation)
        names = ("name", "kind") if other["name"] and own["name"] else ("place", "generation")
        return all(other[name] == own[name] for name in names)
