"""The page of one workflow run: its timeline, steps and messages, and the buttons that act on it.

Invariant: the size of the page is bounded, however long the run's history is.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from ...._base.workflow_names import call_in, is_dispatcher
from ...._coordination.dropped_work import items_in
from ...._engine import CANCEL_TOPIC, DROPPED_ID, RunHistory
from ...._observe.history.operators import unsigned
from ...._observe.history.records import CoordinationRecord
from ...._runtime.http_server import Response
from ...._views.data import as_json
from ...._views.masked import masked
from ...._views.svg import svg_of_picture
from ...._workflows.client.failure_groups import latest_reruns
from ...._workflows.client.run_description import WorkflowDescription, format_counts, read_run
from ..html.actions import (
    abort_run,
    actions,
    cancel_run,
    dismiss,
    plan_rerun,
    redrive,
    resolve_step,
    retry_run,
    send_message,
)
from ..html.frame import Frame, case, notice, page, section
from ..html.markup import (
    Markup,
    drawing,
    facts,
    join,
    json_block,
    link_to_run,
    pill,
    sentence,
    shown,
    table,
    tag,
    time_ago,
    url_of,
)
from ..html.tracebacks import failure_card
from .operators import interventions_in_run
from .run_steps import step_details, steps_section

if TYPE_CHECKING:
    from ..router import PageContext

_ROWS = 200
_PARKED_MAX = 20
_VALUE_CHARACTERS_MAX = 2_000
_STREAM_ROWS = 20
_DROPPED = ("skipped", "unread")
_FAILURES = {
    "failed": "The run has failed",
    "parked": "The run is parked",
    "retrying": "A step is being retried",
    "undoing": "The run has failed, and its steps are being compensated",
}


def one(context: PageContext, frame: Frame) -> Response:
    """Show the run whose id is in the query."""
    wanted = context.query.get("id", "")
    record = _record_of_run(context, wanted)
    if record is not None:
        return page_of_run(context, frame, record)
    words = (
        f"The journal has no run {wanted}. Finished runs are removed after the retention period."
    )
    return page(frame, "/workflows", "Run not found", notice(words), status=404, is_live=False)


def step(context: PageContext, frame: Frame) -> Response:
    """Show all values and attempts of the step whose run and id are in the query."""
    record, id = _record_of_run(context, context.query.get("run", "")), context.query.get("id")
    run = None if record is None else _described(context, record)
    found = [] if run is None else [it for it in run.steps if it.coordination_id == id]
    if run is None or not found:
        words = "The journal has no such step. A run that continues as new drops its earlier steps."
        return page(frame, "/workflows", "Step not found", notice(words), status=404, is_live=False)
    summary = tag("p", pill(found[-1].state), " in the run ", link_to_run(run.id))
    details = tag("section", step_details(found[-1], is_whole=True), class_="body")
    is_open = found[-1].duration is None
    return page(frame, "/workflows", found[-1].name, summary, details, is_live=is_open)


def _described(context: PageContext, record: CoordinationRecord) -> WorkflowDescription:
    return read_run(context.reader, record, context.alive, context.status["processes"])


def page_of_call(context: PageContext, frame: Frame, id: str) -> Response | None:
    """Show the run that has a step or dropped work with this id, or else return None."""
    run_id, _, part = id.rpartition("//")
    if part in _DROPPED and (record := _record_of_run(context, run_id)) is not None:
        return page_of_run(context, frame, record)
    call = call_in(id)
    record = None if call is None else _record_of_run(context, call[0])
    if record is None:
        return None
    run = _described(context, record)
    is_known = any(step.coordination_id == id for step in run.steps)
    return _page(context, frame, record, run) if is_known else None


def page_of_run(context: PageContext, frame: Frame, record: CoordinationRecord) -> Response:
    """Show the run that has this record."""
    if is_dispatcher(record.coordination_id):
        words = f"{record.coordination_id} is a queue or a schedule. The Workflows tab lists them."
        return page(frame, "/workflows", "Run not found", notice(words), status=404, is_live=False)
    return _page(context, frame, record, _described(context, record))


def link_to_workflow(name: str) -> Markup:
    """Link to the list of a workflow's runs."""
    return tag("a", name, href=url_of("/workflows", workflow=name), class_="name")


