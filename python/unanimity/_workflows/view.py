"""What runs do and have done, for the command line and the console."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any

from .._coordination.attempts import attempt_id
from .._history.records import CoordinationRecord
from .._types import Outcome, TransactionState
from .._views.model import State, Table
from .names import is_asleep, sleep_of
from .records import WORKFLOW_KEY, Started, child_id, one_by_one, read_history, run_of

if TYPE_CHECKING:
    from .._control.source import Reader
    from .records import Describe

__all__ = ["describe_with", "is_run", "runs_table", "steps_table"]

COLUMNS = ("step", "state", "began", "took", "coordination")
_RUNS = ("run", "workflow", "state", "began", "took", "message")


def is_run(record: CoordinationRecord) -> bool:
    """Whether a coordination is a run of a workflow."""
    return WORKFLOW_KEY in record.metadata


def describe_with(reader: Reader) -> Describe:
    """Read records through a reader that blocks."""

    async def describe(coordination_id: str) -> CoordinationRecord | None:
        row = reader.describe(coordination_id)
        return None if row is None else CoordinationRecord.from_engine(row)

    return describe


def steps_table(reader: Reader, record: CoordinationRecord) -> tuple[Table, str | None]:
    """The steps that a run has started, in their order; and what it waits for if it sleeps."""
    records: dict[str, CoordinationRecord | None] = {}
    describe = describe_with(reader)

    async def keep(coordination_id: str) -> CoordinationRecord | None:
        records[coordination_id] = await describe(coordination_id)
        return records[coordination_id]

    run_id = record.coordination_id
    history = asyncio.run(read_history(one_by_one(keep), run_id))
    found = ((started, records[child_id(run_id, started.number)]) for started in history.started)
    rows = [
        _row(started, _last_attempt(reader, record))
        for started, record in found
        if record is not None
    ]
    table = Table("steps of the workflow", COLUMNS, rows, "It has started no step yet.")
    return table, sleep_of(record.owner, history.topics)


def runs_table(
    runs: Iterable[CoordinationRecord],
    open_calls: Iterable[CoordinationRecord],
    live_activity: Callable[[CoordinationRecord], str | None],
) -> Table:
    """A row for each run. `live_activity` asks the process that has one what it does."""
    troubles = {run_of(it.coordination_id): it for it in open_calls if _note_of(it)}
    rows = []
    for run in runs:
        state, words = _state_of_run(run, troubles.get(run.coordination_id), live_activity)
        name = run.operations[0]["type"]
        rows.append((run.coordination_id, name, State(state), run.created_at, run.duration, words))
    return Table("", _RUNS, rows, "no runs of workflows")


def _state_of_run(
    run: CoordinationRecord,
    failing_call: CoordinationRecord | None,
    live_activity: Callable[[CoordinationRecord], str | None],
) -> tuple[str, str | None]:
    """A word for what has become of a run, and more about it."""
    if run.completed_at is not None:
        is_done = run.outcome is Outcome.COMMITTED
        return ("completed", None) if is_done else ("failed", _note_of(run) or run.error_message)
    if is_asleep(run.owner):
        return "asleep", sleep_of(run.owner)
    if failing_call is not None:
        is_parked = failing_call.state is TransactionState.FAILED
        words = f"{failing_call.operations[0]['type']}(): {_note_of(failing_call)}"
        return "parked" if is_parked else "retrying", words
    activity = live_activity(run)
    if activity is not None:
        return "running" if activity.startswith("runs ") else "waiting", activity
    note = _note_of(run)
    return ("parked", f"waits for other code: {note}") if note else ("running", None)


def _note_of(record: CoordinationRecord) -> str | None:
    """The last error of a run, or of one of its steps."""
    return record.steps[0].note if record.steps else None


def _last_attempt(reader: Reader, first: CoordinationRecord) -> CoordinationRecord:
    """A transaction that was aborted may have been tried again under another id."""
    record, number = first, 2
    while record.outcome is Outcome.ABORTED:
        row = reader.describe(attempt_id(first.coordination_id, number))
        if row is None:
            break
        record, number = CoordinationRecord.from_engine(row), number + 1
    return record


def _row(started: Started, record: CoordinationRecord) -> tuple[Any, ...]:
    took = None if record.completed_at is None else record.completed_at - record.created_at
    name = f"undo {started.name}" if started.is_undo else started.name
    return name, _state(started, record), record.created_at, took, record.coordination_id


def _state(started: Started, record: CoordinationRecord) -> State:
    if started.result is not None and "error" in started.result:
        return State("failed")
    if record.steps and record.outcome is None:
        return State(record.steps[0].state)
    return State("completed" if record.outcome is Outcome.COMMITTED else record.state.value)
