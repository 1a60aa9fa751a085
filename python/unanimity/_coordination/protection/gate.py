"""Keeps a block apart from the other blocks and requests whose scopes overlap its parts.

The service's locks cannot do this: they know names but no scopes, and can be lost. Invariants: a
block that waits here holds nothing but what its enclosing blocks hold; work never waits for a block
to which it belongs; the block of a dead process is restored before anything passes it; a request
has an entry from before it looks for blocks until it is in the journal, even if it finds none.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from functools import partial
from time import monotonic
from typing import TYPE_CHECKING, Any
from weakref import WeakValueDictionary, ref

from ..._base.contexts import asynccontextmanager
from ..._base.forks import cached_property
from ..._base.ids import mint
from ..._base.log import logger
from ..._engine import RUN_KEY, Coordinator
from ..._exceptions import (
    DeadlockDetected,
    InvalidRequest,
    LockTimeout,
    ServiceClosed,
    StoreError,
    UnanimityError,
)
from ..._runtime.attempt import CURRENT, Attempt, calling_attempt
from ..._runtime.bridge import in_thread
from ..._runtime.cleanup import run_later
from ..._stores.names import _unwrapped
from ..._types import CoordinationRequest, CoordinationResult, CoordinationType, TransactionState
from ..adapters import is_native_store
from ..internals import Internals
from ..transactions.retry_loop import Backoff
from .entries import ACTIVE, WAITING, Entries, Entry, is_deadlock_victim, running_names, stalled_by
from .files import OWN_FOLDER, identity_of_folder
from .ledger import Ledger, refusal_of_undone
from .membership import Holder, Member, is_in_block, is_open_here, members_around, members_waiting
from .scopes import (
    OUTSIDE,
    UNSURE,
    Outline,
    Scope,
    Target,
    Write,
    kind_of,
    outlines_of,
    overlap,
    scope_of_part,
    scopes_of_targets,
    targets_of,
    writes_of,
    writes_to_tables,
)
from .storage import RESTORE_PREFIX, Claim, Record, Storage
from .waiting import Patience

if TYPE_CHECKING:
    from ..._observe.history.records import CoordinationRecord
    from ..service import ServiceCore

_LOG = logger("unanimity")
# New work gives way to an older waiter for this long. The waiter's blocker may be waiting for it.
_COURTESY_SECONDS = 2
# The same for a block and a request, which waits for all the blocks on a table.
_COURTESY_TO_REQUEST_SECONDS = 10
# How long a request waits for a block in the same process before that is logged.
_SILENT_SECONDS = 10
# How often the record of a request without a caller is looked for.
_RECORD_SECONDS = 0.1
_LOOKUP_SECONDS_MAX = 5
_OPEN_MAX = 100_000
# The blocks of 0.3.0 clear no flag, so requests look for them at this interval.
_QUIET_SECONDS = 0.1
# See `UNDOABLE_KEY` in `model/notes.rs`.
_UNDOABLE_KEY = "unanimity.undoable"
_SAGAS = (CoordinationType.SAGA_ORCHESTRATION, CoordinationType.SAGA_CHOREOGRAPHY)
_HOW_TO_JOIN = (
    "if the block is waiting for this work, call contextvars.copy_context() in the block, and run "
    "the work in that context"
)
_Enlisted = tuple[str, list[str] | None]
# The passage of a request that can change no part.
_FREE = nullcontext()


class Passage(Member):
    """A context manager around the submission of a request that has passed, and the wait for it."""

    is_undoable = False
    """Whether a restore may free its id. Every origin must then submit it with `_UNDOABLE_KEY`."""

    def __init__(self, gate: Gate, id: str, request_id: str, remove: Callable[[str], None]) -> None:
        """Take over the entry with this id, and the function that removes it."""
        # Every request pays for this, and the other fields of a member concern only blocks.
        self.id, self.journal, self.parents, self.is_open = id, gate.storage.journal, [], False
        self._gate, self._request_id, self._remove = gate, request_id, remove

    def __enter__(self) -> None:
        if self._gate.calls_python:
            super().__enter__()

    def __exit__(self, *error: Any) -> None:
        if self._gate.calls_python:
            super().__exit__()
        if isinstance(error[1], asyncio.CancelledError):
            run_later(self._withdraw_at_end(self._gate.service))
        else:
            self._remove(self.id)

    async def _withdraw_at_end(self, service: ServiceCore) -> None:
        """A request continues if its caller is cancelled."""
        has_failed, backoff = False, Backoff(_RECORD_SECONDS, _LOOKUP_SECONDS_MAX)
        while True:
            try:
                await _until_answered(Internals(service), self._request_id)
            except ServiceClosed:
                # The request may be draining. The end of the shutdown removes its entry.
                return
            except InvalidRequest:
                # It has ended without a record.
                return self._remove(self.id)
            except UnanimityError as error:
                if not has_failed:
                    _LOG.warning("blocks wait until %s can be read: %s", self._request_id, error)
                has_failed = True
                await backoff.sleep()
            else:
                return self._remove(self.id)


class Turn:
    """The attempts of one entry to pass."""

    def __init__(self, gate: Gate, entry: Entry, seconds: float | None) -> None:
        """Start the clock."""
        self.entry = entry
        self.patience = Patience(seconds)
        self.runs: dict[str, str] = {}
        """The run through which it belongs to a block, by the block's id."""
        self.blocks: list[Entry] = []
        """The open blocks to which it belongs."""
        self.writes: list[Write] = []
        """What a request may change."""
        self.is_in_outbox = False
        self._overtaken: dict[str, str] = {}
        self._runs: list[str] | None = None
        self._gate = gate
        self._courtesy_max = float("inf") if seconds is None else seconds / 2
        self._has_logged = False
        self._parked: set[str] = set()
        self.join(members_around(gate.storage.journal))

    def join(self, members: list[Member]) -> None:
        """Make the entry belong to these blocks, and to those that they belong to."""
        self._add_parents(id for it in members for id in (*it.parents, it.id))

    def _add_parents(self, ids: Iterable[str]) -> None:
        self.entry.parents = list(dict.fromkeys([*self.entry.parents, *ids]))

    def join_holds(self) -> None:
        """Make a block belong to the open transactions that cannot end before it does."""
        times = self.patience.spent, self.patience.left
        self._add_parents(id for id, it in self._gate.holders.items() if it.awaits_caller(*times))

    async def try_to_pass(self) -> bool:
        """Become active, unless something is in the way."""
        self._gate.entries.publish(self.entry, ACTIVE)
        entries, records, _ = await self._obstacles()
        if entries or records:
            self._gate.entries.publish(self.entry, WAITING, (it.id for it in entries))
            return False
        self._add_parents(self._overtaken)
        return True

    def has_lost_exclusion(self) -> bool:
        """Whether a request that the block has overtaken has stopped waiting for it."""
        if not (ids := {*self._overtaken, *self._overtaken.values()}):
            return False
        return not ids <= {it.id for it in self._gate.entries.read(with_requests=True)}

    async def wait(self) -> None:
        """Wait until nothing is in the way. Raises LockTimeout or DeadlockDetected."""
        suspicions = 0
        while True:
            if self.entry.is_block:
                self.join_holds()
            entries, records, everything = await self._obstacles()
            if not (entries or records):
                return
            if not entries and await self._clear(*records[0]):
                continue
            if (ids := [it.id for it in entries]) != self.entry.waits_for:
                self._gate.entries.publish(self.entry, WAITING, ids)
            # The entries are not read at one instant, so only a lasting cycle is one.
            suspicions = suspicions + 1 if is_deadlock_victim(self.entry, everything) else 0
            if suspicions > 2:
                raise DeadlockDetected(
                    f"{self.entry} and {entries[0]} are waiting for each other's parts; declare "
                    "all parts in the outermost block, or try again"
                )
            self._log_long_wait(entries)
            if not entries:
                await self.patience.pause(f"the block '{records[0][1].name}'")
            elif entries[0].is_block and is_open_here(entries[0].id):
                await self.patience.pause(str(entries[0]), _HOW_TO_JOIN)
            else:
                await self.patience.pause(str(entries[0]))

    async def _obstacles(self) -> tuple[list[Entry], list[tuple[str, Record]], list[Entry]]:
        """Return the entries in the way, the blocks in the way that lack one, and all entries."""
        own, gate = self.entry, self._gate
        # A request needs the other requests only to find a cycle, for which it must hold something.
        may_deadlock = own.state == WAITING and bool(own.parents or self._holds_any([]))
        everything = gate.entries.read(with_requests=own.is_block or may_deadlock)
        others = [it for it in everything if it.id != own.id and (it.is_block or own.is_block)]
        met = [it for it in others if overlap(it.scopes, own.scopes)]
        blocks = (it for it in met if it.is_block and it.state == ACTIVE)
        if strangers := [it for it in blocks if it.id not in own.parents]:
            await self._join_through_runs(strangers)
            if self.is_in_outbox:
                own.parents += [it.id for it in strangers if gate.ledger(it.id).awaits(own.name)]
            self.join(members_waiting(gate.storage.journal))
        self._overtaken = {}
        if own.is_block and (requests := [it for it in met if not it.is_block]):
            await self._join_through_steps(requests)
            # Two requests that have each begun a block would otherwise wait for each other.
            stalled = stalled_by(own, everything)
            self._overtaken = {it.id: stalled[it.id] for it in requests if it.id in stalled}
        outer = [it for it in everything if it.id in own.parents]
        running = [it for it in outer if it.state == ACTIVE]
        # A failed block waits for the nested ones on its parts, which must be able to finish.
        waiting = {
            it.id
            for it in outer
            if any(it.id in inner.parents and overlap(inner.scopes, it.scopes) for inner in running)
        }
        passed = waiting | {it.id for it in running}
        self.blocks = [it for it in met if it.is_block and it.id in passed]
        passed.update(self._overtaken, (it.id for it in met if self._keeps_out_of(it)))
        older = {it.id for it in met if it.state == WAITING and self._yields_to(it)}
        if older and self._holds_any(everything):
            older.clear()
        entries = [
            it for it in met if (it.state != WAITING and it.id not in passed) or it.id in older
        ]
        known = {it.id for it in everything} | self._parked
        records = [
            (slot, it)
            for slot, it in gate.storage.records(except_names=running_names(everything)).items()
            if it.id not in known and overlap(gate.scopes_of(slot, it), own.scopes)
        ]
        return entries, records, everything

    def _yields_to(self, waiter: Entry) -> bool:
        seconds = _COURTESY_SECONDS if waiter.is_block else _COURTESY_TO_REQUEST_SECONDS
        is_patient = self.patience.spent < min(seconds, self._courtesy_max)
        return is_patient and waiter.since < self.entry.since

    def _log_long_wait(self, entries: list[Entry]) -> None:
        """The block may have handed the request to a worker, and be waiting for it."""
        if self._has_logged or self.entry.is_block or self.patience.spent < _SILENT_SECONDS:
            return
        if block := next((it for it in entries if it.is_block and is_open_here(it.id)), None):
            self._has_logged = True
            _LOG.warning(
                "%s is waiting for %s of this process; %s", self.entry, block, _HOW_TO_JOIN
            )

    def _keeps_out_of(self, other: Entry) -> bool:
        """Whether a request is taken to stay in its own block's share of a table or a collection.

        Its scope has no filter, so the requests of two disjoint blocks would wait for each other.
        """
        if not self.writes or other.state != ACTIVE:
            return False
        disjoint = (it for it in self.blocks if not overlap(it.scopes, other.scopes))
        own = [scope for it in disjoint for scope in it.scopes]
        return all(
            overlap([it.scope], own) and not any(map(it.aims_at, other.scopes))
            for it in self.writes
            if it.scope is not None and overlap([it.scope], other.scopes)
        )

    def _holds_any(self, entries: list[Entry]) -> bool:
        own = self.entry
        held = (it for it in (*entries, *self._gate.entries.own()) if it.state != WAITING)
        return any(it.id in own.parents or (it.name == own.name and it is not own) for it in held)

    async def _calling_runs(self) -> list[str]:
        """Return the run whose step or transaction is calling, and its ancestors."""
        if self._runs is None:
            internals, runs = Internals(self._gate.service), []
            run = internals.workflows.current_run() if internals.workflows else None
            while run is not None:
                runs.append(run)
                record = await internals.describe(run)
                run = None if record is None else record.metadata.get(RUN_KEY)
            self._runs = runs
        return self._runs

    async def _join_through_runs(self, blocks: list[Entry]) -> None:
        """A run may be executed by any process, so the ledgers say whose it is."""
        runs = await self._calling_runs()
        for block in blocks if runs else ():
            started = self._gate.ledger(block.id).runs()
            self.runs.update((block.id, it) for it in runs if it in started)
        self._add_parents(self.runs)

    async def _join_through_steps(self, requests: list[Entry]) -> None:
        """Runs and the steps of a choreography lack the context of their request."""
        names: set[str] = set()
        starters = map(self._gate.requesters.get, await self._calling_runs())
        reached = [_calling_step(), *(it for it in starters if it is not None and not it.is_over)]
        while reached:
            if (attempt := reached.pop()) is not None:
                reached.append(attempt.parent)
                if (name := attempt.coordination_id) is not None and name not in names:
                    names.add(name)
                    reached.append(self._gate.requesters.get(name))
        self._add_parents(it.id for it in requests if it.name in names)

    async def _clear(self, slot: str, record: Record) -> bool:
        """Restore a block that no process is running. Returns whether it is out of the way."""
        from .recovery import restore_if_abandoned
        from .restoring import error_of

        has_stores = self._gate.service.stores.keys() >= set(record.stores)
        try:
            if has_stores and not record.is_held:
                return await restore_if_abandoned(self._gate, slot, record)
            if record.problem is not None:
                raise error_of(record)
        except StoreError:
            if self.entry.is_block:
                raise
            # A transaction may be what fixes the cause. The block then waits for an operator.
            if not record.is_held:
                await self._gate.ledger(record.id).add_later_work(self.entry.name)
            self._parked.add(record.id)
            return True
        return False


