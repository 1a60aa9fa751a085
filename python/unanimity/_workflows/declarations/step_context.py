"""`durable.info()` and `durable.heartbeat()`.

A step that is called as an ordinary function has no checkpoints. Inside another step, it would
otherwise receive those of other work.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from ..._exceptions import InvalidRequest, InvalidUse
from ..._values.recording import UnknownClass, WrongMessage, read_message
from ..._values.type_hints.hints import hint_of
from ..replay.recorded_values import plain
from ..replay.run_state import run_here
from ..replay.thread_guard import calling_task, is_unrecorded

_IN_THREADS = (
    "in a thread that the step has neither started nor submitted work to, pass the step's context: "
    "call contextvars.copy_context() in the step, and context.copy().run(function) in the thread"
)


@dataclass(frozen=True)
class WorkflowInfo:
    """Describes the workflow run and the step that are executing. `durable.info()` returns it.

    Attributes:
        workflow: The name of the run's workflow. If you call a step directly, outside any workflow,
            this is an empty string.
        labels: The labels that the run was given with `options(labels=...)`.
        step: The name of the current step, or None in the workflow function itself.
        attempt: The number of the step's current attempt, starting at 1, or None in the workflow
            function itself. Attempts that a crash or a shutdown has interrupted count too.
        checkpoint: The last recorded value that an earlier attempt of the step passed to
            `durable.heartbeat`. It is None if there is no such value, and in the workflow function
            itself.

    Examples:
        >>> from unanimity import durable
        >>> @durable.workflow
        ... async def bill() -> str:
        ...     return durable.info().labels["tenant"]
        >>> service = memory_service(workflows=[bill])
        >>> await (await service.start_workflow(bill.options(labels={"tenant": "ann"}))).result()
        'ann'
    """

    workflow: str
    labels: dict[str, str] = field(hash=False)
    step: str | None = None
    attempt: int | None = None
    checkpoint: Any = field(default=None, hash=False)


def current_info() -> WorkflowInfo:
    """Describe the run and the attempt that the caller belongs to."""
    if (run := run_here()) is not None:
        # A journal may reorder the labels, which a replay must not notice.
        return WorkflowInfo(run.workflow.name, dict(sorted(run.labels)))
    if (running := calling_task()) is None:
        if is_unrecorded():
            return WorkflowInfo("", {}, attempt=1)
        raise InvalidUse("durable.info() can be used only inside a workflow or one of its steps")
    task = running.task
    try:
        checkpoint = None if is_unrecorded() else read_message(task.checkpoint(), hint_of(Any))
    except (UnknownClass, WrongMessage) as problem:
        raise InvalidUse(f"the checkpoint of {task.name}() cannot be read: {problem}") from problem
    labels = dict(sorted(task.labels()))
    return WorkflowInfo(task.workflow, labels, task.name, task.attempt, checkpoint)


def send_heartbeat(checkpoint: Any) -> None:
    """Report the progress of the current step. `...` stands for no checkpoint."""
    running, is_plain = calling_task(), is_unrecorded()
    if running is None or running.task.kind != "step":
        if is_plain:
            return
        hint = f"; {_IN_THREADS}" if running is None and run_here() is None else ""
        raise InvalidUse(
            f"durable.heartbeat() can be used only inside a step or its compensation{hint}"
        )
    if checkpoint is not ... and not is_plain:
        try:
            record = plain(checkpoint, "the checkpoint")
            running.workflows.runs.check_checkpoint(record)
        except InvalidRequest as problem:
            raise InvalidUse(f"cannot record the checkpoint: {problem}") from problem
        running.heartbeats.keep(record)
    running.heartbeats.beat()
