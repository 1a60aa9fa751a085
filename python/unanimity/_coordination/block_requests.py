"""Submits the requests of lock blocks, and waits for them in their process and the next holder's.

The rule, the guards and the tickets are described in `protocol/lock_block.rs`.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator, Sized
from concurrent.futures import Future
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from functools import partial
from time import monotonic
from typing import TYPE_CHECKING, Any, TypeVar

from .._backends.locks.block_locks import (
    DELIVERY_SECONDS,
    LentLock,
    PendingDeliveries,
    annotated,
    cover,
    covering,
    has_origin,
    is_called_under,
    is_change,
    lent_to,
    locks_to_confirm,
    needed_by,
    problem_with,
    submitting,
)
from .._backends.locks.native import NativeLockManager
from .._backends.locks.owners import has_claims
from .._base.contexts import asynccontextmanager, contextmanager
from .._base.formatting import enum_value, normalized_level
from .._base.ids import mint_requester
from .._base.timeouts import with_timeout
from .._engine import (
    TICKET_PREFIX,
    Coordinator,
    Streams,
    guard_of,
    is_awaited_by_next_holder,
    resources_of,
)
from .._exceptions import ConsensusError, JournalError, LockError, LockTimeout, UnanimityError
from .._runtime.attempt import is_in_projection
from .._runtime.cleanup import run_later
from .._types import (
    CoordinationRequest,
    CoordinationResult,
    CoordinationType,
    LockType,
    Outcome,
    TransactionState,
)
from .lock_holders import details_of, holds_in, lenders_for, may_hold_locks, showing_wait
from .transactions.retry_loop import Backoff, retry

if TYPE_CHECKING:
    from .._backends.locks import ActiveLock
    from .._observe.history.records import CoordinationRecord
    from .service import ServiceCore

_ENDING = (TransactionState.COMMITTING, TransactionState.ABORTING)
_OUTAGE_SECONDS = (0.1, 2.0)
_POLL_SECONDS = (0.002, 0.05)
_PARKED_POLL_SECONDS = 0.5
# A finished request may still hold its guard. Finding that out must cause no timeout.
_GUARD_SECONDS_MIN = 2.0
# Begins the requester that holds a guard while only first attempts keep a block's lock.
_DELIVERING = "unanimity.delivering/"
# How long the release of a lock may take after those attempts.
_RELEASE_SECONDS = 2.0
_PRUNE_MIN = 64
# How long a request waits for an earlier one of its block.
_VACATE_SECONDS = 30
_CHANGES = (CoordinationType.EVENTUAL_CONSISTENCY, "eventual_consistency")
_Result = TypeVar("_Result")
_Submitted = TypeVar("_Submitted")
_Submit = Callable[[Any, CoordinationRequest, Any], _Submitted]


class Origin:
    """A caller that holds no lock, and is not a projection."""

    def submit(
        self, submit: _Submit[_Submitted], engine: Any, request: CoordinationRequest, decider: Any
    ) -> _Submitted:
        """Call `submit` with the other arguments."""
        return submit(engine, request, decider)

    def result(self, future: asyncio.Future[CoordinationResult]) -> Awaitable[CoordinationResult]:
        """Wait for the result of the submitted request."""
        return future


class _Holder(Origin):
    """A caller whose locks must outlast the request, which names them."""

    def __init__(
        self,
        service: ServiceCore,
        locks: set[LentLock],
        joined: set[LentLock],
        held: list[LentLock],
    ) -> None:
        self._service, self._locks, self._borrowed = service, locks - joined, held
        self.joining: Future[None] | None = cover(joined)
        """Like `ending`, for the locks that a change joins, and needs only until it is accepted."""
        self.ending: Future[None] | None = cover(self._locks)
        """Keeps the locks. It is None once the submitted request has taken it over."""
        self.request: CoordinationRequest

    def submit(
        self, submit: _Submit[_Submitted], engine: Any, request: CoordinationRequest, decider: Any
    ) -> _Submitted:
        with submitting():
            return submit(engine, self.request, decider)

    async def result(self, future: asyncio.Future[CoordinationResult]) -> CoordinationResult:
        ending, joining, self.ending, self.joining = self.ending, self.joining, None, None
        try:
            with showing_wait(self._service, self.request.coordination_id, is_submitted=True):
                return await (asyncio.shield(future) if ending or joining else future)
        finally:
            if self._borrowed and (borrowing := joining or ending) is not None:
                borrowing.add_done_callback(self._unpin)
            if ending is not None:
                _uncover_later(self._service, self.request, future, self._locks, ending)
            if joining is not None:
                _uncover_when_accepted(self._service, self.request.coordination_id, future, joining)
            if self._borrowed and not (future.done() and _is_over(future)):
                self._note_unfinished(joining or ending)

    def _unpin(self, _: object) -> None:
        # An invalid request has no pins, and a closed service has given up its own.
        with suppress(UnanimityError):
            if (coordinator := self._service._coordinator) is not None:
                coordinator.unpin(self.request.coordination_id)

    def _note_unfinished(self, ending: Future[None] | None) -> None:
        """Make the next borrowers wait, as they would outside a block."""
        for lock in self._borrowed:
            if ending is not None:
                lock.borrowers.add(ending)
                ending.add_done_callback(lock.borrowers.discard)
            if is_change(self.request):
                new = Deliveries(self._service, lock.resource_id)
                lock.changes.setdefault(self._service, new).add(self.request.coordination_id)


_PLAIN: AbstractAsyncContextManager[Origin] = nullcontext(Origin())


def origin_of(
    service: ServiceCore, request: CoordinationRequest
) -> AbstractAsyncContextManager[Origin]:
    """Return the caller's origin. The request borrows its locks for the `async with` block."""
    holds = holds_in(service)
    if has_origin() or (holds and any(it.requester != request.coordination_id for it in holds)):
        return _as_holder(service, request)
    if request.coordination_type in _CHANGES and may_hold_locks():
        return _as_holder(service, request)
    if _holds_under_id(service, request):
        return _as_holder(service, request)
    return _PLAIN


