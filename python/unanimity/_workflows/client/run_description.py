"""The description of a run, for programs, notebooks, the command line and the console.

Invariant: values and errors are shown without their credentials.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta, timezone
from functools import cache, partial
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

from ..._base.forks import cached_property
from ..._base.formatting import count_of, duration
from ..._base.module_names import keep_module_name
from ..._base.times import utc_time, utc_time_or_none
from ..._base.workflow_names import NOBODY, is_asleep
from ..._coordination.internals import Internals
from ..._coordination.transactions.retry_attempts import ANSWER_KEY
from ..._engine import (
    KEYS_PREFIX,
    RERUN_KEY,
    RESUMPTION_TOPIC,
    QueueMirror,
    RunHistory,
    position_in_queue,
    queue_id,
)
from ..._observe.history.records import CoordinationRecord
from ..._values.masking.credentials import secrets_in_value
from ..._views.data import as_json
from ..._views.masked import SHORTENED, WHOLE, Visible, masked
from ..._views.model import Code, Facts, Lane, Lanes, Section, Span, State, Table, View
from ..._views.shortened import shortened
from ..._views.viewed import Drawn
from ..declarations.remote_workflows import named_arguments
from ..older.legacy_runs import history_of
from ..outcomes import Describe
from ..replay.inline_step_fingerprints import without_fingerprint
from .reruns import find_link
from .run_listing import Roster, read_roster, summary_of

if TYPE_CHECKING:
    from ..._coordination.service import ServiceCore
    from ..._engine import RecordedCall
    from ..._observe.history.reader import HistoryReader

_COLUMNS = ("step", "state", "attempts", "started", "duration", "error", "id")
_LANES_MAX = 40
_COUNTS_MAX = 50
_LEGEND = {"wait": "run", "decide": "message", "fail": "failure"}
_VALUE_ROWS_MAX = 100
_STREAM_ROWS_MAX = 10
_TRACEBACKS_MAX = 10


@dataclass(frozen=True)
class WorkflowFailure:
    """An error that one attempt of a step, or a workflow function, has raised.

    Attributes:
        attempt: The number of the attempt that failed.
        at: When the attempt failed.
        error: The error message.
        traceback: The error's traceback as text, or None if none was recorded.

    Examples:
        >>> from unanimity import durable
        >>> stock = [{}, {"lamp": 2}]
        >>> @durable.step(backoff=durable.Backoff(first_seconds=0))
        ... async def count() -> int:
        ...     return stock.pop(0)["lamp"]
        >>> @durable.workflow
        ... async def report() -> int:
        ...     return await count()
        >>> run = await memory_service(workflows=[report]).start_workflow(report)
        >>> await run.result()
        2
        >>> (failure,) = (await run.describe()).steps[0].failures
        >>> failure.attempt, failure.traceback.splitlines()[-1]
        (1, "KeyError: 'lamp'")
    """

    attempt: int
    at: datetime
    error: str
    traceback: str | None


@dataclass(frozen=True)
class WorkflowStep:
    """A step, transaction, child workflow or compensation that a run has started.

    `WorkflowRun.describe` returns these in `steps`.

    Attributes:
        name: The name of the step. For a compensation, it is "undo" followed by the name of the
            step that is undone.
        state: The state of the step: "queued", "executing", "retrying", "completed", "failed",
            "aborted", or "parked" (waiting for an operator or for corrected code).
        started_at: When the step started.
        duration: How long the step took, or None if it has not finished.
        error: The message of the step's most recent error, or None once the step has succeeded.
        coordination_id: The id of this call. For a child workflow, it is the id of the child's run.
        kind: What the run has started: "step", "transaction", "child" or "compensation".
        attempts: How many times the step was tried. It is 0 if `is_reused` is True.
        errors: A (time, error message) pair for each of the step's last 20 failed attempts.
        next_attempt_at: If the step is waiting to be retried, when its next attempt is due.
        traceback: The traceback of the step's most recent error, or None once the step has
            succeeded.
        failures: The details of the step's first failed attempt, and of its last 20 failed
            attempts.
        is_reused: True if the run is a rerun (see `WorkflowRun.rerun`) that took the step's outcome
            from the original run, instead of executing the step.
        checkpoint: The last recorded value that the step passed to `durable.heartbeat`, as plain
            data such as dicts and lists.

    Examples:
        >>> from unanimity import durable
        >>> @durable.step
        ... async def reserve() -> None: ...
        >>> @durable.workflow
        ... async def order() -> None:
        ...     await reserve()
        >>> run = await memory_service(workflows=[order]).start_workflow(order)
        >>> await run.result()
        >>> [(step.name, step.state) for step in (await run.describe()).steps]
        [('reserve', 'completed')]
    """

    name: str
    state: str
    started_at: datetime
    duration: timedelta | None
    error: str | None
    coordination_id: str
    kind: str = "step"
    attempts: int = 1
    errors: tuple[tuple[datetime, str], ...] = ()
    next_attempt_at: datetime | None = None
    traceback: str | None = field(default=None, repr=False)
    failures: tuple[WorkflowFailure, ...] = field(default=(), repr=False)
    is_reused: bool = field(default=False, repr=False)
    checkpoint: Any = field(default=None, repr=False, compare=False)

    # The history stores what its values share only once, so they are rebuilt on demand.

    @property
    def arguments(self) -> Any:
        """The step's arguments by name, as plain data, with `***` in place of credentials."""
        return self._values[0]

    @property
    def result(self) -> Any:
        """The value that the step returned, as plain data, with `***` in place of credentials.

        It is None unless the step has completed.
        """
        return self._values[1]

    @cached_property
    def _values(self) -> tuple[Any, Any]:
        return self._read_values()

    def _read_values(self, visible: Visible = WHOLE) -> tuple[Any, Any]:
        if "_recorded" not in vars(self):
            values: tuple[Any, Any] = vars(self).get("_values", (None, None))
            return values
        call, of_run, known = vars(self)["_recorded"]
        arguments = without_fingerprint(call.arguments())
        result = (call.outcome() or {}).get("value")
        secrets = of_run() | secrets_in_value(arguments)
        return masked(arguments, secrets, visible, known), masked(result, secrets, visible, known)

    def _lazy_fields(self) -> dict[str, Any]:
        values = map(shortened, self._read_values(SHORTENED))
        return dict(zip(("arguments", "result"), values, strict=True))

    def __getstate__(self) -> dict[str, Any]:
        state = {**vars(self), "_values": self._read_values()}
        return {name: value for name, value in state.items() if name != "_recorded"}


