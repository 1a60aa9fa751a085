"""The states of a journal's runs, their counts, and the loads of its queues.

Invariant: the API, the commands, the metrics, the alerts and the console all take a run's state
from `state_of`, and their counts from a `Census`, so they agree in every process.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from time import time
from typing import Any

from ..._base.workflow_names import DISPATCHERS, is_asleep, workflows_in
from ..._engine import KEYS_PREFIX

OPEN_STATES = (
    *("queued", "running", "waiting", "asleep"),
    *("retrying", "parked", "orphaned", "undoing"),
)
RUN_STATES = (*OPEN_STATES, "completed", "failed", "joined")
OWNED_STATES = ("running", "waiting", "retrying", "undoing")
"""The journal's states in which a run is orphaned if its process has died."""
COUNT_MAX = 10_000
"""Where periodic readers stop counting, for each workflow and state. The loads are always exact."""
UNLIMITED = 2**32 - 1
_OPEN = ("preparing", "committing", "aborting")
_AS_COORDINATION = {
    "completed": ("committed",),
    "joined": ("committed",),
    "failed": ("aborted",),
}


def state_of(recorded: str, owner: str, alive: Collection[str] | None) -> str:
    """Return the state of a run. `alive` has the live processes, if the caller knows them."""
    is_owned = recorded in OWNED_STATES and owner and not is_asleep(owner)
    return "orphaned" if is_owned and alive is not None and owner not in alive else recorded


@dataclass(frozen=True)
class Count:
    """A number of runs, and the age of the oldest."""

    count: int = 0
    oldest_seconds: float = 0.0

    def __add__(self, other: Count) -> Count:
        return Count(self.count + other.count, max(self.oldest_seconds, other.oldest_seconds))


class Census:
    """One reading of a journal."""

    def __init__(self, row: Mapping[str, Any], limit: int = COUNT_MAX) -> None:
        """Convert the engine's result of a query with this limit."""
        self.status: dict[str, Any] = row["status"]
        """The status of the journal, without its counts."""
        self.runs: dict[str, dict[str, Count]] = {}
        """By workflow and state."""
        self.parked: list[str] = row.get("parked", [])
        """The ids of the parked sagas and transactions."""
        self.capped: set[tuple[str, str]] = set()
        """The workflows and states whose counts are only lower bounds."""
        read = Counter[tuple[str, str]]()
        for store, recorded, owner, count, oldest in sorted(map(tuple, row["counts"])):
            for workflow in set(workflows_in([store])).difference(DISPATCHERS):
                states = self.runs.setdefault(workflow, {})
                state = state_of(recorded, owner, self.status["instances_alive"])
                known = states.get(state, Count())
                states[state] = known + Count(min(count, limit - known.count), _age(oldest))
                read[workflow, recorded] += count
                if max(read[workflow, recorded], states[state].count) >= limit:
                    # The runs that were not read may have any owner.
                    self.capped |= {(workflow, recorded), (workflow, state_of(recorded, "?", ()))}
        names = sorted((id.partition("/")[2], load) for id, load in row["queues"].items())
        self.loads: dict[str, str] = {k: it for k, it in names if not k.startswith(KEYS_PREFIX)}
        """The engine's description of each queue."""
        self.waiting: dict[str, Count] = {}
        self.running: dict[str, int] = {}
        for name, text in self.loads.items():
            load = json.loads(text)
            self.waiting[name] = Count(load["waiting"], _age(load.get("waiting_since")))
            self.running[name] = load["running"]

    def totals(self) -> Counter[str]:
        """Count the runs of all workflows by state."""
        each = (Counter({k: it.count for k, it in states.items()}) for states in self.runs.values())
        return sum(each, Counter[str]())


def without_runs(counts: Mapping[str, int], runs: Mapping[str, int]) -> Counter[str]:
    """Subtract the runs, which a journal also counts as coordinations in a transaction's terms."""
    states = Counter(counts)
    for state, count in runs.items():
        for name in _AS_COORDINATION.get(state, _OPEN):
            taken = min(count, states[name])
            states[name] -= taken
            count -= taken
    return states


def _age(microseconds: int | None) -> float:
    return 0.0 if microseconds is None else max(time() - microseconds / 1e6, 0.0)
