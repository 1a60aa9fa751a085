"""Lists and reverts the changes in a memory's log."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import TYPE_CHECKING, Any

from ..._base.module_names import keep_module_name
from ..._engine import values_from_json
from ..._exceptions import InvalidRequest, StoreError
from ..._governance.drafts.changes import KeyChange, diff_of, revert_conflict
from ..._governance.facts.change_log import FORMAT, ChangeLog
from ..._views.model import Facts, View
from ..._views.viewed import Printed, ViewedList
from ..storage.edits import State, decoded, shown_pair
from ..storage.embeddings import embedding_in
from .transitions import Transition, apply_transitions, inverse

if TYPE_CHECKING:
    from ..storage.stores import MemoryStores
    from .in_transaction import JoinedTransaction


@dataclass(frozen=True)
class MemoryChange(Printed):
    """The changes that one call, transaction or draft has made to a memory.

    Attributes:
        id: Identifies the change. Pass it to `Memory.revert` to undo the change.
        at: When the change was made.
        changes: The value of each affected fact before and after the change.

    Examples:
        >>> from unanimity.memory import Memory
        >>> memory = Memory(SqliteStore("facts.db"), journal="memory:", history=True)
        >>> await memory.remember("tea", "Ann drinks tea")
        >>> [change] = await memory.changes("tea")
        >>> [(one.key, one.before, one.after["text"]) for one in change.changes]
        [('tea', None, 'Ann drinks tea')]
    """

    id: str
    at: datetime
    changes: list[KeyChange]

    def _view(self) -> View:
        facts = Facts([("change", self.id), ("at", self.at)])
        return View("", vars(self), (facts, diff_of(self.changes)))


def log_of(stores: MemoryStores) -> ChangeLog:
    """Return the memory's log, or raise if it has none."""
    if stores.log is None:
        raise InvalidRequest(
            "the memory does not keep a history; create it with Memory(history=True)"
        )
    return stores.log


async def list_changes(
    stores: MemoryStores, name: str | None, transaction: str | None, before: str | None, limit: int
) -> list[MemoryChange]:
    """Read the latest changes, newest first."""
    log, position = log_of(stores), None
    if before is not None and (position := await log.position_of(before)) is None:
        raise _unknown(before)
    ids = await log.latest(name, transaction, position, limit)
    found: dict[str, MemoryChange] = {}
    for row in await log.read(ids, with_saved=False):
        id, at = row["change"], datetime.fromisoformat(row["changed_at"])
        change = found.setdefault(id, MemoryChange(id, at, []))
        sides = shown_pair(*_states_in(row), row["has_embedding"])
        if any(sides):
            change.changes.append(KeyChange(stores.names["rows"], row["id"], *sides))
    return ViewedList(found[id] for id in ids if id in found)


async def revert(joined: JoinedTransaction, change: str) -> None:
    """Add the inverse of a change to the transaction."""
    stores, log = joined.stores, log_of(joined.stores)
    await joined.exclude_erasures()
    await stores.embeddings.refresh()
    rows = await log.read([change], with_saved=True)
    if not rows or any(row["is_erased"] for row in rows):
        raise _unknown(change)
    # A fact that the change both created and deleted may since have been created again.
    rows = [row for row in rows if any(_states_in(row))]
    await joined.read([row["id"] for row in rows])
    # Stores alter embeddings, so what the change stored is known only from the next one.
    later = {id: values_from_json(it) for id, it in (await log.saved_later(change)).items()}
    transitions = {}
    for row in rows:
        id, (old, new), saved = row["id"], _states_in(row), values_from_json(row["saved"])
        edit = await inverse(stores.embeddings, id, old, new, saved)
        is_checked = new is not None and (old is None or edit.embedding is not None)
        is_known = id in later and stores.embeddings.is_current(later[id])
        expected = embedding_in(later[id]) if is_checked and is_known else None
        transitions[id] = Transition(new, edit, expected)
    if conflicts := await apply_transitions(joined, transitions, may_mark_stale=True):
        keys = [(stores.names["rows"], id) for id in sorted(conflicts)]
        raise revert_conflict(f"the change {change}", keys)


def _states_in(row: Mapping[str, Any]) -> tuple[State, State]:
    if row["format"] > FORMAT:
        raise StoreError(
            f"the change {row['change']} has format {row['format']}, but this release reads only "
            f"format {FORMAT}; upgrade unanimity"
        )
    return decoded(row["old_fact"]), decoded(row["new_fact"])


def _unknown(change: str) -> InvalidRequest:
    return InvalidRequest(
        f"there is no change {change!r}; it may have been pruned, or have contained erased data. "
        "changes() lists those that can be reverted",
        code="memory.missing",
    )


keep_module_name(__name__)
