"""The summary pages: overview, stuck, speed.

Invariant: a page reads a bounded number of coordinations, regardless of the journal's size.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from datetime import datetime, timedelta, timezone
from typing import TYPE_CHECKING

from .._base.formatting import count_of, duration
from .._base.workflow_names import INBOX_STORE, is_run_of_workflow
from .._config import CoordinationConfig
from .._history.latency import Latency
from .._history.records import CoordinationRecord, history_filter
from .._observe.alert_rules import AlertRules, Reading
from .._runtime.http_server import Response
from .._views.model import Table
from .._workflows.listing import summary_of
from .actions import actions
from .chart import chart
from .failures import StoreFailures, failures_section, recent_failures
from .frame import Frame, page, pager, section
from .lock_waits import blocking_holders, describe_blocking, lock_section
from .markup import Markup, link_to_run, pill, sentence, table, tag, time_ago, url_of
from .open_work import link_to, resumed_stores, state_of
from .refused import REFUSED
from .run_overview import OpenFailures, activity, queues_section, workflows_section
from .words import in_words

if TYPE_CHECKING:
    from .._control.stuck import Stuck
    from .console import PageContext
    from .lock_waits import BlockingHolder
    from .open_work import OpenWorkView
    from .refused import Rejection

_ROWS = 8
_STUCK_ROWS = 50
_FINISHED = ("committed", "aborted", "failed")
_SAMPLE = 500
# The overview refreshes constantly, so it reads a smaller sample.
_OVERVIEW_SAMPLE = 200
_NAMES_MAX = 3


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
                ", ".join(one.stores),
                time_ago(one.began_at),
                duration(one.at - one.began_at),
                in_words(one.message),
            )
            for one in refusals
        ]
        rows.sort(key=lambda row: row[0], reverse=True)
    headers = ("coordination", "state", "stores", "started", "duration", "message")
    return table(headers, [row[1:] for row in rows], empty)


def _link_and_state(record: CoordinationRecord, alive: Collection[str]) -> tuple[Markup, Markup]:
    if record._run is None:
        return link_to(record.coordination_id), pill(record.state.value)
    return link_to_run(record.coordination_id), pill(summary_of(record._run, alive).state)


def _recent(
    context: PageContext, limit: int, states: Sequence[str] | None
) -> list[CoordinationRecord]:
    chosen = history_filter(states, None, None, None, limit, outline=True)
    return [CoordinationRecord.from_engine(row) for row in context.reader.history(chosen)]


def overview(context: PageContext, frame: Frame) -> Response:
    """Show what is wrong first, then workflows and queues, and then other coordinations."""
    open_work, services = context.open_work, context.source.services()
    sample = _recent(context, _OVERVIEW_SAMPLE, None)
    alerts, failed_runs = _alerts(context), OpenFailures(context)
    running = _without_runs(open_work.running)
    unavailable = {state.store for state in open_work.stores}
    resumed = resumed_stores(services.values())
    failures = recent_failures(context.reader, sample, resumed)
    alarming = [one for one in failures if one.is_alarming and one.store not in unavailable]
    locks = [
        one
        for one in blocking_holders(services.values(), context.refused)
        if one.is_blocking or one.holder not in open_work.records
    ]
    reported = {*unavailable, *(name for one in locks for name in one.resources)}
    stuck, waiting = open_work.stuck, sum(len(one.waiting) for one in locks)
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
    title = ": ".join(", ".join(it) for it in (alerts, problems) if it)
    # Each part keeps its position, so that a refresh does not disturb an open form.
    content = [tag("div", it, data_id=index, class_="part") for index, it in enumerate(parts)]
    return page(frame, "/", title or failed_runs.headline_without_problems(), content)


def _alert(title: str, message: str) -> Markup:
    finding, _, advice = message.partition("; ")
    summary = tag("summary", tag("b", f"{title}: "), finding)
    return tag("details", summary, tag("p", sentence(advice)), data_id=title)


def _alerts(context: PageContext) -> dict[str, str]:
    """Return the alerts of the services on this machine, or else those that the journal implies."""
    if services := context.source.services().values():
        return {title: message for it in services for title, message in it.alerts().items()}
    rules = AlertRules(CoordinationConfig.from_mapping({}, environment={}).monitoring.alerts)
    rules.evaluate(0, Reading().with_runs(context.census))
    return rules.messages()


def _problems(
    failing: Sequence[StoreFailures], locks: list[BlockingHolder], context: PageContext
) -> list[str]:
    """Summarize the current problems, most severe first."""
    open_work = context.open_work
    parts = (
        ["new coordinations are being rejected"]
        if any(one.is_alarming for one in context.refused.causes)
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
    found = open_work.of_cause(kind, cause) if cause else open_work.stuck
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
    latency = Latency(_without_runs(sample))
    (found,) = latency._view().sections
    assert isinstance(found, Table)
    lengths = table(found.columns, found.rows, "No coordinations have finished yet.")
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
    )
