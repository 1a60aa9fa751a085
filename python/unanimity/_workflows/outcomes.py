"""Reads the outcome of a run, and the time of a commit, from their records."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from datetime import datetime
from typing import TYPE_CHECKING, Any, TypeAlias

from .._base.workflow_names import RUN_KEY, WORKFLOW_KEY
from .errors import CANCELLED_TYPE, StepFailed, WorkflowCancelled

if TYPE_CHECKING:
    from .._observe.history.records import CoordinationRecord

Describe: TypeAlias = "Callable[[str], Awaitable[CoordinationRecord | None]]"
"""Reads the record of a coordination."""


async def outcome_of(describe: Describe, record: CoordinationRecord) -> dict[str, Any]:
    """Return the outcome of a finished run in either format, or of a step in the old one."""
    result = record.steps[0].result if record.steps else None
    if isinstance(result, dict):
        if "unanimity.stopped" in result.get("error", ()):
            # The engine has written this record, without the attributes of its class.
            return {"error": {**result["error"], "state": vars(StepFailed())}}
        return result
    if WORKFLOW_KEY in record.metadata:
        noted = await describe(f"{record.coordination_id}//end")
        if noted is not None and belongs_to(noted, record.coordination_id):
            return {"error": _with_attributes(noted.operations[0]["error"])}
    return {"stopped": record.error_message or f"{record.coordination_id} was aborted"}


def _with_attributes(error: dict[str, Any]) -> dict[str, Any]:
    """Complete the record of a cancellation, which release 3d7cb57c wrote without attributes."""
    if error["type"] == CANCELLED_TYPE and "state" not in error:
        return {**error, "state": vars(WorkflowCancelled())}
    return error


def committed_at(transaction: CoordinationRecord) -> int:
    """Return when a commit was decided, which is after the last vote."""
    votes = [store.voted_at for store in transaction.stores if store.voted_at is not None]
    return micros(max(votes, default=transaction.created_at))


def belongs_to(record: CoordinationRecord | None, run_id: str) -> bool:
    """Whether a coordination exists, and is a part of this run."""
    return record is not None and record.metadata.get(RUN_KEY) == run_id


def micros(moment: datetime) -> int:
    """Return a time as the engine records it."""
    return round(moment.timestamp() * 1e6)
