"""Finds the locations that a person's coordinations wrote to, and that an erasure does not delete.

A person's data may also be in other stores of the service, in other tables of the same store, under
other keys, or under an id that has no row. Invariant: every lasting change is either covered by the
erasure's keys, or becomes a location.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection
from typing import TYPE_CHECKING

from ..._base.workflow_names import INBOX_STORE, workflows_in
from ..draft_tables import DRAFT_PREFIX
from ..facts.links import DOCUMENT, FACT
from ..facts.marks import NOTED_IDS, OWN_PREFIX, PRIVATE
from ..facts.provenance import document_of
from ..keys.embedding_tables import EmbeddingTables
from ..keys.store_keys import KeyValueKeys, StoreKeys, TableKeys
from .conversations import CHECKPOINT_NOTE
from .leftovers import Leftovers, Location

if TYPE_CHECKING:
    from ..._engine import Change, Trace
    from .person import Scope


class UncoveredChanges:
    """Sorts the changes of the person's coordinations."""

    def __init__(self, scope: Scope, derived: Collection[str]) -> None:
        """`derived` facts are reported separately."""
        self._keys = {store.name: store for store in scope.stores}
        self._table, self._derived = scope.table, derived
        self._is_own: dict[tuple[str, ...], bool] = {}
        self._has_embeddings: dict[tuple[str, ...], bool] = {}

    async def add_to(self, leftovers: Leftovers, traces: list[Trace]) -> None:
        """Add the locations that these finished coordinations have written to."""
        # A hop of a choreographed saga is undone by another coordination.
        undone = {
            (trace.whole, change.operation_id)
            for trace in traces
            for change in trace.changes
            if trace.kind == "eventual_consistency" and change.is_applied and not change.is_lasting
        }
        for trace in traces:
            if trace.kind == "saga_choreography":
                leftovers.add(Location("bus", "", ""))
            # Messages to a debounced run end up in the run that it has joined.
            if trace.joined is not None:
                leftovers.add(Location("run", "", trace.joined))
            # The erasure deletes or reports conversations separately.
            if CHECKPOINT_NOTE in trace.metadata:
                continue
            compensated = {(it.store, it.key) for it in trace.changes if not it.is_lasting}
            for change in trace.changes:
                is_compensation = not (change.operation_id or trace.is_run or change.has_statement)
                restores = is_compensation and (change.store, change.key) in compensated
                if restores and not change.mention:
                    continue
                is_lasting = change.is_lasting and (trace.whole, change.operation_id) not in undone
                # A compensation may only mark a row as cancelled, so its table must be read.
                if is_lasting or (change.is_applied and change.tables and not trace.is_run):
                    async for location in self._locations(trace, change):
                        leftovers.add(location, change, trace.id)

    async def add_tables_to(self, leftovers: Leftovers, traces: list[Trace]) -> None:
        """Add only the tables that the lasting changes of these coordinations have written to."""
        for trace in traces:
            for change in (it for it in trace.changes if it.is_lasting and it.tables):
                async for location in self._locations(trace, change):
                    if location.kind == "table":
                        leftovers.add(location, change, trace.id)

    async def _locations(self, trace: Trace, change: Change) -> AsyncIterator[Location]:
        store, keys = change.store, self._keys.get(change.store)
        is_of_draft = (change.listed_as or "").startswith(DRAFT_PREFIX)
        if trace.kind == "event_sourcing":
            yield Location("stream", "", change.stream or "")
            yield Location("projection", store, "projection")
        elif store == INBOX_STORE and change.run is not None:
            if change.has_payload:
                yield Location("run", "", change.run)
        elif change.stores_nothing or workflows_in([store]) or is_of_draft:
            pass
        elif change.has_statement:
            async for location in self._of_statement(trace, change, keys):
                yield location
        elif isinstance(keys, KeyValueKeys) and (id := next(keys.ids_in(change), None)):
            yield Location("id", store, id)
        elif change.key is not None and change.kind == "put":
            yield Location("key", store, change.key)
        else:
            yield Location("unknown", store, change.key or "unknown")

    async def _of_statement(
        self, trace: Trace, change: Change, keys: StoreKeys | None
    ) -> AsyncIterator[Location]:
        # A `Memory` tags each of its statements with the name of a fact.
        fact = (change.listed_as or change.key) if keys and NOTED_IDS in trace.metadata else None
        if not change.is_understood and fact is None:
            yield Location("unknown", change.store, "unknown")
        for table in change.tables:
            if keys is not None and await self._is_covered(keys, table):
                if fact is None:
                    ids = list(keys.ids_in(change))
                    if keys is self._table and change.mention and "insert" in change.names:
                        # The database may have generated the id of a row without a subject.
                        yield Location("table", change.store, ".".join(table), tuple(table))
                else:
                    # Earlier releases recorded no owners of chunks and derived facts.
                    is_old = PRIVATE not in trace.metadata
                    is_related = change.mention or (is_old and _has_sources(trace, fact))
                    ids = [fact] if is_related and fact not in self._derived else []
                for id in ids:
                    yield Location("row" if keys is self._table else "id", change.store, id)
            elif fact is None or not _is_companion(keys, table[-1]):
                is_by_id = keys is self._table and (fact is not None or "repairs" in trace.metadata)
                if not (is_by_id and await self._is_of_embeddings(table)):
                    yield Location("table", change.store, ".".join(table), tuple(table))

    async def _is_of_embeddings(self, table: list[str]) -> bool:
        """Whether this table of the first store has embeddings, which go with their rows."""
        if (name := tuple(table)) not in self._has_embeddings:
            recorded = await EmbeddingTables(self._table._table).keys(self._table.name)
            self._has_embeddings[name] = any([await it.is_own(table) for it in recorded])
        return self._has_embeddings[name]

    async def _is_covered(self, keys: StoreKeys, table: list[str]) -> bool:
        if (name := (keys.name, *table)) not in self._is_own:
            self._is_own[name] = await keys.is_own(table)
        return self._is_own[name]


def is_of_known_people(trace: Trace) -> bool:
    """Whether all changes that may mention the person are to data that states its subject."""
    if CHECKPOINT_NOTE in trace.metadata:
        return True
    owned = {id for id, subject in trace.metadata.get(NOTED_IDS, ()) if subject is not None}
    names = (
        it.listed_as or it.key or "" for it in trace.changes if it.mention and it.has_statement
    )
    has_other_keys = any(
        it.mention and not it.has_statement and not any(id in (it.key or "") for id in owned)
        for it in trace.changes
    )
    is_owned = all(it in owned or it.startswith(OWN_PREFIX) for it in names)
    return NOTED_IDS in trace.metadata and is_owned and not has_other_keys


def _has_sources(trace: Trace, fact: str) -> bool:
    values = (it for change in trace.changes if change.listed_as == fact for it in change.values)
    return bool(document_of(fact)) or not {FACT, DOCUMENT}.isdisjoint(values)


def _is_companion(keys: StoreKeys | None, table: str) -> bool:
    """Whether a memory keeps this table next to the one in `keys`, and erases it with that one."""
    if not isinstance(keys, TableKeys):
        return False
    own = keys._table
    return table == f"{own.bare_name}_history" or table.startswith(own.companion(""))
