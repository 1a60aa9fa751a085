"""Decides on whose behalf a lock is requested, because callers may share a `requester_id`.

The lock servers treat requests with one name and different owners as different requesters
(`protocol/lock_table/owners.rs`). Invariant: a request gets the owner of a lock on the same
resource only if that lock was acquired by the same task or thread, or by a task that started it
while holding the lock. The exception is an upgrade by a task that has requested both locks through
other tasks, as with `wait_for`.
"""

from __future__ import annotations

import os
from asyncio import current_task
from collections import defaultdict
from collections.abc import Callable, Container, Iterator, Sequence
from contextvars import ContextVar
from functools import update_wrapper
from itertools import count
from threading import Thread, current_thread
from typing import Any, TypeVar, cast
from weakref import WeakKeyDictionary, ref

from ..._base.formatting import enum_value
from ..._runtime.attempt import CURRENT, Attempt
from ..._runtime.loop_thread import waiting_thread

_numbers = count()
_Method = TypeVar("_Method", bound=Callable[..., Any])

IS_FOR_ENGINE = ContextVar("unanimity_lock_for_engine", default=False)
"""Set while the engine calls a custom manager, which may pass the request on to a built-in one.
Each such call has a new task, but all those with one name are one coordination's."""


class OwnedName(str):
    """A requester's name whose owner the package knows. By default, the name itself is unique."""

    owner: str | None = None


def owned_name(name: str, owner: str | None = None) -> OwnedName:
    """Return a name that any task can use to lock on behalf of `owner`."""
    owned = OwnedName(name)
    owned.owner = owner
    return owned


class _Caller:
    """A task, or a thread that uses the blocking API."""

    __slots__ = ("attempt", "claims", "owners", "runner")

    def __init__(self, runner: Any, attempt: Attempt | None) -> None:
        # Weak, because the task's context refers to this object.
        self.runner: ref[Any] = ref(runner)
        # The calls of stores and steps may share a task until they first suspend.
        self.attempt = None if attempt is None else ref(attempt)
        self.claims = 0
        self.owners: dict[tuple[Owners, str], _Owner] = {}
        """The owner under which it last locked, for each manager and name that it still uses."""

    def is_same(self, other: _Caller) -> bool:
        return self.runner is other.runner and self.attempt is other.attempt

    def has_finished(self) -> bool:
        if self.attempt is not None and getattr(self.attempt(), "is_over", True):
            return True
        runner = self.runner()
        return not runner.is_alive() if isinstance(runner, Thread) else not runner or runner.done()


# The callers from which the current task descends, itself last, each with its latest request.
_lineage: ContextVar[tuple[tuple[_Caller, int], ...]] = ContextVar("unanimity_callers", default=())


# The task that last looked up a locking method, and when. Another task may run the coroutine.
_origin: ContextVar[tuple[ref[Any] | None, int]] = ContextVar("unanimity_origin", default=(None, 0))


class _NotesOrigin:
    """A method that sets `_origin`. Unlike a wrapper, it remains a coroutine function."""

    def __init__(self, method: Any) -> None:
        self._bind = method.__get__
        update_wrapper(cast(Any, self), method)

    def __get__(self, manager: object, kind: type | None = None) -> Any:
        try:
            task = current_task()
        except RuntimeError:
            task = None
        _origin.set((None if task is None else ref(task), next(_numbers)))
        return self._bind(manager, kind)


def notes_origin(method: _Method) -> _Method:
    """Let a task upgrade a lock that it has requested with this method through another task."""
    return cast(_Method, _NotesOrigin(method))


class _Owner:
    """The requests that a lock server treats as those of one requester."""

    __slots__ = ("callers", "resources", "text")

    def __init__(self, text: str) -> None:
        self.text = text
        # A `Counter` would take several times as long, on every request.
        self.callers: defaultdict[_Caller, int] = defaultdict(int)
        self.resources: defaultdict[str, int] = defaultdict(int)


