"""Lists workflow runs from the journal's index, without reading their histories."""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass
from datetime import datetime, timedelta
from time import time
from typing import TYPE_CHECKING, Any

from ..._base.module_names import keep_module_name
from ..._base.times import utc_time
from ..._base.workflow_names import (
    DISPATCHERS,
    activity_of,
    is_asleep,
    is_dispatcher,
    store_name,
)
from ..._coordination.internals import Internals
from ..._engine import REGISTRY_ID, workflows_by_roster
from ..._exceptions import InvalidRequest
from ..._observe.history.census import OPEN_STATES, OWNED_STATES, RUN_STATES, state_of
from ..._runtime.portions import taken
from ..._views.model import State, Table, View
from ..._views.viewed import Printed
from ..declarations.run_options import checked_labels

if TYPE_CHECKING:
    from ..._coordination.service import ServiceCore
    from ..._observe.history.reader import HistoryReader

__all__ = [
    "OPEN_STATES",
    "RUN_STATES",
    "Roster",
    "RunList",
    "WorkflowSummary",
    "find_runs",
    "list_rows",
    "list_runs",
    "needs_process",
    "no_process_has",
    "read_roster",
    "read_runs",
    "reject_dispatcher",
    "run_filter",
    "runs_table",
    "summary_of",
]

_COLUMNS = ("run", "workflow", "state", "began", "took", "message")
_PAGE = 200


@dataclass(frozen=True)
class WorkflowSummary:
    """A short description of a workflow run. `service.list_workflows` yields one for each run.

    To act on the run, or to read its result, get its handle with
    `service.get_workflow(summary.id)`.

    Attributes:
        id: The id of the run.
        workflow: The name of the run's workflow.
        state: The run's state as `unanimity list --runs` shows it, such as "running" or
            "completed".
        message: If the run is retrying a step, has failed, or is parked (waiting for an operator or
            for corrected code), the reason. Otherwise this is normally the same as `waits_for`.
        waits_for: What the run is doing or waiting for, or None if it has finished.
        started_at: When the run was started.
        duration: How long the run took, or None if it has not finished.
        labels: The labels that the run was given with `options(labels=...)`.
        parent: If the run is a child workflow, the id of the run that started it.

    Examples:
        >>> from unanimity import durable
        >>> @durable.workflow
        ... async def greet() -> None: ...
        >>> service = memory_service(workflows=[greet])
        >>> run = await service.start_workflow(greet.options(labels={"user": "ann"}), id="hello")
        >>> await run.result()
        >>> [(it.id, it.state) async for it in service.list_workflows(labels={"user": "ann"})]
        [('hello', 'completed')]
    """

    id: str
    workflow: str
    state: str
    message: str | None
    waits_for: str | None
    started_at: datetime
    duration: timedelta | None
    labels: dict[str, str]
    parent: str | None


def summary_of(
    row: Mapping[str, Any], alive: Collection[str] | None = None, roster: Roster | None = None
) -> WorkflowSummary:
    """Convert a row from the engine. `alive` has the live processes, if the caller knows them."""
    state, message, ended = row["state"], row["message"], row["completed_at"]
    waits_for = None if ended is not None else activity_of(row)
    if not row["is_recorded"] and ended is None:
        # An earlier release has only left a note.
        state, message = ("parked", message) if row["needs_code"] else (state, None)
    if state == "joined":
        message = f"joined the run '{row['joined']}'"
    if state_of(state, row["owner"], alive) == "orphaned":
        state, message = "orphaned", "no process owns it"
    elif (
        ended is None
        and roster is not None
        and roster.lacks(row["workflow"])
        and needs_process(row)
    ):
        message = no_process_has(row["workflow"]) + (f"; {message}" if message else "")
    duration = None if ended is None else timedelta(microseconds=ended - row["started_at"])
    return WorkflowSummary(
        *(row["id"], row["workflow"], state, message or waits_for, waits_for),
        *(utc_time(row["started_at"]), duration, row["labels"], row["parent"]),
    )


def reject_dispatcher(id: str) -> None:
    """Raise InvalidRequest if an operator's command for a run names a queue or a schedule."""
    if is_dispatcher(id):
        raise InvalidRequest(
            f"{id} is a queue or a schedule, not a run; act on its runs instead, or change a "
            "schedule with service.get_schedule(id)"
        )


def run_filter(
    workflow: object, state: str | Iterable[str] | None, labels: Mapping[str, str] | None
) -> dict[str, Any]:
    """Validate a filter. Its `states` are the journal's, and `wanted` are those to keep."""
    name = getattr(workflow, "name", workflow)
    if name is not None and not isinstance(name, str):
        raise InvalidRequest(f"workflow must be a workflow or its name, got {workflow!r}")
    wanted = [] if state is None else [state] if isinstance(state, str) else list(state)
    for one in wanted:
        if one not in RUN_STATES:
            raise InvalidRequest(f"state must be one of {', '.join(RUN_STATES)}, got {one!r}")
    states = {*wanted, *(OWNED_STATES if "orphaned" in wanted else ())} - {"orphaned"}
    return {
        "store": None if name is None else store_name(name),
        "states": sorted(states),
        "wanted": wanted,
        "labels": _labels_with(workflow, checked_labels({} if labels is None else labels)),
        "limit": _PAGE,
    }