@dataclass(frozen=True)
class WorkflowMessage:
    """A message that was sent to a run.

    `is_delivered` is True once the message has been handed to the run, so that `receive` can return
    it.

    Examples:
        >>> from unanimity import durable
        >>> @durable.workflow
        ... async def approve() -> None:
        ...     await durable.receive("approval")
        >>> run = await memory_service(workflows=[approve]).start_workflow(approve)
        >>> await run.send("approval", id="click-1"), await run.result()
        (True, None)
        >>> [(it.topic, it.id, it.is_delivered) for it in (await run.describe()).messages]
        [('approval', 'click-1', True)]
    """

    id: str
    topic: str
    sent_at: datetime
    is_delivered: bool


@dataclass(frozen=True)
class WorkflowDescription(Drawn):
    """The state, steps and messages of a workflow run. `WorkflowRun.describe` returns it.

    The object is not updated as the run continues. Notebooks display it as a timeline and a table
    of the run's steps.

    Attributes:
        id: The id of the run.
        workflow: The name of the run's workflow.
        state: The run's state as `unanimity list --runs` shows it, such as "running", "completed"
            or "parked" (waiting for an operator or for corrected code).
        message: What the run is waiting for, or why it is parked or has failed.
        started_at: When the run was started.
        duration: How long the run took, or None if it has not finished.
        steps: The steps that the run has started. If the run has called `continue_as_new`, only the
            steps since the last such call are listed.
        waits_for: What the run is doing or waiting for, or None if it has finished.
        messages: The messages that were sent to the run. If the run has called `continue_as_new`,
            this covers only the time since the last such call.
        children: The ids of the run's child workflows.
        parent: If the run is a child workflow, the id of the run that started it.
        labels: The labels that the run was given with `options(labels=...)`.
        unread: If the run has finished, the number of messages that it never received, by topic.
        generation: How many times the run has called `continue_as_new`.
        streams: How many values the run has published with `durable.publish`, by stream name.
        queue: The name of the queue in which the run or one of its steps is waiting, if any.
        joined: If another run does the work in place of this one, because the workflow has
            `debounce_seconds` or `join=True`, the id of that other run.
        traceback: If `message` describes an error, the traceback of that error.
        failures: The errors that the workflow function has raised, if they parked the run or caused
            its steps to be compensated.
        arguments: The run's arguments, as plain data such as dicts and lists, with `***` in place
            of credentials.
        result: The value that the workflow returned, as plain data such as dicts and lists, with
            `***` in place of credentials.
        stream_values: The last 100 values that the run has published to each stream, for up to 50
            streams. They are given as plain data such as dicts and lists, with `***` in place of
            credentials.
        queue_position: If the run or one of its steps is waiting in a queue, its estimated position
            there, starting at 1.
        process: The name of the process that currently has the run in memory, if there is one.
        rerun_of: If this run was started by `WorkflowRun.rerun`, the id of the original run.
        rerun_as: If this run has been repeated with `WorkflowRun.rerun`, the id of the new run.
        began_at: If the run had to wait in a queue, when it began to execute.
        deadline: When the run times out, or None if it has no timeout.

    Examples:
        >>> from unanimity import durable
        >>> @durable.workflow
        ... async def greet() -> None: ...
        >>> run = await memory_service(workflows=[greet]).start_workflow(greet)
        >>> await run.result()
        >>> (await run.describe()).state
        'completed'
    """

    id: str
    workflow: str
    state: str
    message: str | None
    started_at: datetime
    duration: timedelta | None
    steps: tuple[WorkflowStep, ...]
    waits_for: str | None = None
    messages: tuple[WorkflowMessage, ...] = ()
    children: tuple[str, ...] = ()
    parent: str | None = None
    labels: dict[str, str] = field(default_factory=dict, hash=False)
    unread: dict[str, int] = field(default_factory=dict, hash=False)
    generation: int = 0
    streams: dict[str, int] = field(default_factory=dict, hash=False)
    queue: str | None = None
    joined: str | None = None
    traceback: str | None = field(default=None, repr=False)
    failures: tuple[WorkflowFailure, ...] = field(default=(), repr=False)
    arguments: Any = field(default=None, repr=False, compare=False)
    result: Any = field(default=None, repr=False, compare=False)
    stream_values: dict[str, tuple[Any, ...]] = field(
        default_factory=dict, repr=False, compare=False
    )
    queue_position: int | None = None
    process: str | None = None
    rerun_of: str | None = None
    rerun_as: str | None = None
    began_at: datetime | None = field(default=None, repr=False)
    deadline: datetime | None = field(default=None, repr=False)

    def _facts(self) -> list[tuple[str, object]]:
        facts: list[tuple[str, object]] = [
            ("run", self.id),
            ("workflow", self.workflow),
            ("state", State(self.state)),
            ("started", self.started_at),
            ("duration", self.duration),
            ("deadline", self.deadline),
            ("checkpoint", self._checkpoints()),
            ("message", self.message),
            ("arguments", _brief(self.arguments) if self.arguments else None),
            ("result", _brief(self.result)),
            ("process", self.process),
            ("queue", self.queue),
            ("position", self.queue_position),
            ("joined", self.joined),
            ("rerun of", self.rerun_of),
            ("rerun as", self.rerun_as),
            ("generation", self.generation or None),
            ("streams", format_counts(self.streams)),
            ("parent", self.parent),
            ("labels", ", ".join(f"{name}={it}" for name, it in self.labels.items()) or None),
            ("unread", format_counts(self.unread)),
        ]
        return [fact for fact in facts if fact[1] is not None]

    def _checkpoints(self) -> str | None:
        """Format the checkpoints of the latest steps that have not completed."""
        steps = [it for it in self.steps if it.checkpoint is not None and it.state != "completed"]
        shown = (f"{it.name}: {_brief(it.checkpoint)}" for it in steps[-_STREAM_ROWS_MAX:])
        return ", ".join(shown) or None

    def _table(self, title: str = "steps of the workflow", most: int | None = None) -> Table:
        rows = [
            (
                it.name,
                State(it.state),
                "reused" if it.is_reused else it.attempts,
                it.started_at,
                it.duration,
                it.error,
                it.coordination_id,
            )
            for it in self.steps[:most]
        ]
        empty = "The run had no steps." if self.joined else "No step has started yet."
        return Table(title, _COLUMNS, rows, empty)

    def _values_table(self) -> Table:
        values = ((it, *it._read_values(SHORTENED)) for it in self.steps[-_VALUE_ROWS_MAX:])
        rows = [
            (step.name, _brief(arguments), _brief(result), step.coordination_id)
            for step, arguments, result in values
            if result is not None or (arguments is not None and len(arguments))
        ]
        is_cut = len(self.steps) > _VALUE_ROWS_MAX
        title = f"values of the last {_VALUE_ROWS_MAX} steps" if is_cut else "values of the steps"
        return Table(title, ("step", "arguments", "result", "id"), rows)

    def _streams_table(self) -> Table:
        rows = [
            (name, position, _brief(value))
            for name, values in self.stream_values.items()
            for position, value in self._numbered(name, values[-_STREAM_ROWS_MAX:])
        ]
        return Table("latest values of the streams", ("stream", "position", "value"), rows)

    def _numbered(self, stream: str, values: Sequence[Any]) -> list[tuple[int, Any]]:
        """Pair the last values of a stream with their positions."""
        return list(enumerate(values, self.streams[stream] - len(values) + 1))

    def _tracebacks(self) -> list[Code]:
        """Return the traceback of the run, and the first and the latest of each other error."""
        found = {self.traceback: "traceback"} if self.traceback else {}
        if self.failures and (text := self.failures[-1].traceback):
            found.setdefault(text, "traceback of the workflow function")
        for step in reversed(self.steps):
            texts = [(it.attempt, it.traceback) for it in step.failures if it.traceback]
            for attempt, text in [(step.attempts, step.traceback), *texts[-1:], *texts[:1]]:
                if text and len(found) < _TRACEBACKS_MAX and not _is_part(text, self.traceback):
                    found.setdefault(text, f"traceback of {step.name}, attempt {attempt}")
        return [Code(title, text, is_open=text == self.traceback) for text, title in found.items()]

    def _messages_table(self) -> Table:
        rows = [
            (it.topic, it.sent_at, "yes" if it.is_delivered else "no", it.id)
            for it in self.messages
        ]
        return Table("messages", ("topic", "sent", "delivered", "id"), rows)

    def _lanes(self) -> Lanes:
        """Return a timeline with one lane for each of the latest steps."""
        ended = None if self.duration is None else self.started_at + self.duration
        lanes = [_lane_of(step) for step in self.steps[-_LANES_MAX:]]
        if self.messages:
            sent = self.messages[-_LANES_MAX:]
            spans = [Span("decide", it.sent_at, it.sent_at, it.topic) for it in sent]
            lanes.append(Lane("messages", spans, count_of(len(self.messages), "message")))
        if self.began_at is not None or self.state == "queued":
            began = self.began_at and max(self.began_at, self.started_at)
            words = "queued" if began is None else f"queued for {duration(began - self.started_at)}"
            lanes.insert(0, Lane("queue", [Span("wait", self.started_at, began, "queued")], words))
        whole = Span("wait", self.started_at, ended, self.state)
        lanes.insert(0, Lane(f"{self.workflow}()", [whole], self.state))
        times = [it for lane in lanes for span in lane.spans for it in (span.begin, span.end) if it]
        end = max(ended or datetime.now(timezone.utc), *times)
        is_cut = len(self.steps) > _LANES_MAX
        note = f"{self.state}, the last {_LANES_MAX} steps" if is_cut else self.state
        return Lanes(self.id, note, min(times), end, lanes, _LEGEND)

    def _sections(self, table: Table) -> Sequence[Section]:
        tables = table, self._values_table(), self._streams_table(), self._messages_table()
        tracebacks = self._tracebacks()
        first = [it for it in tracebacks if it.is_open]
        others = [it for it in tracebacks if not it.is_open]
        return Facts(self._facts()), *first, self._lanes(), *tables, *others

    def _view(self) -> View:
        return View("", self, self._sections(self._table()))

    # In a notebook, the HTML card already includes the picture.
    _repr_svg_ = None  # type: ignore[assignment]


