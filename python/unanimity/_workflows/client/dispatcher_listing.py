"""Lists queues and schedules. The journal stores each like a run of a reserved workflow."""

from __future__ import annotations

import json
import time
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import TYPE_CHECKING, Any

from ..._base.batches import batches
from ..._base.module_names import keep_module_name
from ..._base.times import utc_time
from ..._coordination.internals import Internals
from ..._engine import (
    COMPACT_TOPIC,
    KEYS_PREFIX,
    QUEUE_WORKFLOW,
    SCHEDULE_WORKFLOW,
    Runs,
    schedule_id,
    schedule_in,
)
from ..._views.model import Facts, State, Table, View
from ..._views.viewed import Viewed
from .run_listing import list_rows, read_runs, run_filter

if TYPE_CHECKING:
    from ..._coordination.service import ServiceCore
    from ..._observe.history.reader import HistoryReader
    from ..worker.service_workflows import Workflows

_SCHEDULES_PER_READ = 100
STALL_CHECK_SECONDS = 600.0


@dataclass(frozen=True)
class QueueChange:
    """A record of an operator pausing or resuming a queue, or changing its limits.

    Attributes:
        action: The `QueueHandle` method that corresponds to the change: "pause", "resume",
            "override" or "clear_override".
        by: The name of the person who made the change.
        at: When the change was made.
        reason: The reason that was given for the change, or an empty string.
        limits: For an "override", all of the queue's limits that are then overridden, including
            those that earlier overrides have set.

    Examples:
        >>> from unanimity import durable
        >>> @durable.workflow(queue=durable.Queue("imports", max_running=5))
        ... async def ingest() -> None: ...
        >>> queue = memory_service(workflows=[ingest]).get_queue("imports")
        >>> await queue.override(max_running=1, by="ann")
        >>> [(it.action, it.by, it.limits) for it in (await queue.describe()).changes]
        [('override', 'ann', {'max_running': 1})]
    """

    action: str
    by: str
    at: datetime
    reason: str
    limits: dict[str, float] = field(default_factory=dict, hash=False)

    def __str__(self) -> str:
        limits = ", ".join(f"{name}={it:.15g}" for name, it in self.limits.items())
        what = {"pause": "paused", "resume": "resumed", "clear_override": "override cleared"}
        return f"{what.get(self.action, limits)} by {self.by}" + (
            self.reason and f": {self.reason}"
        )


@dataclass(frozen=True)
class QueueSummary(Viewed):
    """How much work is waiting and running in a queue, and the queue's current limits.

    `changes` lists what operators have done to the queue. If the summary comes from
    `service.queues()`, it lists only the changes that are still in effect: a pause, an override of
    the limits, or both. If it comes from `QueueHandle.describe()`, it lists the last 20 changes.

    Examples:
        >>> from unanimity import durable
        >>> @durable.workflow(queue=durable.Queue("imports", max_running=5))
        ... async def ingest() -> None: ...
        >>> service = memory_service(workflows=[ingest])
        >>> await (await service.start_workflow(ingest)).result()
        >>> [(it.name, it.waiting, it.max_running) for it in await service.queues()]
        [('imports', 0, 5)]
    """

    name: str
    waiting: int
    running: int
    max_running: int | None
    max_per_key: int | None
    max_starts: int | None
    per_seconds: float | None
    max_per_process: int | None = None
    changes: tuple[QueueChange, ...] = ()
    is_paused: bool = False
    is_overridden: bool = False

    @property
    def _current(self) -> list[QueueChange]:
        """The pause and the override that apply."""
        latest = {it.action: it for it in self.changes}
        return [latest[it] for it in ["pause"] * self.is_paused + ["override"] * self.is_overridden]

    def _row(self) -> tuple[object, ...]:
        rate = self.per_seconds and f"{self.max_starts} per {_period(self.per_seconds)}"
        limits = self.max_running, self.max_per_process, self.max_per_key, rate
        return (
            self.name,
            self.waiting,
            self.running,
            *limits,
            "; ".join(map(str, self._current)) or None,
        )

    def _view(self) -> View:
        return _card(self, QueueList._COLUMNS)


