"""Says whether a transaction that holds a lock cannot end before a block does.

Such a block must not wait for it. A block in the background must: the commit would otherwise wait
for the block, whose writes and restore may need the lock.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import suppress
from contextvars import ContextVar
from typing import Any

from ..._runtime.loop_thread import waiting_thread
from . import membership

_inherited: ContextVar[tuple[Holder, ...]] = ContextVar("unanimity_holders", default=())


class Holder:
    """The tasks or threads that have begun a transaction, and have taken its lock."""

    def __init__(self, opener: object) -> None:
        """Add the current caller to the one that has begun the transaction."""
        self._callers = {opener, current_caller()}
        _inherited.set((*(it for it in _inherited.get() if it._callers), self))

    def end(self) -> None:
        """Forget the callers."""
        self._callers = set()

    def awaits_caller(self, waited: float, left: float | None) -> bool:
        """Whether it is waiting for the current block, given that one's spent and left time."""
        if current_caller() in self._callers or not self._callers.isdisjoint(_awaiting_futures()):
            return True
        if any(membership.is_awaited_by(it) for it in self._callers if isinstance(it, int)):
            return True
        # A wait for a queue or an event does not say whom it is for.
        return self in _inherited.get() and membership.is_long_wait(waited, left)


def current_caller() -> object:
    """Return the current task, or the id of the thread for which that is running."""
    return asyncio.current_task() if (thread := waiting_thread()) is None else thread.ident


def _awaiting_futures() -> set[object]:
    """Return the current task, and the tasks and futures that its end would wake in turn."""
    found: set[object] = set()
    reached: list[object] = [asyncio.current_task()]
    while reached:
        if asyncio.isfuture(future := reached.pop()) and future not in found:
            found.add(future)
            for callback, _ in getattr(future, "_callbacks", None) or ():
                reached += _woken_by(callback)
    return found


def _woken_by(callback: Any) -> Iterator[object]:
    """asyncio has no public graph of waits before Python 3.14."""
    if (owner := getattr(callback, "__self__", None)) is not None:
        # A task, or a `TaskGroup` whose block has ended.
        yield getattr(owner, "_on_completed_fut", owner)
    elif getattr(getattr(callback, "func", callback), "__module__", None) == "asyncio.tasks":
        yield from getattr(callback, "args", ())
        for cell in getattr(callback, "__closure__", None) or ():
            with suppress(ValueError):
                yield cell.cell_contents
