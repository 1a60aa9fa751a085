"""Reads the journal's coordinations page by page."""

from __future__ import annotations

from collections.abc import AsyncIterator
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING, Any

from .._coordination.internals import Internals
from .._engine import RunHistory
from .._history.records import history_filter

if TYPE_CHECKING:
    from asyncio import Future

    from .._coordination.service import ServiceCore
    from .._engine import Coordinator

__all__ = ["records_of"]

_RECORDS_PER_PAGE = 200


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
    """Yield the workflow runs whose histories contain a string, with those values as a step."""
    call = Internals(service).call_engine
    chosen: dict[str, Any] = {"texts": texts, "limit": _RECORDS_PER_PAGE}
    while True:
        rows: Any = await call(lambda engine, future: engine.runs().list(chosen, future))
        page = rows.take(_RECORDS_PER_PAGE)
        for run in page:
            record = await call(partial(_describe, run["id"]))
            records = await call(partial(_read, run["id"]))
            if record is not None and records is not None:
                values = {"result": _values_in(RunHistory(records))}
                yield {**record, "steps": [*record["steps"], values]}
        if len(page) < _RECORDS_PER_PAGE:
            return
        chosen.update(before_time=page[-1]["started_at"], before_id=page[-1]["id"])


def _describe(id: str, engine: Coordinator, future: Future[Any]) -> None:
    engine.describe(id, future)


def _read(id: str, engine: Coordinator, future: Future[Any]) -> None:
    engine.runs().read(id, future)


def _values_in(history: RunHistory) -> list[Any]:
    calls = [[it.arguments(), *(it.outcome() or {}).values()] for it in history.calls()]
    messages = (history.message(id) for id, *_ in history.messages())
    return [calls, [message[2] for message in messages if message is not None]]