def _holds_under_id(service: ServiceCore, request: CoordinationRequest) -> bool:
    """Whether the caller has acquired a lock from the manager, under the request's id."""
    id: object = request.coordination_id
    return (
        has_claims()
        and isinstance(id, str)
        and service._built_in_locks()._holders.owners.has_name(id)
    )


@asynccontextmanager
async def _as_holder(service: ServiceCore, request: CoordinationRequest) -> AsyncIterator[Origin]:
    async with lent_to(request, service._lock_layers()) as lent:
        await service._ready()
        held = [it for it in lent if await _is_vacated(service, request, it)]
        locks, around = covering(request, held), locks_to_confirm()
        own = [it for it in around if it.manager is service._built_in_locks()]
        guarded = [it for it in own if it in locks]
        needed = needed_by(request)[0] if is_change(request) else set()
        holder = _Holder(service, locks, {it for it in locks if it.resource_id in needed}, held)
        try:
            problem = await problem_with(it for it in around if it not in guarded)
            lenders = lenders_for(service, request.coordination_id, needed)
            is_holder = _holds_under_id(service, request)
            holder.request = annotated(request, held, guarded, problem, lenders, is_holder)
            yield holder
        finally:
            for ending in filter(None, (holder.ending, holder.joining)):
                ending.set_result(None)


async def _is_vacated(service: ServiceCore, request: CoordinationRequest, lock: LentLock) -> bool:
    """Wait until the block's earlier requests no longer need a lock.

    If that fails, the request asks for the lock itself, and gets the error of that wait.
    """
    changes = None if is_change(request) else lock.changes.get(service)
    with suppress(JournalError):
        return await blocker_of(service, request, lock.resource_id, changes, lock.borrowers) is None
    return False


async def blocker_of(
    service: ServiceCore,
    request: CoordinationRequest,
    name: str,
    changes: PendingDeliveries | None,
    borrowers: Sized = (),
) -> str | None:
    """Wait for the earlier requests that use the caller's lock. Says what remains, if anything."""
    timeout: object = request.timeout_seconds
    seconds = min(timeout, _VACATE_SECONDS) if isinstance(timeout, (int, float)) else 0
    until, backoff = monotonic() + seconds, Backoff(*_POLL_SECONDS)
    while borrowers or (changes is not None and await changes.hold_key()):
        [failing] = await service._call_coordinator(Coordinator.failing_changes, [(name, 0)])
        if not monotonic() < until or (changes is not None and failing):
            return str(failing or "an unfinished request of the lock's holder")
        await backoff.sleep()
    return None


