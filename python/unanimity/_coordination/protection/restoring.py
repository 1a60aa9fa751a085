"""Restores the parts of a block, whether it has raised or its process has died.

Invariants: the caller has the block's claim, so the block's code has ended; what a restore replaces
is durable before its transaction begins; the block stays open until every store has applied that.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING

from ..._base.formatting import command
from ..._base.ids import mint
from ..._base.log import logger
from ..._base.timeouts import with_timeout
from ..._engine import Coordinator
from ..._exceptions import StoreError
from ..._runtime.bridge import in_thread
from ..._stores.vectors import with_packing
from ..._types import CoordinationRequest, CoordinationType, Outcome
from ..internals import Internals
from .kinds import Budget, Kind, Operation, Values
from .parts import changes, locations_of, open_parts
from .storage import Record, SavedPart, Storage

if TYPE_CHECKING:
    from ..service import ServiceCore

_LOG = logger("unanimity")
# A block may have made its parts larger than it could have saved them.
_GROWTH_MAX = 4
_DELIVERY_SECONDS = 30


def advice_for(record: Record) -> str:
    """Say what an operator can do about a block that was not restored."""
    keep = command("resolve", record.id, "commit", reason="why")
    restore = (
        f"to restore the copy, call service.resolve({record.id!r}, 'abort', reason)"
        if record.is_held
        else f"fix the cause, and a service with its stores ({', '.join(record.stores)}) retries"
    )
    return f"{restore}; to keep the data as it is, run `{keep}`"


def request_of(service: ServiceCore, id: str, operations: list[Operation]) -> CoordinationRequest:
    """Return the transaction of a restore."""
    stores = list(dict.fromkeys(it["store"] for it in operations))
    timeout = max(1, round(Internals(service).default_timeout))
    return CoordinationRequest(id, CoordinationType.TWO_PHASE_COMMIT, stores, operations, timeout)


class Restore:
    """One attempt to restore a block."""

    def __init__(self, service: ServiceCore, storage: Storage, slot: str, record: Record) -> None:
        """Wrap a record that was read under its claim."""
        self._service = service
        self._storage = storage
        self._slot = slot
        self._record = record

    async def run(self) -> None:
        """Restore the parts and end the block, or park it and raise StoreError."""
        record = self._record
        if record.is_held:
            raise self._error()
        try:
            await self._restore()
        except Exception as error:
            record.problem = str(error) or repr(error)
            # On a full disk, the block still stays open, and the caller gets the cause.
            with suppress(OSError):
                await in_thread(self._storage.write_record, self._slot, record)
            raise self._error() from error
        await in_thread(self._storage.end, self._slot)

    def _error(self) -> StoreError:
        return StoreError(
            f"the block '{self._record.name}' was not restored: {self._record.problem}",
            code="store.not_restored",
            coordination_id=self._record.id,
            hint=advice_for(self._record),
        )

    async def _restore(self) -> None:
        journal = self._storage.journal
        is_applied = await self._is_applied()
        saved: list[SavedPart] = await in_thread(self._storage.saved, self._slot, self._record)
        parts = await open_parts(self._service.stores, saved, journal)
        for part, before in zip(parts, saved, strict=True):
            if set(here := locations_of(part, journal)).isdisjoint(before.locations):
                raise StoreError(f"'{part.name}' was {before.locations[0]}, but is now {here[0]}")
            part.check_layout(before.layout)
        if not is_applied or self._record.is_preliminary:
            await self._write_back(parts, saved)
        for part, before in zip(parts, saved, strict=True):
            await in_thread(part.restore_layout, before.layout)
            await in_thread(part.sync)

    async def _write_back(self, parts: list[Kind], saved: list[SavedPart]) -> None:
        budget = Budget(_GROWTH_MAX)
        before = [it.values for it in saved]
        now = [await part.read(budget, keys) for part, keys in zip(parts, before, strict=True)]
        if now == before:
            return
        cleared = [it.without_obstacles(now[at], before[at]) for at, it in enumerate(parts)]
        if cleared != now:
            await self._commit(parts, now, cleared, is_preliminary=True)
        await self._commit(parts, cleared, before, is_preliminary=False)

    async def _commit(
        self, parts: list[Kind], now: list[Values], target: list[Values], *, is_preliminary: bool
    ) -> None:
        id = f"unanimity.restore-{mint()}"
        self._record.transaction = id
        self._record.is_preliminary = is_preliminary
        await in_thread(self._storage.write_record, self._slot, self._record)
        reverse = await in_thread(changes, parts, target, now)
        await in_thread(self._storage.keep_replaced, self._slot, id, reverse)
        request = request_of(self._service, id, await in_thread(changes, parts, now, target))
        request.metadata = {"block": self._record.name}
        _LOG.warning(
            "restoring an unfinished block; service.replaced_by(%r) has the replaced data", id
        )
        request = with_packing(request, self._service._vector_stores)
        result = await self._service.coordinate_transaction(request)
        if not await self._is_applied():
            result.raise_for_state()

    async def _is_applied(self) -> bool:
        """Wait for the latest transaction, and forget it if it has changed nothing."""
        if (id := self._record.transaction) is None:
            return False
        internals = Internals(self._service)
        if (known := await internals.describe(id)) is None:
            # Retention or an erasure may have removed it, so its replaced data stays.
            self._record.transaction = None
            return False
        if known.completed_at is None and known.owner not in await internals.processes():
            await internals.call_engine(Coordinator.recover)
        try:
            result = await with_timeout(internals.end_of(id), _DELIVERY_SECONDS)
        except asyncio.TimeoutError:
            raise StoreError(f"its transaction {id} has not finished yet") from None
        if result.outcome is not Outcome.ABORTED:
            return result.raise_for_state().success
        if (path := self._storage.replaced().get(id)) is not None:
            path.unlink(missing_ok=True)
        self._record.transaction = None
        return False
