"""The description of a run, for programs, notebooks, the command line and the console.

`describing` builds it. Invariant: values and errors are shown without their credentials.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta, timezone
from typing import Any

from .._base.forks import cached_property
from .._base.formatting import count_of, duration
from .._values.credentials import secrets_in_value
from .._views.data import as_json
from .._views.masked import masked
from .._views.model import Code, Facts, Lane, Lanes, Section, Span, State, Table, View
from .._views.shortened import shortened
from .._views.viewed import Drawn
from .closure_fingerprints import without_fingerprint

__all__ = [
    "WorkflowDescription",
    "WorkflowFailure",
    "WorkflowMessage",
    "WorkflowStep",
    "format_counts",
]

_COLUMNS = ("step", "state", "attempts", "started", "duration", "error", "id")
_LANES_MAX = 40
_COUNTS_MAX = 50
_LEGEND = {"wait": "run", "decide": "message", "fail": "failure"}
_VALUE_ROWS_MAX = 100
_STREAM_ROWS_MAX = 10
_TRACEBACKS_MAX = 10


@dataclass(frozen=True)
class WorkflowFailure:
    """A failed attempt of a step, or an error of a workflow function.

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

    `error` and `traceback` are those of its most recent error, and are None once it has succeeded.
    `failures` has its first failed attempt and the last 20, and `errors` the time and the error of
    the last 20. `kind` is "step", "transaction", "child" or "compensation". `is_reused` says that
    a rerun took its outcome from the original, without making the call.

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

    # The history stores what its values share only once, so they are rebuilt on demand.

    @property
    def arguments(self) -> Any:
        """The arguments by name, as plain data, with `***` in place of credentials."""
        return self._values[0]

    @property
    def result(self) -> Any:
        """The result, like `arguments`. None unless the step has completed."""
        return self._values[1]

    @cached_property
    def _values(self) -> tuple[Any, Any]:
        return self._read_values()

    def _read_values(self) -> tuple[Any, Any]:
        if "_recorded" not in vars(self):
            values: tuple[Any, Any] = vars(self).get("_values", (None, None))
            return values
        call, of_run = vars(self)["_recorded"]
        arguments = without_fingerprint(call.arguments())
        result = (call.outcome() or {}).get("value")
        secrets = of_run() | secrets_in_value(arguments)
        return masked(arguments, secrets), masked(result, secrets)

    def _lazy_fields(self) -> dict[str, Any]:
        return dict(zip(("arguments", "result"), map(shortened, self._read_values()), strict=True))

    def __getstate__(self) -> dict[str, Any]:
        state = {**vars(self), "_values": self._read_values()}
        return {name: value for name, value in state.items() if name != "_recorded"}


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

    `traceback` is that of the error in `message`. `failures` has the errors of the function that
    have parked the run, or have caused its compensations. `arguments`, `result` and the last 100
    `stream_values` of each stream are plain data, with `***` in place of credentials.
    `queue_position` starts at 1. `process` names the process that has the run, if one has.
    `rerun_of` is the id of the run that this one repeats, and `rerun_as` that of its own rerun.
    `began_at` is when a run that was queued began.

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

    def _facts(self) -> list[tuple[str, object]]:
        facts: list[tuple[str, object]] = [
            ("run", self.id),
            ("workflow", self.workflow),
            ("state", State(self.state)),
            ("started", self.started_at),
            ("duration", self.duration),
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
        values = ((it, *it._read_values()) for it in self.steps[-_VALUE_ROWS_MAX:])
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
        first, others = (
            [it for it in tracebacks if it.is_open],
            [it for it in tracebacks if not it.is_open],
        )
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