class Gate:
    """The access of one service, which it does not keep alive."""

    def __init__(self, service: ServiceCore, storage: Storage) -> None:
        """Create nothing yet."""
        self.storage = storage
        self.entries = Entries(storage)
        self.warned: set[str] = set()
        """The names of the blocks whose size has been logged."""
        self.holders: dict[str, Holder] = {}
        """Who has called `hold`, by the id of its entry."""
        self.requesters: WeakValueDictionary[str, Attempt] = WeakValueDictionary()
        """The attempt that has submitted a request or started a run, by that one's id."""
        self.calls_python = not all(map(is_native_store, service.stores.values()))
        """Whether a request can run code that might begin a block."""
        self._service = ref(service)
        self._stores = {name: it for name, it in service.stores.items() if kind_of(_unwrapped(it))}
        self._copies = str(storage.copies)
        self._board = self.entries.board
        self._is_used = self._has_marks = False
        self._quiet_until: float = 0
        self._scopes: dict[str, tuple[str, list[Scope]]] = {}

    @property
    def service(self) -> ServiceCore:
        """The service."""
        service = self._service()
        assert service is not None, "only its service uses a gate"
        return service

    @cached_property
    def _outlines(self) -> dict[str, Outline]:
        """Those at the first request. A store that was unavailable then has a wider scope."""
        return outlines_of(self._stores)

    def _writes_of(self, operations: object) -> list[Write]:
        return writes_of(outlines_of(self._stores), operations)

    def is_used(self) -> bool:
        """Whether the journal has ever had a block. Another process may begin one at any time."""
        if self._stores and not self._is_used:
            self._is_used = os.access(self._copies, os.F_OK)
        return self._is_used

    def ledger(self, block_id: str) -> Ledger:
        """Return the ledger of a block."""
        return Ledger(self.service, self.storage, block_id)

    def scopes_of(self, slot: str, record: Record) -> list[Scope]:
        """Return the scopes of an open block, or none if its copy is damaged."""
        if self._scopes.get(slot, ("",))[0] != record.id:
            head, stores = self.storage.head(slot, record), self.service.stores
            if "scopes" in head.facts:
                scopes = [Scope(**it) for it in head.facts["scopes"]]
            else:
                known = [(it, _unwrapped(stores.get(it.store))) for it in head.parts]
                scopes = [scope_of_part(it.store, s, it.selection) for it, s in known if kind_of(s)]
            if len(self._scopes) > 1000:
                self._scopes.clear()
            self._scopes[slot] = record.id, scopes
        return self._scopes[slot][1]

    # ---- requests ------------------------------------------------------------------------------

    def pass_at_once(
        self, id: object, operations: object, enlisted: _Enlisted | None = None
    ) -> AbstractContextManager[None] | None:
        """Return the passage of a request that no block concerns. Others need `coordinate`."""
        if not self._stores or not isinstance(id, str) or id.startswith(RESTORE_PREFIX):
            return _FREE
        if self.calls_python and (attempt := _calling_step()) is not None and attempt.group:
            self.requesters[id] = attempt
        if self._is_used and is_in_block():
            return None
        targets = targets_of(self._outlines, operations)
        if enlisted is not None and enlisted[0] in self._outlines:
            targets.append(enlisted)
        if not targets:
            return _FREE
        if (entry := self._announce(id, targets)) is None:
            return None
        return Passage(self, entry, id, self._board.remove)

    def _announce(self, id: str, targets: list[Target]) -> str | None:
        """Return the id of a new notice, unless a present or past block concerns the request."""
        board = self._board
        try:
            notice = board.add(self._outlines, id, targets)
        except OSError:
            return None
        is_quiet = board.is_quiet() and monotonic() < self._quiet_until
        if is_quiet and not (self._has_marks and self.storage.is_marked(id)):
            return notice
        is_clear = False
        try:
            is_clear = not self._is_concerned(id, targets)
        finally:
            if not is_clear:
                board.remove(notice)
        return notice if is_clear else None

    def _is_concerned(self, id: str, targets: list[Target]) -> bool:
        """Look for blocks and for what they have left. Without any, later requests need not."""
        # The flag is set first, so that a block either clears it, or is found.
        self._quiet_until = 0
        self._board.set_quiet(True)
        # A block's entry precedes its record, which ends after its marks and folders are written.
        if has_blocks := self.is_used() and self.storage.has_blocks():
            blocks = self.entries.read(with_requests=False)
            records = self.storage.records(except_names=running_names(blocks))
            near = [it.scopes for it in blocks] + [self.scopes_of(*it) for it in records.items()]
            own = scopes_of_targets(self._outlines, targets)
            if any(overlap(it, own) for it in near):
                return True
        used = {store for store, _ in targets}
        stores = () if not self._is_used else used if has_blocks else self._outlines
        stale = {it for it in stores if self._must_reopen(it, False)}
        if not (has_blocks or stale):
            self._has_marks = self._is_used and self.storage.has_marks()
            self._quiet_until = monotonic() + _QUIET_SECONDS
        return not used.isdisjoint(stale) or (self._is_used and self.storage.is_marked(id))

    async def _pass(
        self,
        id: str,
        writes: list[Write],
        seconds: float | None,
        *,
        may_repeat: bool = True,
        is_in_outbox: bool = False,
    ) -> Turn | None:
        """Wait until no other block is in the way of these writes. The caller must withdraw."""
        if not (scopes := [it.scope for it in writes if it.scope is not None]):
            return None
        turn = Turn(self, Entry(mint(), id, False, scopes), seconds)
        turn.writes, turn.is_in_outbox = writes, is_in_outbox
        try:
            while not await turn.try_to_pass():
                if may_repeat and await self._is_final(id):
                    self.entries.withdraw(turn.entry)
                    return None
                await turn.wait()
        except BaseException:
            self.entries.withdraw(turn.entry)
            raise
        return turn

    async def _is_final(self, id: str) -> bool:
        """Whether a request has committed, and no restore has undone it or can still do so."""
        internals = Internals(self.service)
        if (status := await internals.status_of(id)) is None or not status.success:
            return False
        if any(self.ledger(it.id).has_request(id) for it in self.storage.records().values()):
            return False
        # A restore may have finished since, and has then marked the request or removed it.
        return self.storage.undone_mark(id) is None and await internals.status_of(id) is not None

    async def hold(
        self, id: str, store: str, key: str | None, seconds: float | None, opener: object
    ) -> Callable[[], None]:
        """Pass before a transaction locks a key or a whole database. Returns the withdrawal."""
        outline = self._outlines.get(store)
        # The key of a lock in a database names no table.
        if outline is None or (outline.kind == "rows" and key is not None):
            return lambda: None
        if (entry := self._announce(id, [(store, key)])) is not None:
            remove = partial(self._board.remove, entry)
        else:
            writes = self._writes_of([{"store": store, "key": key}])
            turn = await self._pass(id, writes, seconds, may_repeat=False)
            assert turn is not None, "it has a scope"
            entry, remove = turn.entry.id, partial(self.entries.withdraw, turn.entry)
        self.holders[entry] = Holder(opener)

        def withdraw() -> None:
            self.holders.pop(entry).end()
            remove()

        return withdraw

    async def coordinate(
        self,
        request: CoordinationRequest,
        enlisted: _Enlisted | None,
        submit: Callable[[CoordinationRequest], Awaitable[CoordinationResult]],
    ) -> CoordinationResult:
        """Submit a request once no other block is in its way, and keep new ones out until it ends.

        `enlisted` is a store, and the tables that its connection has changed if they are known.
        """
        id, service = request.coordination_id, self.service
        if (at_once := self.pass_at_once(id, request.operations, enlisted)) is not None:
            with at_once:
                return await submit(request)
        outlines = outlines_of(self._stores)
        writes = writes_of(outlines, request.operations)
        for operation in request.operations if writes else ():
            if isinstance(operation, dict) and operation.keys() >= {"workflow", "run"}:
                await self._add_run(str(operation["run"]))
        if enlisted is not None and (outline := outlines.get(enlisted[0])):
            writes += writes_to_tables(enlisted[0], outline.whole, enlisted[1])
        seconds = request.timeout_seconds
        try:
            turn = await self._pass(id, writes, seconds if type(seconds) in (int, float) else 0)
        except (LockTimeout, DeadlockDetected) as error:
            # A repetition must not report that its first run was aborted.
            if (first := await Internals(service).status_of(id)) is not None and first.success:
                raise
            return _not_started(request, error)
        except OSError as error:
            return _not_started(request, error)
        if turn is None:
            return await submit(request)
        with (passage := self._passage_after(turn)):
            if (refusal := await refusal_of_undone(service, self.storage, id)) is not None:
                return refusal
            await self.reopen_folders([it.store for it in writes], creates=False)
            unsure = await self._add_to_ledgers(turn, writes)
            if passage.is_undoable and isinstance(given := request.metadata or {}, Mapping):
                request = replace(request, metadata={**given, _UNDOABLE_KEY: True})
            result = await submit(request)
            for block, before in unsure:
                if result.success and before and before == await _fingerprint(block, service):
                    await self.ledger(block.id).add_untouched(id)
        return result

    def _passage_after(self, turn: Turn) -> Passage:
        entry = turn.entry
        passage = Passage(self, entry.id, entry.name, lambda _: self.entries.withdraw(entry))
        passage.parents, passage.is_undoable = entry.parents, bool(turn.blocks)
        return passage

    async def passage_of(
        self, id: str, operations: object, seconds: float, *, is_in_outbox: bool = False
    ) -> AbstractContextManager[None]:
        """Wait for the passage of operations that the engine submits or resumes itself."""
        if (at_once := self.pass_at_once(id, operations)) is not None:
            return at_once
        writes = self._writes_of(operations)
        turn = await self._pass(id, writes, seconds, may_repeat=False, is_in_outbox=is_in_outbox)
        if turn is None:
            return _FREE
        try:
            await self.reopen_folders([it.store for it in writes], creates=False)
            await self._add_to_ledgers(turn, writes)
        except BaseException:
            self.entries.withdraw(turn.entry)
            raise
        return self._passage_after(turn)

    async def passage_of_redrive(
        self, steps: Sequence[tuple[str, str | None]]
    ) -> AbstractContextManager[None]:
        """Wait for the blocks in the way of parked steps, given by operation and coordination."""
        everything = [{"store": it} for it in self._stores]
        if (at_once := self.pass_at_once(steps[0][1] or mint(), everything)) is not None:
            return at_once
        internals, names = Internals(self.service), {name for name, _ in steps}
        ids = {id for _, id in steps if id is not None}
        if any(id is None for _, id in steps):
            letters = await internals.dead_letter_rows(None, None)
            ids |= {it["coordination_id"] for it in letters if it["operation_id"] in names}
        records = [record for id in sorted(ids) if (record := await internals.describe(id))]
        # A saga continues with its other steps.
        operations = [
            operation
            for record in records
            for operation in record.operations
            if record.coordination_type in _SAGAS or operation.get("operation_id") in names
        ]
        if not operations:
            return _FREE
        id = records[0].coordination_id
        return await self.passage_of(id, operations, internals.default_timeout)

    async def _add_to_ledgers(
        self, turn: Turn, writes: list[Write]
    ) -> list[tuple[Member, str | None]]:
        """Returns the blocks that must find out whether the request changes their parts."""
        id, service = turn.entry.name, self.service
        members = {it.id: it for it in members_around(self.storage.journal) if it.is_open}
        if not turn.blocks or await Internals(service).status_of(id) is not None:
            return []
        is_named = not any(id in it.generated_ids for it in members.values())
        unsure = []
        for block in turn.blocks:
            effects = [it.effect_on(block.scopes) for it in writes]
            if any(it != OUTSIDE for it in effects):
                await self.ledger(block.id).add_request(id, effects, turn.runs.get(block.id))
            if is_named and UNSURE in effects and block.id in members:
                unsure.append((members[block.id], await _fingerprint(members[block.id], service)))
        return unsure

    async def confirm(self, id: str, seconds: float | None) -> None:
        """Before a recorded result is reported again: wait for the block that may still undo it."""
        service = self.service
        if (record := await Internals(service).describe(id)) is None:
            return
        if turn := await self._pass(id, self._writes_of(record.operations), seconds):
            self.entries.withdraw(turn.entry)
        if (refusal := await refusal_of_undone(service, self.storage, id)) is not None:
            refusal.raise_for_state()

    async def reopen_folders(self, stores: list[str], *, creates: bool) -> None:
        """Reopen the file stores whose own files a block has deleted, here or elsewhere."""
        service = self.service
        for name in set(stores):
            if self._must_reopen(name, creates):
                scope = (await Internals(service).ready()).identity()[0], name
                store = service.stores[name]
                reopen = _unwrapped(store)._native.reopen
                await in_thread(reopen, scope if is_native_store(store) else None)

    def _must_reopen(self, name: str, creates: bool) -> bool:
        if kind_of(store := _unwrapped(self.service.stores.get(name))) != "files":
            return False
        found = identity_of_folder(store._path)
        if found is None and not os.access(f"{store._path}/{OWN_FOLDER}", os.F_OK):
            return creates
        return bool(found != store._native.created_at())

    # ---- runs ----------------------------------------------------------------------------------

    async def before_run(self, id: str) -> None:
        """Add a new run to the enclosing blocks. Raises if a restore has undone it in part."""
        if (attempt := _calling_step()) is not None and attempt.group:
            self.requesters[id] = attempt
        if not self.is_used():
            return
        service = self.service
        if (refusal := await refusal_of_undone(service, self.storage, id)) is not None:
            refusal.raise_for_state()
        await self._add_run(id)

    async def _add_run(self, id: str) -> None:
        service = self.service
        blocks = [it for it in members_around(self.storage.journal) if it.is_open]
        if blocks and await Internals(service).status_of(id) is None:
            for block in blocks:
                await self.ledger(block.id).add_run(id, may_have_written=False)
                if id not in block.generated_ids:
                    block.fingerprints[id] = await _fingerprint(block, service)

    @asynccontextmanager
    async def awaiting_run(self, id: str) -> AsyncIterator[None]:
        """Surround a block's wait for a run or a request.

        This finds out whether a run's steps have changed the parts, and lets a request that is
        still in an outbox pass.
        """
        around = [it for it in members_around(self.storage.journal) if it.is_open]
        if around and await Internals(self.service).status_of(id) is None:
            for block in around:
                await self.ledger(block.id).add_awaited(id)
        blocks = [it for it in around if id in it.fingerprints]
        for block in blocks:
            await self.ledger(block.id).add_run(id, may_have_written=True)
        yield
        for block in blocks:
            before = block.fingerprints.pop(id, None)
            if before and before == await _fingerprint(block, self.service):
                await self.ledger(block.id).add_run(id, may_have_written=False)

    # ---- requests without an entry -------------------------------------------------------------

    async def await_requests(self, entry: Entry, patience: Patience) -> None:
        """Wait for the requests on a block's parts that have outlived their caller's entry."""
        from ..._observe.history.records import CoordinationRecord, history_filter

        def meets(operations: object) -> bool:
            return overlap(scopes_of_targets(outlines, targets_of(outlines, operations)), scopes)

        internals, scopes = Internals(self.service), entry.scopes
        outlines = outlines_of(self._stores)
        names = [name for name, it in outlines.items() if overlap([it.whole], scopes)]
        # Until the first block, outboxes have no entries. They share this lock instead.
        if os.access(self.storage.outbox_lock, os.F_OK):
            await patience.take(claim := Claim(self.storage.outbox_lock), "a request of an outbox")
            claim.release()
        while True:
            requests = self.entries.read(with_requests=True) if entry.parents else []
            own = {it.name for it in requests if it.id in entry.parents and not it.is_block}
            pending: dict[str, Any] = {
                it.coordination_id: None
                for it in internals.requests_in_flight()
                if not _may_be_calling(it.coordination_type) and meets(it.operations)
            }
            for name in names:
                chosen = history_filter(None, None, name, None, _OPEN_MAX, only_open=True)
                rows = await internals.history_rows(chosen)
                records = [CoordinationRecord.from_engine(it) for it in rows]
                parked = {key for it in records for key in _parked_keys(it)}
                for record in records:
                    pending.pop(record.coordination_id, None)
                    if meets(_remaining_operations(record, parked)):
                        pending[record.coordination_id] = record.owner
            if not (waited := sorted(pending.keys() - own)):
                return
            if {pending[it] for it in waited} - {None, *await internals.processes()}:
                await internals.call_engine(Coordinator.recover)
            await patience.pause(f"the request {waited[0]}")


