"""Reads the description of a run, through a service or through a blocking reader."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Collection, Mapping
from dataclasses import replace
from datetime import timedelta
from functools import cache, partial
from typing import TYPE_CHECKING
from weakref import WeakKeyDictionary

from .._base.times import utc_time, utc_time_or_none
from .._base.workflow_names import NOBODY, is_asleep
from .._coordination.attempts import ANSWER_KEY
from .._coordination.internals import Internals
from .._engine import (
    KEYS_PREFIX,
    RERUN_KEY,
    RESUMPTION_TOPIC,
    QueueMirror,
    RunHistory,
    position_in_queue,
    queue_id,
)
from .._history.records import CoordinationRecord
from .._values.credentials import secrets_in_value
from .._views.masked import masked
from .description import WorkflowDescription, WorkflowFailure, WorkflowMessage, WorkflowStep
from .legacy import Describe, history_of
from .listing import summary_of
from .remote import named_arguments
from .reruns import find_link
from .unserved import Roster, read_roster

if TYPE_CHECKING:
    from .._coordination.service import ServiceCore
    from .._engine import RecordedCall
    from .._history.reader import HistoryReader

__all__ = ["describe_in", "describe_with", "display_as_run", "history_in", "read_run"]

# Keeps the display of `service.describe` short for a run of any length.
_DISPLAYED_STEPS_MAX = 100
_ERRORS_MAX = 20
_CALLS_SEARCHED = 50
_STREAMS_MAX = 50
_STREAM_VALUES_MAX = 100
# The name of each service's own process, which is certainly alive.
_processes: WeakKeyDictionary[ServiceCore, dict[str, str]] = WeakKeyDictionary()
_queues: WeakKeyDictionary[ServiceCore, dict[str, QueueMirror]] = WeakKeyDictionary()


def describe_with(reader: HistoryReader) -> Describe:
    """Adapt a blocking reader to `Describe`."""

    async def describe(coordination_id: str) -> CoordinationRecord | None:
        row = reader.describe(coordination_id)
        return None if row is None else CoordinationRecord.from_engine(row)

    return describe


async def history_in(service: ServiceCore, run_id: str) -> RunHistory:
    """Read the history of a run through a service."""
    return await history_of(
        Internals(service).describe, run_id, await Internals(service).run_records(run_id)
    )


async def describe_in(service: ServiceCore, run: CoordinationRecord) -> WorkflowDescription:
    """Describe a run through a service."""
    history, roster = await history_in(service, run.coordination_id), None
    name, host = run.operations[0]["type"], Internals(service).workflows
    if run.completed_at is None and host is not None and name not in host.known:
        is_served: bool = await Internals(service).call_engine(
            lambda it, future: it.runs().has_worker(name, False, future)
        )
        roster = None if is_served else Roster(frozenset())
    processes = _processes.get(service, {})
    if _is_owned(run) and run.owner not in processes:
        processes = await Internals(service).processes()
        if (engine := Internals(service).coordinator) and engine.identity()[1] == run.owner:
            processes = _processes[service] = {run.owner: processes.get(run.owner, run.owner)}
    found = _description(run, history, processes, roster, processes)
    if found.queue is None:
        return await _with_rerun(found, Internals(service).describe, run)
    queue = _queues.setdefault(service, {}).setdefault(found.queue, QueueMirror(found.queue))
    position: int | None = 0
    while position == 0:
        position = await Internals(service).call_engine(
            lambda it, future: queue.position(it.runs(), found.id, future)
        )
    return replace(found, queue_position=position)


def read_run(
    reader: HistoryReader,
    run: CoordinationRecord,
    alive: Collection[str] | None = None,
    processes: Mapping[str, str] | None = None,
) -> WorkflowDescription:
    """Describe a run through a blocking reader. `alive` has the live processes, if known."""
    records = reader.read_run(run.coordination_id)
    history = asyncio.run(history_of(describe_with(reader), run.coordination_id, records))
    roster = read_roster(reader, alive) if alive is not None and run.completed_at is None else None
    alive = {run.owner} - {NOBODY} if alive is None else alive
    found = _description(run, history, alive, roster, processes or {})
    if found.queue is None:
        return asyncio.run(_with_rerun(found, describe_with(reader), run))
    return _with_position(found, reader.read_run(queue_id(found.queue)))


async def display_as_run(service: ServiceCore, run: CoordinationRecord) -> None:
    """Make the record of a run display the run's first steps."""
    found = await describe_in(service, run)
    table = found._table()
    if len(found.steps) > _DISPLAYED_STEPS_MAX:
        title = "first steps only; run.describe() lists all of them"
        table = found._table(title, _DISPLAYED_STEPS_MAX)
    run.__dict__["_run_sections"] = found._sections(table)


def _is_owned(run: CoordinationRecord) -> bool:
    return run.completed_at is None and run.owner != NOBODY and not is_asleep(run.owner)


def _with_position(run: WorkflowDescription, queue: str | None) -> WorkflowDescription:
    return run if queue is None else replace(run, queue_position=position_in_queue(queue, run.id))


