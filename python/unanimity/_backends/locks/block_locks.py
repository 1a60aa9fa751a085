"""The locks of blocks, which cover the requests that are submitted inside them.

The rule is in `protocol/lock_block.rs`. This module tracks the blocks around each task: a task is
inside a block if it has entered it, or was started in it.

Invariants: a lock is not released until the requests that the next holder must wait for have
settled, whatever its name. An exclusive lock that they need themselves is lent to one of them at a
time, because they would otherwise wait for their own block. Eventual changes borrow it together.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import AsyncExitStack, suppress
from contextvars import ContextVar
from dataclasses import replace
from typing import Any, Protocol

from ..._base.contexts import asynccontextmanager, contextmanager
from ..._base.formatting import enum_value, normalized_level
from ..._base.log import logger
from ..._base.timeouts import with_timeout
from ..._engine import ORIGIN_KEY, RUN_KEY, WORKFLOW_KEY, resources_of
from ..._runtime.attempt import CURRENT, is_in_projection
from ..._runtime.cleanup import run_later, run_to_completion
from ..._types import CoordinationRequest, LockType
from . import ActiveLock
from .releasing import release_or_retry

DELIVERY_SECONDS = 2.0
"""How long the first attempts of a block's eventual deliveries can delay the next holder."""

_LOG = logger("unanimity.locks")
_lent: ContextVar[tuple[LentLock, ...]] = ContextVar("unanimity_lent_locks", default=())
# In a call of a store: the locks that were confirmed for its request.
_confirmed: ContextVar[tuple[LentLock, ...]] = ContextVar("unanimity_confirmed_locks", default=())


class PendingDeliveries(Protocol):
    """The deliveries that a block has left to one service."""

    def add(self, id: str) -> None:
        """Note an accepted request."""

    async def first_attempts(self) -> None:
        """Wait until each has succeeded, or has failed once."""

    async def hold_key(self) -> bool:
        """Whether one of them has yet to change the lock's key, and is not parked."""


