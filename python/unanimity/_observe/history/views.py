"""The views of coordinations: a record, a history, a recovery report and an overview.

Invariant: a view shows everything in a record, except for empty values.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

from ..._base.formatting import count_of
from ..._views.model import Code, Facts, Section, State, Steps, Table, View

if TYPE_CHECKING:
    from .overview import Overview
    from .records import CoordinationRecord, RecoveryReport

_HISTORY = ("id", "state", "type", "stores", "ops", "started", "ms", "message")
_REPORT_IDS_SHOWN = 5
_TRACEBACKS_MAX = 20


def history_view(records: Sequence[CoordinationRecord], *, is_cut: bool = False) -> View:
    """List coordinations, newest first."""
    rows = [
        (
            record.coordination_id,
            State(record._run["state"] if record._run else record._shown_state),
            "workflow" if record._run else record.coordination_type.value,
            ", ".join(record.participating_stores),
            len(record._outline().operations),
            record.created_at,
            None if record.duration is None else round(record.duration.total_seconds() * 1000, 1),
            record._remark,
        )
        for record in records
    ]
    more = [Facts([("not shown", "older coordinations; raise the limit to see them")])] * is_cut
    return View("", records, (Table("", _HISTORY, rows, "no coordinations"), *more))


def record_view(record: CoordinationRecord) -> View:
    """Show the details of one coordination."""
    if not record.has_begun:
        return View("", record, [Facts(_facts_of_request(record)), *_tables(record)])
    timeline = record.timeline()
    sections: list[Section] = [Facts(_facts(record)), *_tracebacks(record)]
    if record.is_saga:
        sections.append(Steps(record.coordination_id, _with_operation_ids(record), record, False))
    sections += [timeline.lanes, *_tables(record), timeline.table()]
    return View("", record, sections)


def _tracebacks(record: CoordinationRecord) -> list[Code]:
    """Return the tracebacks of the steps, with the one that explains the outcome first."""
    main, found = record._traceback, {}
    for step in record.steps:
        for work, attempt, text in step.tracebacks:
            what = "the compensation of " if work == "compensate" else ""
            title = f"traceback of {what}{step.operation_id}, attempt {attempt}"
            found[step.operation_id, text] = Code(title, text, is_open=text == main or main is None)
    return sorted(found.values(), key=lambda it: not it.is_open)[:_TRACEBACKS_MAX]


def _with_operation_ids(record: CoordinationRecord) -> list[dict[str, object]]:
    return [
        {"operation_id": f"{record.coordination_id}:{index}", **operation}
        for index, operation in enumerate(record.operations)
    ]


def _facts_of_request(record: CoordinationRecord) -> list[tuple[str, object]]:
    return [
        ("coordination", record.coordination_id),
        ("type", record.coordination_type.value),
        ("state", State(record._shown_state)),
        ("stores", ", ".join(record.participating_stores)),
        ("requested", record.created_at),
        ("duration", record.duration),
        ("code", record.code),
        ("message", record.error_message),
    ]


def _facts(record: CoordinationRecord) -> list[tuple[str, object]]:
    facts: list[tuple[str, object]] = [
        ("coordination", record.coordination_id),
        ("type", record.coordination_type.value),
        ("state", State(record.state.value)),
        ("decision", record._known_decision),
        ("started", record.created_at),
        ("finished", record.completed_at),
        ("duration", record.duration),
        ("timeout", f"{record.timeout_seconds:g} s, {record.consistency_level}"),
        ("owner", f"{record.owner}, epoch {record.epoch}"),
    ]
    if record.saga_id is not None:
        facts.insert(1, ("step of", record.saga_id))
    is_two_phase = record.coordination_type.value == "two_phase_commit"
    if is_two_phase and record.completed_at is None and not record.stores:
        facts.append(("stores", "only its process knows their responses until it has finished"))
    if record.reason:
        facts.append(("reason", f"{record.reason} [{record.reason_code}]"))
    if record.error_message:
        facts.append(("message", record.error_message))
    return facts


_STORES = ("store", "vote", "decision sent", "acknowledged", "note")
_OPERATIONS = ("operation", "store", "type", "on")
_OPERATORS = ("time", "operator", "action", "reason")
_STEPS = ("step", "state", "attempts", "result", "note")


def _tables(record: CoordinationRecord) -> list[Table]:
    stores = [
        (s.store, s.vote, count_of(s.attempts, "time"), s.acknowledged_at, s.note)
        for s in record.stores
    ]
    operations = [
        (o.get("operation_id"), o.get("store"), o.get("type"), o.get("resource", o.get("key")))
        for o in record.operations
    ]
    steps = [
        (
            s.operation_id,
            State(s.state),
            s.attempts,
            "" if s.result is None else s.result,
            s.note or "",
        )
        for s in record.steps
    ]
    from .operators import interventions_in

    return [
        Table("operators", _OPERATORS, list(interventions_in(record))),
        Table("stores", _STORES, stores),
        Table("operations", _OPERATIONS, operations),
        Table("steps", _STEPS, steps),
    ]


def report_view(report: RecoveryReport) -> View:
    """Show the result of a recovery."""
    rows = [
        (name.replace("_", " "), len(ids), _first_ids(ids)) for name, ids in vars(report).items()
    ]
    return View("", report, (Table("", ("outcome", "count", "ids"), rows),))


def _first_ids(ids: Iterable[str]) -> str:
    values = list(ids)
    shown = ", ".join(values[:_REPORT_IDS_SHOWN])
    more = len(values) - _REPORT_IDS_SHOWN
    return shown if more <= 0 else f"{shown} and {count_of(more, 'other')}"


def overview_view(overview: Overview) -> View:
    """Count the coordinations by state, and list the latest ones."""
    facts: list[tuple[str, object]] = [
        ("journal", overview.journal),
        ("in progress here", len(overview.active)),
    ]
    facts += [(state, count) for state, count in overview.states.items()]
    latest = history_view(overview.latest)
    return View("", overview.__dict__, (Facts(facts), *latest.sections))
