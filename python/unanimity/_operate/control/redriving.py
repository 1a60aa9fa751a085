"""Retries parked steps in bulk, each through the process that is able to.

That process is the service that drives the step's coordination, or else the next service that opens
the journal. A service without a local socket gets the command through the journal. Invariant: a
coordination owned by a live process is changed only by that process.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from ..._base.batches import batches
from ..._base.workflow_names import call_in
from ..._engine import JournalReader
from ..._exceptions import InvalidRequest
from ..._observe.history.records import ALL, history_filter
from ..._observe.history.steps import DeadLetter, chosen_letters, is_projection
from ..._workflows.client.run_listing import read_runs, run_filter

if TYPE_CHECKING:
    from .deployment import Deployment, Reader, Service, Writer

# Steps per call to a service: few enough to finish within the timeout on a slow disk.
_BATCH = 500


def parked_steps(
    reader: Reader, store: str | None = None, message: str | None = None, id: str | None = None
) -> list[DeadLetter]:
    """Read the steps that match every filter that is given, oldest coordination first."""
    return chosen_letters(map(DeadLetter.from_engine, reader.dead_letters()), store, message, id)


@dataclass
class Plan:
    """An assignment of parked steps to the processes that will retry them."""

    now: list[tuple[Service, list[DeadLetter]]] = field(default_factory=list)
    """Retried by the running services that drive them."""
    later: list[DeadLetter] = field(default_factory=list)
    """Retried by the next service that opens the journal."""
    remote: dict[str, list[DeadLetter]] = field(default_factory=dict)
    """Retried by the other processes that drive them, by the name of the process."""
    left: dict[str, int] = field(default_factory=dict)
    """The number of steps that those processes have not retried, because they did not respond."""

    def counts(self) -> dict[str, int]:
        """Count the steps in each category."""
        now = sum(len(letters) for _, letters in (*self.now, *self.remote.items()))
        return {"now": now, "later": len(self.later), "left": sum(self.left.values())}

    def carry_out(self, writer: Writer, reason: str | None) -> dict[str, int]:
        """Retry the steps and return their counts."""
        calls = ((it, some) for it, letters in self.now for some in batches(letters, _BATCH))
        now = sum(service.redrive_steps(_ids(some), reason) for service, some in calls)
        for process, letters in self.remote.items():
            for index, some in enumerate(batches(letters, _BATCH)):
                try:
                    now += writer.redrive_steps(_ids(some), reason)
                except InvalidRequest:
                    self.left[process] = len(letters) - index * _BATCH
                    break
        projections = [letter.operation_id for letter in self.later if is_projection(letter)]
        later = sum(writer.redrive(operation_id, None, reason) for operation_id in projections)
        steps = [letter for letter in self.later if not is_projection(letter)]
        if steps:
            later += writer.redrive_steps(_ids(steps), reason)
        return {**self.counts(), "now": now, "later": later}


def _ids(letters: list[DeadLetter]) -> list[tuple[str, str]]:
    return [(letter.operation_id, letter.coordination_id) for letter in letters]


def awaiting_operator(reader: Reader) -> dict[str, str]:
    """Return the owners of the coordinations and runs that are waiting for an operator, by id."""
    # A failed coordination that is still open is waiting for an operator.
    chosen = history_filter("failed", None, None, None, ALL, only_open=True, outline=True)
    owners = {row["coordination_id"]: row["owner"] for row in reader.history(chosen)}
    runs = read_runs(reader, run_filter(None, "parked", None))
    return owners | {it["id"]: it["owner"] for it in runs}


def plan_of(deployment: Deployment, letters: list[DeadLetter]) -> Plan:
    """Assign each step to a process, without changing anything."""
    reader, services, alive = deployment.reader, deployment.services(), deployment.processes()
    owners = awaiting_operator(reader)
    for one in letters:
        call = call_in(one.coordination_id)
        if call is not None and call[0] in owners:
            owners.setdefault(one.coordination_id, owners[call[0]])
    # Drop the steps that are no longer parked, because they were retried after they were read.
    letters = [one for one in letters if is_projection(one) or one.coordination_id in owners]
    plan, now = Plan(), dict[str, list[DeadLetter]]()
    for letter in letters:
        owner = owners.get(letter.coordination_id, "")
        if is_projection(letter) or (owner not in alive and isinstance(reader, JournalReader)):
            plan.later.append(letter)
        elif owner in services:
            now.setdefault(owner, []).append(letter)
        else:
            process = alive.get(owner, "a service that takes over these steps")
            plan.remote.setdefault(process, []).append(letter)
    plan.now = [(services[owner], letters) for owner, letters in now.items()]
    return plan
