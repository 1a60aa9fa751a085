"""Restores the parts of a block, whether it has raised or its process has died.

Invariants: the caller has the block's claim, so the block's code has ended; what a restore replaces
is durable before anything changes; nested blocks are restored first; the block stays open until
every store has been restored, and the block's ledger is settled.
"""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, Any

from ..._base.formatting import command, duration
from ..._base.ids import mint
from ..._base.log import logger
from ..._base.timeouts import with_timeout
from ..._engine import Coordinator, record_empty
from ..._exceptions import StoreError
from ..._runtime.bridge import in_thread
from ..._stores.vectors import with_packing
from ..._types import CoordinationRequest, CoordinationType, Outcome
from ..internals import Internals
from .entries import CLOSING, WAITING, Entry
from .evidence import Pulse, later_write, other_identity, other_journal
from .files import Difference, FolderPart
from .kinds import Budget, Kind, Operation, Values
from .parts import changes, locations_of, open_parts
from .scopes import overlap
from .storage import RESTORE_PREFIX, Head, Record, SavedPart
from .waiting import Patience

if TYPE_CHECKING:
    from ..service import ServiceCore
    from .gate import Gate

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


def error_of(record: Record) -> StoreError:
    """Return the error for a parked block."""
    return StoreError(
        f"the block '{record.name}' was not restored: {record.problem}",
        code="store.not_restored",
        coordination_id=record.id,
        hint=advice_for(record),
    )


def request_of(service: ServiceCore, id: str, operations: list[Operation]) -> CoordinationRequest:
    """Return the transaction of a restore."""
    stores = list(dict.fromkeys(it["store"] for it in operations))
    timeout = max(1, round(Internals(service).default_timeout))
    return CoordinationRequest(id, CoordinationType.TWO_PHASE_COMMIT, stores, operations, timeout)


class _Outdated(Exception):
    """A restore would undo later work, so only an operator may decide."""