def labels_of(labels: Mapping[str, str]) -> Markup | None:
    """Render labels, each with a link to the runs that have it."""
    links = [
        # The filter ends a name at its first "=".
        tag("span", f"{name}={value}")
        if "=" in name
        else tag("a", f"{name}={value}", href=url_of("/workflows", label=f"{name}={value}"))
        for name, value in labels.items()
    ]
    return tag("span", links, class_="labels") if links else None


def _record_of_run(context: PageContext, run_id: str) -> CoordinationRecord | None:
    row = context.reader.describe(run_id) if run_id else None
    return None if row is None or "run" not in row else CoordinationRecord.from_engine(row)


def _page(
    context: PageContext, frame: Frame, record: CoordinationRecord, run: WorkflowDescription
) -> Response:
    records, is_open = context.reader.read_run(run.id), record.completed_at is None
    reruns = latest_reruns(context.reader.states, [record._run] if record._run else [])
    is_repaired = any(it.state == "completed" for it in reruns.values())
    summary = tag(
        "p",
        pill(run.state),
        " started ",
        time_ago(run.started_at),
        ", a run of ",
        link_to_workflow(run.workflow),
        None if run.parent is None else (", called by ", link_to_run(run.parent)),
        None if run.rerun_of is None else (", a rerun of ", link_to_run(run.rerun_of)),
        None if run.rerun_as is None else (", rerun as ", link_to_run(run.rerun_as)),
        (" ", tag("span", "repaired", class_="pill good")) if is_repaired else None,
        None if run.process is None else f", in {_process(run.process)}",
    )
    timeline = drawing(svg_of_picture(run._lanes()), "timeline of the steps in the table below")
    parts = {
        "summary": summary,
        "message": _notice(run),
        "buttons": actions(_buttons(record, run)),
        "parked": _parked(run, records) if is_open else None,
        "cause": _earlier_failure(run),
        "timeline": tag("section", timeline),
        "steps": steps_section(run, context.query.get("from", ""), _ROWS),
        "values": _values(run),
        "streams": _streams(run),
        "dropped": _dropped(context, run),
        "messages": _messages(run, records),
        "operators": _interventions(record, records),
        "facts": _facts(record, run),
    }
    # Each part keeps its place, so that a refresh does not disturb a form that is being filled in.
    content = [tag("div", part, data_id=name, class_="part") for name, part in parts.items()]
    return page(frame, "/workflows", run.id, content, is_live=is_open)


def _process(name: str) -> str:
    return name if name.startswith("process ") else f"the process {name}"


def _notice(run: WorkflowDescription) -> Markup | None:
    if not run.message:
        return None
    is_bad = run.state in ("parked", "failed", "orphaned")
    if run.traceback is None:
        return notice(_message(run), is_bad=is_bad)
    title = _FAILURES.get(run.state, "The latest error")
    return failure_card(title, run.message, run.traceback, is_bad=is_bad)


def _earlier_failure(run: WorkflowDescription) -> Markup | None:
    """Show an error of the function that the message of the run no longer quotes."""
    last = run.failures[-1] if run.failures else None
    is_undone = any(step.kind == "compensation" for step in run.steps)
    if last is None or not (is_undone or run.state == "failed"):
        return None
    if run.traceback is not None and (run.duration is not None or last.traceback == run.traceback):
        return None
    return failure_card("The earlier error of the workflow function", last.error, last.traceback)


def _message(run: WorkflowDescription) -> Markup:
    """Say what the run is doing, or why it is not making progress."""
    assert run.message is not None
    if run.joined is not None:
        return join(["This run has joined ", link_to_run(run.joined), ", which does its work."])
    if run.queue_position is not None and run.message == run.waits_for:
        return join([f"This run {run.message}. It is number {run.queue_position:,} in the queue."])
    if run.message == run.waits_for:
        return join([f"This run {run.message}."])
    if run.state == "orphaned":
        return sentence(f"no process owns this run; start a service with `{run.workflow}`")
    return join([run.message])


def _buttons(record: CoordinationRecord, run: WorkflowDescription) -> list[Markup]:
    assert record._run is not None
    if record.completed_at is not None:
        return [] if run.parent or run.joined or run.rerun_as else [plan_rerun(run.id)]
    buttons = [retry_run(run.id)] if run.state == "parked" else []
    buttons.append(send_message(run.id, record._run["topics"]))
    is_cancelled = any(message.topic == CANCEL_TOPIC for message in run.messages)
    if not (is_cancelled or record._run["is_stuck"] or run.state == "undoing"):
        buttons.append(cancel_run(run.id))
    if record.decision is None:
        buttons.append(abort_run(run.id))
    return buttons