def _uncover_later(
    service: ServiceCore,
    request: CoordinationRequest,
    response: asyncio.Future[CoordinationResult],
    locks: set[LentLock],
    ending: Future[None],
) -> None:
    """Complete `ending` once a request no longer needs the locks of its blocks."""
    kind = str(enum_value(request.coordination_type))
    level = normalized_level(request.consistency_level)
    is_projection = is_in_projection()

    def accepted(_: object = None) -> None:
        try:
            # A projection's own events cannot be delivered before it has returned.
            if not _is_over(response) and not is_projection:
                for lock in locks:
                    new = Deliveries(service, lock.resource_id)
                    lock.deliveries.setdefault(service, new).add(request.coordination_id)
        finally:
            ending.set_result(None)

    if response.done() and _is_over(response):
        ending.set_result(None)
    elif is_awaited_by_next_holder(kind, level, is_projection):
        run_later(_until_end(service, response)).add_done_callback(
            lambda _: ending.set_result(None)
        )
    elif response.done():
        accepted()
    else:
        response.add_done_callback(accepted)


def _uncover_when_accepted(
    service: ServiceCore,
    id: str,
    response: asyncio.Future[CoordinationResult],
    ending: Future[None],
) -> None:
    """Complete `ending` once a change has been accepted or rejected."""

    async def until_accepted() -> None:
        while not response.done():
            with suppress(UnanimityError):
                status = await service._status_of(id)
                if status is not None and status.final_state is TransactionState.COMMITTING:
                    return
            await asyncio.wait([response], timeout=_POLL_SECONDS[1])

    if response.done():
        ending.set_result(None)
    else:
        run_later(until_accepted()).add_done_callback(lambda _: ending.set_result(None))


def _is_over(response: asyncio.Future[CoordinationResult]) -> bool:
    """Whether no store will change any more because of a request that has been answered."""
    if response.cancelled() or response.exception() is not None:
        return True
    result = response.result()
    return result.outcome is not Outcome.UNKNOWN and result.final_state not in _ENDING


async def _until_end(service: ServiceCore, response: asyncio.Future[CoordinationResult]) -> None:
    """Wait until a request has settled, was never recorded, or its service has closed."""
    backoff = Backoff(*_OUTAGE_SECONDS)

    async def recover(error: Exception) -> None:
        # During an outage, the stores may still get the decision.
        if service._closed or not isinstance(error, (JournalError, ConsensusError)):
            raise error
        await backoff.sleep()

    with suppress(UnanimityError):
        await retry(partial(_until_settled, service, (await response).coordination_id), recover)


async def _until_settled(service: ServiceCore, id: str) -> None:
    """Wait until a request has finished or is parked."""
    end = asyncio.ensure_future(service._end_of(id))
    try:
        is_parked = await _parking_check(service, await service._describe(id))
        while is_parked is not None and not end.done():
            if await is_parked():
                return
            await asyncio.wait([end], timeout=_PARKED_POLL_SECONDS)
        await end
    finally:
        if not end.cancel() and not end.cancelled():
            end.exception()


async def _parking_check(
    service: ServiceCore, record: CoordinationRecord | None
) -> Callable[[], Awaitable[bool]] | None:
    """Return a test for a request whose parts are parked without changing its own state."""
    if record is None or record.completed_at is not None:
        return None
    if record.coordination_type is CoordinationType.SAGA_CHOREOGRAPHY:
        return partial(_has_parked_hop, service, record.coordination_id)
    if record.coordination_type is not CoordinationType.EVENT_SOURCING:
        return None
    last: int = await service._call_coordinator(Streams.last_position)

    async def is_parked() -> bool:
        own = [it for it in await service.projections() if it.store_name in stores]
        behind = [it for it in own if it.position < last]
        return bool(behind) and all(it.parked_at_position is not None for it in behind)

    stores = record.participating_stores
    return is_parked


async def _has_parked_hop(service: ServiceCore, saga: str) -> bool:
    return any(letter.saga_id == saga for letter in await service.dead_letters())


