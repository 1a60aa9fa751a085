"""Follows the links between a person's runs and their reruns.

A rerun and its link have copies of the original's results, but need not have the one that names the
person. Invariant: a run, its reruns and their links are erased together. An original that stayed
without its link could be rerun a second time.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import TYPE_CHECKING

from .._base.workflow_names import ORIGINAL_KEY, WORKFLOW_KEY
from .._engine import INCARNATION_KEY, RESULT_KEY

if TYPE_CHECKING:
    from .._engine import Trace
    from .person import Person

__all__ = ["linked_to", "linked_to_parents"]

# An id and an incarnation, because an id can be used again.
_Run = tuple[str, int]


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
