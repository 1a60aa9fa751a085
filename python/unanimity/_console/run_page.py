"""The page of one workflow run: its timeline, steps and messages, and the buttons that act on it.

Invariant: the size of the page is bounded, however long the run's history is.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from .._base.formatting import count_of
from .._base.workflow_names import call_in, is_dispatcher
from .._engine import CANCEL_TOPIC, RunHistory
from .._history.operators import unsigned
from .._history.records import CoordinationRecord
from .._runtime.http_server import Response
from .._views.data import as_json
from .._views.svg import svg_of_picture
from .._workflows.description import (
    WorkflowDescription,
    WorkflowStep,
    current_arguments,
    format_counts,
    read_run,
)
from .actions import abort_run, actions, cancel_run, redrive, resolve_step, retry_run, send_message
from .frame import Frame, notice, page, pager, section
from .markup import (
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
from .run_audit import interventions_in_run

if TYPE_CHECKING:
    from .console import PageContext

_ROWS = 200
_PARKED_MAX = 20
_VALUE_CHARACTERS_MAX = 2_000
_STEP_HEADERS = ("step", "state", "attempts", "started", "duration", "error", "id")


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


def page_of_call(context: PageContext, frame: Frame, id: str) -> Response | None:
    """Show the run that has a step with this id. Returns None if there is no such step."""
    call = call_in(id)
    record = None if call is None else _record_of_run(context, call[0])
    if record is None:
        return None
    run = read_run(context.reader, record, context.alive)
    is_known = any(step.coordination_id == id for step in run.steps)
    return _page(context, frame, record, run) if is_known else None


def page_of_run(context: PageContext, frame: Frame, record: CoordinationRecord) -> Response:
    """Show the run that has this record."""
    if is_dispatcher(record.coordination_id):
        words = f"{record.coordination_id} is a queue or a schedule. The Workflows tab lists them."
        return page(frame, "/workflows", "Run not found", notice(words), status=404, is_live=False)
    return _page(context, frame, record, read_run(context.reader, record, context.alive))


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
    summary = tag(
        "p",
        pill(run.state),
        " started ",
        time_ago(run.started_at),
        ", a run of ",
        link_to_workflow(run.workflow),
        None if run.parent is None else (", called by ", link_to_run(run.parent)),
    )
    is_bad = run.state in ("parked", "failed", "orphaned")
    timeline = drawing(svg_of_picture(run._lanes()), "timeline of the steps in the table below")
    parts = {
        "summary": summary,
        "message": notice(_message(run), is_bad=is_bad) if run.message else None,
        "buttons": actions(_buttons(record, run)) if is_open else None,
        "parked": _parked(run) if is_open else None,
        "timeline": tag("section", timeline),
        "steps": _steps(run, context.query.get("from", "")),
        "messages": _messages(run, records),
        "operators": _interventions(record, records),
        "facts": _facts(record, run),
        "values": _values(record, records if run.generation else None),
    }
    # Each part keeps its place, so that a refresh does not disturb a form that is being filled in.
    content = [tag("div", part, data_id=name, class_="part") for name, part in parts.items()]
    return page(frame, "/workflows", run.id, content, is_live=is_open)


def _message(run: WorkflowDescription) -> Markup:
    """Say what the run is doing, or why it is not making progress."""
    assert run.message is not None
    if run.joined is not None:
        return join(["This run has joined ", link_to_run(run.joined), ", which does its work."])
    if run.message == run.waits_for:
        return join([f"This run {run.message}."])
    if run.state == "orphaned":
        return sentence(f"no process owns this run; start a service with `{run.workflow}`")
    return join([run.message])


def _buttons(record: CoordinationRecord, run: WorkflowDescription) -> list[Markup]:
    assert record._run is not None
    buttons = [retry_run(run.id)] if run.state == "parked" else []
    buttons.append(send_message(run.id, record._run["topics"]))
    is_cancelled = any(message.topic == CANCEL_TOPIC for message in run.messages)
    if not (is_cancelled or record._run["is_stuck"] or run.state == "undoing"):
        buttons.append(cancel_run(run.id))
    if record.decision is None:
        buttons.append(abort_run(run.id))
    return buttons


def _parked(run: WorkflowDescription) -> Markup | None:
    parked = [step for step in run.steps if step.state == "parked"]
    cases = []
    for step in parked[:_PARKED_MAX]:
        id = step.coordination_id
        title = tag("div", tag("h3", step.name), tag("span", id, class_="note"), class_="title")
        buttons = actions([redrive(id, f"{id}:0", step.name), *resolve_step(id)])
        error = tag("p", shown(step.error)) if step.error not in (None, run.message) else None
        cases.append(tag("div", title, error, buttons, class_="case", data_id=id))
    note = _note(f"the first {_PARKED_MAX} of {len(parked)}", len(parked) > _PARKED_MAX)
    return section("Parked steps", cases, note=note) if cases else None


def _note(words: str, is_shown: bool) -> Markup | None:
    return tag("span", words, class_="note") if is_shown else None


def _steps(run: WorkflowDescription, cursor: str) -> Markup:
    """List the latest steps, or those before the position `cursor`."""
    count = len(run.steps)
    end = min(int(cursor), count) if cursor.isdecimal() and len(cursor) < 10 else count
    begin = max(end - _ROWS, 0)
    rows = map(_step_row, run.steps[begin:end])
    empty = "No step has started yet." if run.duration is None else "The run had no steps."
    links = pager("/run", {"id": run.id, "from": cursor}, str(begin) if begin else None)
    note = _note(f"{begin + 1} to {end} of {count}", count > _ROWS)
    return section("Steps", table(_STEP_HEADERS, rows, empty), links, note=note)


def _step_row(step: WorkflowStep) -> tuple[object, ...]:
    id = step.coordination_id
    link = tag("span", id, class_="name")
    if step.kind == "child":
        link = link_to_run(id)
    elif step.kind == "transaction":
        link = tag("a", id, href=url_of("/coordination", id=id), class_="name")
    kind = _note(f" {step.kind}", step.kind in ("child", "transaction") and step.name != step.kind)
    took = "-" if step.duration is None else step.duration
    name = tag("span", step.name, kind, class_="name")
    return name, pill(step.state), step.attempts, step.started_at, took, _errors(step), link


def _errors(step: WorkflowStep) -> Markup:
    """Render a step's current error, the time of its next attempt and its failed attempts."""
    parts: list[object] = [tag("div", shown(step.error))] if step.error else []
    if step.state == "retrying" and step.next_attempt_at is not None:
        parts.append(tag("div", "next attempt at ", shown(step.next_attempt_at), class_="note"))
    if step.errors and [error for _, error in step.errors] != [step.error]:
        items = [tag("li", shown(at), " ", shown(error)) for at, error in step.errors]
        summary = tag("summary", count_of(len(items), "recorded error"), class_="note")
        parts.append(tag("details", summary, tag("ul", items, class_="errors")))
    return tag("div", parts) if parts else join([])


