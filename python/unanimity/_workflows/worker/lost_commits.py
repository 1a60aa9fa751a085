"""Handles a run's transaction that the stores have committed, and the journal has lost.

Invariant: it counts as done only on an operator's retry, if all of its stores have committed it
and it returns nothing, because the value that it has returned is lost too.
"""

from __future__ import annotations

from itertools import count
from typing import TYPE_CHECKING

from ..._coordination.internals import Internals
from ..._coordination.transactions.retry_attempts import ANSWER_KEY, COMMITTED_BEFORE, attempt_id
from ..._engine import Coordinator
from ..._exceptions import UnanimityError

if TYPE_CHECKING:
    from ..._engine import Task
    from ..._observe.history.records import CoordinationRecord
    from .call_executor import CallExecutor


async def respond_if_lost(executor: CallExecutor, task: Task, error: Exception) -> bool:
    """Respond to a task that has failed, if its transaction has committed before."""
    internals = Internals(executor.workflows.service)
    has_met = isinstance(error, UnanimityError) and error.code == COMMITTED_BEFORE
    # The function may also have raised, because it has found its own change in the stores.
    repeat = await _repeat(internals, task) if has_met else None
    id = task.id if repeat is None else repeat.coordination_id
    stores = await internals.call_engine(Coordinator.stores_that_committed, id, has_met)
    if not stores:
        # No marker shows a lost commit, so the error is the workflow's to handle.
        return False
    obstacle = _obstacle(repeat, stores, error)
    if obstacle is None and task.is_redriven:
        task.completed({"value": None}, executor.workflows.limits[0])
        return True
    step = (
        "call run.retry() to continue with it counted as done"
        if obstacle is None
        else f"a retry cannot count it as done, because {obstacle}; check the data, and run "
        f"`unanimity reconcile --commit {task.id}` to continue as if it had returned None"
    )
    task.met_lost_commit(
        f"{task.name}() has committed before, but the journal has lost that record "
        f"({COMMITTED_BEFORE}); {step}",
    )
    return True


async def _repeat(internals: Internals, task: Task) -> CoordinationRecord | None:
    """Return the latest attempt, which the stores have rejected as a repeat."""
    latest = None
    for number in count(1):
        if (record := await internals.describe(attempt_id(task.id, number))) is None:
            break
        latest = record
    return latest


def _obstacle(repeat: CoordinationRecord | None, stores: list[str], error: Exception) -> str | None:
    """Return why the transaction cannot count as done."""
    if repeat is None:
        return f"its function now raises {error!r}"
    if missing := [it for it in repeat.participating_stores if it not in stores]:
        return f"no commit was found in {', '.join(missing)}"
    if (repeat.metadata.get(ANSWER_KEY) or {}).get("value") is not None:
        return "the value that it has returned is lost"
    return None