def format_counts(counts: Mapping[str, int]) -> str | None:
    """Format names with their counts. Returns None if there are none."""
    parts = [f"{name} ({count})" for name, count in counts.items()]
    more = f" and {len(parts) - _COUNTS_MAX} more" if len(parts) > _COUNTS_MAX else ""
    return ", ".join(parts[:_COUNTS_MAX]) + more or None


def _brief(value: Any) -> str | None:
    return None if value is None else as_json(shortened(value))


def _is_part(traceback: str, whole: str | None) -> bool:
    """Whether the traceback of a run includes that of a step, whose error it has passed on."""
    return whole is not None and set(traceback.split("\n")) <= set(whole.split("\n"))


def _lane_of(step: WorkflowStep) -> Lane:
    end = None if step.duration is None else step.started_at + step.duration
    phase = "compensate" if step.kind == "compensation" else "execute"
    phase = "fail" if step.state in ("failed", "parked", "aborted", "retrying") else phase
    spans = [Span(phase, step.started_at, end, step.state)]
    spans += [Span("fail", at, at, error) for at, error in step.errors]
    took = "" if step.duration is None else f" in {duration(step.duration)}"
    tries = f", {step.attempts} attempts" if step.attempts > 1 else ""
    return Lane(step.name, spans, f"{step.state}{took}{tries}")


