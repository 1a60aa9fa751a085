"""Finds the blocks that nobody is running: at the start, periodically, and before an erasure."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, suppress
from contextvars import Context
from functools import partial
from typing import TYPE_CHECKING
from weakref import ref

from ..._base.contexts import asynccontextmanager
from ..._base.ids import mint
from ..._base.log import logger
from ..._engine import record_empty
from ..._exceptions import InvalidRequest, LockTimeout, ServiceClosed, UnanimityError
from ..._runtime.bridge import in_thread
from ..._runtime.cleanup import run_later, run_to_completion
from ..._types import CoordinationResult, TransactionState
from ..internals import Internals
from ..service import IS_RESTORING
from ..service_locks import names_held_in
from .board import remove_dead_boards
from .gate import Gate
from .storage import Record, Storage
from .waiting import Patience

if TYPE_CHECKING:
    from ..service import ServiceCore

_LOG = logger("unanimity")
_PATIENCE_SECONDS = 30
_DAY = 86_400


class Recovery:
    """The periodic recovery of one service, which it does not keep alive."""

    def __init__(self, service: ServiceCore, storage: Storage) -> None:
        """Start nothing yet."""
        self.storage = storage
        self.gate = Gate(service, storage)
        self.restored: list[str] = []
        """The blocks that were restored at the start, until `recover()` reports them."""
        self._service = ref(service)
        self._interval = service._service_config.recovery.recovery_interval_seconds
        self._sightings: dict[str, int] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._is_stopped = False

    def start(self, started: asyncio.Future[None]) -> asyncio.Future[None] | None:
        """Begin when the engine has started. Returns the first pass, if it has any work."""
        self._started = started
        return Context().run(self._tick, True)

    def stop(self) -> None:
        """Cancel the next pass, whose timer would keep the gate in memory."""
        self._is_stopped = True
        if self._timer is not None:
            self._timer.cancel()

    def _tick(self, is_first: bool = False) -> asyncio.Future[None] | None:
        service = self._service()
        if service is None or Internals(service).is_closed:
            return None
        if Internals(service).started is not self._started:
            return None
        # The engine reports a journal that cannot be read.
        with suppress(OSError):
            remove_dead_boards(self.storage)
            if self.storage.has_leftovers():
                return run_later(self._pass(service, is_first))
        self._schedule()
        return None

    def _schedule(self) -> None:
        if self._interval and not self._is_stopped:
            loop = self._started.get_loop()
            self._timer = loop.call_later(self._interval, self._tick, context=Context())

    async def _pass(self, service: ServiceCore, is_first: bool) -> None:
        IS_RESTORING.set(True)
        await asyncio.wait([self._started])
        if self._started.cancelled() or self._started.exception():
            return
        try:
            restored = await self.run(service, backs_off=True)
            if is_first:
                self.restored += restored
                self._log_parked()
            # The engine's setting comes first, because a command disables retention there.
            configured = service._service_config.retention.finished_days
            if (days := service._settings.get("finished_days", configured)) is not None:
                await in_thread(self.storage.remove_replaced, days * _DAY)
        except ServiceClosed:
            return
        except (UnanimityError, OSError) as error:
            _LOG.warning("cannot recover protected blocks: %s", error)
        self._schedule()

    def _log_parked(self) -> None:
        for record in self.storage.records().values():
            if record.problem is not None:
                from .restoring import error_of

                extra = {"coordination_id": record.id, "store": None, "code": "store.not_restored"}
                _LOG.error("%s", error_of(record), extra=extra)

    async def run(self, service: ServiceCore, *, backs_off: bool = False) -> list[str]:
        """Restore the blocks whose stores the service has, and return their ids."""
        self.gate.entries.remove_dead()
        self.storage.remove_unused_ledgers()
        newest_first = sorted(self.storage.records().items(), key=lambda it: -it[1].started_at)
        records = dict(newest_first)
        for slot in self.storage.slots() - records.keys():
            _discard_unopened(self.storage, slot)
        alive = await Internals(service).processes() if records else {}
        due = {slot: it for slot, it in records.items() if it.problem or it.owner not in alive}
        counts = {it.id: self._sightings.get(it.id, 0) + backs_off for it in due.values()}
        self._sightings = counts
        restored = []
        for slot, record in due.items():
            # Each failed attempt may put the part into the journal, so the pauses double.
            is_paused = backs_off and counts[record.id].bit_count() > 1
            if is_paused or not service.stores.keys() >= set(record.stores):
                continue
            try:
                if await _restore(self.gate, slot, record, _PATIENCE_SECONDS):
                    restored.append(record.id)
            except ServiceClosed:
                raise
            except UnanimityError as error:
                _LOG.warning("%s", error)
        return restored


def _discard_unopened(storage: Storage, slot: str) -> bool:
    """Remove what a crash has left outside a block. Returns whether the slot was unused."""
    claim = storage.claim(slot)
    try:
        if is_unused := claim.take() and storage.record(slot) is None:
            storage.end(slot)
        return is_unused
    finally:
        claim.release()


@asynccontextmanager
async def _taken_over(
    service: ServiceCore, storage: Storage, slot: str, seen: Record, seconds: float
) -> AsyncIterator[Record | None]:
    """Hold a block's lock and claim. Yields its current record, unless it has ended."""

    def current() -> Record | None:
        record = storage.record(slot)
        return record if record is not None and record.id == seen.id else None

    patience = Patience(seconds)
    holder = f"the block '{seen.name}'"
    async with AsyncExitStack() as stack:
        # The lock's holder may restore the block itself, and then keep the lock for a long time.
        while current() is not None:
            try:
                # A transaction may be inside a plain lock with the block's name.
                if seen.name not in names_held_in(service):
                    lock = service.lock(seen.name, timeout_seconds=min(1, seconds))
                    await stack.enter_async_context(lock)
            except LockTimeout:
                await patience.pause(holder)
            else:
                await patience.take(claim := storage.claim(slot), holder)
                stack.callback(claim.release)
                break
        yield current()


