"""The gauges of runs and queues, which are read from the journal at each scrape."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from itertools import product
from typing import TYPE_CHECKING

from .history.census import COUNT_MAX, OPEN_STATES, Census, Count

if TYPE_CHECKING:
    from .._engine import Coordinator, _Sample

NAMES_MAX = 100
_TIMEOUT_MS = 3_000


class RunGauges:
    """The gauges of one service. A name keeps its series, which falls to 0 instead of vanishing."""

    def __init__(self) -> None:
        """Begin without names."""
        self._workflows: set[str] = set()
        self._queues: set[str] = set()

    def read(self, coordinator: Coordinator) -> Iterator[_Sample]:
        """Yield the samples; none if the journal is unavailable, because 0 would be untrue."""
        row = coordinator.runs().try_census(OPEN_STATES, COUNT_MAX, _TIMEOUT_MS)
        if row is None:
            return
        census, runs = Census(row, COUNT_MAX), defaultdict[tuple[str, str], Count](Count)
        for workflow, states in census.runs.items():
            for state, count in states.items():
                runs[_label(workflow, self._workflows), state] += count
        for labels in product(tuple(self._workflows), OPEN_STATES):
            found = runs[labels]
            yield "coordination_workflow_open_runs", labels, found.count
            yield "coordination_workflow_oldest_run_age_seconds", labels, found.oldest_seconds
        capped = {_label(workflow, self._workflows) for workflow, _ in census.capped}
        for name in tuple(self._workflows):
            yield "coordination_workflow_open_runs_capped", (name,), int(name in capped)
        yield "coordination_journal_parked_transactions", (), len(census.parked)
        waiting, running = defaultdict[str, Count](Count), defaultdict[str, int](int)
        for name in census.loads:
            waiting[_label(name, self._queues)] += census.waiting[name]
            running[_label(name, self._queues)] += census.running[name]
        for name, found in waiting.items():
            yield "coordination_queue_waiting", (name,), found.count
            yield "coordination_queue_running", (name,), running[name]
            yield "coordination_queue_oldest_waiting_age_seconds", (name,), found.oldest_seconds


def _label(name: str, known: set[str]) -> str:
    label = name if name in known or len(known) < NAMES_MAX else "_other"
    known.add(label)
    return label
