"""Describes one run with its steps, for programs, notebooks, the command line and the console."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta, timezone
from typing import TYPE_CHECKING, Any

from .._base.formatting import count_of, duration
from .._base.times import utc_time, utc_time_or_none
from .._base.workflow_names import NOBODY
from .._engine import KEYS_PREFIX, RunHistory
from .._history.records import CoordinationRecord
from .._views.model import Facts, Lane, Lanes, Section, Span, State, Table, View
from .._views.viewed import Drawn
from .legacy import Describe, history_of
from .listing import summary_of
from .unserved import Roster, read_roster

if TYPE_CHECKING:
    from .._coordination.service import ServiceCore
    from .._engine import RecordedCall
    from .._history.reader import HistoryReader

__all__ = [
    "WorkflowDescription",
    "WorkflowMessage",
    "WorkflowStep",
    "current_arguments",
    "describe_in",
    "describe_with",
    "display_as_run",
    "format_counts",
    "history_in",
    "read_run",
]

_COLUMNS = ("step", "state", "attempts", "started", "duration", "error", "id")
_LANES_MAX = 40
_COUNTS_MAX = 50
_LEGEND = {"wait": "run", "decide": "message", "fail": "failure"}
# Keeps the display of `service.describe` short for a run of any length.
_DISPLAYED_STEPS_MAX = 100


@dataclass(frozen=True)
class WorkflowStep:
    """A step, transaction, child workflow or compensation that a run has started.

    `error` is its most recent error, and is None once it has succeeded. `errors` has the time and
    the error of each of its last 20 failed attempts. `kind` is "step", "transaction", "child" or
    "compensation".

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


@dataclass(frozen=True)
class WorkflowMessage:
    """A message that was sent to a run. It is delivered once the function could receive it.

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
    """A run at one moment. Notebooks display it as a timeline and a table of its steps.

    `state` is as in `unanimity list --runs`. `message` says what the run is waiting for, or why it
    is parked or has failed. `children` has the ids of its child workflows, and `unread` counts the
    messages of each topic that a finished run has not received.

    `generation` counts how often the run has continued as new; the steps and messages are those of
    the current generation. `streams` counts the values published to each stream. `queue` is the
    queue in which the run or one of its steps is waiting. `joined` is the id of the later run that
    a debounced run has joined.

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

    def _facts(self) -> list[tuple[str, object]]:
        facts: list[tuple[str, object]] = [
            ("run", self.id),
            ("workflow", self.workflow),
            ("state", State(self.state)),
            ("started", self.started_at),
            ("duration", self.duration),
            ("message", self.message),
            ("queue", self.queue),
            ("joined", self.joined),
            ("generation", self.generation or None),
            ("streams", format_counts(self.streams)),
            ("parent", self.parent),
            ("labels", ", ".join(f"{name}={it}" for name, it in self.labels.items()) or None),
            ("unread", format_counts(self.unread)),
        ]
        return [fact for fact in facts if fact[1] is not None]

    def _table(self, title: str = "steps of the workflow", most: int | None = None) -> Table:
        rows = [
            (
                it.name,
                State(it.state),
                it.attempts,
                it.started_at,
                it.duration,
                it.error,
                it.coordination_id,
            )
            for it in self.steps[:most]
        ]
        empty = "The run had no steps." if self.joined else "No step has started yet."
        return Table(title, _COLUMNS, rows, empty)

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
        whole = Span("wait", self.started_at, ended, self.state)
        lanes.insert(0, Lane(f"{self.workflow}()", [whole], self.state))
        times = [it for lane in lanes for span in lane.spans for it in (span.begin, span.end) if it]
        end = max(ended or datetime.now(timezone.utc), *times)
        is_cut = len(self.steps) > _LANES_MAX
        note = f"{self.state}, the last {_LANES_MAX} steps" if is_cut else self.state
        return Lanes(self.id, note, min(times), end, lanes, _LEGEND)

    def _sections(self, table: Table) -> Sequence[Section]:
        return Facts(self._facts()), self._lanes(), table, self._messages_table()

    def _view(self) -> View:
        return View("", self, self._sections(self._table()))

    # In a notebook, the HTML card already includes the picture.
    _repr_svg_ = None  # type: ignore[assignment]

    def __str__(self) -> str:
        return self.to_text()


def format_counts(counts: Mapping[str, int]) -> str | None:
    """Format names with their counts. Returns None if there are none."""
    parts = [f"{name} ({count})" for name, count in counts.items()]
    more = f" and {len(parts) - _COUNTS_MAX} more" if len(parts) > _COUNTS_MAX else ""
    return ", ".join(parts[:_COUNTS_MAX]) + more or None