@dataclass(frozen=True)
class ScheduleSummary(Viewed):
    """Says when a schedule starts runs, and what state it is in. `Schedule.describe` returns it.

    Attributes:
        id: The id of the schedule.
        workflow: The name of the workflow that the schedule starts.
        cron: The schedule's cron expression, or None if it has `every_seconds` instead.
        zone: The time zone in which `cron` is interpreted.
        every_seconds: The interval between runs, or None if the schedule has `cron` instead.
        missed: What the schedule does about times at which it could not start a run. With "last",
            it starts one run, for the latest of those times. With "all", it starts a run for each.
            With "none", it skips them.
        is_paused: Whether the schedule is paused.
        next_time: When the next run is due, in UTC, or None while the schedule is paused. The time
            is in the past if that run cannot start yet, for example because the previous run has
            not finished.
        last_run: The id of the latest scheduled run.
        is_running: Whether the run in `last_run` is still unfinished.

    Examples:
        >>> from datetime import datetime
        >>> from unanimity import durable
        >>> @durable.workflow
        ... async def tidy(at: datetime) -> None: ...
        >>> service = memory_service(workflows=[tidy])
        >>> nightly = await service.schedule(tidy, id="nightly", cron="30 2 * * *")
        >>> [(it.id, f"{it.next_time:%H:%M}") for it in await service.schedules()]
        [('nightly', '02:30')]
    """

    id: str
    workflow: str
    cron: str | None
    zone: str | None
    every_seconds: float | None
    missed: str
    is_paused: bool
    next_time: datetime | None
    last_run: str | None
    is_running: bool
    _position: float = field(default=0, repr=False, compare=False)

    def _stall(self) -> tuple[str, str, float] | None:
        """Return the cause, the remedy and the remaining seconds, if a clock was ahead."""
        if (ahead := self._position / 1e6 - time.time()) < 120 or self.is_paused:
            return None
        cause = f"the schedule '{self.id}' has run with a clock that was {ahead:.0f} s ahead"
        return cause, "check the clocks, then delete the schedule and define it again", ahead

    def _row(self) -> tuple[object, ...]:
        state = State("paused" if self.is_paused else "running" if self.is_running else "active")
        every = self.every_seconds
        times = f"{self.cron} ({self.zone})" if every is None else f"every {_period(every)}"
        return self.id, self.workflow, state, times, self.missed, self.next_time, self.last_run

    def _view(self) -> View:
        return _card(self, ScheduleList._COLUMNS)


class QueueList(list[QueueSummary], Viewed):
    """A list of queues, which notebooks display as a table."""

    _COLUMNS = (
        *("queue", "waiting", "running"),
        *("max running", "max per process", "max per key", "max starts", "changes"),
    )

    def _view(self) -> View:
        table = Table("", self._COLUMNS, [it._row() for it in self], "no queues")
        return View("", self, (table,))


class ScheduleList(list[ScheduleSummary], Viewed):
    """A list of schedules, which notebooks display as a table."""

    _COLUMNS = ("schedule", "workflow", "state", "times", "missed", "next time", "last run")

    def _view(self) -> View:
        table = Table("", self._COLUMNS, [it._row() for it in self], "no schedules")
        return View("", self, (table,))


def _card(summary: QueueSummary | ScheduleSummary, names: Iterable[str]) -> View:
    facts = zip(names, summary._row(), strict=True)
    return View("", summary, (Facts([fact for fact in facts if fact[1] is not None]),))


def _period(seconds: float) -> str:
    """Format a declared period without rounding it."""
    for size, unit in ((86_400, "d"), (3_600, "h"), (60, "min")):
        if seconds % size == 0:
            return f"{seconds / size:.0f} {unit}"
    return f"{seconds:.15g} s"


def _limits_of(limits: Mapping[str, Any]) -> dict[str, Any]:
    rate = limits.get("rate")
    others = {name: it for name, it in limits.items() if name != "rate"}
    return (
        {**others, "max_starts": rate["starts"], "per_seconds": rate["micros"] / 1e6}
        if rate
        else others
    )


def _change_of(control: Mapping[str, Any]) -> QueueChange:
    change = control["change"]
    signature = control["by"], utc_time(control["at"]), control["reason"]
    if isinstance(change, str):
        return QueueChange(change, *signature)
    return QueueChange("override", *signature, _limits_of(change["override"]))


def queue_of(name: str, load: str) -> QueueSummary:
    """Convert the engine's description of a queue."""
    found = json.loads(load)
    limits, changes = _limits_of(found["limits"]), tuple(map(_change_of, found.get("controls", ())))
    position = {it.action: index for index, it in enumerate(changes)}
    return QueueSummary(
        *(name, found["waiting"], found["running"]),
        *(limits.get("max_running"), limits.get("max_per_key")),
        *(limits.get("max_starts"), limits.get("per_seconds"), limits.get("max_per_process")),
        changes=changes,
        is_paused=position.get("pause", -1) > position.get("resume", -1),
        is_overridden=position.get("override", -1) > position.get("clear_override", -1),
    )


