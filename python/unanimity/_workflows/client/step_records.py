"""Presents a step of a run as a coordination with the id `RUN//n`.

A step is only an entry in its run's history. But dead letters name it by such an id, and programs
pass that id to `describe`, `wait_for` and `resolve`.
"""

from __future__ import annotations

import asyncio
from datetime import datetime, timezone
from typing import TYPE_CHECKING, Any

from ..._base.workflow_names import RUN_KEY, call_in
from ..._coordination.internals import Internals
from ..._engine import RunHistory
from ..._exceptions import InvalidRequest
from ..._observe.history.records import CoordinationRecord
from ..._types import CoordinationResult, Failure, TransactionState

if TYPE_CHECKING:
    from ..._coordination.service import ServiceCore
    from ..._engine import RecordedCall
    from ..._observe.history.reader import HistoryReader

_POLL_SECONDS = 0.1
# The coordination state and the step state for each state of a call. A step that has failed was
# still recorded completely.
_STATES = {
    "completed": ("committed", "completed"),
    "failed": ("committed", "completed"),
    "aborted": ("aborted", "compensated"),
    "queued": ("preparing", "pending"),
    "parked": ("failed", "parked"),
}


def describe_or_step(reader: HistoryReader, id: str) -> dict[str, Any] | None:
    """Return the row of a coordination, or else of the step with this id."""
    row, call = reader.describe(id), call_in(id)
    if row is not None or call is None:
        return row
    run = reader.describe(call[0])
    return None if run is None else _row_of(id, run, reader.read_run(call[0]))


_RAISED = Failure("error", is_temporary=False)


async def step_in(service: ServiceCore, id: str) -> CoordinationRecord | None:
    """Return the record of the step with this id, if there is one."""
    if (call := call_in(id)) is None:
        return None
    run: Any = await Internals(service).call_engine(lambda it, future: it.describe(call[0], future))
    if run is None or "run" not in run:
        return None
    records = await Internals(service).run_records(call[0])
    row = _row_of(id, run, records)
    return None if row is None else CoordinationRecord.from_engine(row)


def result_of_step(step: CoordinationRecord) -> CoordinationResult:
    """Return the status of a step."""
    is_done = step.state is TransactionState.COMMITTED
    until = step.completed_at or datetime.now(timezone.utc)
    took = max(int((until - step.created_at).total_seconds() * 1000), 0)
    return CoordinationResult(
        *(step.coordination_id, is_done, step.state, step.error_message, took),
        *(step.participating_stores, step.operations_completed, step.operations_failed, step.code),
        failure=None if is_done or step.state is TransactionState.PREPARING else _RAISED,
    )


async def wait_for_step(service: ServiceCore, step: CoordinationRecord) -> CoordinationResult:
    """Wait until a step has ended or is parked."""
    while step.state is TransactionState.PREPARING:
        await asyncio.sleep(_POLL_SECONDS)
        step = await _again(service, step)
    return result_of_step(step)


async def resolve_step(
    service: ServiceCore, step: CoordinationRecord, outcome: str, reason: str
) -> CoordinationResult:
    """End a step as an operator has decided. Waits for a parked step if its run has an owner."""
    if step.completed_at is not None:
        if step.decision != outcome.upper():
            raise InvalidRequest(
                f"cannot resolve '{step.coordination_id}': it has already finished as "
                f"{step.state.value}"
            )
        return result_of_step(step)
    call = call_in(step.coordination_id)
    assert call is not None, "the record was found by this id"
    await Internals(service).call_engine(
        lambda it, future: it.runs().resolve_call(call, outcome, reason, future)
    )
    step = await _again(service, step)
    while step.completed_at is None and call[0] in await service.list_active_coordinations():
        await asyncio.sleep(_POLL_SECONDS)
        step = await _again(service, step)
    return result_of_step(await _again(service, step))


async def _again(service: ServiceCore, step: CoordinationRecord) -> CoordinationRecord:
    found = await step_in(service, step.coordination_id)
    if found is None:
        message = f"there is no coordination '{step.coordination_id}'"
        raise InvalidRequest(message, code="request.not_found")
    return found


def _row_of(id: str, run: dict[str, Any], records: str | None) -> dict[str, Any] | None:
    # Most commands need nothing of the replay, which is slow to import.
    from ..replay.inline_step_fingerprints import without_fingerprint

    calls = [] if records is None else RunHistory(records).calls()
    run_id = run["coordination_id"]
    call = next((it for it in calls if it.kind == "step" and it.id_in(run_id) == id), None)
    if call is None:
        return None
    state, step_state = _STATES.get(call.state, ("preparing", "executing"))
    if call.needs_code:
        # It resumes with the next deployment, without an operator.
        state = "preparing"
    store, is_done = run["participating_stores"][0], state == "committed"
    operation = {
        **{"store": store, "type": call.name, "operation_id": f"{id}:0"},
        "work": "undo" if call.is_compensation else "step",
        "arguments": without_fingerprint(call.arguments()),
    }
    error = None if is_done else call.error
    outcome = {
        **{"kind": state, "code": None if is_done else "transaction.aborted.requested"},
        **{"operations_completed": int(is_done), "operations_failed": int(not is_done)},
    }
    is_over = call.completed_at is not None
    return {
        **{name: value for name, value in run.items() if name not in ("run", "open_outcome")},
        **{"coordination_id": id, "state": state, "operations": [operation], "reason": None},
        **{"metadata": {RUN_KEY: run_id}, "error_message": error, "stores": []},
        "decision": ("COMMIT" if is_done else "ABORT") if is_over else None,
        "outcome": outcome if is_over else None,
        "steps": [_step_row(id, call, step_state)],
        "manual_actions": _actions_on(id, call),
        "created_at": call.started_at,
        "updated_at": call.completed_at or call.started_at,
        "completed_at": call.completed_at,
    }


def _actions_on(id: str, call: RecordedCall) -> list[dict[str, Any]]:
    actions = [{"did": "retried", "why": it} for it in call.redrives()]
    if (reason := call.resolution()) is not None:
        actions.append({"did": "resolved", "why": reason})
    return [{**it, "target": f"{id}:0", "is_abort": False} for it in actions]


def _step_row(id: str, call: RecordedCall, state: str) -> dict[str, Any]:
    return {
        **{"operation_id": f"{id}:0", "state": state, "attempts": call.attempts},
        **{"result": call.outcome(), "note": call.error, "redrives": call.redrives()},
        **{"started_at": call.started_at, "completed_at": call.completed_at},
        **{"compensation_attempts": 0, "compensation_started_at": None, "compensated_at": None},
    }