def current_arguments(run: CoordinationRecord, records: str | None) -> Any:
    """Return the arguments of a run's current generation. `records` is from `reader.read_run`."""
    later = None if records is None else RunHistory(records).arguments()
    return run.operations[0].get("arguments") if later is None else later


def _lane_of(step: WorkflowStep) -> Lane:
    end = None if step.duration is None else step.started_at + step.duration
    phase = "compensate" if step.kind == "compensation" else "execute"
    phase = "fail" if step.state in ("failed", "parked", "aborted", "retrying") else phase
    spans = [Span(phase, step.started_at, end, step.state)]
    spans += [Span("fail", at, at, error) for at, error in step.errors]
    took = "" if step.duration is None else f" in {duration(step.duration)}"
    tries = f", {step.attempts} attempts" if step.attempts > 1 else ""
    return Lane(step.name, spans, f"{step.state}{took}{tries}")


def describe_with(reader: HistoryReader) -> Describe:
    """Adapt a blocking reader to `Describe`."""

    async def describe(coordination_id: str) -> CoordinationRecord | None:
        row = reader.describe(coordination_id)
        return None if row is None else CoordinationRecord.from_engine(row)

    return describe


async def history_in(service: ServiceCore, run_id: str) -> RunHistory:
    """Read the history of a run through a service."""
    records: Any = await service._call_coordinator(
        lambda it, future: it.runs().read(run_id, future)
    )
    return await history_of(service._describe, run_id, records)


async def describe_in(service: ServiceCore, run: CoordinationRecord) -> WorkflowDescription:
    """Describe a run through a service."""
    history, roster = await history_in(service, run.coordination_id), None
    name, host = run.operations[0]["type"], service._workflows
    if run.completed_at is None and host is not None and name not in host.known:
        is_served: bool = await service._call_coordinator(
            lambda it, future: it.runs().has_worker(name, False, future)
        )
        roster = None if is_served else Roster(frozenset())
    return _description(run, history, {run.owner} - {NOBODY}, roster)


def read_run(
    reader: HistoryReader, run: CoordinationRecord, alive: Collection[str] | None = None
) -> WorkflowDescription:
    """Describe a run through a blocking reader. `alive` has the live processes, if known."""
    records = reader.read_run(run.coordination_id)
    history = asyncio.run(history_of(describe_with(reader), run.coordination_id, records))
    if alive is None:
        return _description(run, history, {run.owner} - {NOBODY}, None)
    roster = read_roster(reader, alive) if run.completed_at is None else None
    return _description(run, history, alive, roster)


async def display_as_run(service: ServiceCore, run: CoordinationRecord) -> None:
    """Make the record of a run display the run's first steps."""
    found = await describe_in(service, run)
    table = found._table()
    if len(found.steps) > _DISPLAYED_STEPS_MAX:
        title = "first steps only; run.describe() lists all of them"
        table = found._table(title, _DISPLAYED_STEPS_MAX)
    run.__dict__["_run_sections"] = found._sections(table)


def _description(
    record: CoordinationRecord, history: RunHistory, alive: Collection[str], roster: Roster | None
) -> WorkflowDescription:
    assert record._run is not None, "the caller has checked that it is a run"
    run = summary_of(record._run, alive, roster)
    steps = tuple(_step_of(call, run.id) for call in history.calls())
    messages = [WorkflowMessage(id, it, utc_time(at), ok) for id, it, at, ok in history.messages()]
    queue = record._run.get("queue") if run.duration is None else None
    return WorkflowDescription(
        *(run.id, run.workflow, run.state, run.message, run.started_at, run.duration, steps),
        waits_for=run.waits_for,
        messages=tuple(messages),
        children=tuple(step.coordination_id for step in steps if step.kind == "child"),
        parent=run.parent,
        labels=run.labels,
        unread=record._run["unread"],
        generation=history.generation,
        streams=history.streams(),
        queue=None if queue is None or queue.startswith(KEYS_PREFIX) else queue,
        joined=record._run.get("joined"),
    )


def _step_of(call: RecordedCall, run_id: str) -> WorkflowStep:
    name, ended = call.name or "transaction", call.completed_at
    return WorkflowStep(
        f"undo {name}" if call.is_compensation else name,
        call.state,
        utc_time(call.started_at),
        None if ended is None else timedelta(microseconds=max(ended - call.started_at, 0)),
        call.error,
        call.id_in(run_id),
        kind="compensation" if call.is_compensation else call.kind,
        attempts=call.attempts,
        errors=tuple((utc_time(at), error) for _, at, error in call.errors()),
        next_attempt_at=utc_time_or_none(call.next_attempt_at),
    )
