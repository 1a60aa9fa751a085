"""Reads whether a run was cancelled, replaced or aborted.

Invariant: this depends on recorded messages, causes and classes, never on the text of an error.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from .._engine import CANCEL_TOPIC, RunHistory
from .errors import WorkflowCancelled
from .legacy import outcome_of

if TYPE_CHECKING:
    from .._coordination.internals import Internals
    from .._history.records import CoordinationRecord

__all__ = ["has_cancellation", "may_complete", "was_ended_on_purpose"]

_CANCELLED = f"{WorkflowCancelled.__module__}:{WorkflowCancelled.__qualname__}"


async def _history(internals: Internals, run_id: str) -> RunHistory:
    return RunHistory(await internals.run_records(run_id) or "[[], []]")


def _is_cancelled(history: RunHistory) -> bool:
    return any(topic == CANCEL_TOPIC for _, topic, _, _ in history.messages())


async def has_cancellation(internals: Internals, run_id: str) -> bool:
    """Whether an open run has been asked to end, even if it has not read the request yet."""
    record = await internals.describe(run_id)
    if record is not None and record.decision == "ABORT":
        return True
    history = await _history(internals, run_id)
    return history.is_aborted or _is_cancelled(history)


async def may_complete(internals: Internals, run_id: str) -> bool:
    """Whether a run, or a child that it waits for, has a pivot that succeeded or is in progress."""
    history = await _history(internals, run_id)
    if history.may_be_past_pivot:
        return True
    for call in history.calls():
        is_open_child = call.kind == "child" and call.completed_at is None
        if is_open_child and await may_complete(internals, call.id_in(run_id)):
            return True
    return False


async def was_ended_on_purpose(internals: Internals, run: CoordinationRecord) -> bool:
    """Whether a failed run was cancelled, replaced or aborted, or a child of it was."""
    history = await _history(internals, run.coordination_id)
    if _is_cancelled(history):
        # Its cleanup may have raised another error.
        return True
    if (aborted := history.aborted()) is not None:
        # A rerun that has stopped itself has an error.
        return "stopped" in aborted and aborted.get("cause") != "deadlock"
    # The runs of earlier releases may have no history.
    error = (await outcome_of(internals.describe, run)).get("error", {})
    return run.code == "transaction.aborted.requested" or error.get("type") == _CANCELLED
