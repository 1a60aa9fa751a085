"""Keeps imports, cached properties and weak collections safe across threads and forks.

The package imports most of its modules lazily, from any thread. Python holds a lock for each module
that is being imported. In a child process the importing thread does not exist, so that lock is
never released. Invariants: a fork waits a limited time for imports in progress, and holds no lock
while waiting; the child re-imports any module that another thread started to import after that
wait.
"""

from __future__ import annotations

import _thread
import os
import sys
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, TypeVar, cast
from weakref import WeakKeyDictionary, WeakSet, WeakValueDictionary

__all__ = ["cached_property", "live_members", "protect_imports", "reset_in_child"]

_WAIT_SECONDS = 5.0
_POLL_SECONDS = 0.001

# Imports that a fork has timed out on, such as a module whose body runs the whole program. Later
# forks do not wait for them, and the child does not run them again.
_timed_out: WeakSet[Any] = WeakSet()


def _module_locks() -> dict[str, Any]:
    """Return CPython's weak references to its module locks, by name. There is no public API."""
    return getattr(sys.modules.get("_frozen_importlib"), "_module_locks", {})


def _locks_of_other_threads() -> dict[str, Any]:
    """Return the locks of the modules that other threads are importing or are about to import."""
    own = _thread.get_ident()
    locks = {name: reference() for name, reference in _module_locks().copy().items()}
    return {
        name: lock
        for name, lock in locks.items()
        if lock is not None and lock.owner != own and lock not in _timed_out
    }


def _wait_for_imports() -> None:
    """Wait for other threads to finish their imports. Not every module can be imported twice."""
    until = time.monotonic() + _WAIT_SECONDS
    while held := [lock for lock in _locks_of_other_threads().values() if lock.owner is not None]:
        if time.monotonic() > until:
            _timed_out.update(held)
            return
        time.sleep(_POLL_SECONDS)


def _forget_imports() -> None:
    """In a child, discard the locks and partially imported modules of the parent's threads."""
    for name in _locks_of_other_threads():
        _module_locks().pop(name, None)
        if getattr(getattr(sys.modules.get(name), "__spec__", None), "_initializing", False):
            del sys.modules[name]


def protect_imports() -> None:
    """Register the hooks that run on every `os.fork()` in this process."""
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(before=_wait_for_imports, after_in_child=_forget_imports)


if TYPE_CHECKING or sys.version_info >= (3, 12):
    from functools import cached_property
else:

    class cached_property:  # noqa: N801
        """`functools.cached_property` without the lock that all instances share before 3.12."""

        def __init__(self, compute: Any) -> None:
            self._compute = compute
            self.__doc__ = compute.__doc__

        def __set_name__(self, owner: type, name: str) -> None:
            self._name = name

        def __get__(self, instance: object, owner: type | None = None) -> Any:
            if instance is None:
                return self
            return vars(instance).setdefault(self._name, self._compute(instance))


# ---- weak collections ----------------------------------------------------------------------------

# Reads weak collections that other threads may be changing. They iterate in Python code, so even
# `list(weak_set)` raises RuntimeError if another thread adds a member concurrently. A lock would
# not be safe in finalizers and forked children.

_Member = TypeVar("_Member")


def live_members(
    collection: WeakSet[_Member]
    | WeakKeyDictionary[_Member, Any]
    | WeakValueDictionary[Any, _Member],
) -> list[_Member]:
    """Return the weakly referenced objects that are still alive."""
    # Each branch copies a built-in collection, which is atomic.
    if isinstance(collection, WeakSet):
        references = list(cast("Any", collection).data)
    elif isinstance(collection, WeakKeyDictionary):
        references = collection.keyrefs()
    else:
        references = collection.valuerefs()
    return [member for reference in references if (member := reference()) is not None]


def reset_in_child(reset: Callable[[_Member], object]) -> WeakSet[_Member]:
    """Return an empty weak set. A forked child calls `reset` with each of its members."""
    members: WeakSet[_Member] = WeakSet()

    def reset_all() -> None:
        for member in live_members(members):
            reset(member)

    if hasattr(os, "register_at_fork"):
        os.register_at_fork(after_in_child=reset_all)
    return members
