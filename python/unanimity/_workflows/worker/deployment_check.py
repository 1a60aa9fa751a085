"""Checks the open runs and the schedules against new workflow code, before it is deployed.

Invariant: no step is started, and nothing is written.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator, Mapping
from typing import TYPE_CHECKING, Any

from ..._base.workflow_names import waiting_words
from ..._engine import SCHEDULE_WORKFLOW, schedule_arguments
from ..._exceptions import InvalidRequest
from ..._values.tracebacks import report_of
from ..client.dispatcher_listing import schedule_of
from ..client.history_files import RecordedRun
from ..client.run_description import describe_with
from ..client.run_listing import OPEN_STATES, read_runs, run_filter
from ..declarations.remote_workflows import options_in_effect
from ..errors import NEVER_IDLE, ReplayMismatch
from ..older.legacy_runs import history_of
from ..replay.error_policy import is_mistake
from ..replay.event_loop import NeverIdle
from ..replay.replayer import ReplayAgain, locate, replay
from ..replay.run_state import Run

if TYPE_CHECKING:
    from ..._engine import RunHistory
    from ..._observe.history.reader import HistoryReader
    from ..declarations.decorators import WorkflowFunction


async def check_open_runs(
    reader: HistoryReader,
    workflows: Mapping[str, WorkflowFunction[..., Any]],
    stores: Mapping[str, Any],
    *,
    ignores_others: bool = False,
) -> AsyncIterator[tuple[str, str | None]]:
    """Replay each open run. Yields its id and the reason why the code does not match, or None."""
    for row in read_runs(reader, run_filter(None, OPEN_STATES, None)):
        workflow = workflows.get(row["workflow"])
        if workflow is not None:
            yield row["id"], await _problem_of(reader, workflow, row, stores)
        elif not ignores_others:
            yield row["id"], missing_workflow(row["workflow"])


def check_schedules(
    reader: HistoryReader,
    workflows: Mapping[str, WorkflowFunction[..., Any]],
    *,
    ignores_others: bool = False,
) -> Iterator[tuple[str, str | None]]:
    """Yield the id of each schedule, and the reason why the code cannot run it, or None."""
    for row in read_runs(reader, run_filter(SCHEDULE_WORKFLOW, None, None)):
        records = reader.read_run(row["id"])
        if records is None or (schedule := schedule_of(records)) is None:
            continue
        workflow = workflows.get(schedule.workflow)
        if workflow is not None:
            yield schedule.id, _problem_of_arguments(workflow, schedule_arguments(records) or {})
        elif not ignores_others:
            yield schedule.id, missing_workflow(schedule.workflow)


def missing_workflow(name: str) -> str:
    """Return the problem of a run whose workflow the code lacks."""
    return (
        f"the current code has no workflow '{name}'; if it was renamed, keep the old name with "
        "@durable.workflow(name=...)"
    )


def _problem_of_arguments(
    workflow: WorkflowFunction[..., Any], arguments: dict[str, Any]
) -> str | None:
    try:
        workflow.shape.by_name(arguments)
    except Exception as error:
        return f"the recorded arguments do not fit {workflow.name}(): {error}"
    return None


async def _problem_of(
    reader: HistoryReader,
    workflow: WorkflowFunction[..., Any],
    row: dict[str, Any],
    stores: Mapping[str, Any],
) -> str | None:
    describe, run_id = describe_with(reader), row["id"]
    record = await describe(run_id)
    history = await history_of(describe, run_id, reader.read_run(run_id), workflow.module)
    # An earlier release has recorded an abort only as the decision.
    if record is None or history.is_aborted or record.decision == "ABORT":
        return None
    # Use a thread, because Python 3.14 does not allow a task to run inside another task.
    return await asyncio.to_thread(
        problem_in_history, workflow, RecordedRun.of(record), history, stores
    )


def problem_in_history(
    workflow: WorkflowFunction[..., Any],
    recorded: RecordedRun,
    history: RunHistory,
    stores: Mapping[str, Any],
) -> str | None:
    """Replay a run outside of any task. Returns why and where the code does not match, or None."""
    arguments, options, first = recorded.arguments, recorded.options, None
    has_begun = bool(history.generation or history.events() or history.calls())
    try:
        options = options_in_effect(
            workflow, options, arguments, history, is_child=recorded.is_child
        )
    except InvalidRequest as error:
        return str(error)
    if not has_begun and (problem := _problem_of_arguments(workflow, arguments)) is not None:
        return problem
    while True:
        run = Run(workflow, recorded.id, recorded.began_at, stores)
        run.options, run.origin = options, recorded.origin
        run.labels = recorded.labels.items()
        try:
            return _problem_in_replay(
                run, replay(run, arguments, history, first), history, recorded
            )
        except ReplayAgain as again:
            first = again


def _problem_in_replay(
    run: Run, steps: Iterator[None], history: RunHistory, recorded: RecordedRun
) -> str | None:
    try:
        for _ in steps:
            run.work()
        _deliver_remaining(run, history)
        if problem := run.trouble or _next_problem(run, recorded):
            raise ReplayMismatch(problem)
    except ReplayAgain:
        raise
    except ReplayMismatch as mismatch:
        location = mismatch.location or locate(mismatch, run).location
        return f"{mismatch} (at {location})" if location else str(mismatch)
    except NeverIdle:
        return NEVER_IDLE
    except Exception as error:
        return str(report_of(error))
    finally:
        run.leave()
    return run.trouble


def _deliver_remaining(run: Run, history: RunHistory) -> None:
    """Deliver the recorded results that the history does not yet list as delivered."""
    for started in history.calls():
        call = None if started.is_compensation else run.calls.get(started.path)
        if call is not None and not call.future.done() and (outcome := started.outcome()):
            run.deliver_result(call, 0, outcome)
            run.work()


def _next_problem(run: Run, recorded: RecordedRun) -> str | None:
    """Return the next problem of a function that has made all recorded calls, if it has one."""
    error, awaited, topics = run.error, run.awaited_topics(), recorded.topics
    if error is not None and is_mistake(error):
        return f"the code has a bug: {report_of(error)}"
    if error is not None and recorded.state == "completed":
        return f"recorded: the run has completed; the code raises {report_of(error)}"
    if topics and awaited and set(topics).isdisjoint(awaited):
        return (
            f"recorded: the run {waiting_words(topics, None)}; the current code "
            f"{waiting_words(awaited, None)}"
        )
    return None
