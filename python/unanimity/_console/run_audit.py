"""The manual actions on a workflow run. Each is a message in the run's inbox.

Invariant: an action is listed as soon as it is recorded, even if no process has handled it yet.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

from .._control.source import SENT_BY_OPERATOR
from .._history.operators import Intervention, intervention_of, interventions_in, unsigned

if TYPE_CHECKING:
    from .._history.records import CoordinationRecord

# The engine stores one of these before the reason for an abort.
_ABORT_PREFIXES = ("aborted on request: ", "resolved by an operator: ")


def interventions_in_run(run: CoordinationRecord, records: str | None) -> list[Intervention]:
    """List the operator actions on a run, in order. `records` is the result of `read_run`."""
    inbox = [] if records is None else json.loads(records)[1]
    found = []
    for message in inbox:
        if (action := _action_in(message, run.coordination_id)) is not None:
            row = {"at": message["sent_at"], "who": None, "did": action[0], "why": action[1]}
            found.append(intervention_of(row))
    # A run of an earlier release has no inbox.
    return found or interventions_in(run)


def _action_in(message: dict[str, Any], run_id: str) -> tuple[str, str | None] | None:
    """Return what an operator did and why, or None if the message came from a program."""
    ((kind, body),) = message["body"].items()
    if kind == "value":
        _, is_manual, reason = message["id"].partition(SENT_BY_OPERATOR)
        return (f"sent a message: {body['topic']}", reason) if is_manual else None
    reason = body.get("reason")
    step = "" if body.get("call") is None else f": {run_id}//{body['call']}"
    if kind == "retry":
        return f"retried{step}", reason
    if kind == "resolve" and not body.get("is_deadlock"):
        did = "done manually" if body["decision"].lower() == "commit" else "abandoned"
        return f"{did}{step}", reason
    # Programs also cancel and abort runs, but do not sign their reasons.
    if kind not in ("cancel", "abort") or unsigned(reason) == reason:
        return None
    if kind == "cancel":
        return "cancelled", reason
    for prefix in _ABORT_PREFIXES:
        reason = reason.removeprefix(prefix)
    return "aborted", reason