class LentLock:
    """A lock that the task that created this object holds until `end`."""

    __slots__ = (
        "_is_over",
        "_loop",
        "_server",
        "_sharers",
        "_sharing",
        "_use",
        "_withdraw_notice",
        "borrowers",
        "changes",
        "deliveries",
        "endings",
        "give_notice",
        "held",
        "manager",
        "resource_id",
    )

    def __init__(self, manager: object, held: ActiveLock, server: Any) -> None:
        """Wrap a lock.

        `manager` is None if no transaction can borrow it. `server` is the manager that lists it
        while it is held, or None if that cannot tell.
        """
        self.manager = manager
        self.resource_id = held.resource_id
        self.held = held
        self._server = server
        self._loop = asyncio.get_running_loop()
        self._use = asyncio.Lock()
        # The first of the changes that borrow it acquires `_use` for all of them.
        self._sharing = asyncio.Lock()
        self._sharers = 0
        self._is_over = False
        self.endings: set[Future[None]] = set()
        """The ends of transactions that rely on the lock. They may run on other event loops."""
        self.borrowers: set[Future[None]] = set()
        """The `endings` of the requests that have borrowed it, and have outlasted their callers."""
        self.changes: dict[object, PendingDeliveries] = {}
        """The changes that have joined it, and may not have been delivered."""
        self.deliveries: dict[object, PendingDeliveries] = {}
        self.give_notice: Callable[[], Awaitable[Callable[[], Awaitable[None]]]] | None = None
        """Announces that only deliveries keep the lock. Returns a function that withdraws that."""
        self._withdraw_notice: Callable[[], Awaitable[None]] | None = None

    async def is_lost(self) -> bool:
        """Ask the lock's manager, unless that belongs to another event loop, which may be busy."""
        if self._server is None or self._loop is not asyncio.get_running_loop():
            return False
        # A block that has ended in the meantime may have released it.
        return not await is_listed(self._server, self.held) and (
            not self._is_over or bool(self.endings)
        )

    async def hand_over(self) -> None:
        """Keep the lock during the first attempts of the block's deliveries.

        If the next block can be told to wait for them, they become one of the `endings`.
        """
        pending = [*self.deliveries.values()]
        self.deliveries.clear()

        async def each() -> None:
            for deliveries in pending:
                await deliveries.first_attempts()

        async def first_attempts() -> None:
            with suppress(asyncio.TimeoutError):
                await with_timeout(each(), DELIVERY_SECONDS)

        if pending and self.give_notice is None:
            await first_attempts()
        elif pending and self.give_notice is not None and (ending := cover({self})):
            try:
                self._withdraw_notice = await self.give_notice()
            finally:
                run_later(first_attempts()).add_done_callback(lambda _: ending.set_result(None))

    def offer(self) -> None:
        """Lend the lock to transactions that the current task or thread starts from now on."""
        if self not in _lent.get():
            _lent.set((*_lent.get(), self))

    def withdraw(self) -> None:
        """Stop lending the lock to transactions that the current task or thread starts."""
        _lent.set(tuple(one for one in _lent.get() if one is not self))

    def end(self) -> bool:
        """Stop lending the lock, and return whether a transaction is still using it."""
        self._is_over = True
        self.withdraw()
        return self._use.locked()

    def release_later(self, lock_id: str, release: Callable[[], Awaitable[bool]]) -> None:
        """Release the lock after its transactions. A block that has timed out must not wait."""

        async def after_endings() -> None:
            while self.endings or self.deliveries:
                for ending in [*self.endings]:
                    await asyncio.wrap_future(ending)
                await self.hand_over()
            try:
                if not await release_or_retry(f"lock {lock_id}", release):
                    _LOG.warning(
                        "lock %s was lost before a transaction of its block had finished", lock_id
                    )
            finally:
                if self._withdraw_notice is not None:
                    await run_to_completion(self._withdraw_notice())

        run_later(after_endings())

    async def unused(self) -> None:
        """Wait until no transaction is using the lock."""
        async with self._use:
            pass

    @property
    def is_lendable(self) -> bool:
        """Whether the block still holds the lock, and excludes all other requesters."""
        return not self._is_over and self.held.lock_type is LockType.EXCLUSIVE

    @asynccontextmanager
    async def used(self) -> AsyncIterator[bool]:
        """Borrow the lock exclusively. Yields whether it is still lendable."""
        async with self._use:
            yield self.is_lendable

    @asynccontextmanager
    async def shared(self) -> AsyncIterator[bool]:
        """Like `used`, for a change, which does not wait for other changes."""
        async with self._sharing:
            if not self._sharers:
                await self._use.acquire()
            self._sharers += 1
        try:
            yield self.is_lendable
        finally:
            self._sharers -= 1
            if not self._sharers:
                self._use.release()


async def is_listed(manager: Any, held: ActiveLock) -> bool:
    """Whether a manager lists a lock among the holders of its resource."""
    return any(
        it.lock_id == held.lock_id for it in await manager.check_lock_status(held.resource_id)
    )


def has_origin() -> bool:
    """Whether the current task is in a block or a projection, which its requests must name."""
    return bool(_lent.get()) or is_in_projection()


def locks_to_confirm() -> list[LentLock]:
    """Return the locks of the open blocks around the current task.

    A step of an accepted request must be able to finish, so it relies on that confirmation.
    """
    return [it for it in _lent.get() if not it._is_over and it not in _of_request()]


def _of_request() -> tuple[LentLock, ...]:
    """Return the locks that were confirmed for the current call of a store, until it has ended."""
    attempt = CURRENT.get()
    return () if attempt is not None and attempt.is_over else _confirmed.get()


def is_called_under(name: str) -> bool:
    """Whether the current task is a store's call for a request of a block with this lock."""
    return any(it.resource_id == name for it in _of_request())


@contextmanager
def submitting() -> Iterator[None]:
    """Prepare the context that the calls of a request inherit."""
    token = _confirmed.set(_lent.get())
    try:
        yield
    finally:
        _confirmed.reset(token)


async def problem_with(locks: Iterable[LentLock]) -> str | None:
    """Say why a request cannot rely on these locks, which the engine cannot confirm."""
    for lock in locks:
        try:
            if await lock.is_lost():
                return f"the lock {lock.held.lock_id} of its block was lost"
        except Exception as error:
            return f"the lock {lock.held.lock_id} of its block may have been lost ({error})"
    return None


