"""Erases a person from the records of queues and schedules.

Only the process that owns a queue or a schedule can drop its obsolete records, so the erasure asks
it to, and then reads the records again. Invariant: no schedule is changed or deleted.
"""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Collection, Iterator
from functools import partial
from time import monotonic
from typing import TYPE_CHECKING, Any

from .._base.formatting import count_of
from .._base.ids import mint
from .._base.workflow_names import is_dispatcher
from .._coordination.internals import Internals
from .._engine import COMPACT_TOPIC, schedule_in
from .records import read_records, run_rows_with, strings_in

if TYPE_CHECKING:
    from .._coordination.service import ServiceCore
    from .._engine import Coordinator

__all__ = ["Dispatchers", "is_named_in"]

_POLL_SECONDS = 0.05
_NAMED_MAX = 5
# The suffixes that the engine appends to an id: a scheduled time, and the numbers of calls.
_GENERATED = re.compile(r"(@\d{4}-[\d-]+T[\d:.]+Z)?(//\d+)*$")


def is_named_in(id: str, subject: str) -> bool:
    """Whether an id contains the subject as a word, as `tidy-ann` contains `ann`."""
    word = rf"(?<![^\W_]){re.escape(subject)}(?![^\W_])"
    return re.search(word, _GENERATED.sub("", id)) is not None


class Dispatchers:
    """The queues and schedules of a journal, during one erasure."""

    def __init__(self, service: ServiceCore, subject: str, timeout_seconds: float) -> None:
        """Wait at most `timeout_seconds` for the owners."""
        self._service, self._subject = service, subject
        self._timeout_seconds = timeout_seconds

    async def erase(self, run_ids: Collection[str]) -> list[str]:
        """Drop the records about the subject and its finished runs. Returns what remains."""
        request_id, mentioning = mint(), []
        for id in await self._containing([self._subject, *run_ids]):
            if self._mentions(await read_records(self._service, id)):
                mentioning.append(id)
            await Internals(self._service).call_engine(partial(_compact, id, request_id))
        if mentioning and await self._may_have_owner():
            await self._wait_for_compaction(mentioning, request_id)
        return await self._left(mentioning, request_id)

    async def _containing(self, texts: list[str]) -> list[str]:
        rows = run_rows_with(self._service, texts)
        return [row["id"] async for row in rows if is_dispatcher(row["id"])]

    async def _may_have_owner(self) -> bool:
        internals = Internals(self._service)
        if internals.workflows is not None:
            return True
        status: Any = await internals.call_engine(lambda it, future: it.journal_status(future))
        return len(status["instances_alive"]) > 1

    async def _wait_for_compaction(self, ids: list[str], request_id: str) -> None:
        """Wait until the request is gone, which is dropped together with the obsolete records."""
        deadline = monotonic() + self._timeout_seconds
        for id in ids:
            while request_id in (await read_records(self._service, id) or ""):
                if monotonic() >= deadline:
                    return
                await asyncio.sleep(_POLL_SECONDS)

    async def _left(self, ids: list[str], request_id: str) -> list[str]:
        defined, obsolete, in_use = [], 0, 0
        for id in ids:
            records = await read_records(self._service, id)
            if records is None or not self._mentions(records):
                continue
            if self._is_in_current_definition(records):
                defined.append(id)
            elif request_id in records:
                obsolete += 1
            else:
                in_use += 1
        left = []
        if defined:
            # The receipt must not reveal a schedule's own id, which may name the person.
            left.append(
                f"the id or the arguments of {count_of(len(defined), 'schedule')}; call "
                "service.get_schedule(id).delete(), then erase again. To see the id, run "
                f"`{Internals(self._service).command('show')}` with "
                f"{', '.join(defined[:_NAMED_MAX])}"
                + (f" (the first {_NAMED_MAX})" if len(defined) > _NAMED_MAX else "")
            )
        nouns = "queue or schedule", "queues or schedules"
        if obsolete:
            left.append(
                f"old records of {count_of(obsolete, *nouns)}, which only a service with "
                "workflows can remove; erase again while such a service is running"
            )
        if in_use:
            left.append(
                f"the ids of open runs in {count_of(in_use, *nouns)}; cancel those runs or let "
                "them finish, then erase again"
            )
        return left

    def _mentions(self, records: str | None) -> bool:
        parts = () if records is None else _parts_of(json.loads(records))
        return any(map(self._is_in, parts))

    def _is_in_current_definition(self, records: str) -> bool:
        definitions = [it for it in _parts_of(json.loads(records)) if isinstance(it, dict)]
        # Messages follow the history, and the latest definition in either is the current one.
        return bool(definitions and schedule_in(records)) and self._is_in(definitions[-1])

    def _is_in(self, part: str | dict[str, Any]) -> bool:
        if isinstance(part, str):
            return is_named_in(part, self._subject)
        values = strings_in([part["arguments"], part["metadata"]])
        return is_named_in(part["plan"]["id"], self._subject) or self._subject in values


def _parts_of(stored: Any) -> Iterator[str | dict[str, Any]]:
    """Yield the run ids and the schedule definitions in records, in order.

    The format is defined in `src/model/queue.rs` and `src/model/schedule.rs`.
    """
    if isinstance(stored, list):
        for inner in stored:
            yield from _parts_of(inner)
    elif isinstance(stored, dict) and "plan" in stored:
        yield stored
    elif isinstance(stored, dict):
        for name, inner in stored.items():
            if name == "member":
                yield inner[0][0]
            elif name == "ticket":
                yield inner[0]
            elif name in ("successor", "last_run", "run_ended") and inner is not None:
                yield inner
            yield from _parts_of(inner)


def _compact(id: str, request_id: str, engine: Coordinator, future: asyncio.Future[bool]) -> None:
    engine.runs().send(id, request_id, COMPACT_TOPIC, None, future)