def _description(
    record: CoordinationRecord,
    history: RunHistory,
    alive: Collection[str],
    roster: Roster | None,
    processes: Mapping[str, str],
) -> WorkflowDescription:
    assert record._run is not None, "the caller has checked that it is a run"
    run = summary_of(record._run, alive, roster)
    later, outcome = history.arguments(), record.steps[0].result if record.steps else None
    inherited = record.metadata.get(RERUN_KEY)
    # A child that a fix has added inherits only the calls that it must not repeat.
    is_rerun = inherited and (run.parent is None or inherited["calls"] or inherited["seed"])
    later = inherited["arguments"] if later is None and inherited else later
    arguments = record.operations[0].get("arguments") if later is None else later
    arguments = named_arguments(arguments, history)
    secrets = secrets_in_value(arguments)
    calls = history.calls()
    of_calls = cache(partial(_secrets_of_calls, calls, secrets))
    steps = tuple(_step_of(call, run.id, secrets, of_calls) for call in calls)
    messages = [WorkflowMessage(id, it, utc_time(at), ok) for id, it, at, ok in history.messages()]
    if inherited is not None:
        messages = [it for it in messages if it.topic != RESUMPTION_TOPIC]
    queue = record._run.get("queue") if run.duration is None else None
    failures, streams = _failures(history.function_errors(), secrets), history.streams()
    message = _without(secrets, run.message)
    traceback = record._traceback if run.duration is not None else None
    is_here = _is_owned(record) and record.owner in alive
    return WorkflowDescription(
        *(run.id, run.workflow, run.state, message, run.started_at, run.duration, steps),
        waits_for=run.waits_for,
        messages=tuple(messages),
        children=tuple(step.coordination_id for step in steps if step.kind == "child"),
        parent=run.parent,
        labels=run.labels,
        unread=record._run["unread"],
        generation=history.generation,
        streams=streams,
        queue=None if queue is None or queue.startswith(KEYS_PREFIX) else queue,
        joined=record._run.get("joined"),
        traceback=_without(secrets, traceback)
        or _current_traceback(record, calls, steps, failures),
        failures=failures,
        arguments=masked(arguments, secrets),
        result=masked(outcome.get("value"), secrets) if isinstance(outcome, dict) else None,
        stream_values={
            name: tuple(
                masked(it[1], secrets) for it in history.stream_values(name, _STREAM_VALUES_MAX)
            )
            for name in list(streams)[:_STREAMS_MAX]
        },
        process=processes.get(record.owner, record.owner) if is_here else None,
        rerun_of=inherited["of"] if inherited and is_rerun else None,
        began_at=None if history.generation else utc_time_or_none(history.began_at),
    )


async def _with_rerun(
    found: WorkflowDescription, describe: Describe, run: CoordinationRecord
) -> WorkflowDescription:
    link = None if run.completed_at is None else await find_link(describe, run)
    return found if link is None else replace(found, rerun_as=link.metadata[ANSWER_KEY]["id"])


def _current_traceback(
    record: CoordinationRecord,
    calls: list[RecordedCall],
    steps: tuple[WorkflowStep, ...],
    failures: tuple[WorkflowFailure, ...],
) -> str | None:
    """Return the traceback of the call, or else the function, that a run's message is about."""
    if (number := (record._run or {}).get("failed_call")) is None:
        return None
    of_step = (
        step.traceback for call, step in zip(calls, steps, strict=True) if call.number == number
    )
    return next(of_step, failures[-1].traceback if failures else None)


def _without(secrets: Collection[str], text: str | None) -> str | None:
    """Mask the secrets of the run, which a step may have received under another name."""
    for secret in sorted(secrets, key=len, reverse=True):
        if text and secret in text:
            # A mask in the path of a frame would hint at the secret, and hide the location.
            pattern = rf'(^[ |]*File "[^"\n]*", line \d+)|{re.escape(secret)}'
            text = re.sub(pattern, lambda found: found[1] or "***", text, flags=re.MULTILINE)
    return text


def _failures(
    rows: list[tuple[int, int, str, str | None]], secrets: Collection[str]
) -> tuple[WorkflowFailure, ...]:
    return tuple(
        WorkflowFailure(
            attempt, utc_time(at), _without(secrets, error) or "", _without(secrets, text)
        )
        for attempt, at, error, text in rows
    )


def _secrets_of_calls(calls: list[RecordedCall], known: set[str]) -> set[str]:
    """Find the credentials that steps have passed on, in the first and the last calls."""
    searched = {*calls[:_CALLS_SEARCHED], *calls[-_CALLS_SEARCHED:]}
    return known.union(*(secrets_in_value([it.arguments(), it.outcome()]) for it in searched))


def _step_of(
    call: RecordedCall, run_id: str, secrets: set[str], of_calls: Callable[[], set[str]]
) -> WorkflowStep:
    name, ended = call.name or "transaction", call.completed_at
    failures, error = _failures(call.errors(), secrets), _without(secrets, call.error)
    traceback = _without(secrets, call.traceback)
    if error is not None and traceback is None:
        traceback = next((it.traceback for it in reversed(failures) if it.traceback), None)
    step = WorkflowStep(
        f"undo {name}" if call.is_compensation else name,
        call.state,
        utc_time(call.started_at),
        None if ended is None else timedelta(microseconds=max(ended - call.started_at, 0)),
        error,
        call.id_in(run_id),
        kind="compensation" if call.is_compensation else call.kind,
        attempts=0 if call.is_reused else call.attempts,
        is_reused=call.is_reused,
        errors=tuple((it.at, it.error) for it in failures[-_ERRORS_MAX:]),
        next_attempt_at=utc_time_or_none(call.next_attempt_at),
        traceback=traceback,
        failures=failures,
    )
    step.__dict__["_recorded"] = call, of_calls
    return step