@asynccontextmanager
async def lent_to(
    request: CoordinationRequest, managers: Sequence[object]
) -> AsyncIterator[list[LentLock]]:
    """Lend the locks that a request needs, or may need for a key from an earlier result."""
    needed, prefixes = needed_by(request)
    borrow = LentLock.shared if is_change(request) else LentLock.used
    async with AsyncExitStack() as stack:
        held = []
        # Borrow in a fixed order, so that two transactions of one task cannot deadlock.
        for lock in sorted(_lent.get(), key=lambda one: one.resource_id):
            is_needed = lock.resource_id in needed or lock.resource_id.startswith(prefixes)
            is_lendable = lock.is_lendable and any(lock.manager is it for it in managers)
            if is_needed and is_lendable and await stack.enter_async_context(borrow(lock)):
                held.append(lock)
        yield held


def covering(request: CoordinationRequest, borrowed: list[LentLock]) -> set[LentLock]:
    """Return the locks of the enclosing blocks that must outlast a request."""
    metadata = request.metadata if isinstance(request.metadata, dict) else {}
    # A workflow run is independent of its starter, and may last for years.
    is_of_run = WORKFLOW_KEY in metadata or RUN_KEY in metadata
    around = [it for it in _lent.get() if not (it._is_over or is_of_run)]
    # A request that acquires the same lock itself may be waiting for the block to end.
    needed = needed_by(request)[0] - {it.resource_id for it in borrowed} if around else ()
    return {*borrowed, *(it for it in around if it.resource_id not in needed)}


def annotated(
    request: CoordinationRequest,
    borrowed: list[LentLock],
    guarded: list[LentLock],
    problem: str | None,
    lenders: dict[str, str],
    is_holder: bool,
) -> CoordinationRequest:
    """Return a request that names the locks which it has borrowed, and its origin.

    `lenders` has the caller's other locks, each with its requester. A change or a choreographed
    saga joins a lock under that name, and so does not depend on the caller to keep it.
    `is_holder` says that the caller holds a lock under the request's id.
    """
    given: object = {} if request.metadata is None else request.metadata
    if not isinstance(given, dict):
        return request
    notes: dict[str, Any] = {}
    attempt = CURRENT.get() if is_change(request) else None
    parent = None if attempt is None or attempt.is_over else attempt.coordination_id
    if enum_value(request.coordination_type) in ("eventual_consistency", "saga_choreography"):
        lenders = lenders | {it.resource_id: it.held.requester_id for it in borrowed}
    if borrowed or guarded or problem or lenders or parent or is_holder or is_in_projection():
        notes[ORIGIN_KEY] = {
            **given.get(ORIGIN_KEY, {}),
            "borrowed": [] if is_change(request) else [it.resource_id for it in borrowed],
            "lenders": [[resource, str(name)] for resource, name in lenders.items()],
            "pins": [
                [it.resource_id, str(it.held.requester_id)] for it in borrowed if it in guarded
            ],
            "parent": parent,
            "is_holder": is_holder,
            "locks": [it.held.lock_id for it in guarded],
            "problem": problem,
            "is_projection": is_in_projection(),
        }
    return replace(request, metadata=given | notes) if notes else request


def cover(locks: set[LentLock]) -> Future[None] | None:
    """Keep the locks, if there are any, until the returned future has a result."""
    if not locks:
        return None
    ending: Future[None] = Future()
    ending.set_running_or_notify_cancel()
    for lock in locks:
        lock.endings.add(ending)
        ending.add_done_callback(lock.endings.discard)
    return ending


def is_change(request: CoordinationRequest) -> bool:
    """Whether a request has the type EVENTUAL_CONSISTENCY."""
    return bool(enum_value(request.coordination_type) == "eventual_consistency")


def needed_by(request: CoordinationRequest) -> tuple[set[str], tuple[str, ...]]:
    """Return the names of the locks that a request takes, and the prefixes of its late keys."""
    if normalized_level(request.consistency_level) != "strong":
        return set(), ()
    operations = request.operations if isinstance(request.operations, list) else []
    if enum_value(request.coordination_type) == "two_phase_commit":
        # An operation that runs after the commit takes no lock.
        operations = [
            it for it in operations if not (isinstance(it, dict) and it.get("after_commit"))
        ]
    names, prefixes = resources_of(enum_value(request.coordination_type), operations)
    return set(names), tuple(prefixes)
