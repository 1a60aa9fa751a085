"""What a run has done, for the command line and the console."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

from .._coordination.attempts import attempt_id
from .._history.records import CoordinationRecord
from .._types import Outcome
from .._views.model import State, Table
from .records import WORKFLOW_KEY, Started, child_id, one_by_one, read_history

if TYPE_CHECKING:
    from .._control.source import Reader
    from .records import Describe

__all__ = ["describe_with", "is_run", "steps_table"]

COLUMNS = ("step", "state", "began", "took", "coordination")


def is_run(record: CoordinationRecord) -> bool:
    """Whether a coordination is a run of a workflow."""
    return WORKFLOW_KEY in record.metadata


def describe_with(reader: Reader) -> Describe:
    """Read records through a reader that blocks."""

    async def describe(coordination_id: str) -> CoordinationRecord | None:
        row = reader.describe(coordination_id)
        return None if row is None else CoordinationRecord.from_engine(row)

    return describe


def steps_table(reader: Reader, record: CoordinationRecord) -> Table:
    """The steps that a run has started, in their order."""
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
    return Table("steps of the workflow", COLUMNS, rows, "It has started no step yet.")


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