def _parked(run: WorkflowDescription, records: str | None) -> Markup | None:
    parked = [step for step in run.steps if step.state == "parked"]
    if parked and records is not None:
        # The run's own buttons retry a step that waits for other code.
        held = {it.id_in(run.id) for it in RunHistory(records).calls() if it.needs_code}
        parked = [step for step in parked if step.coordination_id not in held]
    cases = []
    for step in parked[:_PARKED_MAX]:
        id = step.coordination_id
        buttons = actions([redrive(id, f"{id}:0", step.name), *resolve_step(id)])
        error = tag("p", shown(step.error)) if step.error not in (None, run.message) else None
        cases.append(case(id, step.name, tag("span", id, class_="note"), error, buttons))
    note = _note(f"the first {_PARKED_MAX} of {len(parked)}", len(parked) > _PARKED_MAX)
    return section("Parked steps", cases, note=note) if cases else None


def _note(words: str, is_shown: bool) -> Markup | None:
    return tag("span", words, class_="note") if is_shown else None


def _dropped(context: PageContext, run: WorkflowDescription) -> Markup | None:
    items = items_in(context.reader.read_run(DROPPED_ID)) if run.messages else []
    cases = [
        case(it.id, sentence(it.why), time_ago(it.at), actions([dismiss(it.id)]))
        for it in items
        if it.id.rpartition("//")[0] == run.id
    ]
    return section("Dropped messages", cases) if cases else None


def _messages(run: WorkflowDescription, records: str | None) -> Markup | None:
    if not run.messages:
        return None
    history = None if records is None else RunHistory(records)
    rows = []
    for message in run.messages[-_ROWS:]:
        found = None if history is None else history.message(message.id)
        value = "" if found is None else as_json(masked(found[2]))
        if found is not None and message.topic == CANCEL_TOPIC:
            value = unsigned(found[2])
        # The function may still skip a message, or never read it.
        state = "reached the run" if message.is_delivered else "not delivered"
        rows.append((message.topic, message.sent_at, state, _cut(value)))
    note = _note(f"the last {_ROWS} of {len(run.messages)}", len(run.messages) > _ROWS)
    return section("Messages", table(("topic", "sent", "state", "value"), rows, ""), note=note)


def _interventions(record: CoordinationRecord, records: str | None) -> Markup | None:
    found = interventions_in_run(record, records)
    rows = [(it.at or "-", it.who, it.did, it.why) for it in found[-_ROWS:]]
    content = table(("time", "operator", "action", "reason"), rows, "")
    note = _note(f"the last {_ROWS} of {len(found)}", len(found) > _ROWS)
    return section("Operators", content, note=note) if rows else None


def _facts(record: CoordinationRecord, run: WorkflowDescription) -> Markup:
    about = (
        ("labels", labels_of(run.labels)),
        ("activity", None if run.waits_for == run.message else run.waits_for),
        ("queue", run.queue),
        ("position in the queue", run.queue_position),
        ("generation", run.generation or None),
        ("streams", format_counts(run.streams)),
        ("started", run.started_at),
        ("deadline", run.deadline),
        ("checkpoint", run._checkpoints()),
        ("finished", record.completed_at),
        ("duration", run.duration),
        ("unread messages", format_counts(run.unread)),
    )
    return section("Facts", facts(fact for fact in about if fact[1] is not None))


def _values(run: WorkflowDescription) -> Markup | None:
    """Show the arguments of the run, and its result if it has one."""
    parts = [section("Input", json_block(run.arguments))] if run.arguments else []
    if run.result is not None:
        parts.append(section("Result", json_block(run.result)))
    return tag("div", parts, class_="input values") if parts else None


def _streams(run: WorkflowDescription) -> Markup | None:
    """Show the latest values of each stream."""
    parts = []
    for name, values in run.stream_values.items():
        latest = run._numbered(name, values[-_STREAM_ROWS:])
        rows = [(position, _cut(as_json(value))) for position, value in latest]
        note = _note(
            f"the last {len(rows)} of {run.streams[name]:,}", run.streams[name] > len(rows)
        )
        content = table(("position", "value"), rows, "")
        parts.append(case(name, name, note, content, kind="case stream"))
    return section("Streams", parts) if parts else None


def _cut(text: str) -> str:
    return text if len(text) <= _VALUE_CHARACTERS_MAX else f"{text[:_VALUE_CHARACTERS_MAX]}…"
