"""Tells from the journal whose an id was at a given time, since ids can be used again."""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Collection, Iterable
from operator import attrgetter
from typing import TYPE_CHECKING

from .._facts.marks import ERASING, NOTED_IDS

if TYPE_CHECKING:
    from .._engine import Trace

__all__ = ["Owners"]


class Owners:
    """The subjects that a memory's applied changes have noted for their ids."""

    def __init__(self, traces: Iterable[Trace], spellings: Collection[str]) -> None:
        """`traces` must include all records of the ids that are asked about."""
        self._own = set(spellings)
        self._notes: dict[str, dict[int, set[str]]] = defaultdict(dict)
        for trace in sorted(traces, key=attrgetter("began_at")):
            # An erasure notes the person for all that it deletes, including derived facts.
            if ERASING not in trace.metadata and any(it.is_applied for it in trace.changes):
                for id, subject in trace.metadata.get(NOTED_IDS, ()):
                    subjects = self._notes[id].setdefault(trace.began_at, set())
                    subjects.update([] if subject is None else [subject])

    def _subjects(self, id: str, at: int) -> set[str]:
        """If the earlier records have expired, the next one has the old subject too."""
        notes = self._notes.get(id, {})
        times = list(notes)
        return notes[times[max(bisect_right(times, at) - 1, 0)]] if times else set()

    def was_own(self, id: str, at: int) -> bool:
        """Whether the id is known to have been the person's at that time."""
        return not self._own.isdisjoint(self._subjects(id, at))

    def was_foreign(self, id: str, at: int) -> bool:
        """Whether the person has had the id, but someone else had it at that time."""
        return self.is_shared(id) and bool(self._subjects(id, at)) and not self.was_own(id, at)

    def is_shared(self, id: str) -> bool:
        """Whether both the person and someone else have had the id."""
        subjects = set[str]().union(*self._notes.get(id, {}).values())
        return bool(subjects & self._own and subjects - self._own)
