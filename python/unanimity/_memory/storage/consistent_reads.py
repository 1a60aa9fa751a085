"""Reads facts consistently, so that all parts of a fact come from the same version.

A change of one fact cannot be seen half-written unless the fact is in the result, and neither can a
transaction that only adds facts, or only deletes them. But while a transaction *replaces* facts, a
search could find neither the old ones nor the new ones. Such a transaction therefore lists a mark
for each of its subjects, which searches check in addition to their results.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import TYPE_CHECKING, TypeVar

from ..._coordination.consistent_reads import Named, SnapshotPolicy, read_whole
from ..._coordination.internals import TransactionInternals
from ..._engine import READ_LOCKS_KEY
from ..._governance.facts.marks import mark_of_replacements
from ...stores import PostgresStore, SqliteStore

if TYPE_CHECKING:
    from .stores import MemoryStores

_Answer = TypeVar("_Answer")


class ConsistentFactReader:
    """Retries a read while a change to one of its facts is being delivered."""

    def __init__(self, stores: MemoryStores) -> None:
        """Read the stores of a memory."""
        self._stores, self._names, self._table = stores, stores.names, stores.rows.table.name
        known, kinds = stores.service.stores, (PostgresStore, SqliteStore)
        self._snapshots = SnapshotPolicy(
            {it: known[it] for it in sorted(self._names.values()) if isinstance(known[it], kinds)}
        )

    async def read(
        self,
        read: Callable[[], Awaitable[_Answer]],
        ids_of: Callable[[_Answer], Iterable[str]],
        patience: float | None = None,
        marks: Sequence[str] = (),
    ) -> _Answer:
        """Call `read` until the facts in its result were read consistently.

        By default, waits for changes in progress for at most the timeout of a change.
        """

        def keys(answer: _Answer) -> Named:
            keys: dict[str, list[str] | None] = {self._names["rows"]: list(marks)}
            for part, names in self._stores.writer.names(list(ids_of(answer))).items():
                # One store may hold several parts.
                keys[self._names[part]] = [*(keys.get(self._names[part]) or ()), *names]
            return list(keys.items())

        if patience is None:
            patience = self._stores.patience
        answer: _Answer = await read_whole(
            self._stores.service, read, keys, patience, marks, self._snapshots
        )
        return answer

    async def search(
        self,
        read: Callable[[], Awaitable[_Answer]],
        ids_of: Callable[[_Answer], Iterable[str]],
        subject: str | None = None,
    ) -> _Answer:
        """Like `read`, for a function that does not know its ids in advance."""
        return await self.read(read, ids_of, None, [mark_of_replacements(self._table, subject)])

    def mark_replacement(self, tx: TransactionInternals, subject: object) -> None:
        """Make the searches for a subject, or those without one, wait for the delivery of `tx`."""
        store, mark = self._names["rows"], mark_of_replacements(self._table, subject)
        tx.add(store, "execute", {"statement": "SELECT 1", "listed_as": mark})
        # Writers share this lock. A search that they keep interrupting takes it exclusively.
        tx.extend_metadata(READ_LOCKS_KEY, [[store, mark, True]])