# ---- reading it, through a service or through a blocking reader ----------------------------------

# Keeps the display of `service.describe` short for a run of any length.
_DISPLAYED_STEPS_MAX = 100
_ERRORS_MAX = 20
# In the year 9999.
_TIME_MAX = 253_402_214_400_000_000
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


def read_history(reader: HistoryReader, run_id: str) -> RunHistory:
    """Read the history of a run through a blocking reader."""
    records = reader.read_run(run_id)
    # Only the older format needs an event loop, which costs more than the read.
    if records is not None and (history := RunHistory(records)).is_recorded:
        return history
    return asyncio.run(history_of(describe_with(reader), run_id, records))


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
    history = read_history(reader, run.coordination_id)
    roster = read_roster(reader, alive) if alive is not None and run.completed_at is None else None
    alive = {run.owner} - {NOBODY} if alive is None else alive
    found = _description(run, history, alive, roster, processes or {})
    if found.queue is None:
        return asyncio.run(_with_rerun(found, describe_with(reader), run))
    if (queue := reader.read_run(queue_id(found.queue))) is None:
        return found
    return replace(found, queue_position=position_in_queue(queue, found.id))


async def display_as_run(service: ServiceCore, run: CoordinationRecord) -> None:
    """Make the record of a run display the run's first steps."""
    display_with_steps(run, await describe_in(service, run))


