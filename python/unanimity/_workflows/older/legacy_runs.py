"""Converts the runs of release 3d7cb57c to histories.

That release stored the n-th call of a run as the coordination `RUN//n`, its n-th message as
`RUN//inbox/n`, and its error as `RUN//end`. The metadata of a call lists the events that the
function had received before it. Call numbers can have gaps, but fewer than `_WINDOW` in a row.

Invariants: a call keeps its number, because a child or a transaction has it in its id; converting
changes nothing, so it can be repeated after a crash.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from ..._base.workflow_names import WORKFLOW_KEY
from ..._coordination.transactions.retry_attempts import ANSWER_KEY, attempt_id
from ..._engine import HISTORY_KEY, RETRY_TOPIC, Policy, RunHistory
from ..._types import CoordinationType, TransactionState
from ..declarations.decorators import may_have_compensation
from ..outcomes import Describe, belongs_to, committed_at, micros, outcome_of

if TYPE_CHECKING:
    from ..._observe.history.records import CoordinationRecord

SUPERSEDED = {"superseded": True}
"""The result of a step's saga that was still open when the journal was upgraded."""
_WINDOW = 32
_READ_AHEAD_MAX = 250
_NO_RECORDS = "[[], []]"


@dataclass
class Converted:
    """The history of a run, as the tuples that `_engine.pyi` lists."""

    entries: list[tuple[Any, ...]] = field(default_factory=list)
    next_call: int = 0
    parked: list[CoordinationRecord] = field(default_factory=list)
    """The sagas of the steps that are waiting for an operator."""


async def history_of(
    describe: Describe, run_id: str, records: str | None, module: str = ""
) -> RunHistory:
    """Return the history of a run in either format. `records` is the result of `read_run`."""
    history = RunHistory(records or _NO_RECORDS)
    if history.is_recorded:
        return history
    return RunHistory(records or _NO_RECORDS, (await convert(describe, run_id, module)).entries)


async def convert(describe: Describe, run_id: str, module: str) -> Converted:
    """Read the records of a run. `module` is that of its workflow."""
    records = await _read_calls(describe, run_id)
    converted = Converted(next_call=max(records, default=-1) + 1)
    events: list[list[Any]] = []
    patches: set[str] = set()
    for record in records.values():
        note = record.metadata[HISTORY_KEY]
        if (known := len(events) - note["from"]) >= 0:
            events += note["told"][known:]
        patches.update(note.get("patches", ()))
    # Only the events have the errors of transactions.
    failed = {it[1]: it for it in events if it[0] == "result" and len(it) > 3}
    numbers: dict[str, int] = {}
    for number, record in records.items():
        if "place" in record.metadata[HISTORY_KEY]:
            converted.entries.append(_scheduled(number, record, numbers, module))
            if "undoes" in record.metadata[HISTORY_KEY] or _path_of(record) not in failed:
                converted.entries += await _progress(describe, number, record, converted)
    for path, (_, _, at, error) in failed.items():
        if path not in numbers:
            numbers[path], converted.next_call = converted.next_call, converted.next_call + 1
            call = (numbers[path], path, Policy("", "", "transaction"), None, None, None, False)
            converted.entries.append(("scheduled", at, *call))
        converted.entries.append(("completed", at, numbers[path], 1, {"error": error}))
    messages = await _read_messages(describe, run_id)
    converted.entries += [it for it in messages if it[3] != RETRY_TOPIC]
    converted.entries += _deliveries(events, numbers, messages)
    converted.entries += [("patched", 0, name) for name in sorted(patches)]
    return converted


async def _read_calls(describe: Describe, run_id: str) -> dict[int, CoordinationRecord]:
    records: dict[int, CoordinationRecord] = {}
    first = after_last = 0
    while first < after_last + _WINDOW:
        numbers = range(first, after_last + _WINDOW + min(after_last, _READ_AHEAD_MAX))
        found = await asyncio.gather(*(describe(f"{run_id}//{number}") for number in numbers))
        for number, record in zip(numbers, found, strict=True):
            if belongs_to(record, run_id) and record and HISTORY_KEY in record.metadata:
                records[number], after_last = record, number + 1
        first = numbers.stop
    return records


