"""The overview's sections about workflows: open failures, counts by state, queues and activity.

Invariant: each reads a bounded number of runs, and says so if there may be more.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from datetime import datetime, timedelta, timezone
from typing import TYPE_CHECKING

from .._base.formatting import count_of, duration
from .._base.times import utc_time
from .._history.census import RUN_STATES, Census
from .._views.model import State
from .._workflows.listing import WorkflowSummary, run_filter, summary_of
from .._workflows.repairs import cause_of, is_failure, latest_reruns
from .actions import actions, rerun_cause
from .chart import chart
from .frame import case, section
from .markup import Markup, link_to_run, shown, table, tag, time_ago, url_of
from .run_page import link_to_workflow

if TYPE_CHECKING:
    from .console import PageContext

_FAILURES_MAX = 1_000
_HOURS = 24
_CAUSES_MAX = 8
_QUEUES_MAX = 20
_SAMPLE = 500
_ALWAYS_SHOWN = ("queued", "running", "completed", "failed")


class OpenFailures:
    """The recent failed runs that have not been rerun. A child's failure is left to its parent."""

    def __init__(self, context: PageContext) -> None:
        """Read the latest failed runs, and their reruns."""
        chosen = {**run_filter(None, "failed", None), "limit": _FAILURES_MAX}
        rows = context.reader.list_runs(chosen) if context.census.totals()["failed"] else []
        reruns = latest_reruns(context.reader.states, rows)
        self._since = datetime.now(timezone.utc) - timedelta(hours=_HOURS)
        self.is_partial = len(rows) == _FAILURES_MAX
        """Whether there may be more. A run that began earlier may have failed just now."""
        self._causes = defaultdict[str, list[WorkflowSummary]](list)
        self.repaired = Counter[str]()
        for row in rows:
            if row["id"] in reruns:
                self.repaired[row["workflow"]] += reruns[row["id"]].state == "completed"
            elif (
                is_failure(row)
                and not row["parent"]
                and utc_time(row["completed_at"]) >= self._since
            ):
                run = summary_of(row)
                self._causes[cause_of(run)].append(run)

    def _counted(self, count: int) -> str:
        return f"{count:,}+ runs" if self.is_partial else count_of(count, "run")

    def headline(self) -> list[str]:
        """Return the part of the headline, if there are open failures."""
        count = sum(map(len, self._causes.values()))
        return [f"{self._counted(count)} failed"] if count else []

    def headline_without_problems(self) -> str:
        """Return the headline that claims no more than has been read."""
        partial = f"No open failures among the latest {_FAILURES_MAX:,} failed runs"
        return partial if self.is_partial else "Everything is running normally"

    def section(self) -> Markup | None:
        """Render the most frequent causes, each with the button that reruns its runs."""
        causes = sorted(self._causes.items(), key=lambda it: -len(it[1]))
        words = f"not rerun, in the last {_HOURS} hours"
        words += f", among the latest {_FAILURES_MAX:,} failed runs" * self.is_partial
        words += f"; {_CAUSES_MAX} of {len(causes)} causes" * (len(causes) > _CAUSES_MAX)
        cases = [self._case(*it) for it in causes[:_CAUSES_MAX]]
        note = tag("span", words, class_="note")
        return section("Open failures", cases, note=note) if cases else None

    def _case(self, cause: str, runs: list[WorkflowSummary]) -> Markup:
        last = runs[0]
        filters = {"workflow": last.workflow, "state": "failed", "cause": cause}
        title = f"{self._counted(len(runs))} of {last.workflow}"
        return case(
            cause,
            tag("a", title, href=url_of("/workflows", **filters)),
            (
                tag("span", "most recently ", link_to_run(last.id), class_="note"),
                time_ago(last.started_at + (last.duration or timedelta())),
            ),
            tag("div", shown(last.message or "no error message"), class_="cause"),
            actions([rerun_cause(filters, self._since)]),
        )


def workflows_section(census: Census, failures: OpenFailures) -> Markup | None:
    """Render the counts by workflow and state, each with a link to its runs."""
    totals = census.totals()
    states = [it for it in RUN_STATES if it in _ALWAYS_SHOWN or totals[it]]

    def cell(workflow: str, state: str) -> Markup:
        more = "+" * ((workflow, state) in census.capped)
        if (found := census.runs[workflow].get(state)) is None:
            return tag("span", f"0{more}", class_="note")
        repaired = failures.repaired[workflow] if state == "failed" else 0
        link = tag(
            "a",
            f"{found.count:,}{more}",
            href=url_of("/workflows", workflow=workflow, state=state),
            class_="pill bad" if State(state).tone == "bad" and repaired < found.count else None,
        )
        words = f" ({repaired:,}{'+' * failures.is_partial} repaired)"
        note = tag("span", words, class_="note") if repaired else None
        return tag("span", link, note, class_="number")

    rows = [[link_to_workflow(name), *(cell(name, it) for it in states)] for name in census.runs]
    return section("Workflows", table(("workflow", *states), rows, "")) if rows else None


def queues_section(context: PageContext) -> Markup | None:
    """Render the queues with the largest backlogs."""
    rows = []
    for it in sorted(context.open_work.queues, key=lambda it: -it.waiting)[:_QUEUES_MAX]:
        age = timedelta(seconds=context.census.waiting[it.name].oldest_seconds)
        running = f"{it.running:,}" + (f" of {it.max_running:,}" if it.max_running else "")
        state = State("paused" if it.is_paused else "active")
        rows.append((it.name, state, f"{it.waiting:,}", age or "-", running))
    content = table(("queue", "state", "waiting", "longest wait", "running"), rows, "")
    link = tag("a", "All queues", href=url_of("/workflows", show="queues"))
    return section("Queues", content, note=link) if rows else None


def activity(context: PageContext) -> Markup | None:
    """Render the ends of the latest runs, and their durations."""
    chosen = {**run_filter(None, ("completed", "failed"), None), "limit": _SAMPLE}
    rows = context.reader.list_runs(chosen) if context.census.runs else []
    if not rows:
        return None
    times = sorted(timedelta(microseconds=it["completed_at"] - it["started_at"]) for it in rows)
    median, slow = times[(len(times) - 1) // 2], times[-(-len(times) * 99 // 100) - 1]
    words = f"the latest {len(rows)}: median {duration(median)}, 99% within {duration(slow)}"
    ends = ((utc_time(it["completed_at"]), it["state"] == "failed") for it in rows)
    return section("Finished runs", chart(ends), note=tag("span", words, class_="note"))
