"""Reads the journal's coordinations page by page."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Iterator, Mapping
from datetime import datetime
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING, Any

from .._base.workflow_names import RUN_KEY, is_dispatcher
from .._coordination.internals import Internals
from .._engine import RunHistory
from .._history.records import history_filter

if TYPE_CHECKING:
    from asyncio import Future

    from .._coordination.service import ServiceCore
    from .._engine import Coordinator

__all__ = [
    "FAILED_BLOCKS",
    "NOTED_IDS",
    "operations_in",
    "parent_of",
    "read_records",
    "records_of",
    "run_rows_with",
    "saga_of",
    "strings_in",
]

NOTED_IDS = "unanimity_ids"
"""The metadata key under which `Memory` records the ids that it changed, each with its subject."""

FAILED_BLOCKS = "operations_of_failed_blocks"
"""The key of a run's record that lists the operations of its aborted transaction blocks."""

_RECORDS_PER_PAGE = 200
_BLOCKS = "operations_of_blocks"
_HOP_KEY = "unanimity.stop"


async def records_of(
    service: ServiceCore,
    *,
    since: datetime | None = None,
    texts: list[str] | None = None,
) -> AsyncIterator[dict[str, Any]]:
    """Yield coordinations, newest first.

    With `texts`, yield only those that contain one of the strings, plus a few false positives.
    """
    runs = set()
    if texts:
        async for run in _runs_with(service, texts):
            runs.add(run["coordination_id"])
            yield run
    chosen = history_filter(None, None, None, since, _RECORDS_PER_PAGE)
    chosen["texts"] = texts
    seen: set[str] = set()
    while True:
        page = await Internals(service).history_rows(chosen)
        new = [record for record in page if record["coordination_id"] not in seen]
        for record in new:
            if record["coordination_id"] not in runs:
                yield record
        if len(page) < chosen["limit"]:
            return
        if new:
            # Pages can overlap, because several coordinations may start in the same microsecond.
            seen = {record["coordination_id"] for record in page}
            chosen["until"] = page[-1]["created_at"]
        else:
            chosen["limit"] *= 2


async def _runs_with(service: ServiceCore, texts: list[str]) -> AsyncIterator[dict[str, Any]]:
    """Yield the workflow runs whose histories contain a string, with those histories."""
    async for run in run_rows_with(service, texts):
        if is_dispatcher(run["id"]):
            continue
        record = await Internals(service).call_engine(partial(_describe, run["id"]))
        records = await read_records(service, run["id"])
        if record is not None and records is not None:
            yield _with_history(record, records)


async def run_rows_with(service: ServiceCore, texts: list[str]) -> AsyncIterator[dict[str, Any]]:
    """Yield the rows of the runs, queues and schedules whose records contain a string."""
    call = Internals(service).call_engine
    chosen: dict[str, Any] = {"texts": texts, "limit": _RECORDS_PER_PAGE}
    while True:
        rows: Any = await call(lambda engine, future: engine.runs().list(chosen, future))
        page = rows.take(_RECORDS_PER_PAGE)
        for run in page:
            yield run
        if len(page) < _RECORDS_PER_PAGE:
            return
        chosen.update(before_time=page[-1]["started_at"], before_id=page[-1]["id"])


def _describe(id: str, engine: Coordinator, future: Future[Any]) -> None:
    engine.describe(id, future)


async def read_records(service: ServiceCore, id: str) -> str | None:
    """Return the records of a run, a queue or a schedule, as JSON."""
    return await Internals(service).call_engine(lambda it, future: it.runs().read(id, future))


def _with_history(run: dict[str, Any], records: str) -> dict[str, Any]:
    """Add the values in a run's history as a step, and the operations of its transaction blocks."""
    history = RunHistory(records)
    values: list[Any] = [history.arguments()]
    if history.streams():
        values += _published_in(records)
    blocks: dict[str, list[dict[str, Any]]] = {_BLOCKS: [], FAILED_BLOCKS: []}
    for call in history.calls():
        arguments = call.arguments()
        if call.kind == "transaction" and isinstance(arguments, list):
            key = FAILED_BLOCKS if call.state == "failed" else _BLOCKS
            blocks[key] += [*arguments, *(call.undoing() or ())]
        else:
            values.append(arguments)
        values += (call.outcome() or {}).values()
    messages = (history.message(id) for id, *_ in history.messages())
    values += [message[2] for message in messages if message is not None]
    return {**run, "steps": [*run["steps"], {"result": values}], **blocks}


def _published_in(records: str) -> Iterator[tuple[str, Any]]:
    """Yield each published value in its stored form, with the name of its stream."""
    batches, _ = json.loads(records)
    for entry in chain.from_iterable(batches):
        if item := entry.get("published") or entry.get("carried"):
            yield item["stream"], item["value"]


def strings_in(value: Any) -> Iterator[str]:
    """Yield every str in a value."""
    if isinstance(value, str):
        yield value
    elif isinstance(value, Mapping):
        for key, inner in value.items():
            yield str(key)
            yield from strings_in(inner)
    # Checking the types first is much faster for an embedding than visiting each number.
    elif isinstance(value, (list, tuple)) and not set(map(type, value)) <= {float, int}:
        for inner in value:
            yield from strings_in(inner)


def operations_in(record: dict[str, Any]) -> list[dict[str, Any]]:
    """Return every operation that a record from `records_of` contains, executed or not."""
    return [*record["operations"], *record.get(_BLOCKS, ()), *record.get(FAILED_BLOCKS, ())]


def saga_of(record: dict[str, Any]) -> str | None:
    """Return the id of the choreographed saga whose step or compensation this coordination is."""
    saga: str | None = record["metadata"].get(_HOP_KEY, {}).get("coordination_id")
    return saga


def parent_of(record: dict[str, Any]) -> str | None:
    """Return the id of the run or choreographed saga that began this coordination as a step."""
    run: str | None = record["metadata"].get(RUN_KEY)
    return run or saga_of(record)
