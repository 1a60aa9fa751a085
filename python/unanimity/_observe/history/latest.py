"""The latest coordinations of an overview, which leave their large values in PostgreSQL.

An overview reads outlines, and then the complete records of those that are small. Other journals
are on this machine, and their records are always complete. Invariant: only a program that uses the
operations, the metadata or the steps of a large record waits for them.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import closing
from copy import copy
from typing import Any

from ..._engine import JournalReader
from ..._exceptions import InvalidRequest
from .records import CoordinationRecord, History, history_filter

_COUNT = 12
_VALUES = ("operations", "metadata", "steps")


def latest_filter(database: str | None) -> dict[str, Any]:
    """Select the latest coordinations, as outlines if the journal is in a `database`."""
    return history_filter(
        None, None, None, None, _COUNT, outline=database is not None, omits_hops=True
    )


def small_filter(outlines: Sequence[CoordinationRecord]) -> dict[str, Any]:
    """Select the complete records of those of the latest coordinations that are small."""
    since, until = outlines[-1].created_at, outlines[0].created_at
    chosen = history_filter(None, None, None, since, _COUNT, until=until, omits_hops=True)
    return {**chosen, "only_small": True}


def completed(
    outlines: Iterable[CoordinationRecord], small: Iterable[CoordinationRecord], database: str
) -> History:
    """Replace each outline by its small record, or by one that can read its values later."""
    known = {(it.coordination_id, it.created_at): it for it in small}
    return History(
        known.get((it.coordination_id, it.created_at)) or _LargeRecord.of(it, database)
        for it in outlines
    )


class _LargeRecord(CoordinationRecord):
    """A record that reads its values when one of them is first used."""

    # The address may have a password, which `vars` must not show.
    __slots__ = ("_source",)
    _source: tuple[CoordinationRecord, str]

    @classmethod
    def of(cls, outline: CoordinationRecord, database: str) -> _LargeRecord:
        record = cls.__new__(cls)
        known = {name: it for name, it in vars(outline).items() if name not in _VALUES}
        vars(record).update(known)
        object.__setattr__(record, "_source", (outline, database))
        return record

    def __getattr__(self, name: str) -> Any:
        if name not in _VALUES:
            raise AttributeError(f"'CoordinationRecord' object has no attribute {name!r}")
        # The service may be closed by now, or need the event loop of the caller.
        with closing(JournalReader.read_only(self._source[1])) as reader:
            row = reader.describe(self.coordination_id)
        found = None if row is None else CoordinationRecord.from_engine(row)
        if found is None or found.created_at != self.created_at:
            raise InvalidRequest(
                f"the values of {self.coordination_id} were removed from the journal after the "
                "overview was read",
                code="request.not_found",
                hint="call history(), which reads the values immediately",
            )
        vars(self).update({it: getattr(found, it) for it in _VALUES})
        return getattr(found, name)

    def _outline(self) -> CoordinationRecord:
        outline: CoordinationRecord = getattr(self, "_source", (self,))[0]
        return outline

    def _complete(self) -> CoordinationRecord:
        """Return an ordinary record, which does not have the address and its password."""
        record = CoordinationRecord.__new__(CoordinationRecord)
        values = {name: getattr(self, name) for name in _VALUES}
        vars(record).update(vars(self), **values)
        return record

    def __eq__(self, other: object) -> bool:
        return self._complete() == other

    def __reduce__(self) -> tuple[Any, ...]:
        return copy, (self._complete(),)
