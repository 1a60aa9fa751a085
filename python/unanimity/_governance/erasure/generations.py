"""Finds the copies of a person's data that continued runs and reruns have made.

The deleted history of a run that has continued as new may have been the only record that mentioned
the person. A rerun and its link have copies of the original's results, but need not have the one
that names the person. Invariants: unless a label says whose a continued run is, its remains are
removed only if the caller confirms each; a run, its reruns and their links are erased together,
because an original without its link could be rerun a second time.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import TYPE_CHECKING

from ..._base.formatting import count_of
from ..._base.workflow_names import ORIGINAL_KEY, WORKFLOW_KEY
from ..._engine import INCARNATION_KEY, RESULT_KEY
from ..draft_tables import DRAFT_ORIGIN, origin_of
from .leftovers import REVIEW, listed

if TYPE_CHECKING:
    from ..._engine import Trace
    from .eraser import Erasure
    from .person import Person


# An id and an incarnation, because an id can be used again.
_Run = tuple[str, int]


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


def _top_runs(traces: Iterable[Trace]) -> set[_Run]:
    """Return the runs that can have links. A child is rerun only with its parent."""
    return {(it.id, it.metadata[WORKFLOW_KEY]) for it in traces if it.is_run and not it.whole}


def _ends_of(link: Trace) -> set[_Run]:
    """Return the original and the rerun of a link, or nothing for another coordination."""
    marks = link.metadata
    if ORIGINAL_KEY not in marks:
        return set()
    rerun = marks[RESULT_KEY]
    return {(marks[ORIGINAL_KEY], marks[INCARNATION_KEY]), (rerun["id"], rerun["incarnation"])}


async def _links_of(person: Person, runs: set[_Run]) -> list[Trace]:
    found = await person.find(id for id, _ in runs) if runs else ()
    return [it for it in found if _ends_of(it) & runs]


async def _existing(person: Person, runs: set[_Run]) -> set[_Run]:
    return runs & _top_runs(await person.read(id for id, _ in runs)) if runs else set()


async def linked_to(person: Person, traces: Collection[Trace]) -> set[str]:
    """Return the links of these coordinations, and the runs that they lead to at any distance."""
    seen, ids = _top_runs(traces), set[str]()
    links = [*filter(_ends_of, traces), *await _links_of(person, seen)]
    while links:
        ends = {run for link in links for run in _ends_of(link)} - seen
        level, seen = await _existing(person, ends), seen | ends
        ids.update((it.id for it in links), (id for id, _ in level))
        links = await _links_of(person, level)
    return ids


async def linked_to_parents(person: Person, traces: Collection[Trace]) -> set[str]:
    """Return the runs that may have copies of these children, whose parents are not among them."""
    seen, level, parents = {it.id for it in traces}, list(traces), set[_Run]()
    while ids := {it.whole for it in level if it.is_run and it.whole} - seen:
        level, seen = [it for it in await person.read(ids) if it.id in ids], seen | ids
        parents |= _top_runs(level)
    ends = {run for link in await _links_of(person, parents) for run in _ends_of(link)}
    return {id for id, _ in await _existing(person, ends - parents)}
