"""Exits a `with` block even if an interrupt arrives where no `try` can catch it.

Python raises KeyboardInterrupt between any two calls, including the moment in which `__exit__`
begins. A `with` statement looks that method up before it calls `__enter__`, and drops it when the
statement ends, however it ends. A weak reference to the method therefore reports a missed exit.

Invariant: an object that was entered without a `with` statement is never exited on its behalf.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any
from weakref import ref

_latest = threading.local()


class Statement:
    """One `with` statement. It is open for as long as it is its manager's `_entered_by`."""

    def __init__(self, manager: Any, exit: Callable[..., None]) -> None:
        """Take the context manager, and its unbound `__exit__`."""
        self._manager = manager
        self._exit = exit
        self._watch: ref[Callable[..., None]] | None = None

    def bound_exit(self) -> Callable[..., None]:
        """Return what the statement calls. Unlike a method, it outlives the call's first moment."""
        bound = partial(self._call)
        self._watch = ref(bound, self._dropped)
        _latest.statement = ref(self)
        return bound

    def _call(self, *error: Any) -> None:
        try:
            self._exit(self._manager, *error)
        finally:
            # Python would ignore an interrupt in the callback, so that runs only if it is needed.
            if self._manager._entered_by is not self:
                self._watch = None

    def _dropped(self, _: object) -> None:
        self._watch = None
        if self._manager._entered_by is self:
            # The statement is already raising the interrupt.
            with suppress(Exception):
                self._exit(self._manager, KeyboardInterrupt, KeyboardInterrupt(), None)


def statement_entering(manager: object) -> Statement | None:
    """Return the statement that is calling a manager's `__enter__`, if there is one."""
    reference = vars(_latest).pop("statement", None)
    statement: Statement | None = reference and reference()
    return statement if statement and statement._manager is manager else None


class GuardedExit:
    """A descriptor for `__exit__`, in a class that has the attribute `_entered_by`."""

    def __init__(self, exit: Callable[..., None]) -> None:
        """Wrap the method."""
        self._exit = exit

    def __get__(self, manager: Any, owner: type | None = None) -> Callable[..., None]:
        return self._exit if manager is None else Statement(manager, self._exit).bound_exit()