def queues_in(rows: Iterable[Mapping[str, Any]]) -> QueueList:
    """Convert the engine's rows of queues, and sort them by name."""
    queues = []
    for row in rows:
        name = row["id"].partition("/")[2]
        if row["load"] is not None and not name.startswith(KEYS_PREFIX):
            queues.append(queue_of(name, row["load"]))
    return QueueList(sorted(queues, key=lambda it: it.name))


def schedule_of(records: str | None) -> ScheduleSummary | None:
    """Convert the records of a schedule. Returns None if it does not exist."""
    text = None if records is None else schedule_in(records)
    if text is None:
        return None
    state = json.loads(text)
    plan = state["plan"]
    cron, every = plan["times"].get("cron", {}), plan["times"].get("every")
    return ScheduleSummary(
        *(plan["id"], plan["workflow"], cron.get("pattern"), cron.get("zone")),
        *(every and every / 1e6, plan["missed"], state["is_paused"]),
        *(state["next"] and utc_time(state["next"]), state["last_run"], state["is_running"]),
        state["position"],
    )


def _sorted_schedules(found: Iterable[ScheduleSummary | None]) -> ScheduleList:
    return ScheduleList(sorted(filter(None, found), key=lambda it: it.id))


def schedules_in(reader: HistoryReader, rows: Iterable[Mapping[str, Any]]) -> ScheduleList:
    """Read the schedules that have these rows, except deleted ones, and sort them by id."""
    return _sorted_schedules(schedules_of(reader, rows))


def schedules_of(
    reader: HistoryReader, rows: Iterable[Mapping[str, Any]]
) -> Iterator[ScheduleSummary | None]:
    """Read the schedule of each row, or None for a deleted one."""
    for ids in batches([row["id"] for row in rows], _SCHEDULES_PER_READ):
        yield from map(schedule_of, reader.records_of(ids))


def find_queues(reader: HistoryReader) -> QueueList:
    """Like `list_queues`, through a reader that blocks."""
    return queues_in(read_runs(reader, run_filter(QUEUE_WORKFLOW, None, None)))


def find_schedules(reader: HistoryReader) -> ScheduleList:
    """Like `list_schedules`, through a reader that blocks."""
    return schedules_in(reader, read_runs(reader, run_filter(SCHEDULE_WORKFLOW, None, None)))


async def _rows(service: ServiceCore, kind: str) -> list[dict[str, Any]]:
    return [row async for row in list_rows(service, run_filter(kind, None, None))]


async def read_schedule(service: ServiceCore, stored_id: str) -> ScheduleSummary | None:
    """Read a schedule by its id in the journal."""
    records = await Internals(service).run_records(stored_id)
    return schedule_of(records)


def note_stall(service: ServiceCore, schedule: ScheduleSummary) -> None:
    """Log and count a schedule that waits for the clock, or end its wait."""
    waits, subject = Internals(service).waits(), schedule_id(schedule.id)
    if stall := schedule._stall():
        waits.note(subject, *stall[:2], min(stall[2], 2 * STALL_CHECK_SECONDS))
    else:
        waits.clear(subject)


async def list_queues(service: ServiceCore) -> QueueList:
    """List the queues, sorted by name."""
    return queues_in(await _rows(service, QUEUE_WORKFLOW))


async def list_schedules(service: ServiceCore) -> ScheduleList:
    """List the schedules, sorted by id."""
    ids = [row["id"] for row in await _rows(service, SCHEDULE_WORKFLOW)]
    found: list[ScheduleSummary | None] = []
    for some in batches(ids, _SCHEDULES_PER_READ):
        found += map(schedule_of, await Internals(service).call_engine(Runs.read_many, some))
    return _sorted_schedules(found)


async def wake_for_test(workflows: Workflows) -> None:
    """Wake the queues, the schedules and the runs with a start time or a deadline, for a test."""
    service = workflows.service
    rows = [*await _rows(service, QUEUE_WORKFLOW), *await _rows(service, SCHEDULE_WORKFLOW)]
    async for it in list_rows(service, run_filter(None, ("queued", "asleep", "retrying"), None)):
        if it["deadline"] or (it["due"] and it["state"] == "queued"):
            rows.append(it)
    for row in rows:
        await workflows.send(row["id"], COMPACT_TOPIC, None, None)


keep_module_name(__name__)
