"""A protected block, from saving its parts to discarding or restoring them.

The service's lock orders the blocks of a name, detects deadlocks, and waits for the requests of
earlier holders. It can be lost, so only the claim shows that an earlier block's code has ended.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import AsyncIterator, Awaitable, Iterator, Sequence
from concurrent.futures import Future
from typing import TYPE_CHECKING, Any

from ..._backends.locks.block_locks import problem_with
from ..._base.contexts import asynccontextmanager, contextmanager
from ..._base.ids import mint
from ..._base.log import logger
from ..._exceptions import InvalidRequest, LockError
from ..._runtime.attempt import noting_threads
from ..._runtime.bridge import in_thread
from ..._runtime.cleanup import run_to_completion
from ..._runtime.gathers import Gathers, gathers_of_block
from ..._stores.part import Part
from ..internals import Internals
from .kinds import Budget, Kind
from .parts import locations_of, open_parts
from .restoring import Restore, request_of
from .storage import ID_PREFIX, Record, SavedPart, Storage, slot_of
from .waiting import Patience

if TYPE_CHECKING:
    from ..service import ServiceCore

_LOG = logger("unanimity")
_SILENT_SECONDS = 10


class Block:
    """An async context manager, to be entered while `lock` is held."""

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
        self._threads: dict[Future[Any], asyncio.Future[Any]] = {}
        self._gathers: Gathers | None = None
        self._has_succeeded = False

    @asynccontextmanager
    async def entered(self) -> AsyncIterator[None]:
        """Run the body of an `async with` statement."""
        with self.keeping_success():
            async with self.lock, self:
                with (
                    noting_threads(self.note_thread),
                    gathers_of_block(self._record.id) as self._gathers,
                ):
                    yield

    @contextmanager
    def keeping_success(self) -> Iterator[None]:
        """An error tells the caller that nothing was kept, so a failed unlock is only logged."""
        try:
            yield
        except LockError as error:
            if not self._has_succeeded:
                raise
            _LOG.warning("a block has succeeded, and no other block overlapped it, but %s", error)

    def note_thread(self, thread: Future[Any], waiter: asyncio.Future[Any]) -> None:
        """Track a function that the block's code runs in an executor."""
        self._threads[thread] = waiter
        thread.add_done_callback(lambda it: self._threads.pop(it, None))

    async def __aenter__(self) -> None:
        self._pid = os.getpid()
        try:
            await self._take_claim()
            try:
                await self._under_claim(self._save())
            except BaseException:
                await self._under_claim(in_thread(self._storage.end, self._slot))
                raise
        except BaseException:
            self._release()
            raise

    async def _under_claim(self, work: Awaitable[None]) -> None:
        """Finish work despite cancellations, and make `_release` wait for its threads too."""
        with noting_threads(self.note_thread):
            await run_to_completion(work)

    async def _take_claim(self) -> None:
        """Wait until no erasure is running, and the name has no open block."""
        patience = Patience(self._timeout)
        while True:
            await patience.take(self._claim, f"the block '{self._record.name}'")
            if (earlier := self._storage.record(self._slot)) is not None:
                await self._under_claim(self._restore(earlier))
            if not self._storage.is_erasing():
                return
            self._claim.release()
            await patience.pause("an erasure")

    async def _save(self) -> None:
        service = self._service
        journal = self._storage.journal
        self._parts = await open_parts(service.stores, self._declared, journal)
        samples = [{"store": it.name, **it.sample()} for it in self._parts]
        request = request_of(service, self._record.id, samples)
        try:
            await service.explain(request)
        except InvalidRequest as error:
            raise InvalidRequest(f"the parts cannot share one transaction: {error}") from error
        budget = Budget()
        saved = []
        for part in self._parts:
            values = await part.read(budget, None)
            locations = locations_of(part, journal)
            saved.append(SavedPart(part.name, part.selection, locations, part.layout, values))
        self._record.owner = (await Internals(service).ready()).identity()[1]
        self._record.started_at = time.time()
        self._record.stores = request.participating_stores
        await in_thread(self._storage.begin, self._slot, self._record, saved)

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        # A forked child that unwinds its stack does not end its parent's block.
        if self._pid == os.getpid():
            await self._under_claim(self._finish(has_failed=kind is not None))

    async def _finish(self, *, has_failed: bool) -> None:
        try:
            await self._join(has_failed=has_failed)
            if has_failed:
                return await self._restore(self._record)
            try:
                await in_thread(self._keep)
            except OSError:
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
        else:
            self._claim.release()

    def _keep(self) -> None:
        for part in self._parts:
            part.sync()
        self._storage.end(self._slot)

    async def _join(self, *, has_failed: bool) -> None:
        """Wait for the block's threads and requests, except those that a success leaves running."""
        while True:
            if has_failed and self._gathers is not None:
                # Cancelling immediately would leave their requests in flight.
                await self._gathers.join(time.monotonic() + _SILENT_SECONDS)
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
        await Restore(self._service, self._storage, self._slot, record).run()
