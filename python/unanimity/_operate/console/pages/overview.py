"""The summary pages: overview, stuck, speed.

Invariant: a page reads a bounded number of coordinations, regardless of the journal's size.

It also covers the overview's sections about workflows: open failures, counts by state, queues and
activity. Invariant: each reads a bounded number of runs, and says so if there may be more.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Sequence
from datetime import datetime, timedelta, timezone
from typing import TYPE_CHECKING, Any

from ...._base.formatting import count_of, duration
from ...._base.times import utc_time
from ...._base.workflow_names import INBOX_STORE, is_run_of_workflow
from ...._config import CoordinationConfig
from ...._exceptions import LockError
from ...._observe import health
from ...._observe.alert_rules import AlertRules, Reading
from ...._observe.history.census import RUN_STATES, Census
from ...._observe.history.latency import Latency, lock_timeouts, with_hops
from ...._observe.history.records import CoordinationRecord, history_filter
from ...._runtime.http_server import Response
from ...._views.model import State, Table
from ...._workflows.client.failure_groups import cause_of, is_failure, latest_reruns
from ...._workflows.client.run_listing import WorkflowSummary, run_filter, summary_of
from ..html.actions import actions, rerun_cause
from ..html.frame import Frame, case, page, pager, section
from ..html.markup import Markup, link_to_run, pill, sentence, shown, table, tag, time_ago, url_of
from ..html.wording import in_words
from .failures import StoreFailures, failures_section, recent_failures
from .locks import blocking_holders, describe_blocking, lock_section
from .open_work import link_to, resumed_stores, state_of
from .refused import REFUSED
from .run_page import link_to_workflow

if TYPE_CHECKING:
    from ...control.stuck import Stuck
    from ..router import PageContext
    from .locks import BlockingHolder
    from .open_work import OpenWorkView
    from .refused import Rejection

_ROWS = 8
_STUCK_ROWS = 50
_FINISHED = ("committed", "aborted", "failed")
_SAMPLE = 500
# The overview refreshes constantly, so it reads a smaller sample.
_OVERVIEW_SAMPLE = 200
_NAMES_MAX = 3
# After this many failures in a row, all is not well, whatever has caused them.
_IN_A_ROW = 3
_REFUSED_AGE = timedelta(minutes=1)
_FAILURES_MAX = 1_000
_HOURS = 24
_CAUSES_MAX = 8
_QUEUES_MAX = 20
_ALWAYS_SHOWN = ("queued", "running", "completed", "failed")
_BARS = 60


def coordination_table(
    context: PageContext,
    records: Sequence[CoordinationRecord],
    empty: str,
    refusals: Sequence[Rejection] = (),
) -> Markup:
    """Build a table of coordinations, with rejected requests merged in by time."""
    rows = [
        (
            record.created_at,
            *_link_and_state(record, context.alive),
            "workflow" if record._run else record.coordination_type.value.replace("_", " "),
            ", ".join(record.participating_stores),
            time_ago(record.created_at),
            "-" if record.duration is None else duration(record.duration),
            in_words(record._remark or ""),
        )
        for record in records
    ]
    if refusals:
        rows += [
            (
                one.began_at,
                link_to(one.id),
                pill(REFUSED),
                "-",
                ", ".join(one.stores),
                time_ago(one.began_at),
                duration(one.at - one.began_at),
                in_words(one.message),
            )
            for one in refusals
        ]
        rows.sort(key=lambda row: row[0], reverse=True)
    headers = ("coordination", "state", "type", "stores", "started", "duration", "message")
    return table(headers, [row[1:] for row in rows], empty)


def _link_and_state(record: CoordinationRecord, alive: Collection[str]) -> tuple[Markup, Markup]:
    if record._run is None:
        return link_to(record.coordination_id), pill(record._shown_state)
    return link_to_run(record.coordination_id), pill(summary_of(record._run, alive).state)


def _recent(
    context: PageContext, limit: int, states: Sequence[str] | None
) -> list[CoordinationRecord]:
    return [*map(CoordinationRecord.from_engine, context.reader.history(_latest(limit, states)))]


def _latest(limit: int, states: Sequence[str] | None) -> dict[str, Any]:
    return history_filter(states, None, None, None, limit, outline=True, omits_hops=True)


def overview(context: PageContext, frame: Frame) -> Response:
    """Show what is wrong first, then workflows and queues, and then other coordinations."""
    down = {it.name for it in context.problems if it.part == "store"}
    open_work, services = context.open_work, context.source.services()
    sample = _recent(context, _OVERVIEW_SAMPLE, None)
    alerts, failed_runs = _alerts(context), OpenFailures(context)
    running = _without_runs(open_work.running)
    unavailable = {state.store for state in open_work.stores}
    resumed = resumed_stores(services.values())
    failures = recent_failures(context.reader, sample, resumed)
    alarming = [
        one
        for one in failures
        if one.is_alarming
        and one.store not in unavailable
        and not (one.is_outage and services and one.store not in down)
    ]
    try:
        holders = blocking_holders(context.source.locks(), context.refused) if services else []
    except LockError as error:
        holders = []
        # The failed probe is usually among the alerts by now.
        alerts = {health.TITLE: str(error), **alerts}
    locks = [one for one in holders if one.is_blocking or one.holder not in open_work.records]
    reported = {*unavailable, *(name for one in locks for name in one.resources)}
    stuck = [one for one in open_work.stuck if open_work.run_of(one) is None]
    waiting = sum(len(one.waiting) for one in locks)
    figures = tag(
        "div",
        _figure(open_work.shown(len(running)), "running"),
        _figure(open_work.shown(len(stuck)) if stuck else 0, "stuck", is_alarm=bool(stuck)),
        _figure(waiting, "waiting for a lock", is_alarm=True) if waiting else None,
        _figure(_rate(sample), "finished per second"),
        _figure(*_median(sample)),
        class_="figures",
    )
    parts: list[object] = [
        tag("section", [_alert(*it) for it in alerts.items()], class_="message bad")
        if alerts
        else None,
        failed_runs.section(),
        failures_section(alarming, is_running=bool(services)),
        lock_section(locks, context.source),
        open_work.stores_section(context.refused),
        open_work.causes_section(),
        workflows_section(context.census, failed_runs),
        queues_section(context),
        activity(context),
    ]
    # A transaction that only starts a run, such as a rerun, is represented by that run.
    latest = [it for it in _without_runs(sample) if [*it.participating_stores] != [INBOX_STORE]][
        :_ROWS
    ]
    has_others = latest or running or not context.census.runs
    listed = coordination_table(context, latest, "No coordinations have started yet.")
    parts += [
        tag("h2", "Transactions and sagas") if has_others and context.census.runs else None,
        figures if has_others else None,
        section("Running", coordination_table(context, running[:_ROWS], "")) if running else None,
        context.refused.section(reported),
        failures_section([one for one in failures if one not in alarming], is_running=False),
        section("Latest", listed, note=tag("a", "All", href="/coordinations"))
        if has_others
        else None,
    ]
    problems = [*failed_runs.headline(), *_problems(alarming, locks, context)]
    title = _headline([*alerts], problems)
    if not (title or services or context.source.service_processes()):
        title = "No service is running"
    ended = [it.state.value for it in _without_runs(sample) if it.completed_at][:_IN_A_ROW]
    if not title and failures and len(ended) == _IN_A_ROW and "committed" not in ended:
        title = "The latest coordinations failed"
    if not title and _are_all_refused(context, sample):
        title = "The latest requests were refused"
    # Each part keeps its position, so that a refresh does not disturb an open form.
    content = [tag("div", it, data_id=index, class_="part") for index, it in enumerate(parts)]
    return page(frame, "/", title or failed_runs.headline_without_problems(), content)


def _are_all_refused(context: PageContext, sample: Sequence[CoordinationRecord]) -> bool:
    """Whether several requests were refused in the last minute, and none has begun since."""
    since = max([datetime.now(timezone.utc) - _REFUSED_AGE, *(it.created_at for it in sample[:1])])
    chosen = history_filter(_FINISHED, None, None, since, _IN_A_ROW, outline=True)
    return len(context.reader.history({**chosen, "unstarted": "only"})) == _IN_A_ROW


def _headline(alerts: list[str], problems: list[str]) -> str:
    if not (alerts and problems) and len(alerts) < 2:
        return ", ".join(alerts or problems)
    # An alert need not be the cause of the other problems.
    firing = f"{len(alerts)} alerts are firing" if len(alerts) > 1 else "1 alert is firing"
    *first, last = firing, *problems
    return f"{', '.join(first)}, and {last}" if first else last


def _alert(title: str, message: str) -> Markup:
    finding, _, advice = message.partition("; ")
    summary = tag("summary", tag("b", f"{title}: "), finding)
    return tag("details", summary, tag("p", sentence(advice)), data_id=title)


def _alerts(context: PageContext) -> dict[str, str]:
    """Return the alerts of the services on this machine, or else those that the journal implies."""
    current = health.alerts_of(context.problems)
    if services := context.source.services().values():
        return {title: text for it in services for title, text in it.alerts().items()} | current
    rules = AlertRules(CoordinationConfig.from_mapping({}, environment={}).monitoring.alerts)
    rules.evaluate(0, Reading().with_runs(context.census))
    return current | rules.messages()


def _problems(
    failing: Sequence[StoreFailures], locks: list[BlockingHolder], context: PageContext
) -> list[str]:
    """Summarize the current problems, most severe first."""
    open_work = context.open_work
    parts = (
        ["new coordinations are being rejected"]
        if any(one.is_alarming(context.problems) for one in context.refused.causes)
        else []
    )
    if failing:
        names = ", ".join(str(one.store) for one in failing[:_NAMES_MAX])
        parts.append(f"{names} {'is' if len(failing) == 1 else 'are'} failing")
    parts += describe_blocking(locks)
    parts += [f"{one.store} {state_of(one)}" for one in open_work.stores[:_NAMES_MAX]]
    needs = [one for one in open_work.stuck if open_work.kind_of(one) in ("parked", "operator")]
    if needs:
        parts.append(f"{_subject(open_work, needs, 'needs', 'need')} an operator")
    elif still := open_work.unexplained:
        parts.append(f"{_subject(open_work, still, 'is', 'are')} stuck")
    if not parts and locks:
        parts.append(f"{locks[0].holder} has held a lock for a long time")
    return parts


def _subject(open_work: OpenWorkView, stuck: Sequence[Stuck], singular: str, plural: str) -> str:
    """Count the stuck runs or coordinations, and add the verb."""
    count = len({open_work.run_of(one) or one.coordination_id for one in stuck})
    noun = "run" if all(open_work.run_of(one) for one in stuck) else "coordination"
    return f"1 {noun} {singular}" if count == 1 else f"{open_work.shown(count)} {noun}s {plural}"


def _figure(number: object, words: str, *, is_alarm: bool = False) -> Markup:
    return tag("div", tag("b", number), tag("span", words), class_="alarm" if is_alarm else None)


def _rate(sample: Sequence[CoordinationRecord]) -> str:
    """Return completions per second over the last minute, or over the part of it in the sample."""
    now = datetime.now(timezone.utc)
    ends = [one.completed_at for one in _without_runs(sample) if one.completed_at is not None]
    recent = [at for at in ends if now - at < timedelta(minutes=1)]
    if not recent:
        return "0"
    span = 60.0 if len(recent) < len(ends) or len(sample) < _OVERVIEW_SAMPLE else 0.0
    span = span or max((now - min(recent)).total_seconds(), 0.001)
    return f"{len(recent) / span:.3g}"


def _without_runs(sample: Sequence[CoordinationRecord]) -> list[CoordinationRecord]:
    """Omit workflow runs, whose duration is mostly waiting and says nothing about latency."""
    return [it for it in sample if not is_run_of_workflow(it.participating_stores, it.operations)]


def _median(sample: Sequence[CoordinationRecord]) -> tuple[str, str]:
    lengths = sorted(one.duration for one in _without_runs(sample) if one.duration is not None)
    if not lengths:
        return "-", "median"
    slow = duration(lengths[-(-len(lengths) * 99 // 100) - 1])
    return duration(lengths[(len(lengths) - 1) // 2]), f"median; 99% within {slow}"


def stuck(context: PageContext, frame: Frame) -> Response:
    """Show all stuck coordinations with their next steps, or only those with a given cause."""
    open_work, query = context.open_work, context.query
    kind, cause = query.get("kind", ""), query.get("cause", "")
    if not (found := open_work.of_cause(kind, cause) if cause else []):
        # The chosen cause may have been fixed, while others remain.
        found, kind, cause = open_work.stuck, "", ""
    begin = int(query["from"]) if query.get("from", "").isdecimal() else 0
    cases = [open_work.case(one) for one in found[begin : begin + _STUCK_ROWS]]
    title = "Nothing is stuck" if not found else f"{open_work.shown(len(found))} stuck"
    if not cases:
        no_problems = tag("p", "All open coordinations are making progress.", class_="note")
        return page(frame, "/stuck", title, no_problems)
    following = str(begin + _STUCK_ROWS) if begin + _STUCK_ROWS < len(found) else None
    given = {"kind": kind, "cause": cause, "from": begin or None}
    rows = tag("section", cases, pager("/stuck", given, following, ("First", "Next")))
    causes = _causes(open_work, kind, cause)
    return page(frame, "/stuck", title, open_work.limit_note(), causes, rows)


def _causes(open_work: OpenWorkView, kind: str, cause: str) -> Markup | None:
    """List the causes, or only the selected one, each with a button that acts on all its items."""
    if not cause and all(one.count == 1 for one in open_work.causes):
        return None
    lines = []
    for one in open_work.causes:
        if not cause or (one.kind, one.cause) == (kind, cause):
            to = url_of("/stuck", kind=one.kind, cause=one.cause)
            link = tag("p", tag("a", open_work.title_of(one), href=to))
            buttons = actions(open_work.buttons_for_all(one) if one.count > 1 else [])
            lines.append(tag("div", link, buttons, class_="case", data_id=to))
    return section("Causes", lines, note=tag("a", "All causes", href="/stuck") if cause else None)


def speed(context: PageContext, frame: Frame) -> Response:
    """Show throughput and latency."""
    sample = _recent(context, _SAMPLE, _FINISHED)
    rows = context.reader.history(lock_timeouts(_latest(_SAMPLE, _FINISHED), sample))
    later = context.reader.history(hops) if (hops := with_hops(sample)) else []
    read = CoordinationRecord.from_engine
    latency = Latency([*_without_runs(sample), *map(read, rows)], None, map(read, later))
    lengths, calls = (
        table(it.columns, it.rows, "No coordinations have finished yet.")
        for it in latency._view().sections
        if isinstance(it, Table)
    )
    about = f"The last {count_of(latency.coordinations, 'coordination')} that finished."
    if latency.coordinations < len(sample):
        about += " Workflow runs are not included."
    return page(
        frame,
        "/speed",
        "Speed",
        section(
            "Throughput",
            chart(
                (it.completed_at, it.state.value != "committed") for it in sample if it.completed_at
            ),
        ),
        section("Latency", lengths, note=tag("span", about, class_="note")),
        section("By store", calls) if latency.stores else None,
    )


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


def chart(finished: Iterable[tuple[datetime, bool]]) -> Markup:
    """Draw ends, each with whether it was a failure. The axis ends now, so a standstill shows."""
    ends = sorted(finished)
    if len(ends) < 2:
        return tag("p", "Too little has finished to draw a chart.", class_="empty")
    first, last = ends[0][0], max(ends[-1][0], datetime.now(timezone.utc))
    part = max((last - first) / _BARS, timedelta(microseconds=1))
    counts = Counter((min((at - first) // part, _BARS - 1), is_bad) for at, is_bad in ends)
    columns = [(counts[index, False], counts[index, True]) for index in range(_BARS)]
    most, failed = max(map(sum, columns)), sum(bad for _, bad in columns)
    bars = [
        tag(
            "span",
            tag("i", style=f"height:{100 * bad / most:.1f}%", class_="bad") if bad else None,
            tag("i", style=f"height:{100 * good / most:.1f}%") if good else None,
            title=f"{good} completed, {bad} failed",
        )
        for good, bad in columns
    ]
    legend = (
        tag("span", f"{len(ends) - failed} completed", class_="pill good"),
        " ",
        tag("span", f"{failed} failed", class_="pill bad") if failed else None,
    )
    axis = tag("p", time_ago(first), tag("span", legend), tag("span", "now"), class_="axis")
    scale = tag("p", f"{most} per {duration(part)}", class_="scale")
    return tag("figure", scale, tag("div", bars, class_="bars", aria_hidden="true"), axis)