async def _until_answered(internals: Internals, id: str) -> None:
    """Wait for the end of a request, or only for the record of an eventual one."""
    end = asyncio.ensure_future(internals.end_of(id))
    end.add_done_callback(lambda it: it.cancelled() or it.exception())
    try:
        record = None
        while record is None and not (await asyncio.wait([end], timeout=_RECORD_SECONDS))[0]:
            record = await internals.describe(id)
        if record is None or record.coordination_type is not CoordinationType.EVENTUAL_CONSISTENCY:
            await end
    finally:
        end.cancel()


async def _fingerprint(block: Member, service: ServiceCore) -> str | None:
    return None if block.fingerprint is None else await block.fingerprint(service)


def _calling_step() -> Attempt | None:
    """Return the calling attempt. A thread that outlives its attempt may be serving others."""
    attempt = calling_attempt()
    return attempt if attempt is not None and not attempt.is_over else CURRENT.get()


def _may_be_calling(kind: CoordinationType) -> bool:
    """Whether the current code may be a step of such a request, which it must not wait for."""
    return kind in _SAGAS and _calling_step() is not None


def _key_of(operation: dict[str, Any]) -> str:
    return repr((operation["store"], operation.get("key")))


def _parked_keys(record: CoordinationRecord) -> list[str]:
    """Return the keys on which eventual operations are waiting for an operator."""
    if record.coordination_type is not CoordinationType.EVENTUAL_CONSISTENCY:
        return []
    pairs = zip(record.operations, record.steps, strict=False)
    return [_key_of(operation) for operation, step in pairs if step.state == "parked"]


