"""The locks on a memory's facts, documents and subjects."""

from __future__ import annotations

from collections.abc import Iterable
from hashlib import sha256

from ..._governance.facts.marks import ERASURE_KEY, lock_of_announcements, lock_of_subject
from ..._types import LockType
from .rows import Rows


class FactLocks:
    """Names the locks, all of which are in the rows store."""

    def __init__(self, store: str, location: str, rows: Rows) -> None:
        """`store` is the name of the rows store, and `location` that of its ids."""
        self._store, self._location, self._rows = store, location, rows

    def name(self, kind: str, id: str) -> str:
        """Return the name of a lock. The name does not reveal the id."""
        return f"{self._store}/{kind}/{sha256(f'{self._location} {id}'.encode()).hexdigest()}"

    def requests(
        self,
        ids: Iterable[str],
        subjects: Iterable[str | None],
        mode: LockType = LockType.EXCLUSIVE,
    ) -> list[tuple[str, LockType]]:
        """Return the locks for these facts and subjects, in the order of acquisition."""
        store = self._store
        # Through its sources, any fact may depend on a subject that is being erased.
        requests = [] if self._rows.links is None else [(f"{store}/{ERASURE_KEY}", LockType.SHARED)]
        requests += [(self.name("fact", id), mode) for id in ids]
        known = sorted(subject for subject in subjects if subject is not None)
        return requests + [(lock_of_subject(store, subject), LockType.SHARED) for subject in known]

    def announcements(self, owners: Iterable[str]) -> list[tuple[str, LockType]]:
        """Return the locks that make only the erasures of these owners wait."""
        return [(lock_of_announcements(self._store, it), LockType.SHARED) for it in sorted(owners)]