async def _read_messages(describe: Describe, run_id: str) -> list[tuple[Any, ...]]:
    messages: list[tuple[Any, ...]] = []
    while True:
        numbers = range(len(messages), len(messages) + 1 + min(len(messages), _READ_AHEAD_MAX))
        for record in await asyncio.gather(*(describe(f"{run_id}//inbox/{n}") for n in numbers)):
            if record is None or not belongs_to(record, run_id):
                return messages
            body, at = record.operations[0], micros(record.created_at)
            messages.append(("imported", at, body["message_id"], body["topic"], body["value"]))


def _path_of(record: CoordinationRecord) -> str:
    return str(record.metadata[HISTORY_KEY]["place"])


def _kind_of(record: CoordinationRecord) -> str:
    if record.coordination_type is CoordinationType.TWO_PHASE_COMMIT:
        return "transaction"
    return "child" if WORKFLOW_KEY in record.metadata else "step"


def _scheduled(
    number: int, record: CoordinationRecord, numbers: dict[str, int], workflow_module: str
) -> tuple[Any, ...]:
    note, kind, path = record.metadata[HISTORY_KEY], _kind_of(record), _path_of(record)
    # The operations of a transaction belong to its stores, so its note has the arguments.
    call = note if kind == "transaction" else record.operations[0]
    module, undoing = call.get("module") or "", note.get("undoing")
    is_declared = kind != "child" and may_have_compensation(note["name"], module, workflow_module)
    policy = Policy(
        note["name"],
        module,
        kind,
        is_read_only="reads" in note,
        is_pivot="pivot" in note,
        is_compensable=bool(undoing or is_declared),
    )
    at = micros(record.created_at)
    if "undoes" in note:
        return "scheduled", at, number, path, policy, None, None, numbers.get(path, number), False
    numbers[path] = number
    is_after_pivot = kind == "step" and bool(call.get("pivot"))
    return "scheduled", at, number, path, policy, call["arguments"], undoing, None, is_after_pivot


async def _progress(
    describe: Describe, number: int, record: CoordinationRecord, converted: Converted
) -> list[tuple[Any, ...]]:
    """Return the entries for what has happened to a call since it was scheduled."""
    kind, at = _kind_of(record), micros(record.completed_at or record.updated_at)
    if kind == "transaction":
        committed = await _committed_attempt(describe, record)
        if committed is None:
            return []
        outcome = committed.metadata.get(ANSWER_KEY) or {"value": None}
        return [("completed", committed_at(committed), number, 1, outcome)]
    step = record.steps[0] if record.steps else None
    if step is not None and step.result == SUPERSEDED:
        return []
    attempts = 1 if step is None else max(step.attempts, 1)
    if step is not None and step.state == "completed":
        is_compensation = "undoes" in record.metadata[HISTORY_KEY]
        outcome = {"value": None} if is_compensation else await outcome_of(describe, record)
        at = at if step.completed_at is None else micros(step.completed_at)
        return [("completed", at, number, attempts, outcome)]
    if record.completed_at is not None or (kind == "step" and record.decision == "ABORT"):
        return [("completed", at, number, attempts, await outcome_of(describe, record))]
    if kind == "child":
        return [("child", at, number)]
    failure = ("failed", at, number, attempts, (step and step.note) or "it has no retries left")
    if record.state is TransactionState.FAILED:
        converted.parked.append(record)
        return [failure, ("parked", at, number)]
    return [failure] if step is not None and step.note else []


def _deliveries(
    events: list[list[Any]], numbers: dict[str, int], messages: list[tuple[Any, ...]]
) -> list[tuple[Any, ...]]:
    entries: list[tuple[Any, ...]] = []
    seen: set[str] = set()
    for kind, subject, at, *_ in events:
        if kind == "time":
            entries.append(("ended" if subject == "end" else "time", at))
        elif kind == "result" and subject in numbers:
            entries.append(("result", at, numbers[subject]))
        elif kind == "message" and int(subject) < len(messages):
            _, _, id, topic, _ = messages[int(subject)]
            if id not in seen and topic != RETRY_TOPIC:
                seen.add(id)
                entries.append(("message", at, id))
        else:
            # The replay parks the run, because it finds no message with this id.
            entries.append(("message", at, f"or call {subject}"))
    return entries


async def _committed_attempt(
    describe: Describe, first: CoordinationRecord
) -> CoordinationRecord | None:
    number, record = 1, first
    while record.state is TransactionState.ABORTED:
        number += 1
        later = await describe(attempt_id(first.coordination_id, number))
        if later is None:
            return None
        record = later
    return record if record.decision == "COMMIT" else None