def display_with_steps(run: CoordinationRecord, found: WorkflowDescription) -> None:
    """Like `display_as_run`, given the run's description."""
    table = found._table()
    if len(found.steps) > _DISPLAYED_STEPS_MAX:
        title = "first steps only; run.describe() lists all of them"
        table = found._table(title, _DISPLAYED_STEPS_MAX)
    run.__dict__["_run_sections"] = found._sections(table)


def _is_owned(run: CoordinationRecord) -> bool:
    return run.completed_at is None and run.owner != NOBODY and not is_asleep(run.owner)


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
    known: dict[str, str] = {}
    steps = tuple(_step_of(call, run.id, secrets, of_calls, known) for call in calls)
    messages = [WorkflowMessage(id, it, utc_time(at), ok) for id, it, at, ok in history.messages()]
    if inherited is not None:
        messages = [it for it in messages if it.topic != RESUMPTION_TOPIC]
    queue = record._run.get("queue") if run.duration is None else None
    failures, streams = _failures(history.function_errors(), secrets), history.streams()
    message = _without(secrets, run.message)
    traceback = record._traceback if run.duration is not None else None
    deadline = history.deadline({**record.metadata, RERUN_KEY: None})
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
        deadline=None if deadline is None else utc_time(min(deadline, _TIME_MAX)),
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
    call: RecordedCall,
    run_id: str,
    secrets: set[str],
    of_calls: Callable[[], set[str]],
    known: dict[str, str],
) -> WorkflowStep:
    name, ended = call.name or "transaction", call.completed_at
    failures, error = _failures(call.errors(), secrets), _without(secrets, call.error)
    traceback = _without(secrets, call.traceback)
    if error is not None and traceback is None:
        traceback = next((it.traceback for it in reversed(failures) if it.traceback), None)
    if (checkpoint := call.checkpoint()) is not None:
        checkpoint = masked(checkpoint, of_calls() | secrets_in_value(call.arguments()))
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
        checkpoint=checkpoint,
        errors=tuple((it.at, it.error) for it in failures[-_ERRORS_MAX:]),
        next_attempt_at=utc_time_or_none(call.next_attempt_at),
        traceback=traceback,
        failures=failures,
    )
    step.__dict__["_recorded"] = call, of_calls, known
    return step


keep_module_name(__name__)
