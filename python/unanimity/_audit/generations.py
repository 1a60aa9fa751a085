"""Finds what the deleted histories of runs that have continued as new have left behind.

Such a history may have been the only record that mentioned the person. Invariant: unless a label
says whose the run is, its remains are reported, and removed only if the caller confirms each.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import TYPE_CHECKING

from .._base.formatting import count_of
from .._base.workflow_names import WORKFLOW_KEY
from .draft_tables import DRAFT_ORIGIN, origin_of
from .leftovers import REVIEW, listed

if TYPE_CHECKING:
    from .._engine import Trace
    from .erasure import Erasure
    from .person import Person

__all__ = ["EarlierGenerations", "by_origin"]


def by_origin(traces: Iterable[Trace]) -> dict[str, str]:
    """Return the ids of the runs, by the origin that their drafts have."""
    return {origin_of(it.id, it.metadata[WORKFLOW_KEY]): it.id for it in traces if it.is_run}


class EarlierGenerations:
    """Continued runs and the parts of their earlier generations, during one erasure."""

    def __init__(self, person: Person) -> None:
        """Start without findings."""
        self._person = person
        self._runs: dict[str, str] = {}
        """The run from which each coordination stems."""

    async def draft_creations(self, traces: Iterable[Trace]) -> list[tuple[Trace, str]]:
        """Return the transactions that have created drafts for the continued runs, with the run."""
        runs = by_origin(it for it in traces if it.has_continued)
        found = await self._person.find(runs) if runs else ()
        origins = ((it, it.metadata.get(DRAFT_ORIGIN)) for it in found)
        return [(it, runs[origin]) for it, origin in origins if origin in runs]

    async def find(self) -> set[str]:
        """Find the remains, and return those that the caller has confirmed."""
        found = await self._person.find_continued()
        runs = {it.id for it in found if it.has_continued}
        self._runs = {id: id for id in runs}
        self._runs |= {it.id: it.whole for it in found if it.whole in runs}
        self._runs |= {it.id: run for it, run in await self.draft_creations(found)}
        # Most of them belong to other people, so confirming the entire journal must not count.
        return {id for id in self._runs if self._person.is_confirmed_by_name("journal", id)}

    def report(self, receipt: Erasure, own: Collection[str]) -> None:
        """Report the remains, except those of the coordinations that are the person's."""
        person = self._person
        if locations := [
            person.location("journal", id)
            for id, run in sorted(self._runs.items())
            if id not in own and run not in own and not person.is_checked("journal", id)
        ]:
            receipt.left.append(
                f"{count_of(len(locations), 'coordination')} with data from a run that has "
                "continued as new, whose deleted history may have mentioned the person: "
                f"{listed(locations)}. {REVIEW}. To avoid this review, start such runs with the "
                "label 'subject', which says whose they are"
            )
            known = set(receipt.locations)
            receipt.locations += [it for it in locations if it not in known]
