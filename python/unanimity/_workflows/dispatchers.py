"""Lists queues and schedules. The journal stores each like a run of a reserved workflow."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import TYPE_CHECKING, Any

from .._base.times import utc_time
from .._engine import COMPACT_TOPIC, KEYS_PREFIX, QUEUE_WORKFLOW, SCHEDULE_WORKFLOW, schedule_in
from .listing import list_rows, run_filter

if TYPE_CHECKING:
    from .._coordination.service import ServiceCore
    from .runtime import Workflows

__all__ = ["QueueSummary", "ScheduleSummary", "list_queues", "list_schedules", "read_schedule"]


@dataclass(frozen=True)
class QueueSummary:
    """The load of a queue, and the limits that apply to it.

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


@dataclass(frozen=True)
class ScheduleSummary:
    """The definition and the state of a schedule.

    `next_time` is in UTC, and None during a pause. It is in the past while a time is being missed.
    `last_run` is the id of the latest scheduled run, and `is_running` whether that is still open.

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


def queues_in(rows: Iterable[Mapping[str, Any]]) -> list[QueueSummary]:
    """Convert the engine's rows of queues, and sort them by name."""
    queues = []
    for row in rows:
        name = row["id"].partition("/")[2]
        if row["load"] is not None and not name.startswith(KEYS_PREFIX):
            load = json.loads(row["load"])
            limits, rate = load["limits"], load["limits"].get("rate")
            queues.append(
                QueueSummary(
                    *(name, load["waiting"], load["running"]),
                    *(limits.get("max_running"), limits.get("max_per_key")),
                    *(rate and rate["starts"], rate and rate["micros"] / 1e6),
                )
            )
    return sorted(queues, key=lambda it: it.name)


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
    )


async def _rows(service: ServiceCore, kind: str) -> list[dict[str, Any]]:
    return [row async for row in list_rows(service, run_filter(kind, None, None))]


async def read_schedule(service: ServiceCore, stored_id: str) -> ScheduleSummary | None:
    """Read a schedule by its id in the journal."""
    records: Any = await service._call_coordinator(lambda it, to: it.runs().read(stored_id, to))
    return schedule_of(records)


async def list_queues(service: ServiceCore) -> list[QueueSummary]:
    """List the queues, sorted by name."""
    return queues_in(await _rows(service, QUEUE_WORKFLOW))


async def list_schedules(service: ServiceCore) -> list[ScheduleSummary]:
    """List the schedules, sorted by id."""
    rows = await _rows(service, SCHEDULE_WORKFLOW)
    found = [await read_schedule(service, row["id"]) for row in rows]
    return sorted(filter(None, found), key=lambda it: it.id)


async def wake_for_test(workflows: Workflows) -> None:
    """Wake the queues, the schedules and the runs with a start time, whose timers a test skips."""
    service = workflows.service
    rows = [*await _rows(service, QUEUE_WORKFLOW), *await _rows(service, SCHEDULE_WORKFLOW)]
    rows += [it async for it in list_rows(service, run_filter(None, "queued", None)) if it["due"]]
    for row in rows:
        await workflows.send(row["id"], COMPACT_TOPIC, None, None)
