"""Tells one person's changes from those of others who have used the same id before or after.

A *lifetime* consists of the logged changes of an id from its creation to its deletion. Invariant: a
lifetime is someone else's only if none of its changes can have anything of the person's.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Any

from .change_log import ChangeLog
from .links import FACT
from .provenance import document_of

__all__ = ["Lifetimes"]


@dataclass
class _Lifetime:
    rows: list[dict[str, Any]] = field(default_factory=list)
    is_own: bool = False

    @property
    def is_pruned(self) -> bool:
        """Whether its start has been pruned or erased."""
        return self.rows[0]["created"] is None

    @property
    def subjects(self) -> set[str | None]:
        """The subjects before and after its changes."""
        return {row[name] for row in self.rows for name in ("old_subject", "new_subject")}

    def spans(self, position: int) -> bool:
        """Whether the id may have existed at this position of the log."""
        first, last = self.rows[0], self.rows[-1]
        has_begun = self.is_pruned or first["position"] < position
        return has_begun and (last["deleted"] is None or last["position"] > position)


class Lifetimes:
    """The lifetimes of the ids that may have been the person's, oldest first."""

    def __init__(self, ids: Collection[str], rows: list[dict[str, Any]]) -> None:
        """The `rows` of each id are in the order of the log."""
        self._ids = ids
        self._chunks: dict[str | None, list[str]] = defaultdict(list)
        for id in ids:
            self._chunks[document_of(id)].append(id)
        self._by_id: dict[str, list[_Lifetime]] = defaultdict(list)
        for row in rows:
            lifetimes = self._by_id[row["id"]]
            if row["created"] is not None or not lifetimes:
                lifetimes.append(_Lifetime())
            lifetimes[-1].rows.append(row)

    @classmethod
    async def read(cls, log: ChangeLog, ids: Collection[str]) -> Lifetimes:
        """Read the lifetimes of these ids."""
        return cls(ids, await log.outline(sorted(ids)))

    def find_own(
        self,
        subjects: list[str],
        current: set[str],
        always: set[str],
        forgotten: set[str],
        once_stale: set[str],
    ) -> None:
        """Mark the person's lifetimes.

        `current` ids are theirs now, and `forgotten` ones were. `always` ids were theirs without a
        subject. `once_stale` ones were derived from their data, and have lost their starts to an
        earlier erasure.
        """
        for id, lifetimes in self._by_id.items():
            lifetimes[-1].is_own |= id in current and lifetimes[-1].rows[-1]["deleted"] is None
            for it in lifetimes:
                it.is_own |= not it.subjects.isdisjoint(subjects)
                it.is_own |= it.is_pruned and id in once_stale
            # A pruned start may have had the person's subject.
            has_had = id in forgotten or any(it.is_own for it in lifetimes)
            for it in lifetimes:
                it.is_own |= it.subjects == {None} and (id in always or (it.is_pruned and has_had))
        while found := [
            it
            for lifetimes in self._by_id.values()
            for it in lifetimes
            if not it.is_own and (_restores_own(it, lifetimes) or self._has_own_source(it))
        ]:
            for it in found:
                it.is_own = True

    def _has_own_source(self, lifetime: _Lifetime) -> bool:
        return any(
            (self._was_own if kind == FACT else self._had_own_chunk)(name, row["position"])
            for row in lifetime.rows
            for kind, name in json.loads(row["sources"] or "[]")
        )

    def _was_own(self, id: str, position: int) -> bool:
        begun = [
            it
            for it in self._by_id.get(id, ())
            if it.is_pruned or it.rows[0]["position"] < position
        ]
        return begun[-1].is_own if begun else id in self._ids

    def _had_own_chunk(self, document: str, position: int) -> bool:
        """Whether the person had a part of a document at that time, or its changes are pruned."""
        return any(
            id not in self._by_id or any(it.is_own and it.spans(position) for it in self._by_id[id])
            for id in self._chunks.get(document, ())
        )

    def rows_to_delete(self) -> tuple[list[str], list[int]]:
        """Return the ids that were only the person's, and their rows' positions for the others."""
        shared = {id: all for id, all in self._by_id.items() if any(not it.is_own for it in all)}
        own = (it for lifetimes in shared.values() for it in lifetimes if it.is_own)
        return sorted({*self._ids} - {*shared}), [row["position"] for it in own for row in it.rows]

    def unrelated(self) -> set[str]:
        """Return the ids that were never the person's."""
        return {id for id, all in self._by_id.items() if not any(it.is_own for it in all)}

    def shared(self) -> set[str]:
        """Return the ids that were both the person's and someone else's."""
        return {id for id, all in self._by_id.items() if len({it.is_own for it in all}) == 2}

    def reused(self) -> set[str]:
        """Return the ids whose last lifetime is someone else's."""
        return {id for id, lifetimes in self._by_id.items() if not lifetimes[-1].is_own}


def _restores_own(lifetime: _Lifetime, lifetimes: list[_Lifetime]) -> bool:
    """Whether a lifetime may have begun by reverting a deletion, which restores all versions."""
    deleted = [_content(it.rows[-1]["deleted"]) for it in lifetimes if it.is_own]
    created = _content(lifetime.rows[0]["created"])
    return created is not None and created in deleted


def _content(state: str | None) -> list[Any] | None:
    fact = json.loads(state or "null")
    return fact and [fact["text"], fact["metadata"], fact.get("subject")]