async def _restore(gate: Gate, slot: str, seen: Record, seconds: float) -> bool:
    from .restoring import Restore

    async with _taken_over(gate.service, gate.storage, slot, seen, seconds) as record:
        if record is not None:
            await run_to_completion(Restore(gate, slot, record).run())
    return record is not None


async def gate_of(service: ServiceCore) -> Gate:
    """Start a service whose journal is a file, and return its gate."""
    await Internals(service).ready()
    gate = Internals(service).gate
    assert gate is not None, "the start creates it"
    return gate


async def resolve(
    service: ServiceCore, storage: Storage, id: str, outcome: str, reason: str
) -> CoordinationResult:
    """Keep the current data of a block that is not running ("commit"), or restore its copy."""
    from .restoring import Restore

    internals = Internals(service)
    for slot, seen in storage.records().items():
        if seen.id != id:
            continue
        async with _taken_over(service, storage, slot, seen, _PATIENCE_SECONDS) as record:
            if record is None:
                break
            if is_kept := outcome == "commit":
                latest = await internals.describe(record.transaction or id)
                if latest is not None and latest.completed_at is None:
                    raise InvalidRequest(f"{id} is being restored; finish {record.transaction}")
                if hasattr(os, "sync"):
                    # The copy, which names the files, may be damaged, and the stores unknown here.
                    await in_thread(os.sync)
            elif missing := sorted(set(record.stores) - service.stores.keys()):
                raise InvalidRequest(
                    f"restoring {id} requires the stores {', '.join(missing)}; call resolve() on "
                    "a service that has them"
                )
            note = {"block": id, "resolved_as": outcome, "reason": reason}
            await internals.call_engine(partial(record_empty, mint(), "unanimity.blocks", note))
            record.is_held = False
            restore = Restore(await gate_of(service), slot, record, is_forced=True)
            await run_to_completion(in_thread(storage.end, slot, id) if is_kept else restore.run())
            state = TransactionState.COMMITTED if is_kept else TransactionState.ABORTED
            return CoordinationResult(id, is_kept, state, None, 0, record.stores, 0, 0)
    raise InvalidRequest(f"{id} is not an open block; `unanimity stuck` lists those")


@asynccontextmanager
async def without_blocks(service: ServiceCore, seconds: float) -> AsyncIterator[None]:
    """Let all blocks end, and delay new ones, so no copy outlasts an erasure.

    That includes blocks on unknown stores, since services can name one database differently.
    A block looks for erasures after it has taken its claim, so one of the two sees the other.
    """
    await service.start()
    if (storage := Storage.at(Internals(service).journal_location())) is None:
        yield
        return
    patience = Patience(seconds)
    erasure = storage.erasure(mint())
    await Patience(None).take(erasure, "an erasure")
    try:
        remove_dead_boards(storage)
        for slot in storage.slots():
            while not _discard_unopened(storage, slot):
                record = storage.record(slot)
                if record and await restore_if_abandoned(await gate_of(service), slot, record):
                    continue
                await patience.pause("nothing was deleted, because a protected block")
        yield
    finally:
        erasure.release()


async def restore_if_abandoned(gate: Gate, slot: str, record: Record) -> bool:
    """Restore a block unless its claim or its lock is held. Returns whether it was restored."""
    if gate.storage.claim(slot).is_held():
        return False
    # The next block may hold the lock while it waits for an erasure. It then restores this one.
    with suppress(LockTimeout):
        return await _restore(gate, slot, record, 0)
    return False
