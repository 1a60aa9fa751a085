"""Makes the transactions and runs of a block share its fate.

Invariants: work is in its block's ledger before it is submitted; the verdicts are there before the
restore changes a part, and are carried out before the block ends. Work whose whole effect was
undone leaves the journal, so that it can run again. Other undone work is marked, and cannot.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING, Any

from ..._base.log import logger
from ..._engine import Coordinator
from ..._runtime.bridge import in_thread
from ..._types import CoordinationResult, Outcome, TransactionState
from ..internals import Internals
from .membership import starting_blocks
from .scopes import INSIDE, OUTSIDE, UNSURE
from .storage import Storage

if TYPE_CHECKING:
    from ..service import ServiceCore

_LOG = logger("unanimity")
_WHOLE, _PARTIAL = "whole", "partial"


class Ledger:
    """The work of one block. Each line is a dict, whose first key says what it records."""

    def __init__(self, service: ServiceCore, storage: Storage, block_id: str) -> None:
        """Read nothing yet."""
        self._internals = Internals(service)
        self._storage = storage
        self._block_id = block_id

    def _lines(self, kind: str) -> list[dict[str, Any]]:
        return [it for it in self._storage.ledger(self._block_id) if next(iter(it)) == kind]

    async def _add(self, **line: Any) -> None:
        await in_thread(self._storage.add_to_ledger, self._block_id, line)

    async def add_request(self, id: str, effects: Iterable[object], run: str | None) -> None:
        """Record a new request, with the result of `Write.effect_on` for each of its writes."""
        await self._add(request=id, effects=list(effects), of=run)

    async def add_untouched(self, id: str) -> None:
        """Record that a request has left the parts as they were."""
        await self._add(untouched=id)

    async def add_run(self, id: str, *, may_have_written: bool) -> None:
        """Record a new run, or update what is known about its steps."""
        await self._add(run=id, may_have_written=may_have_written)

    async def add_later_work(self, id: str | None) -> None:
        """Record another's request that may change the block's parts. None has done so."""
        await self._add(later=id)

    def _verdicts(self) -> dict[str, str]:
        return next((it["verdicts"] for it in self._lines("verdicts")), {})

    async def add_awaited(self, id: str) -> None:
        """Record that the block is waiting for a request that may be in an outbox."""
        await self._add(awaited=id)

    def awaits(self, id: str) -> bool:
        """Whether the block has written this request to an outbox, or is waiting for it."""
        return any(it["awaited"] == id for it in self._lines("awaited"))

    def has_request(self, id: str) -> bool:
        """Whether a restore may undo this request."""
        return any(it["request"] == id for it in self._lines("request"))

    def runs(self) -> set[str]:
        """Return the ids of the runs."""
        return {it["run"] for it in self._lines("run")}

    async def has_later_work(self) -> bool:
        """Whether a restore would undo such work."""
        for line in self._lines("later"):
            if line["later"] is None or await self._may_commit(line["later"]):
                return True
        return False

    async def _may_commit(self, id: str) -> bool:
        status = await self._internals.status_of(id)
        return status is not None and status.outcome is not Outcome.ABORTED

    async def judge(self, has_key: Callable[[str, str], bool]) -> None:
        """Record what the restore is about to undo, unless an earlier attempt has done that."""
        if self._lines("verdicts"):
            return
        untouched = {it["untouched"] for it in self._lines("untouched")}
        touched = {it["run"]: it["may_have_written"] for it in self._lines("run")}
        verdicts: dict[str, str] = {}
        of_runs: dict[str, str] = {}
        for line in self._lines("request"):
            effects = {
                it if isinstance(it, str) else INSIDE if has_key(*it) else OUTSIDE
                for it in line["effects"]
            }
            if line["request"] in untouched or effects.isdisjoint((INSIDE, UNSURE)):
                continue
            if await self._may_commit(line["request"]):
                verdict = _WHOLE if effects == {INSIDE} else _PARTIAL
                (of_runs if line["of"] else verdicts)[line["request"]] = verdict
                touched[line["of"]] = True
                self._log_undone(line["request"])
        for line in self._lines("later"):
            if line["later"] is not None and await self._may_commit(line["later"]):
                self._log_undone(line["later"])
        for run in (id for id, is_touched in touched.items() if id and is_touched):
            verdicts[run] = await self._verdict_on_run(run, of_runs)
        if verdicts:
            await self._add(verdicts=verdicts)

    def _log_undone(self, id: str) -> None:
        """Its caller has seen it commit, and may have nothing to do with the block."""
        text = "the restore of %s undoes what the request %s has committed to the block's parts"
        _LOG.warning(text, self._block_id, id, extra={"coordination_id": id})

    async def _verdict_on_run(self, id: str, transactions: dict[str, str]) -> str:
        """A step may have any effect, so only a run of transactions can be undone as a whole."""
        run, host = await self._internals.describe(id), self._internals.workflows
        if run is None or run.completed_at is None or host is None:
            return _PARTIAL
        # The later attempts of the transaction "x" are named "x~2" and so on.
        whole = [it for it, verdict in transactions.items() if verdict == _WHOLE]
        undone = {*whole, *(it.rpartition("~")[0] for it in whole)}
        return _WHOLE if undone.issuperset(await host.calls_with_effects(id)) else _PARTIAL

    async def settle(self, slot: str) -> None:
        """Carry out the verdicts, after the restore."""
        verdicts = self._verdicts()
        for id in verdicts:
            if (record := await self._internals.describe(id)) is not None:
                began_at = record.created_at.isoformat()
                await in_thread(self._storage.mark_undone, slot, id, began_at)
        if whole := [id for id, verdict in verdicts.items() if verdict == _WHOLE]:
            remove = partial(Coordinator.remove, may_run_again=True)
            _, kept = await self._internals.call_engine(remove, whole)
            for id in set(whole).difference(kept):
                self._storage.unmark_undone(id)


def add_outbox_request(id: str) -> None:
    """Make a request that the caller writes to an outbox belong to the caller's blocks."""
    for block in starting_blocks():
        # A blocking caller may have no event loop.
        Storage(block.journal).add_to_ledger(block.id, {"awaited": id})


async def refusal_of_undone(
    service: ServiceCore, storage: Storage, id: str
) -> CoordinationResult | None:
    """Return the result for a repetition of work that a restore has undone in part."""
    if (began_at := storage.undone_mark(id)) is None:
        return None
    record = await Internals(service).describe(id)
    if record is None or record.created_at.isoformat() != began_at:
        return None
    message = (
        f"the restore of a protected block has undone the changes of {id} to the block's parts, "
        "but it may have had other effects, so it cannot run again; check those, and submit what "
        "is missing under a new id"
    )
    stores = record.participating_stores
    return CoordinationResult(
        id, False, TransactionState.FAILED, message, 0, stores, 0, 0, "request.undone"
    )
