"""A protected block, from saving its parts to discarding or restoring them.

The service's lock orders the blocks of a name, detects deadlocks, and waits for the requests of
earlier holders. It can be lost, so only the claim shows that an earlier block's code has finished.
The gate orders the blocks of other names. A block that has to wait there gives up its lock first,
because the block in its way may need that name for a nested one.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import AsyncIterator, Awaitable, Iterator, Sequence
from concurrent.futures import Future
from hashlib import sha256
from typing import TYPE_CHECKING, Any

from ..._backends.locks.block_locks import problem_with
from ..._base.contexts import asynccontextmanager, contextmanager
from ..._base.ids import mint
from ..._base.log import logger
from ..._exceptions import InvalidRequest, LockError, UnanimityError
from ..._runtime.attempt import calling_deadline, noting_threads
from ..._runtime.bridge import in_thread
from ..._runtime.cleanup import run_to_completion
from ..._runtime.gathers import Gathers, gathers_of_block
from ..._stores.part import Part
from ..._stores.sql.outbox import BEFORE_WRITE
from ..internals import Internals
from .entries import Entry, running_names
from .evidence import Pulse, facts_of
from .files import FolderPart
from .gate import Gate, Turn
from .kinds import BYTES_MAX, ITEMS_MAX, Budget, Kind
from .ledger import add_outbox_request
from .marks import stamp
from .membership import Member, is_in_block
from .parts import locations_of, open_parts
from .recovery import gate_of
from .restoring import Restore, request_of
from .scopes import UNSURE, overlap
from .storage import ID_PREFIX, Head, Record, SavedPart, Storage, slot_of
from .waiting import Patience

if TYPE_CHECKING:
    from ..service import ServiceCore

_LOG = logger("unanimity")
_SILENT_SECONDS = 10


class _Blocked(Exception):
    """Other work is using the parts."""


class Block:
    """An async context manager, to be entered while `lock` is held. See `entered`."""

    _gate: Gate
    _turn: Turn | None = None
    _pulse: Pulse | None = None

    def __init__(
        self,
        service: ServiceCore,
        storage: Storage,
        name: str,
        parts: Sequence[Part],
        timeout: float | None,
    ) -> None:
        """Validate the arguments."""
        if not parts or not all(isinstance(it, Part) for it in parts):
            raise InvalidRequest(
                f"protect() requires a name and parts, such as files.part('ann'), got {parts!r}"
            )
        self.lock = service.lock(name, timeout_seconds=timeout)
        self._service = service
        self._storage = storage
        self._declared = parts
        self._timeout = timeout
        self._record = Record(ID_PREFIX + mint(), name)
        self._slot = slot_of(name)
        self._claim = storage.claim(self._slot)
        self._parts: list[Kind] = []
        self._member = Member(self._record.id, storage.journal)
        self._member.fingerprint = self._fingerprint
        self._threads: dict[Future[Any], asyncio.Future[Any]] = self._member.threads
        self._gathers: Gathers | None = None
        self._began = time.monotonic()
        self._has_succeeded = False
        self.is_blocked = False
        """Whether the latest attempt to enter must be repeated after `await_turn`."""

    @asynccontextmanager
    async def entered(self) -> AsyncIterator[None]:
        """Run the body of an `async with` statement."""
        while True:
            with self.attempt():
                if self.is_blocked:
                    await self.await_turn()
                async with self.lock, self:
                    with self.inside(), gathers_of_block(self._record.id) as self._gathers:
                        yield
            if not self.is_blocked:
                return

    @contextmanager
    def attempt(self) -> Iterator[None]:
        """Surround one attempt to enter the block, together with its body."""
        try:
            yield
        except _Blocked:
            return
        except BaseException as error:
            if self.is_blocked and self._turn is not None:
                self._gate.entries.withdraw(self._turn.entry)
            # An error tells the caller that nothing was kept, so a failed unlock is only logged.
            if not (self._has_succeeded and isinstance(error, LockError)):
                raise
            _LOG.warning("a block has succeeded, and no other block overlapped it, but %s", error)

    @contextmanager
    def inside(self) -> Iterator[None]:
        """Surround the body, so that the work which it starts belongs to the block."""
        with noting_threads(self.note_thread), self._member:
            yield

    async def await_turn(self) -> None:
        """Wait until the parts are free, and renew `lock` for the remaining time."""
        assert self._turn is not None, "the block was blocked"
        await self._turn.wait()
        self.lock = self._service.lock(self._record.name, timeout_seconds=self._turn.patience.left)

    def note_thread(self, thread: Future[Any], waiter: asyncio.Future[Any]) -> None:
        """Track a function that the block's code runs in an executor."""
        self._threads[thread] = waiter
        thread.add_done_callback(lambda it: self._threads.pop(it, None))

    async def __aenter__(self) -> None:
        self._pid = os.getpid()
        self.is_blocked = False
        try:
            await self._pass_gate()
            try:
                await self._under_claim(self._save())
            except BaseException:
                await self._under_claim(in_thread(self._storage.end, self._slot))
                raise
        except _Blocked:
            self.is_blocked = True
            self._claim.release()
            raise
        except BaseException:
            self._release()
            raise
        BEFORE_WRITE.add(add_outbox_request)
        self._member.open()

    async def _under_claim(self, work: Awaitable[None]) -> None:
        """Finish work despite cancellations, and make `_release` wait for its threads too."""
        with noting_threads(self.note_thread):
            await run_to_completion(work)

    async def _pass_gate(self) -> None:
        """Take the claim, and raise _Blocked unless no other work is using the parts."""
        self._gate = gate = await gate_of(self._service)
        if self._turn is None:
            spent = time.monotonic() - self._began
            left = None if self._timeout is None else max(0, round(self._timeout - spent, 2))
            self._turn = Turn(gate, Entry(self._record.id, self._record.name, True, []), left)
        turn = self._turn
        turn.join_holds()
        await self._take_claim(turn.patience)
        self._parts = await open_parts(self._service.stores, self._declared, self._storage.journal)
        turn.entry.scopes = [it.scope for it in self._parts]
        if not await turn.try_to_pass():
            raise _Blocked
        self._member.parents = turn.entry.parents
        await gate.await_requests(turn.entry, turn.patience)
        for block, run in turn.runs.items():
            await gate.ledger(block).add_request(run, [UNSURE], run)

    async def _take_claim(self, patience: Patience) -> None:
        """Wait until no erasure is running, and the name has no open block."""
        while True:
            await patience.take(self._claim, f"the block '{self._record.name}'")
            if (earlier := self._storage.record(self._slot)) is not None:
                await self._under_claim(self._restore(earlier))
            if not self._storage.is_erasing():
                return
            self._claim.release()
            await patience.pause("an erasure")

    async def _save(self) -> None:
        service, record = self._service, self._record
        samples = [{"store": it.name, **it.sample()} for it in self._parts]
        request = request_of(service, record.id, samples)
        try:
            await service.explain(request)
        except InvalidRequest as error:
            raise InvalidRequest(f"the parts cannot share one transaction: {error}") from error
        await self._gate.reopen_folders(request.participating_stores, creates=True)
        self._journal_id, record.owner = (await Internals(service).ready()).identity()
        budget = Budget()
        saved = []
        is_nested = is_in_block() or bool(self._turn and self._turn.blocks)
        for part in self._parts:
            if isinstance(part, FolderPart):
                part.is_nested = is_nested
            values = await part.save(budget)
            locations = locations_of(part, self._storage.journal)
            saved.append(SavedPart(part.name, part.selection, locations, part.layout, values))
        self._warn_of_size(budget)
        facts = {
            "scopes": [it.scope for it in self._parts],
            "parents": self._member.parents,
            "stores": [await facts_of(it, self._journal_id) for it in self._parts],
        }
        record.started_at = time.time()
        record.stores = request.participating_stores
        await in_thread(self._storage.begin, self._slot, record, Head(saved, facts))
        if any(isinstance(it, FolderPart) for it in self._parts):
            self._pulse = Pulse(self._storage.copy_of(self._slot))

    def _warn_of_size(self, budget: Budget) -> None:
        if budget.used >= 0.5 and self._record.name not in self._gate.warned:
            self._gate.warned.add(self._record.name)
            _LOG.warning(
                "the parts of the block '%s' have reached %d%% of the limit of %d MiB or %d items, "
                "above which the block is rejected; select less data, or use a transaction",
                self._record.name,
                100 * budget.used,
                BYTES_MAX >> 20,
                ITEMS_MAX,
            )

    async def _fingerprint(self, service: object) -> str | None:
        """Return a digest of the parts as they are now, or None if they cannot be read."""
        if service is not self._service:
            return None
        digest, budget = sha256(), Budget()
        try:
            for part in self._parts:
                digest.update(sha256(await part.fingerprint(budget)).digest())
        except (UnanimityError, OSError):
            return None
        return digest.hexdigest()

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        # A forked child that unwinds its stack does not end its parent's block.
        if self._pid == os.getpid():
            if self._turn is not None:
                self._turn.join_holds()
            await self._under_claim(self._finish(has_failed=kind is not None))

    async def _finish(self, *, has_failed: bool) -> None:
        try:
            await self._join(has_failed=has_failed)
            if has_failed:
                return await self._restore(self._record)
            try:
                await self._keep()
            except (OSError, UnanimityError):
                await self._join(has_failed=True)
                await in_thread(self._storage.write_record, self._slot, self._record)
                await self._restore(self._record)
                raise
            self._has_succeeded = True
        finally:
            self._release()

    def _release(self, _: object = None) -> None:
        """A closing event loop cancels even `_finish`, but the claim must outlast the threads."""
        running = [it for it in self._threads.copy() if not it.done()]
        if running and not self._has_succeeded:
            running[0].add_done_callback(self._release)
            return
        if (pulse := self._pulse) is not None:
            self._pulse = None
            pulse.stop()
        if self._turn is not None:
            self._gate.entries.withdraw(self._turn.entry)
        self._claim.release()
        self._member.close(has_succeeded=self._has_succeeded)

    async def _keep(self) -> None:
        gate, scopes = self._gate, [it.scope for it in self._parts]
        await gate.reopen_folders(self._record.stores, creates=True)
        for part in self._parts:
            await stamp(part, self._journal_id)
        running = running_names(gate.entries.read(with_requests=False))
        for slot, other in self._storage.records(except_names=running).items():
            # A nested block that was not restored must not undo this one later.
            if overlap(gate.scopes_of(slot, other), scopes):
                await gate.ledger(other.id).add_later_work(None)
        await in_thread(self._sync_and_end)

    def _sync_and_end(self) -> None:
        for part in self._parts:
            part.sync()
        self._storage.end(self._slot, self._record.id)

    async def _join(self, *, has_failed: bool) -> None:
        """Wait for the block's threads and requests, except those that a success leaves running."""
        while True:
            if has_failed and self._gathers is not None:
                # Cancelling immediately would leave their requests in flight.
                await self._gathers.join(time.monotonic() + _SILENT_SECONDS, calling_deadline())
            threads = self._threads.copy().items()
            running = [it for it, waiter in threads if has_failed or waiter.cancelled()]
            if has_failed and self.lock.lent is not None:
                running += self.lock.lent.endings
            if not (waiters := [asyncio.wrap_future(it) for it in running if not it.done()]):
                return
            for waiter in waiters:
                # Their errors belong to the code that has started them.
                waiter.add_done_callback(lambda it: it.cancelled() or it.exception())
            if (await asyncio.wait(waiters, timeout=_SILENT_SECONDS))[1]:
                _LOG.warning("%s is waiting for its threads and requests", self._record.id)
                await asyncio.wait(waiters)

    async def _restore(self, record: Record) -> None:
        # The claim still excludes other blocks, and a lost lock would reject the transaction.
        if (lent := self.lock.lent) is not None and await problem_with([lent]):
            lent.withdraw()
        restore = Restore(self._gate, self._slot, record)
        if record is self._record and self._turn is not None:
            if self._turn.has_lost_exclusion():
                await self._gate.ledger(record.id).add_later_work(None)
            await restore.run_for(self._turn.entry, self._parts)
        else:
            await restore.run()