def _labels_with(workflow: Any, labels: dict[str, str]) -> dict[str, str]:
    """Add the labels from a workflow's `options()`, and reject its other options."""
    if not getattr(workflow, "has_options", False):
        return labels
    options = workflow.run_options
    if workflow.run_id is not None or options.priority or options.start_at is not None:
        raise InvalidRequest(
            f"the id, priority and start_at of {workflow.name}.options() cannot select runs; pass "
            "the workflow without them"
        )
    for name, value in workflow.labels.items():
        if labels.get(name, value) != value:
            raise InvalidRequest(
                f"the label {name!r} is {value!r} in {workflow.name}.options() and "
                f"{labels[name]!r} in labels=, so no run can match"
            )
    return {**workflow.labels, **labels}


def _next_page(chosen: dict[str, Any], rows: list[dict[str, Any]]) -> dict[str, Any] | None:
    if len(rows) < chosen["limit"]:
        return None
    return {**chosen, "before_time": rows[-1]["started_at"], "before_id": rows[-1]["id"]}


def read_runs(reader: HistoryReader, chosen: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield the engine's rows for a filter, newest first."""
    page: dict[str, Any] | None = chosen
    while page is not None:
        rows = reader.list_runs(page)
        yield from _visible(page, rows)
        page = _next_page(page, rows)


def find_runs(
    reader: HistoryReader, chosen: dict[str, Any], alive: Collection[str]
) -> Iterator[WorkflowSummary]:
    """Yield the runs that match a filter, newest first, through a reader that blocks."""
    roster = read_roster(reader, alive)
    runs = (summary_of(row, alive, roster) for row in read_runs(reader, chosen))
    return (run for run in runs if not chosen["wanted"] or run.state in chosen["wanted"])


async def list_runs(
    service: ServiceCore, chosen: dict[str, Any]
) -> AsyncGenerator[WorkflowSummary, None]:
    """Like `find_runs`, through a service."""
    wanted = chosen["wanted"]
    # Programs that select waiting runs must also get those that are between two workers.
    alive = await Internals(service).processes() if "orphaned" in wanted else None
    async for row in list_rows(service, chosen):
        run = summary_of(row, alive)
        if not wanted or run.state in wanted:
            yield run


async def list_rows(service: ServiceCore, chosen: dict[str, Any]) -> AsyncIterator[dict[str, Any]]:
    """Like `read_runs`, through a service."""
    page: dict[str, Any] | None = chosen
    while page is not None:
        rows = await _read_page(service, page)
        for row in _visible(page, rows):
            yield row
        page = _next_page(page, rows)


def _visible(chosen: dict[str, Any], rows: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Omit queues and schedules, unless the filter names their reserved workflow."""
    return [row for row in rows if chosen.get("store") or row["workflow"] not in DISPATCHERS]


async def _read_page(service: ServiceCore, page: dict[str, Any]) -> list[dict[str, Any]]:
    rows: Any = await Internals(service).call_engine(
        lambda it, future: it.runs().list(page, future)
    )
    return await taken(rows, dict)


def runs_table(runs: Iterable[WorkflowSummary]) -> Table:
    """Return a table with one row per run."""
    rows = [
        (it.id, it.workflow, State(it.state), it.started_at, it.duration, it.message) for it in runs
    ]
    return Table("", _COLUMNS, rows, "no workflow runs")


class RunList(list[WorkflowSummary], Printed):
    """A list of runs, which is displayed as a table."""

    def _view(self) -> View:
        return View("", list(self), (runs_table(self),))


# ---- workflows that no live process executes -----------------------------------------------------


@dataclass(frozen=True)
class Roster:
    """The workflows that live processes execute, and the known ones that they do not."""

    served: frozenset[str] | None = None
    """None if that is unknown."""
    unserved: tuple[str, ...] = ()

    def lacks(self, workflow: str) -> bool:
        """Whether it is certain that no live process has the workflow."""
        return not (self.served is None or workflow in self.served or workflow in DISPATCHERS)


def read_roster(reader: HistoryReader, alive: Collection[str]) -> Roster:
    """Read which workflows the processes in `alive` have registered."""
    records = reader.read_run(REGISTRY_ID)
    if records is None:
        return Roster()
    unserved, served = workflows_by_roster(records, list(alive))
    return Roster(frozenset(served), tuple(unserved))


def needs_process(row: Mapping[str, Any]) -> bool:
    """Whether an open run has something to do now, as opposed to sleeping."""
    wake_at = row.get("wake_at")
    is_due = wake_at is not None and wake_at <= time() * 1e6
    return is_due or row.get("queue") is not None or not is_asleep(row["owner"])


def no_process_has(workflow: str) -> str:
    """Return the reason why the runs of a workflow are not making progress."""
    return f"no live process has the workflow '{workflow}'"


keep_module_name(__name__)
