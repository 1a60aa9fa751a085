"""Tracks which task holds which locks, so that the lock manager can see its deadlocks.

The nested blocks of a task share one requester id. A transaction must use its own id, because its
locks outlive the process. A task that keeps waiting under one id while it holds locks under another
therefore tells the manager, by making the holder wait for a lock of the waiter.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass
from threading import Thread
from typing import TYPE_CHECKING

from .._backends.locks.block_locks import LentLock
from .._backends.locks.native import NativeLockManager
from .._base.contexts import contextmanager
from .._base.ids import mint
from .._exceptions import UnanimityError
from .._runtime.cleanup import run_later
from .._runtime.loop_thread import waiting_thread
from .._types import LockType, TransactionState

if TYPE_CHECKING:
    from .service import ServiceCore

# Most waits are shorter, and need no further requests.
_SHOWN_AFTER_SECONDS = 1


@dataclass
class Hold:
    """A block or a transaction (`source`) through which a task or thread holds locks."""

    source: object
    service: ServiceCore
    holder: object
    requester: str | None
    """None if the task's waits need not be shown for these locks."""
    kept: Sequence[LentLock] = ()
    """The requester's locks whose blocks have ended."""

    def waits_for_caller(self) -> bool:
        """Whether the requester releases nothing while the current task is waiting."""
        if any(it.endings for it in self.kept):
            return False
        if isinstance(self.holder, Thread):
            # A blocking call runs in a new task. Other threads may have inherited its context.
            waiting = waiting_thread()
            return waiting is not None and waiting.ident == self.holder.ident
        return self.holder is asyncio.current_task()


_holds: ContextVar[tuple[Hold, ...]] = ContextVar("unanimity_holds", default=())


def holds_in(service: ServiceCore) -> list[Hold]:
    """Return the holds in the caller's context, outermost first. Some may be of other tasks."""
    return [it for it in _holds.get() if it.service is service]


def note_hold(hold: Hold) -> None:
    """Replace the hold of the same source. One without a holder is only removed."""
    others = tuple(it for it in _holds.get() if it.source is not hold.source)
    _holds.set(others if hold.holder is None else (*others, hold))


@contextmanager
def showing_wait(service: ServiceCore, waiter: str, is_submitted: bool = False) -> Iterator[None]:
    """Show that this task's other requesters wait for `waiter`, if the block takes long.

    With `is_submitted`, `waiter` is a coordination, which may already have its locks.
    """
    own = (it for it in holds_in(service) if it.waits_for_caller())
    holders = {it.requester for it in own if it.requester and it.requester != waiter}
    if not holders:
        yield
        return
    shown: list[asyncio.Future[None]] = []
    timer = asyncio.get_running_loop().call_later(
        _SHOWN_AFTER_SECONDS,
        lambda: shown.extend(run_later(_show(service, it, waiter, is_submitted)) for it in holders),
    )
    try:
        yield
    finally:
        timer.cancel()
        for showing in shown:
            showing.cancel()


async def _show(service: ServiceCore, holder: str, waiter: str, is_submitted: bool) -> None:
    """Add an edge to the wait-for graph until cancelled. Without it, timeouts end a deadlock."""
    manager, name = service._manager(), f"unanimity.waits/{mint()}"
    if not isinstance(manager, NativeLockManager):
        return
    with suppress(UnanimityError):
        status = await service._status_of(waiter) if is_submitted else None
        if status is None or status.final_state is TransactionState.INITIATED:
            async with (
                manager.lock(name, LockType.EXCLUSIVE, waiter, None),
                manager.lock(name, LockType.EXCLUSIVE, holder, None),
            ):
                pass
