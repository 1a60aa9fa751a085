"""The tables of queues and schedules in the Workflows tab.

Invariant: a table reads one page of the journal's index, however many schedules there are.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from ...._engine import QUEUE_WORKFLOW, SCHEDULE_WORKFLOW
from ...._workflows.client.dispatcher_listing import (
    QueueList,
    ScheduleList,
    ScheduleSummary,
    queues_in,
    schedules_in,
)
from ...._workflows.client.run_listing import run_filter
from ..html.actions import actions, for_queue, for_schedule
from ..html.frame import pager, section
from ..html.markup import Markup, link_to_run, table, tag, url_of, visit
from .run_page import link_to_workflow

if TYPE_CHECKING:
    from ..router import PageContext

KINDS = {"queues": QUEUE_WORKFLOW, "schedules": SCHEDULE_WORKFLOW}
_PREVIEW_ROWS = 10
_ROWS = 100


def preview(context: PageContext, kind: str) -> Markup | None:
    """Show the newest queues or schedules, if there are any."""
    content, following = _read_page(context, kind, _PREVIEW_ROWS, {})
    if content is None and following is None:
        return None
    link = tag("a", f"All {kind}", href=url_of("/workflows", show=kind)) if following else None
    return section(kind.capitalize(), content, note=link)


def full_list(context: PageContext, kind: str, position: dict[str, Any]) -> Markup:
    """Show the page of queues or schedules that begins at a position in the index."""
    content, following = _read_page(context, kind, _ROWS, position)
    links = pager("/workflows", {"show": kind, "from": context.query.get("from")}, following)
    return tag("section", content or tag("p", f"No {kind} on this page.", class_="empty"), links)


def _read_page(
    context: PageContext, kind: str, count: int, position: dict[str, Any]
) -> tuple[Markup | None, str | None]:
    """Return the table unless it is empty, and the cursor of the next page."""
    chosen = {**run_filter(KINDS[kind], None, None), **position, "limit": count + 1}
    found = context.reader.list_runs(chosen)
    rows = found[:count]
    following = f"{rows[-1]['started_at']}-{rows[-1]['id']}" if len(found) > count else None
    more = ("actions",) if visit.get().can_change else ()
    if kind == "queues":
        columns = (*QueueList._COLUMNS, *more)
        cells = [[*it._row(), *(actions(for_queue(it)) for _ in more)] for it in queues_in(rows)]
    else:
        columns = (*ScheduleList._COLUMNS, *more)
        cells = [_linked_row(it) for it in schedules_in(context.reader, rows)]
    cells = [["-" if cell is None else cell for cell in row] for row in cells]
    return table(columns, cells, "") if cells else None, following


def _linked_row(schedule: ScheduleSummary) -> list[object]:
    cells = dict(zip(ScheduleList._COLUMNS, schedule._row(), strict=True))
    runs = url_of("/workflows", label=f"schedule={schedule.id}")
    cells["schedule"] = tag("a", schedule.id, href=runs, class_="name")
    cells["workflow"] = link_to_workflow(schedule.workflow)
    cells["last run"] = schedule.last_run and link_to_run(schedule.last_run)
    buttons = actions(for_schedule(schedule.id, is_paused=schedule.is_paused))
    return [*cells.values(), *([] if buttons is None else [buttons])]
