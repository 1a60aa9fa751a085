"""Lists and reverts the changes in a memory's log."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import TYPE_CHECKING, Any

from .._drafts.changes import KeyChange, diff_of
from .._drafts.conflicts import revert_conflict
from .._engine import values_from_json
from .._exceptions import InvalidRequest, StoreError
from .._facts.change_log import FORMAT, ChangeLog
from .._views.model import Facts, View
from .._views.viewed import Viewed, ViewedList
from .change_record import embedding_in
from .edits import NO_EMBEDDING, Edit, State, decoded, shown_pair
from .embedding_policy import embed_prefix
from .transitions import Transition, apply_transitions
from .unindexed import is_unindexed

if TYPE_CHECKING:
    from ..memory import Memory
    from .joined import JoinedTransaction

__all__ = ["MemoryChange", "list_changes", "log_of", "revert"]


@dataclass(frozen=True)
class MemoryChange(Viewed):
    """One call, transaction or applied draft, with each fact before and after it.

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

    def __str__(self) -> str:
        return self.to_text()


def log_of(memory: Memory) -> ChangeLog:
    """Return the memory's log, or raise if it has none."""
    if memory._log is None:
        raise InvalidRequest(
            "the memory does not keep a history; create it with Memory(history=True)"
        )
    return memory._log


async def list_changes(
    memory: Memory, name: str | None, transaction: str | None, before: str | None, limit: int
) -> list[MemoryChange]:
    """Read the latest changes, newest first."""
    log, position = log_of(memory), None
    if before is not None and (position := await log.position_of(before)) is None:
        raise _unknown(before)
    ids = await log.latest(name, transaction, position, limit)
    found: dict[str, MemoryChange] = {}
    for row in await log.read(ids, with_saved=False):
        id, at = row["change"], datetime.fromisoformat(row["changed_at"])
        change = found.setdefault(id, MemoryChange(id, at, []))
        sides = shown_pair(*_states_in(row), row["has_embedding"])
        if any(sides):
            change.changes.append(KeyChange(memory._names["rows"], row["id"], *sides))
    return ViewedList(found[id] for id in ids if id in found)


async def revert(joined: JoinedTransaction, change: str) -> None:
    """Add the inverse of a change to the transaction."""
    memory, log = joined.memory, log_of(joined.memory)
    await joined.exclude_erasures()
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
        embedding = await _old_embedding(memory, id, old, new, saved)
        is_checked = new is not None and (old is None or embedding is not None)
        is_known = id in later and later[id]["location"] == memory._vector_location
        expected = embedding_in(later[id]) if is_checked and is_known else None
        transitions[id] = Transition(new, Edit(old, embedding, saved=saved), expected)
    if conflicts := await apply_transitions(joined, transitions, may_mark_stale=True):
        keys = [(memory._names["rows"], id) for id in sorted(conflicts)]
        raise revert_conflict(f"the change {change}", keys)


async def _old_embedding(
    memory: Memory, id: str, old: State, new: State, saved: Mapping[str, Any]
) -> Any:
    if old is None or memory._vectors is None:
        return None
    if saved.get("location") == memory._vector_location:
        return embedding_in(saved)
    if new is not None and new["text"] == old["text"]:
        return None
    if is_unindexed(old) or old["text"] is None:
        return NO_EMBEDDING
    if memory._embedder is None:
        raise InvalidRequest(
            f"the fact {id!r} was changed before the memory had its current vector store; pass "
            "an embedding function to Memory(embed=...), so that its old text can be embedded"
        )
    return await embed_prefix(memory, old["text"])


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
