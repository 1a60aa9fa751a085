"""Records what a change overwrites, so that it can be reverted."""

from __future__ import annotations

import json
from collections.abc import Mapping
from datetime import datetime, timezone
from typing import TYPE_CHECKING, Any

from ..._base.ids import mint
from ..._base.times import sortable_time
from ..._coordination.internals import Internals, TransactionInternals
from ..._engine import values_to_json
from ..._governance.facts.change_log import FORMAT
from ..._governance.facts.provenance import document_of
from ..._tables import Operation
from ..storage.edits import Edit, State, encoded, links_of

if TYPE_CHECKING:
    from ..._coordination.transactions.block import Transaction
    from ..storage.stores import MemoryStores


Saved = dict[str, Any]
"""Parts besides the state: "embedding" and its stamp, "since", "versions", "columns"."""


async def read_overwritten(
    stores: MemoryStores, before: Mapping[str, State], edits: Mapping[str, Edit]
) -> dict[str, Saved]:
    """Read the committed data that these edits destroy."""
    saved: dict[str, Saved] = {id: {} for id in edits}
    existing = [id for id in edits if before[id] is not None]
    deleted = [id for id in existing if edits[id].fact is None]
    if stores.vectors is not None:
        replaced = [*deleted, *(id for id in existing if edits[id].embedding is not None)]
        stored = await stores.vectors.read(replaced)
        for id in replaced:
            saved[id] = {"embedding": stored.get(id), **stores.embeddings.stamp}
    if stores.history is not None:
        # The revert of a deletion replaces all versions, even if the fact was created again.
        rewritten = [id for id in existing if "versions" in edits[id].saved]
        for id, versions in (
            await stores.history.read_rows(sorted({*deleted, *rewritten}))
        ).items():
            saved[id]["versions"] = versions
        updated = [id for id in existing if edits[id].fact and not edits[id].is_indirect]
        for id, since in (await stores.history.read_since(updated)).items():
            saved[id]["since"] = since
    for id, columns in (await stores.rows.further_columns.read(deleted)).items():
        saved[id]["columns"] = columns
    return saved


class ChangeRecord:
    """The log's rows for one call or one transaction."""

    def __init__(self, stores: MemoryStores, tx: Transaction | None = None) -> None:
        """Start without rows."""
        self._stores, self._tx = stores, tx
        self._id, self._time = mint(), datetime.now(timezone.utc)
        self._saved: dict[str, Saved] = {}
        self._first_attempt: dict[str, dict[str, Any]] | None = None

    async def operations(
        self, before: Mapping[str, State], edits: Mapping[str, Edit]
    ) -> list[Operation]:
        """Return the operations that log these edits, replacing earlier edits of their facts."""
        log = self._stores.log
        if log is None:
            return []
        if repeated := await self._rows_of_first_attempt():
            return [it for id in edits if id in repeated for it in log.write(repeated[id])]
        operations = []
        for id, saved in (await read_overwritten(self._stores, before, edits)).items():
            old, new, replaces = before[id], edits[id].fact, id in self._saved
            has_effect = saved.keys() - {"since"} or (new and new.get("since")) or edits[id].saved
            if has_effect or replaces or encoded(old) != encoded(new):
                self._saved[id] = saved | self._saved.get(id, {})
                operations += log.write(self._row(id, old, new), replaces=replaces)
        return operations

    async def _rows_of_first_attempt(self) -> dict[str, dict[str, Any]]:
        """A transaction that is repeated with its id must have the same operations again."""
        tx, log = self._tx, self._stores.log
        if tx is None or log is None or TransactionInternals(tx).has_generated_id:
            return {}
        if self._first_attempt is None:
            changes = await log.latest(None, tx.coordination_id, None, 1, with_empty=True)
            describe = Internals(self._stores.service).describe
            # An id is free again once the journal has removed its transaction.
            is_repeat = bool(changes) and await describe(tx.coordination_id) is not None
            rows = await log.read(changes, with_saved=True) if is_repeat else []
            self._first_attempt = {row["id"]: row for row in rows}
        return self._first_attempt

    def _row(self, id: str, old: State, new: State) -> dict[str, Any]:
        sources = {it[:2] for fact in (old, new) for it in links_of(fact).sources}
        return {
            "format": FORMAT,
            "change": self._id,
            "id": id,
            "document": document_of(id),
            "transaction_id": None if self._tx is None else self._tx.coordination_id,
            "changed_at": sortable_time(self._time),
            "is_erased": 0,
            "old_subject": old and old["subject"],
            "new_subject": new and new["subject"],
            "sources": json.dumps(sorted(sources)) if sources else None,
            "has_embedding": int("embedding" in self._saved[id]),
            "old_fact": encoded(old, has_owners=True),
            "new_fact": encoded(new, has_owners=True),
            "saved": values_to_json(self._saved[id], f"the old values of the fact {id!r}"),
        }
