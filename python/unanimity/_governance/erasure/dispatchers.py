"""Erases a person from the records of queues and schedules.

Only the process that owns a queue or a schedule can drop its obsolete records, so the erasure asks
it to, and then reads the records again. Invariant: no schedule is changed or deleted, and
a queue loses only the reasons that operators have given.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Collection
from time import monotonic
from typing import TYPE_CHECKING

from ..._base.formatting import count_of
from ..._base.ids import mint
from ..._base.workflow_names import is_dispatcher
from ..._coordination.dropped_work import dismiss, read_dropped
from ..._coordination.internals import Internals
from ..._engine import COMPACT_TOPIC, DROPPED_ID, QUEUE_WORKFLOW, Runs, queue_in
from .leftovers import REVIEW, listed
from .person import CERTAIN, Scope

if TYPE_CHECKING:
    from ..._engine import Trace
    from .eraser import Erasure


_POLL_SECONDS = 0.05
_NAMED_MAX = 5


class Dispatchers:
    """The queues and schedules of a journal, during one erasure."""

    def __init__(self, scope: Scope) -> None:
        """Wait at most the erasure's patience for the owners."""
        self._service, self._person = scope.service, scope.person
        self._timeout_seconds = scope.patience
        self._with_reasons: set[str] = set()

    async def erase(self, found: list[Trace], run_ids: Collection[str], receipt: Erasure) -> None:
        """Drop the records about the person and their finished runs, and report what remains."""
        internals, request_id = Internals(self._service), mint()
        traces = await self._person.find(run_ids) if run_ids else found
        traces = [it for it in traces if is_dispatcher(it.id)]
        for trace in traces:
            if trace.id == DROPPED_ID:
                await self._erase_dropped(run_ids)
            elif trace.mention and trace.id.startswith(f"{QUEUE_WORKFLOW}/"):
                await self._erase_reasons(trace.id)
            await internals.notify(trace.id, COMPACT_TOPIC, request_id)
        ids = [it.id for it in traces if it.mention or it.has_id]
        if not ids:
            return
        may_have_owner = (
            internals.workflows is not None
            or len((await internals.journal_status())["instances_alive"]) > 1
        )
        deadline = monotonic() + (self._timeout_seconds if may_have_owner else 0)
        traces = await self._person.read(ids)
        # The request is dropped together with the obsolete records.
        while any(request_id in it.messages for it in traces) and monotonic() < deadline:
            await asyncio.sleep(_POLL_SECONDS)
            traces = await self._person.read(ids)
        person = self._person
        traces = [
            it
            for it in traces
            if it.mention == CERTAIN
            or ((it.mention or it.has_id) and not person.is_checked("journal", it.id))
        ]
        receipt.locations += [person.location("journal", it.id) for it in traces]
        receipt.left += self._left(traces, request_id)

    async def _erase_dropped(self, run_ids: Collection[str]) -> None:
        """Dismiss the dropped work that was meant for the person's runs, or whose id is theirs."""
        internals = Internals(self._service)
        for item in await read_dropped(internals):
            if self._person.mention_in(item.id) == CERTAIN or not set(run_ids).isdisjoint(
                item.runs
            ):
                await dismiss(internals, item.id, "erased")

    async def _erase_reasons(self, id: str) -> None:
        """Erase the reasons for a queue's changes that name the person, or note them for review."""
        internals, person = Internals(self._service), self._person
        load = await asyncio.to_thread(queue_in, await internals.run_records(id) or "[[], []]")
        for control in json.loads(load).get("controls", ()):
            mention = person.mention_in(control["reason"])
            if mention == CERTAIN or (mention and person.is_confirmed("journal", id)):
                change = {"change": "erase_reason", "at": control["at"], "by": "", "reason": ""}
                name = id.partition("/")[2]
                await internals.call_engine(Runs.control_queue, name, json.dumps(change))
            elif mention:
                self._with_reasons.add(id)

    def _left(self, traces: list[Trace], request_id: str) -> list[str]:
        defined = [it.id for it in traces if it.is_defined_by_subject]
        obsolete = sum(request_id in it.messages for it in traces if it.id not in defined)
        others = [it.id for it in traces if it.id not in defined and request_id not in it.messages]
        has_dropped = DROPPED_ID in others
        reasons = [
            self._person.location("journal", it) for it in others if it in self._with_reasons
        ]
        in_use = len(others) - len(reasons) - has_dropped
        left = []
        if has_dropped:
            left.append(
                "dropped starts or messages that may be about the person; review and dismiss them "
                f"as `{Internals(self._service).command('stuck')}` says, then erase again"
            )
        if reasons:
            left.append(
                f"the reasons for a pause or an override of {count_of(len(reasons), 'queue')}, "
                f"which may be about the person: {listed(reasons)}. Read them with "
                f"service.get_queue(name).describe(). {REVIEW}"
            )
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