def _remaining_operations(record: CoordinationRecord, parked: set[str]) -> list[dict[str, Any]]:
    """Return the operations that an open request may still execute without an operator."""
    if record.coordination_type is CoordinationType.EVENTUAL_CONSISTENCY:
        done = {it.operation_id for it in record.steps if it.state in ("completed", "parked")}
        left = (it for it in record.operations if it.get("operation_id") not in done)
        return [it for it in left if it.get("key") is None or _key_of(it) not in parked]
    is_parked = record.state is TransactionState.FAILED or any(
        it.state == "parked" for it in record.steps
    )
    if is_parked or _may_be_calling(record.coordination_type):
        return []
    if record.coordination_type in _SAGAS:
        return record.operations
    finished = {it.store for it in record.stores if it.acknowledged_at is not None}
    return (
        []
        if record.decision == "ABORT"
        else [it for it in record.operations if it["store"] not in finished]
    )


def _not_started(request: CoordinationRequest, error: Exception) -> CoordinationResult:
    cause = "lock_timeout" if isinstance(error, LockTimeout) else "deadlock"
    is_of_lock = isinstance(error, UnanimityError)
    code = f"transaction.aborted.{cause}" if is_of_lock else "request.journal_unavailable"
    id, stores = request.coordination_id, list(request.participating_stores)
    message = f"not started: {error.args[0] if is_of_lock else error}"
    return CoordinationResult(id, False, TransactionState.ABORTED, message, 0, stores, 0, 0, code)
