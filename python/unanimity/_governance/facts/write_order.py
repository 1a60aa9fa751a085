"""Keeps the writes and the erasures of one service in the order of their calls.

A call takes a `Place` before its first `await`, and then asks for its locks without waiting for
earlier calls to finish, so the lock manager's queues order it among those of other processes. A
manager need not keep the order of requests that arrive together. A call that gets its locks ahead
of an earlier, conflicting one therefore gives them back.

Invariants: a call has its turn only after all earlier calls with conflicting locks have had theirs;
a call holds no lock while it waits here, where the manager could not detect a deadlock.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left, insort
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from contextvars import ContextVar
from itertools import chain, count
from operator import attrgetter
from time import monotonic
from typing import TYPE_CHECKING
from weakref import WeakKeyDictionary

from ..._backends.locks.held import HeldLocks
from ..._base.contexts import contextmanager
from ..._base.ids import mint
from ..._base.timeouts import with_timeout
from ..._coordination.internals import Internals
from ..._coordination.lock_holders import name_blockers, showing_wait
from ..._exceptions import DeadlockDetected, LockError, LockTimeout
from ..._types import LockType
from .marks import ERASURE_KEY, lock_of_announcements, lock_of_calls, lock_of_subject
from .owners import owners_of

if TYPE_CHECKING:
    from ..._coordination.service import ServiceCore

Request = tuple[str, LockType]
_NUMBER = attrgetter("number")
_DEADLOCK_PAUSE_SECONDS = 0.02
# A transaction of the caller may hold a lock that an earlier call needs before it can ask.
_YIELD_SECONDS = 1.0


class _Line:
    """The places of a service that are still waiting for their turn. Lists are in call order."""

    def __init__(self) -> None:
        self.numbers = count()
        self.claiming: dict[str, list[Place]] = {}
        self.claiming_exclusively: dict[str, list[Place]] = {}
        self.without_claims: list[Place] = []
        """The calls that do not know their locks yet."""
        self.without_subjects: dict[Place, None] = {}
        """The writes that have not yet locked the subjects of the facts that they replace."""
        self.erasures = 0


_lines: WeakKeyDictionary[object, _Line] = WeakKeyDictionary()


class Place:
    """One call's place in line, and its locks."""

    def __init__(
        self, service: ServiceCore, claims: Iterable[Request] | None, *, is_erasure: bool = False
    ) -> None:
        """Join the line. With None for `claims`, later calls wait until `acquire` names them."""
        self._service, self._is_erasure = service, is_erasure
        self._line = line = _lines.get(service) or _lines.setdefault(service, _Line())
        self.number = next(line.numbers)
        self._claims: dict[str, LockType] = {}
        self._is_listed = self._has_asked = self._has_left = False
        self._changed: asyncio.Event | None = None
        self._held: HeldLocks | None = None
        self._locked: set[Request] = set()
        self.may_follow_erasure = line.erasures > 0
        line.erasures += is_erasure
        if not is_erasure:
            line.without_subjects[self] = None
        if claims is None:
            line.without_claims.append(self)
        else:
            self._claim(claims)

    async def acquire(
        self, stages: Sequence[Sequence[Request]], seconds: float, last: Sequence[Request] = ()
    ) -> None:
        """Wait for the call's turn with these locks, one stage after the other.

        A later call of this method repeats the stages, and may add some. The `last` locks follow
        them, but do not order the call. Raises `LockError`.
        """
        if self._locked.issuperset(chain(*stages, last)) and self._held is not None:
            return
        deadline = monotonic() + seconds
        self._claim(chain(*stages))
        if self._is_erasure:
            await self._await_subjects(seconds / 2)
        managers = await Internals(self._service).lock_layers()
        must_follow = self._held is not None
        while True:
            if self._earlier(has_asked=must_follow):
                self._release()
                await self._await_earlier(deadline, has_asked=must_follow)
            self._note_asking()
            held = self._held = self._held or HeldLocks(managers, mint())
            try:
                await self._lock(held, [*stages, last], deadline)
            except DeadlockDetected:
                self._release()
                if monotonic() > deadline:
                    raise
                await asyncio.sleep(_DEADLOCK_PAUSE_SECONDS)
                continue
            if not self._earlier(has_asked=True):
                return self.stand_aside()
            must_follow = True

    async def _lock(
        self, held: HeldLocks, stages: Sequence[Sequence[Request]], deadline: float
    ) -> None:
        try:
            with showing_wait(self._service, held.requester):
                for stage in stages:
                    if missing := [it for it in stage if it not in self._locked]:
                        await held.acquire(missing, max(0.0, deadline - monotonic()))
                        self._locked.update(missing)
        except LockTimeout as error:
            await name_blockers(self._service, error)
            raise

    @property
    def holder(self) -> object:
        """An object that is replaced whenever the call gives its locks back."""
        return self._held

    def lend(self) -> str:
        """Return the id for one transaction, which then does not wait for the place's locks."""
        assert self._held is not None, "the call has its turn"
        self._held.is_lent = True
        return self._held.requester

    def give_back(self) -> None:
        """Release the locks after a failed transaction, but keep the place in this process."""
        self._claim(())
        self._release()

    async def let_earlier_ask(self, if_free: Sequence[Request]) -> None:
        """For a call whose locks belong to the caller's transaction, and cannot be given back.

        The place itself takes the locks `if_free`, but never waits for them.
        """
        with suppress(LockTimeout):
            await self._await_earlier(monotonic() + _YIELD_SECONDS, has_asked=False)
        if if_free:
            self._held = HeldLocks(await Internals(self._service).lock_layers(), mint())
            # The transaction's own requests report a manager that is unavailable.
            with suppress(LockError):
                await self._held.acquire(if_free, 0)
        self._note_asking()

    def note_subjects_locked(self) -> None:
        """Let the erasures that were called later proceed. The locks now order them."""
        self._line.without_subjects.pop(self, None)
        self._notify()

    def stand_aside(self) -> None:
        """Stop holding up later calls, other than by locks, until the next `acquire`."""
        if self._is_listed:
            self._is_listed = False
            for lists, resource in self._entries():
                places = lists[resource]
                del places[bisect_left(places, self.number, key=_NUMBER)]
                if not places:
                    del lists[resource]
        if self in self._line.without_claims:
            self._line.without_claims.remove(self)
        self._notify()

    def leave(self) -> None:
        """Leave the line, and release the locks. Idempotent."""
        if not self._has_left:
            self._has_left = True
            self._line.erasures -= self._is_erasure
            self.stand_aside()
            self.note_subjects_locked()
            self._release()

    def _claim(self, requests: Iterable[Request]) -> None:
        new = [it for it in requests if self._claims.get(it[0]) not in (it[1], LockType.EXCLUSIVE)]
        if new or not self._is_listed:
            self.stand_aside()
            for resource, mode in new:
                if self._claims.get(resource) is not LockType.EXCLUSIVE:
                    self._claims[resource] = mode
            self._is_listed = True
            for lists, resource in self._entries():
                insort(lists.setdefault(resource, []), self, key=_NUMBER)

    def _entries(self) -> Iterator[tuple[dict[str, list[Place]], str]]:
        for resource, mode in self._claims.items():
            yield self._line.claiming, resource
            if mode is LockType.EXCLUSIVE:
                yield self._line.claiming_exclusively, resource

    def _earlier(self, *, has_asked: bool) -> Place | None:
        """Return a conflicting call ahead of this one. `has_asked` includes those that have."""
        line = self._line
        if line.without_claims and line.without_claims[0].number < self.number:
            return line.without_claims[0]
        for resource, mode in self._claims.items():
            lists = line.claiming if mode is LockType.EXCLUSIVE else line.claiming_exclusively
            places = lists.get(resource, ())
            ahead = bisect_left(places, self.number, key=_NUMBER)
            if ahead and (has_asked or not places[ahead - 1]._has_asked):
                return places[ahead - 1]
        return None

    async def _await_earlier(self, deadline: float, *, has_asked: bool) -> None:
        while earlier := self._earlier(has_asked=has_asked):
            if not await earlier._await_change(deadline):
                raise LockTimeout("timed out waiting for an earlier change of the same data")

    async def _await_subjects(self, seconds: float) -> None:
        """Wait until the earlier writes know whose facts they change. They may be unrelated."""
        deadline, writes = monotonic() + seconds, self._line.without_subjects
        while (first := next(iter(writes), None)) and first.number < self.number:
            if not await first._await_change(deadline):
                return

    async def _await_change(self, deadline: float) -> bool:
        self._changed = self._changed or asyncio.Event()
        try:
            return await with_timeout(self._changed.wait(), deadline - monotonic())
        except asyncio.TimeoutError:
            return False

    def _note_asking(self) -> None:
        self._has_asked = True
        self._notify()

    def _notify(self) -> None:
        if self._changed is not None:
            self._changed.set()
            self._changed = None

    def _release(self) -> None:
        self._locked.clear()
        if self._held is not None:
            self._held.release_soon()
            self._held = None


_ERASURE: ContextVar[Place | None] = ContextVar("unanimity_erasure", default=None)


def locks_of_erasure(store: str, subject: str) -> list[list[Request]]:
    """Return the stages of locks that exclude the writes for a subject of this store.

    The general lock stops all writes, so it is requested only after the subject's have finished.
    """
    stages = (
        [lock_of_calls(store, subject)],
        [lock_of_announcements(store, it) for it in owners_of({"subject": subject})],
        [f"{store}/{ERASURE_KEY}", lock_of_subject(store, subject)],
    )
    return [[(it, LockType.EXCLUSIVE) for it in names] for names in stages]


@contextmanager
def place_of_erasure(service: ServiceCore, store: str, subject: str) -> Iterator[Place]:
    """Yield the place that `Memory.erase` has taken for the current call, or else a new one."""
    place = _ERASURE.get()
    if place is None or place._has_left or place._service is not service:
        place = Place(service, chain(*locks_of_erasure(store, subject)), is_erasure=True)
    token = _ERASURE.set(place)
    try:
        yield place
    finally:
        _ERASURE.reset(token)
        place.leave()
