"""Starts and stops child workflows. A child reports its outcome to its parent with a message."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

from ..._base.workflow_names import WORKFLOW_KEY
from ..._engine import CALL_KEY, CANCEL_TOPIC, OPTIONS_KEY, RERUN_KEY
from ..._exceptions import InvalidRequest
from ..._types import Outcome
from ..client.run_description import history_in
from ..declarations.decorators import WorkflowFunction
from ..outcomes import outcome_of
from ..replay.error_policy import ABANDONED, id_is_taken
from ..replay.recorded_values import record_of_error
from ..replay.run_identity import is_part_of, marks_of

if TYPE_CHECKING:
    from ..._engine import Task
    from .call_executor import CallExecutor


async def work_on_child(executor: CallExecutor, task: Task) -> None:
    """Start, cancel or abort the child of a task, and respond."""
    workflows, describe = executor.workflows, executor.workflows.internals.describe
    call = {CALL_KEY: task.call} if task.has_chosen_id else {}
    if task.purpose == "attempt":
        called = executor.target_of(task)
        try:
            workflow = workflows.checked(
                called if isinstance(called, WorkflowFunction) else task.name
            )
        except InvalidRequest as problem:
            return executor.hold(task, f"the child workflow cannot start: {problem}", problem)
        if task.other_stores and await describe(task.id) is None:
            return task.needs_code(task.other_stores[0][1], False, is_for_store=True)
        arguments = task.arguments()
        metadata = {**workflow.metadata(arguments), **marks_of(task), **call}
        if (inheritance := task.inheritance()) is not None:
            metadata[RERUN_KEY] = inheritance
            # Like any rerun, it must not replace a run that was started after its original.
            if workflow.run_options.replaces and (original := await describe(inheritance["of"])):
                metadata[WORKFLOW_KEY] = original.metadata[WORKFLOW_KEY] + 1
                options = {**json.loads(metadata[OPTIONS_KEY]), "rerun_at": workflows.runs.time()}
                metadata[OPTIONS_KEY] = json.dumps(options)
        workflows.check_options(metadata)
        try:
            started = await workflows.start(workflow.name, arguments, task.id, metadata)
            if started.outcome is Outcome.UNKNOWN:
                return task.pending()
        except InvalidRequest as error:
            if error.code == "request.erased":
                return task.completed({"error": record_of_error(error)}, workflows.limits[1])
            if error.code != "request.conflict":
                raise
    child = await describe(task.id)
    if (
        child is None
        or not is_part_of(child, task)
        or child.metadata.get(CALL_KEY) != call.get(CALL_KEY)
    ):
        if task.purpose == "attempt" and task.has_chosen_id:
            message = f"the id '{task.id}' is already in use; give the child {task.name}() another"
            taken = InvalidRequest(message, code="request.conflict")
            return task.completed({"error": record_of_error(taken)}, workflows.limits[1])
        if task.purpose == "attempt":
            raise id_is_taken(task.id)
        return task.completed({"stopped": ABANDONED}, workflows.limits[1])
    if child.completed_at is not None:
        outcome = await outcome_of(describe, child)
        if "stopped" in outcome:
            # Only the child's history has the cause.
            outcome = (await history_in(workflows.service, task.id)).aborted() or outcome
        return task.completed(outcome, workflows.limits[1])
    if task.purpose == "stop":
        reason = "the workflow that called it is no longer waiting for it"
        await workflows.send(task.id, CANCEL_TOPIC, reason, CANCEL_TOPIC)
    elif task.purpose == "abort":
        await workflows.call(workflows.runs.abort_child, task.id)
    task.pending()