def _messages(run: WorkflowDescription, records: str | None) -> Markup | None:
    if not run.messages:
        return None
    history = None if records is None else RunHistory(records)
    rows = []
    for message in run.messages[-_ROWS:]:
        found = None if history is None else history.message(message.id)
        value = "" if found is None else as_json(found[2])
        if found is not None and message.topic == CANCEL_TOPIC:
            value = unsigned(found[2])
        if len(value) > _VALUE_CHARACTERS_MAX:
            value = f"{value[:_VALUE_CHARACTERS_MAX]}…"
        state = "delivered" if message.is_delivered else "not delivered"
        rows.append((message.topic, message.sent_at, state, value))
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
        ("generation", run.generation or None),
        ("streams", format_counts(run.streams)),
        ("started", run.started_at),
        ("finished", record.completed_at),
        ("duration", run.duration),
        ("unread messages", format_counts(run.unread)),
    )
    return section("Facts", facts(fact for fact in about if fact[1] is not None))


def _values(record: CoordinationRecord, records: str | None) -> Markup | None:
    """Show the arguments of the run, and its result if it has one."""
    arguments = current_arguments(record, records)
    result = record.steps[0].result if record.steps else None
    parts = [section("Input", json_block(arguments))] if arguments else []
    if isinstance(result, dict) and result.get("value") is not None:
        parts.append(section("Result", json_block(result["value"])))
    return tag("div", parts, class_="input") if parts else None