class Restore:
    """One attempt to restore a block."""

    def __init__(self, gate: Gate, slot: str, record: Record, *, is_forced: bool = False) -> None:
        """Wrap a record that was read under its claim. An operator can overrule the evidence."""
        self._gate = gate
        self._service = gate.service
        self._storage = gate.storage
        self._slot = slot
        self._record = record
        self._ledger = gate.ledger(record.id)
        self._is_forced = is_forced
        self._needs_evidence = not is_forced
        self._own_parts: list[Kind] = []
        self._pulse: Pulse | None = None

    async def run_for(self, entry: Entry, parts: list[Kind]) -> None:
        """Restore a block that has just failed in this process, so its copy certainly applies."""
        self._own_parts, self._needs_evidence = parts, False
        await self._run(entry)

    async def run(self) -> None:
        """Restore the parts and end the block, or park it and raise StoreError."""
        record, gate = self._record, self._gate
        if record.is_held:
            raise error_of(record)
        scopes = gate.scopes_of(self._slot, record)
        parents = self._storage.head(self._slot, record).facts.get("parents", [])
        entry = Entry(record.id, record.name, True, scopes, parents, record.started_at)
        try:
            await self._run(entry)
        finally:
            gate.entries.withdraw(entry)

    async def _run(self, entry: Entry) -> None:
        record = self._record
        try:
            await self._restore(entry)
        except Exception as error:
            record.problem = str(error) or repr(error)
            record.is_held = isinstance(error, _Outdated)
            # On a full disk, the block still stays open, and the caller gets the cause.
            with suppress(OSError):
                await in_thread(self._storage.write_record, self._slot, record)
            raise error_of(record) from error
        finally:
            if self._pulse is not None:
                self._pulse.stop()
        await in_thread(self._storage.end, self._slot, record.id)

    async def _restore(self, entry: Entry) -> None:
        self._gate.entries.publish(entry, CLOSING)
        journal = self._storage.journal
        is_applied = await self._is_applied()
        head: Head = await in_thread(self._storage.saved, self._slot, self._record)
        await self._await_inner_work(entry)
        parts = await open_parts(self._service.stores, head.parts, journal)
        for part, before in zip(parts, head.parts, strict=True):
            if set(here := locations_of(part, journal)).isdisjoint(before.locations):
                raise StoreError(f"'{part.name}' was {before.locations[0]}, but is now {here[0]}")
        for part, own in zip(parts, self._own_parts, strict=False):
            if isinstance(part, FolderPart) and isinstance(own, FolderPart):
                part.open_at_start = own.open_at_start
        if self._needs_evidence:
            await self._check_stores(parts, head.facts.get("stores", []))
        if not self._is_forced and await self._ledger.has_later_work():
            raise _Outdated("other work has changed its parts since they were copied")
        for part, before in zip(parts, head.parts, strict=True):
            part.check_layout(before.layout)
        if not is_applied or self._record.is_preliminary:
            await self._write_back(parts, head)
        for part, before in zip(parts, head.parts, strict=True):
            await in_thread(part.restore_layout, before.layout)
            await in_thread(part.sync)
        await self._gate.reopen_folders([it.name for it in parts], creates=True)
        await self._ledger.settle(self._slot)

    async def _await_inner_work(self, entry: Entry) -> None:
        """Let the work on the parts end, and restore the nested blocks that it has left open."""
        from .recovery import restore_if_abandoned

        def is_inner(other: Entry) -> bool:
            if other.id == entry.id or other.id in entry.parents or other.state == WAITING:
                return False
            is_later = entry.id in other.parents or other.since > entry.since or not other.is_block
            return is_later and overlap(other.scopes, entry.scopes)

        gate, patience = self._gate, Patience(_DELIVERY_SECONDS)
        while True:
            entries = gate.entries.read(with_requests=True)
            if running := next(filter(is_inner, entries), None):
                await patience.pause(str(running))
                continue
            for slot, record in self._storage.records().items():
                if record.id in (it.id for it in entries):
                    continue
                parents = self._storage.head(slot, record).facts.get("parents", [])
                scopes = gate.scopes_of(slot, record)
                other = Entry(
                    record.id, record.name, True, scopes, parents, record.started_at, CLOSING
                )
                if is_inner(other):
                    if not await restore_if_abandoned(gate, slot, record):
                        await patience.pause(str(other))
                    break
            else:
                return await gate.await_requests(entry, patience)

    async def _check_stores(self, parts: list[Kind], facts: list[dict[str, Any]]) -> None:
        record, journal = self._record, (await Internals(self._service).ready()).identity()[0]
        for part, saved in zip(parts, facts, strict=False):
            if problem := await other_identity(part, saved, journal, record.started_at):
                raise StoreError(
                    f"{problem}; correct its address, or call service.resolve({record.id!r}, "
                    "'abort', reason) to write the copy to this store"
                )
            if problem := await other_journal(part, saved, journal):
                raise _Outdated(problem)

    async def _write_back(self, parts: list[Kind], head: Head) -> None:
        budget, facts = Budget(_GROWTH_MAX), head.facts.get("stores") or [{}] * len(parts)
        last_pulse = self._storage.copy_of(self._slot).stat().st_mtime
        folders: list[tuple[FolderPart, SavedPart, Difference]] = []
        others: list[Kind] = []
        now: list[Values] = []
        before: list[Values] = []
        for part, saved, fact in zip(parts, head.parts, facts, strict=True):
            if not isinstance(part, FolderPart):
                await part.recreate(fact)
                others.append(part)
                before.append(await in_thread(self._storage.loaded, self._slot, head, saved))
                now.append(await part.read(budget, before[-1]))
            elif difference := await in_thread(part.compare, saved.values, budget):
                folders.append((part, saved, difference))
                is_checked = fact and self._needs_evidence
                if is_checked and (why := await later_write(part, difference, fact, last_pulse)):
                    raise _Outdated(why)

        def has_key(store: str, key: str) -> bool:
            own = (at for at, it in enumerate(others) if it.name == store)
            return any(key in now[at] or key in before[at] for at in own)

        await self._ledger.judge(has_key)
        if folders or now != before:
            await self._commit(others, now, before, folders)

    async def _commit(
        self,
        parts: list[Kind],
        now: list[Values],
        target: list[Values],
        folders: list[tuple[FolderPart, SavedPart, Difference]],
    ) -> None:
        """The transaction comes first, because it is the more likely to be rejected."""
        id, record, service = RESTORE_PREFIX + mint(), self._record, self._service
        record.transaction = id
        record.is_preliminary = bool(folders) and now != target
        await in_thread(self._storage.write_record, self._slot, record)
        reverse = await in_thread(changes, parts, target, now)
        reverse += [it for part, _, difference in folders for it in part.reversal(difference)]
        await in_thread(self._storage.keep_replaced, self._slot, id, reverse)
        deletions = sum(len(a.keys() - b.keys()) for a, b in zip(now, target, strict=True))
        _LOG.warning(
            "restoring the unfinished block '%s', which began %s ago; this deletes %d of its "
            "items, and service.replaced_by(%r) has the replaced data",
            record.name,
            duration(timedelta(seconds=max(0, time.time() - record.started_at))),
            deletions + sum(len(it.new) for *_, it in folders),
            id,
        )
        metadata = {"block": record.name}
        if now != target:
            request = request_of(service, id, await in_thread(changes, parts, now, target))
            request.metadata = metadata
            result = await service.coordinate_transaction(
                with_packing(request, service._vector_stores)
            )
            if not await self._is_applied():
                result.raise_for_state()
        if folders:
            # These writes must not count as later ones if this process dies too.
            self._pulse = Pulse(self._storage.copy_of(self._slot))
        for part, saved, difference in folders:
            await in_thread(part.write_back, saved.values, difference)
            await in_thread(part.sync)
        if now == target:
            entry = partial(record_empty, id, folders[0][0].name, metadata)
            await Internals(service).call_engine(entry)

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
