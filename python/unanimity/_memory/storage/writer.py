"""Builds the operations that change a fact in all stores of a memory.

Invariant: a change to a fact has operations for each of its stores, so no store is missed.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from ..._governance.facts.links import NO_LINKS
from ..._governance.facts.owners import RUN_PREFIX, inherit, owners_of, recorded
from ..._tables import Operation
from ..._workflows.replay.context_variables import CURRENT_TASK
from .edits import NO_EMBEDDING, Edit, State, StoredEmbedding, links_of
from .rows import COLUMNS

if TYPE_CHECKING:
    from .stores import MemoryStores


Operations = dict[str, list[Operation]]
"""The operations of a change, keyed by the part of the memory, such as "rows" or "vectors"."""


class FactWriter:
    """Knows where each part of a fact is stored."""

    def __init__(self, stores: MemoryStores) -> None:
        """Write to the parts that the memory has."""
        self._rows, self._vectors = stores.rows, stores.vectors
        self._history, self._graph = stores.history, stores.graph
        self._files = None if stores.files is None else stores.file_keys
        self._cache = None if stores.cache is None else stores.cache_keys

    async def with_owners(self, id: str, old: State, edit: Edit) -> Edit:
        """Return an edit with the owners that it inherits from the fact's old state."""
        if old is None or edit.fact is None or "versions" in edit.saved:
            return edit
        since = None
        if self._history is not None and edit.renews and owners_of(old) - owners_of(edit.fact):
            since = (await self._history.read_since([id]))[id]
        return replace(edit, fact=inherit(old, edit.fact, since, renews=edit.renews))

    def own_run(self, edits: Iterable[Edit]) -> list[Operation]:
        """Return the operations that give the current run the owners of the facts it writes."""
        if (current := CURRENT_TASK.get(None)) is None or self._rows.owners is None:
            return []
        task, owners = current.task, owners_of(*(it.fact for it in edits if not it.is_indirect))
        run = f"{RUN_PREFIX}{task.incarnation}/{task.run_id}"
        return self._rows.owners.add(run, dict.fromkeys(owners))

    async def write(self, id: str, old: State, edit: Edit) -> Operations:
        """Return the operations of an edit whose links and owners are final."""
        changes = await self._write(id, old, edit)
        if (table := self._rows.owners) is not None and (recorded(old) or recorded(edit.fact)):
            changes["rows"] += table.delete([id]) + table.add(id, recorded(edit.fact))
        return changes

    async def _write(self, id: str, old: State, edit: Edit) -> Operations:
        new = edit.fact
        if new is None:
            return self.delete(id)
        changes: Operations = {"rows": []}
        if old is None:
            changes = await self._insert(id, new, edit)
        elif not edit.is_indirect:
            changes = await self._update(id, old, new, edit.embedding)
        if self._history is not None and not edit.is_indirect:
            changes["rows"] += await self._history.write(id, old, new, edit.saved)
        self._add_links(changes, id, old, new)
        return _listed(id, changes)

    def _add_links(self, changes: Operations, id: str, old: State, new: Mapping[str, Any]) -> None:
        if self._rows.links is None:
            return
        before, after, subject = links_of(old), links_of(new), new["subject"]
        has_moved = old is None or old["subject"] != subject
        if before != after or (has_moved and after != NO_LINKS):
            changes["rows"] += self._rows.links.write(id, subject, after)
        is_same = (before.entities, before.relations) == (after.entities, after.relations)
        if self._graph is not None and (has_moved or not is_same):
            changes["graph"] = self._graph.write(id, subject, after)

    async def _insert(self, id: str, fact: Mapping[str, Any], edit: Edit) -> Operations:
        further = await self._rows.further_columns.for_insert(edit.saved.get("columns", {}))
        changes = {"rows": [self._rows.insert(id, self._in_row(fact), further)]}
        if self._files is not None:
            changes["files"] = [_put(self._files.key_of(id), fact["text"])]
        return changes | await self._vector_and_cache_changes(id, edit.embedding, fact, None)

    async def _update(
        self, id: str, old: Mapping[str, Any], new: Mapping[str, Any], embedding: Any
    ) -> Operations:
        """Update a fact, provided it is unchanged since it was read. None keeps the embedding."""
        changes = {"rows": [self._rows.update(id, old, self._in_row(new))]}
        if self._files is not None:
            key = self._files.key_of(id)
            unchanged: Operation = {"type": "check", "key": key}
            unchanged |= {"exists": False} if old["text"] is None else {"value": old["text"]}
            put = [] if new["text"] == old["text"] else [_put(key, new["text"])]
            changes["files"] = [unchanged, *put]
        return changes | await self._vector_and_cache_changes(id, embedding, new, old)

    def delete(self, id: str) -> Operations:
        """Delete a fact, if it exists."""
        changes = {"rows": [self._rows.table.delete([id])]}
        if self._vectors is not None:
            changes["vectors"] = [self._vectors.delete(id)]
        if self._graph is not None:
            changes["graph"] = self._graph.delete(id)
        for name, keys in (("files", self._files), ("cache", self._cache)):
            if keys is not None:
                changes[name] = [{"type": "delete", "key": keys.key_of(id)}]
        return _listed(id, changes)

    def names(self, ids: list[str]) -> dict[str, list[str]]:
        """Return the names that the engine lists while these facts change, keyed by memory part."""
        names = {"rows": ids} if self._graph is None else {"rows": ids, "graph": ids}
        if self._vectors is not None:
            names["vectors"] = list(map(self._vectors.name_of, ids))
        for name, keys in (("files", self._files), ("cache", self._cache)):
            if keys is not None:
                names[name] = list(map(keys.key_of, ids))
        return names

    def cached(self, id: str, fact: Mapping[str, Any]) -> Operation:
        """Return the operation that stores a complete fact in the cache."""
        assert self._cache is not None, "the memory has a cache"
        return _put(self._cache.key_of(id), json.dumps({name: fact[name] for name in COLUMNS}))

    async def _vector_and_cache_changes(
        self, id: str, embedding: Any, fact: Mapping[str, Any], old: Mapping[str, Any] | None
    ) -> Operations:
        changes = {}
        if self._vectors is not None and embedding is NO_EMBEDDING:
            changes["vectors"] = [self._vectors.clear(id)]
        elif self._vectors is not None and isinstance(embedding, StoredEmbedding):
            changes["vectors"] = await self._vectors.restore(id, embedding.value, fact, old)
        elif self._vectors is not None:
            changes["vectors"] = await self._vectors.write(id, embedding, fact, old)
        if self._cache is not None:
            changes["cache"] = [self.cached(id, fact)]
        return changes

    def _in_row(self, fact: Mapping[str, Any]) -> dict[str, Any]:
        """Return a fact's values for its row. The text is omitted if it is stored in a file."""
        return {**fact, "text": None if self._files is not None else fact["text"]}


def _listed(id: str, changes: Operations) -> Operations:
    """Tag each SQL statement with the fact that it changes, for consistent reads across stores."""
    for operations in changes.values():
        for operation in operations:
            if "key" not in operation:
                operation["listed_as"] = id
    return changes


def _put(key: str, value: str | None) -> Operation:
    if value is None:
        # A revert restores a fact whose file was missing.
        return {"type": "delete", "key": key}
    return {"type": "put", "key": key, "value": value}