class Deliveries:
    """The requests that a block has submitted to one service, and has chosen not to await."""

    def __init__(self, service: ServiceCore, lock_name: str) -> None:
        """Start without requests. Must be called on the service's event loop."""
        self._service = service
        self._lock_name = lock_name
        self._loop = asyncio.get_running_loop()
        self._ids: set[str] = set()
        self._prune_at = _PRUNE_MIN

    def add(self, id: str) -> None:
        """Note a request. A block may last for years, so finished ones are dropped."""
        coordinator = self._service._coordinator
        if len(self._ids) >= self._prune_at and coordinator and self._service._is_live():
            self._ids.intersection_update(coordinator.active())
            self._prune_at = max(_PRUNE_MIN, 2 * len(self._ids))
        # It may not have been submitted yet.
        self._ids.add(id)

    async def first_attempts(self) -> None:
        """Wait until each delivery has succeeded, or has failed once. Works on any event loop."""
        if not self._service._is_live():
            return None
        if self._loop is not asyncio.get_running_loop():
            waiting = asyncio.run_coroutine_threadsafe(self.first_attempts(), self._loop)
            return await asyncio.wrap_future(waiting)
        backoff = Backoff(*_POLL_SECONDS)
        # The deliveries continue anyway, and report their own errors.
        with suppress(UnanimityError):
            for id in [*self._ids]:
                while not await self._was_attempted(id):
                    if self._lock_name in self._service._wanted_by_deliveries:
                        return None
                    await backoff.sleep()

    async def hold_key(self) -> bool:
        """Whether one of them has yet to change the lock's key, and is not parked."""
        for id in [*self._ids]:
            record = await self._service._describe(id)
            if record is not None and _holds_key(record, self._lock_name):
                return True
            self._ids.discard(id)
        return False

    async def _was_attempted(self, id: str) -> bool:
        record = await self._service._describe(id)
        if record is None or record.completed_at is not None:
            return True
        if record.coordination_type is CoordinationType.EVENT_SOURCING:
            failing = {
                it.store_name for it in await self._service.projections() if it.error_message
            }
            return all(it.acknowledged_at or it.store in failing for it in record.stores)
        # An operation gets no attempt while an earlier one on its key keeps failing.
        firsts: list[str] = await self._service._call_coordinator(Coordinator.first_in_queues, id)
        failing = _unfinished_stores(record, only_failed=True)
        for first in set(firsts) - {id}:
            if (earlier := await self._service._describe(first)) is not None:
                failing |= _unfinished_stores(earlier, only_failed=True)
        return _unfinished_stores(record, only_failed=False) <= failing


def _holds_key(record: CoordinationRecord, name: str) -> bool:
    """Whether a request still needs the lock with this name."""
    kind, operations = record.coordination_type.value, record.operations
    if record.consistency_level != "strong" or record.completed_at is not None:
        return False
    if record.coordination_type in _CHANGES and record.steps:
        # A change holds a key only until that key is delivered or parked.
        steps = zip(operations, record.steps, strict=False)
        operations = [it for it, step in steps if step.state not in ("completed", "parked")]
    names, prefixes = resources_of(kind, operations)
    return name in names or name.startswith(tuple(prefixes))


def _unfinished_stores(record: CoordinationRecord, *, only_failed: bool) -> set[str]:
    return {
        operation["store"]
        for operation, step in zip(record.operations, record.steps, strict=False)
        if step.state != "completed" and (step.note is not None or not only_failed)
    }


@contextmanager
def wanting(service: ServiceCore, name: str) -> Iterator[None]:
    """Keep a lock from waiting for first attempts while one of them may be waiting for it."""
    wanted = service._wanted_by_deliveries if is_in_projection() or is_called_under(name) else []
    wanted.append(name)
    try:
        yield
    finally:
        wanted.remove(name)