class Claim:
    """A request for one lock, until it fails or its lock ends."""

    __slots__ = ("caller", "granted", "mode", "name", "number", "origin", "owner", "resource")

    def __init__(
        self, names: tuple[str, Any, str], caller: _Caller, owner: _Owner, number: int
    ) -> None:
        """Take the resource, the mode and the requester's name."""
        self.resource, self.mode, self.name = names
        self.caller, self.owner, self.number = caller, owner, number
        self.origin, self.granted = _origin.get()[0], number

    def is_of(self, caller: _Caller, ancestors: dict[_Caller, int]) -> bool:
        """Whether a caller has made the claim, or was started under it."""
        return self.caller is caller or self.number <= ancestors.get(self.caller, -1)

    def is_upgradable(self) -> bool:
        """Whether the origin of the current request has got this weak lock from a finished task."""
        origin, number = _origin.get()
        return (
            origin is not None
            and origin is self.origin
            and number > self.granted
            and self.caller.has_finished()
            and enum_value(self.mode) != "exclusive"
        )


def has_claims() -> bool:
    """Whether the current task or one of its ancestors may hold a lock under a name of its own."""
    return bool(_lineage.get())


class Owners:
    """The claims that callers have made through one manager."""

    def __init__(self) -> None:
        """Start without claims."""
        self._tokens = count(int.from_bytes(os.urandom(8), "big") >> 1)
        # The granted claims by lock id, for each name, and for each name and resource.
        self._of_name: dict[str, dict[str, Claim]] = {}
        self._of_resource: dict[tuple[str, str], dict[str, Claim]] = {}
        self._threads: WeakKeyDictionary[Thread, _Caller] = WeakKeyDictionary()

    def begin(self, wishes: Sequence[tuple[str, Any]], name: str) -> tuple[str | None, list[Claim]]:
        """Return the owner for a request, and its claims, which must be passed to `end`."""
        if isinstance(name, OwnedName):
            return name.owner, []
        if IS_FOR_ENGINE.get():
            return None, []
        # The engine rejects anything but strings.
        if not (wishes and isinstance(name, str) and all(isinstance(it, str) for it, _ in wishes)):
            return None, []
        caller, lineage = self._caller()
        owner = (
            self._existing(caller, dict(lineage), wishes, name) if name in self._of_name else None
        )
        owner = owner or _Owner(f"o{next(self._tokens):x}")
        number = next(_numbers)
        _lineage.set((*lineage, (caller, number)))
        caller.owners[self, name] = owner
        caller.claims += len(wishes)
        owner.callers[caller] += len(wishes)
        for resource, _ in wishes:
            owner.resources[resource] += 1
        return owner.text, [Claim((*it, name), caller, owner, number) for it in wishes]

    def end(self, claims: Sequence[Claim], lock_ids: Sequence[str | None] = ()) -> None:
        """Note the locks that a request was granted, if any."""
        for claim, lock_id in zip(claims, lock_ids or [None] * len(claims), strict=False):
            if lock_id is None:
                self._drop(claim)
            else:
                claim.granted = next(_numbers)
                self._of_name.setdefault(claim.name, {})[lock_id] = claim
                self._of_resource.setdefault((claim.name, claim.resource), {})[lock_id] = claim

    def released(self, lock_id: str, name: str) -> None:
        """Note that a lock is no longer held."""
        if (claim := self._take(lock_id, name)) is not None:
            self._drop(claim)

    def released_all(self, name: str | None) -> None:
        """Note that all locks with a name, or else all locks, are no longer held."""
        for each in [*self._of_name] if name is None else [name]:
            for lock_id in [*self._of_name.get(each, ())]:
                self.released(lock_id, each)

    def renamed(self, old_id: str, name: str, lock_id: str, mode: object) -> None:
        """Note that a downgrade has replaced a lock."""
        if (claim := self._take(old_id, name)) is not None:
            claim.mode = mode
            self.end([claim], [lock_id])

    def has_name(self, name: str) -> bool:
        """Whether any caller holds a lock under this name."""
        return name in self._of_name

    def exclusive_holder(self, resources: Container[str]) -> dict[str, str]:
        """Return the names under which the current caller holds some of these exclusively."""
        caller, lineage = self._caller()
        ancestors = dict(lineage)
        names = {
            name for it in (caller, *ancestors) for owners, name in it.owners if owners is self
        }
        return {
            claim.resource: name
            for name in names
            for claim in self._of_name.get(name, {}).values()
            if claim.resource in resources
            and enum_value(claim.mode) == "exclusive"
            and claim.is_of(caller, ancestors)
        }

    def _caller(self) -> tuple[_Caller, list[tuple[_Caller, int]]]:
        """Return the current caller, and its ancestors that still have claims."""
        lineage, attempt = _lineage.get(), CURRENT.get()
        if (waiting := waiting_thread()) is not None:
            # Each blocking call has a new task and a new context.
            caller = self._threads.setdefault(waiting.thread, _Caller(waiting.thread, None))
        else:
            # A coroutine that a callback drives has no task.
            caller = _Caller(current_task() or current_thread(), attempt)
            if lineage and (last := lineage[-1][0]).is_same(caller):
                caller = last
        return caller, [it for it in lineage if it[0] is not caller and it[0].claims]

    def _existing(
        self,
        caller: _Caller,
        ancestors: dict[_Caller, int],
        wishes: Sequence[tuple[str, Any]],
        name: str,
    ) -> _Owner | None:
        """Return the owner of earlier claims with this name, if the request belongs to it."""
        held = []
        for resource, _ in wishes:
            claims = self._of_resource.get((name, resource), {}).values()
            barred = {it.owner for it in claims if not it.is_upgradable()}
            held += [it for it in claims if it.is_of(caller, ancestors) or it.owner not in barred]
        for owner in dict.fromkeys(
            [*(it.owner for it in held), *self._related(caller, ancestors, name)]
        ):
            resources = {it.resource for it in held if it.owner is owner}
            # Any other claim of that owner on one of the resources belongs to another caller.
            if all(it in resources or it not in owner.resources for it, _ in wishes):
                return owner
        return None

    def _related(
        self, caller: _Caller, ancestors: dict[_Caller, int], name: str
    ) -> Iterator[_Owner]:
        """Yield the owners that probably wait for the caller, so that deadlocks are detected."""
        if (own := caller.owners.get((self, name))) is not None:
            yield own
        owners = [it.owners.get((self, name)) for it in reversed(ancestors)]
        latest = next(reversed(self._of_name[name].values()))
        for owner in filter(None, [*owners, latest.owner]):
            for other in [it for it in owner.callers if it.has_finished()]:
                self._leave(owner, other, name)
            if all(it is caller or it in ancestors for it in owner.callers):
                yield owner

    def _take(self, lock_id: str, name: str) -> Claim | None:
        if (claim := self._of_name.get(name, {}).pop(lock_id, None)) is not None:
            del self._of_resource[name, claim.resource][lock_id]
            if not self._of_resource[name, claim.resource]:
                del self._of_resource[name, claim.resource]
            if not self._of_name[name]:
                del self._of_name[name]
        return claim

    def _drop(self, claim: Claim) -> None:
        owner = claim.owner
        owner.resources[claim.resource] -= 1
        if not owner.resources[claim.resource]:
            del owner.resources[claim.resource]
        owner.callers[claim.caller] -= 1
        if owner.callers[claim.caller] <= 0:
            self._leave(owner, claim.caller, claim.name)
        claim.caller.claims -= 1

    def _leave(self, owner: _Owner, caller: _Caller, name: str) -> None:
        del owner.callers[caller]
        if caller.owners.get((self, name)) is owner:
            del caller.owners[self, name]
