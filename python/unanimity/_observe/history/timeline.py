"""The events of one coordination in chronological order, with one lane per store.

All times come from the journal's record. It has no times for the attempts between the first and the
last, which are only counted, or for the decision, which is placed between the last vote and the
first delivery. Invariant: events in the same microsecond appear in protocol order.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace
from datetime import datetime
from typing import TYPE_CHECKING

from ..._base.formatting import count_of, duration
from ..._base.module_names import keep_module_name
from ..._views.model import Lane, Lanes, Span, Table, View
from ..._views.viewed import Drawn
from .operators import is_retry_note

if TYPE_CHECKING:
    from .records import CoordinationRecord, StoreRecord
    from .steps import StepRecord

COORDINATOR = "coordinator"


@dataclass(frozen=True)
class TimelineEntry:
    """One thing that happened in a coordination, such as a store's vote, with its time.

    Attributes:
        at: When the event happened, in UTC.
        store: The name of the store that the event concerns, or None if it concerns the entire
            coordination, as its start and end do.
        what: A short description of the event, such as "asked to prepare" or "voted COMMIT".

    Examples:
        >>> service = memory_service(["stock"])
        >>> async with service.transaction(coordination_id="lamp-1") as tx:
        ...     tx.on("stock").put("lamp", 2)
        'lamp-1:0'
        >>> first = (await service.describe("lamp-1")).timeline()[0]
        >>> first.store, first.what
        (None, 'began')
    """

    at: datetime
    store: str | None
    what: str


class Timeline(list[TimelineEntry], Drawn):
    """A list of what happened in a coordination, in chronological order.

    If you display it in a notebook, it is drawn as a chart with one row for each store.

    Examples:
        >>> service = memory_service(["stock"])
        >>> async with service.transaction(coordination_id="lamp-1") as tx:
        ...     tx.on("stock").put("lamp", 2)
        'lamp-1:0'
        >>> timeline = (await service.describe("lamp-1")).timeline()
        >>> [entry.what for entry in timeline]
        ['began', 'asked to prepare', 'voted COMMIT', 'told to commit', 'acknowledged commit',
        'ended: committed']
    """

    def __init__(self, entries: Iterable[TimelineEntry], lanes: Lanes) -> None:
        """Store the entries in the given order, with the lanes of the same coordination."""
        super().__init__(entries)
        self.lanes = lanes

    def table(self) -> Table:
        """Return the timeline's entries as a table with the columns "at", "store" and "what".

        This is the table that you see when you print or display the timeline.
        """
        rows = [(entry.at, entry.store or "", entry.what) for entry in self]
        return Table("timeline", ("at", "store", "what"), rows)

    def _view(self) -> View:
        return View("", list(self), (self.lanes, self.table()))

    def __repr__(self) -> str:
        return f"Timeline({self.lanes.title!r}, {count_of(len(self), 'entry', 'entries')})"

    def __reduce__(self) -> tuple[object, ...]:
        return Timeline, (list(self), self.lanes)


def timeline_of(record: CoordinationRecord) -> Timeline:
    """Build the timeline of a coordination."""
    began = TimelineEntry(record.created_at, None, "began" if record.has_begun else "requested")
    entries: list[TimelineEntry] = []
    verb = (record.decision or "delivery").lower()
    for store in record.stores:
        # The note is the store's reason for its vote, or else the last error from calling the
        # store.
        has_failed_attempts = store.vote in ("COMMIT", "READ_ONLY") and store.attempts > 1
        note = f": {store.note}" if store.note else ""
        is_open = store.acknowledged_at is None
        has_rejected = is_open and store.vote == "COMMIT" and record.decision == "COMMIT"
        is_of_delivery = has_failed_attempts or has_rejected
        vote = f"voted {store.vote}" + ("" if is_of_delivery else note)
        again = f" ({store.attempts} attempts{note})" if store.attempts > 1 else ""
        if has_rejected and not again:
            again = note
        steps = (
            (store.prepare_asked_at, "asked to prepare"),
            (store.voted_at, vote),
            (store.delivery_asked_at, f"told to {verb}{again if is_open else ''}"),
            (store.acknowledged_at, f"acknowledged {verb}{again}"),
        )
        entries += [TimelineEntry(at, store.store, what) for at, what in steps if at]
    store_of = _store_of(record)
    for step in record.steps:
        name = store_of.get(step.operation_id)
        shown = replace(step, state="failed") if _has_failed(step, record) else step
        entries += [TimelineEntry(at, name, what) for at, what in shown.moments()]
    # The sort is stable, so events in the same microsecond stay in protocol order. The first and
    # last entries are excluded from it, because their times may be off by a few microseconds.
    entries = [began, *sorted(entries, key=lambda entry: entry.at)]
    if record.completed_at is not None:
        word = record.outcome.value if record.outcome else record.state.value
        entries.append(TimelineEntry(record.completed_at, None, f"ended: {word}"))
    return Timeline(entries, _lanes(record, [entry.at for entry in entries]))


def _store_of(record: CoordinationRecord) -> dict[str, str]:
    return {one["operation_id"]: one["store"] for one in record.operations}


def _has_failed(step: StepRecord, record: CoordinationRecord) -> bool:
    """Whether a step has not succeeded. Its state no longer tells once its compensation starts."""
    if step.compensation_started_at is None:
        return step.state == "failed"
    # No attempt follows one that an abort has cancelled, and that one has no traceback.
    if "raised AbandonedStep: " in (step.note or ""):
        return True
    # The failure of a parked step is that of its compensation.
    is_blamed = record.failure is not None and record.failure.operation_id == step.operation_id
    return (is_blamed and bool(step.note) and step.state != "parked") or any(
        it.work == "execute" and it.attempt >= step.attempts for it in step.tracebacks
    )


def _lanes(record: CoordinationRecord, times: list[datetime]) -> Lanes:
    end = max([*times, record.completed_at or record.updated_at])
    # The start time is that of the begin record, which may be slightly after the first call.
    begin = min(times)
    lanes = [
        _lane_of_coordinator(record),
        *(_lane_of_store(store, record) for store in record.stores),
    ]
    store_of = _store_of(record)
    by_store: dict[str, list[StepRecord]] = {}
    for step in record.steps:
        by_store.setdefault(store_of.get(step.operation_id, "?"), []).append(step)
    lanes += [_lane_of_steps(name, steps, record) for name, steps in by_store.items()]
    took = "still open" if record.duration is None else f"took {duration(record.duration)}"
    note = f"{record.state.value}, {took}; started {record.created_at:%Y-%m-%d %H:%M:%S} UTC"
    return Lanes(record.coordination_id, note, begin, end, lanes)


def _lane_of_coordinator(record: CoordinationRecord) -> Lane:
    """Build the coordinator's lane: start to first call, and last vote to decision."""
    called = [s.prepare_asked_at for s in record.stores if s.prepare_asked_at is not None]
    called += [s.started_at for s in record.steps if s.started_at is not None]
    first = min(called) if called else record.completed_at
    began = record.created_at if first is None else min(record.created_at, first)
    spans = [Span("begin", began, first, "begin")]
    votes = [s.voted_at for s in record.stores if s.voted_at is not None]
    delivered = [s.delivery_asked_at for s in record.stores if s.delivery_asked_at is not None]
    decision = (record._known_decision or "no decision yet").lower()
    if votes and delivered and max(votes) <= min(delivered):
        spans.append(Span("decide", max(votes), min(delivered), f"decision: {decision}"))
    reason = f": {record.reason}" if record.reason else ""
    return Lane(COORDINATOR, spans, f"decision: {decision}{reason}")