class Guard:
    """What the holder of a lock learns from earlier blocks, and what a block leaves behind.

    A request that has borrowed the lock of a dead process needs that lock again to finish. The next
    holder therefore releases it while it waits for such a request.
    """

    def __init__(
        self, service: ServiceCore, manager: NativeLockManager, name: str, mode: LockType
    ) -> None:
        """Set the name and the mode of the block's lock."""
        self._service = service
        self._manager = manager
        self._lock_name = name
        self._mode = mode
        self._name = guard_of(name)
        self._settled: set[str] = set()

    async def await_first_attempts(self, timeout: float | None) -> None:
        """Before a short wait for the lock, wait until no ended block keeps it for deliveries."""
        limit = DELIVERY_SECONDS + _RELEASE_SECONDS
        if not isinstance(timeout, (int, float)) or timeout >= limit:
            return

        async def notices() -> set[str]:
            holders = await with_timeout(self._holders(), _GUARD_SECONDS_MIN)
            return {it for it in holders if it.startswith(_DELIVERING)}

        until = monotonic() + limit
        backoff = Backoff(*_POLL_SECONDS)
        # If the server is unavailable, the request for the lock reports that.
        with suppress(LockError, asyncio.TimeoutError):
            earlier = await notices()
            while earlier and monotonic() < until:
                await backoff.sleep()
                earlier &= await notices()

    async def earlier_requests(self, timeout: float | None) -> list[CoordinationRecord]:
        """Return the requests of earlier blocks that the lock's holder must wait for."""
        holders = {it for it in await self._holders() if not it.startswith(_DELIVERING)}
        if not (holders := holders - self._settled):
            return []
        records = await self._bounded(self._open_requests(holders), holders, timeout)
        return [it for it in records if self._must_await(it)]

    async def await_requests(
        self, records: list[CoordinationRecord], timeout: float | None
    ) -> float | None:
        """Wait for `earlier_requests`, and return the timeout for acquiring the lock again."""

        async def each() -> None:
            for record in records:
                await self._await_request(record.coordination_id)

        began = monotonic()
        await self._bounded(each(), {it.coordination_id for it in records}, timeout)
        return None if timeout is None else max(timeout - (monotonic() - began), _GUARD_SECONDS_MIN)

    def _must_await(self, record: CoordinationRecord) -> bool:
        kind, level = record.coordination_type.value, record.consistency_level
        return is_awaited_by_next_holder(kind, level, is_in_projection())

    async def _await_request(self, id: str) -> None:
        await _until_settled(self._service, id)
        self._settled.add(id)

    async def _bounded(
        self, wait: Coroutine[Any, Any, _Result], holders: set[str], timeout: float | None
    ) -> _Result:
        limit = None if timeout is None else max(timeout, _GUARD_SECONDS_MIN)
        try:
            return await with_timeout(wait, limit)
        except asyncio.TimeoutError:
            ids = sorted(it for it in holders if not it.startswith(TICKET_PREFIX))
            processes = (await details_of(self._service, ids, is_list=False)).processes
            where = f" in process {', '.join(sorted({*processes.values()}))}"
            raise LockTimeout(
                f"an earlier holder of the lock '{self._lock_name}' left {', '.join(ids)} "
                f"unfinished{where if processes else ''}; `unanimity stuck` shows why"
            ) from None

    async def has_holders(self) -> bool:
        """Whether an earlier block may have left something to wait for."""
        return bool(await self._holders())

    async def _holders(self) -> list[str]:
        is_exclusive = self._mode is LockType.EXCLUSIVE
        return [
            it.requester_id
            for it in await self._manager.check_lock_status(self._name)
            if is_exclusive or it.lock_type is LockType.INTENT_EXCLUSIVE
        ]

    async def _open_requests(self, holders: set[str]) -> list[CoordinationRecord]:
        service, found = self._service, []
        tickets = [it for it in holders if it.startswith(TICKET_PREFIX)]
        for id in holders.difference(tickets):
            record = await service._describe(id)
            if record is None and tickets:
                await service._call_coordinator(Coordinator.revoke, tickets)
                tickets = []
                record = await service._describe(id)
            if record is not None and record.completed_at is None:
                found.append(record)
        return found

    async def give_notice(self) -> Callable[[], Awaitable[None]]:
        """Tell the next block that the lock is about to be free. Returns the withdrawal."""
        is_shared = self._mode is LockType.SHARED
        mode = LockType.INTENT_SHARED if is_shared else LockType.INTENT_EXCLUSIVE
        requester = _DELIVERING + mint_requester()
        held: list[ActiveLock] = []

        async def withdraw() -> None:
            for it in held:
                with suppress(LockError):
                    await self._manager.release_lock(it.lock_id, requester)

        # If the server is unavailable, the release of the block's lock reports that.
        with suppress(LockError):
            held += await self._manager.acquire_many(
                [(self._name, mode)], requester, DELIVERY_SECONDS, lease_seconds=30
            )
        return withdraw


class KeyGuard(Guard):
    """The guard of a `tx.lock`, which waits only for the requests that lock its key."""

    def ignore(self, id: str) -> None:
        """Do not wait for an earlier attempt of the transaction itself."""
        self._settled.add(id)

    def _must_await(self, record: CoordinationRecord) -> bool:
        return _holds_key(record, self._lock_name)

    async def _await_request(self, id: str) -> None:
        backoff = Backoff(*_POLL_SECONDS)
        while (record := await self._service._describe(id)) and self._must_await(record):
            await backoff.sleep()