def _lane_of_store(store: StoreRecord, record: CoordinationRecord) -> Lane:
    spans: list[Span] = []
    parts: list[str] = []
    delivered, acknowledged = store.delivery_asked_at, store.acknowledged_at
    if store.prepare_asked_at is not None:
        # Without a vote, the call lasted until the decision was sent or the coordination finished.
        voted = store.voted_at or delivered or record.completed_at
        vote = "no vote" if store.vote is None else f"voted {store.vote}"
        spans.append(Span("prepare", store.prepare_asked_at, voted, f"prepare: {vote}"))
        parts.append(vote + _took(store.prepare_asked_at, store.voted_at))
        if store.voted_at is not None and delivered is not None and store.voted_at < delivered:
            spans.append(Span("wait", store.voted_at, delivered, "waiting for the decision"))
    if delivered is not None:
        verb = (record.decision or "abort").lower()
        tries = f", {store.attempts} attempts" if store.attempts > 1 else ""
        is_open = "" if acknowledged is not None else ", not acknowledged"
        phase = "unacknowledged" if is_open and verb == "commit" else verb
        spans.append(Span(phase, delivered, acknowledged, f"{verb}{tries}{is_open}"))
        parts.append(f"{verb}{_took(delivered, acknowledged)}{tries}{is_open}")
    return Lane(store.store, spans, "; ".join(parts) or "never called")


def _lane_of_steps(store: str, steps: list[StepRecord], record: CoordinationRecord) -> Lane:
    spans: list[Span] = []
    for step in steps:
        is_failing = bool(step.note) and not is_retry_note(step)
        if step.started_at is not None:
            tries = f", {step.attempts} attempts" if step.attempts > 1 else ""
            # A failed step may have no end time; the end of its coordination is an upper bound.
            end = step.completed_at or step.compensation_started_at or record.completed_at
            is_parked = step.state == "parked"
            has_failed = _has_failed(step, record) or (
                is_parked and step.compensation_started_at is None
            )
            phase = (
                "fail" if has_failed or (is_failing and step.state == "executing") else "execute"
            )
            spans.append(Span(phase, step.started_at, end, f"{step.operation_id}{tries}"))
        if step.compensation_started_at is not None:
            end = step.compensated_at or record.completed_at
            label = f"compensating {step.operation_id}"
            phase = "fail" if step.state == "parked" else "compensate"
            spans.append(Span(phase, step.compensation_started_at, end, label))
    if len(steps) == 1:
        tries = f", {steps[0].attempts} attempts" if steps[0].attempts > 1 else ""
        return Lane(store, spans, f"{steps[0].state}{tries}")
    counts: dict[str, int] = {}
    for step in steps:
        counts[step.state] = counts.get(step.state, 0) + 1
    counted = ", ".join(f"{count} {state}" for state, count in counts.items())
    return Lane(store, spans, f"{count_of(len(steps), 'step')}: {counted}")


def _took(begin: datetime, end: datetime | None) -> str:
    return "" if end is None else f" {duration(end - begin)}"


keep_module_name(__name__)
