"""Tracks which task holds which locks, so that deadlocks are seen and holders have names.

The nested blocks of a task share one requester id. A transaction must use its own id, because its
locks outlive the process. A task that keeps waiting under one id while it holds locks under another
therefore tells the manager, by making the holder wait for a lock of the waiter.
"""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from operator import itemgetter
from threading import Thread
from typing import TYPE_CHECKING
from weakref import WeakKeyDictionary

from .._backends.locks.block_locks import LentLock
from .._backends.locks.owners import OwnedName, has_claims
from .._backends.locks.services import ServiceRecord, note_of_unlisted, parse, processes_of
from .._backends.locks.waits import wait_of
from .._base.contexts import contextmanager
from .._base.ids import mint
from .._base.timeouts import with_timeout
from .._engine import Coordinator
from .._exceptions import LockTimeout, UnanimityError
from .._runtime.attempt import CURRENT
from .._runtime.cleanup import run_later
from .._runtime.loop_thread import waiting_thread
from .._types import LockType, TransactionState

if TYPE_CHECKING:
    from .inspection import ServiceInspection
    from .service import ServiceCore

# Most waits are shorter, and need no further requests.
_SHOWN_AFTER_SECONDS = 1
# How long the journal may delay a list of locks or an error.
_READ_SECONDS = 2
# How many coordinations a list of locks reads to find their processes.
_OWNERS_MAX = 50
_OUTLINES_MAX = 1_000
_OF_BLOCK = re.compile(r".*:\d+:[0-9a-f]{16}")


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
    lend: Callable[[str, set[str]], Iterable[str]] | None = None
    """Takes the id of an eventual change and its locks. Returns those that a transaction lends."""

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


# The holds of blocking transactions, by source. Each of their calls has a new context.
_of_threads: WeakKeyDictionary[Thread, dict[object, Hold]] = WeakKeyDictionary()


def note_hold_of_thread(hold: Hold) -> Callable[[], object] | None:
    """Note a hold for the thread that is making a blocking call. Returns the removal."""
    if (waiting := waiting_thread()) is None:
        return None
    holds = _of_threads.setdefault(waiting.thread, {})
    holds[hold.source] = hold
    return partial(holds.pop, hold.source, None)


def may_hold_locks() -> bool:
    """Whether the caller may hold a lock outside a lock block."""
    return bool(_holds.get() or has_claims() or CURRENT.get() or waiting_thread())


def lenders_for(service: ServiceCore, change: str, needed: set[str]) -> dict[str, str]:
    """Return the requesters under which the caller holds a change's locks outside a lock block."""
    found = service._built_in_locks()._holders.owners.exclusive_holder(needed)
    holds = holds_in(service)
    if (waiting := waiting_thread()) is not None:
        holds += _of_threads.get(waiting.thread, {}).values()
    for hold in holds:
        if hold.service is service and hold.requester is not None and hold.lend is not None:
            found |= dict.fromkeys(hold.lend(change, needed), hold.requester)
    return found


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
    manager, name = service._built_in_locks(), f"unanimity.waits/{mint()}"
    with suppress(UnanimityError):
        status = await service._status_of(waiter) if is_submitted else None
        if status is None or status.final_state is TransactionState.INITIATED:
            async with (
                manager.lock(name, LockType.EXCLUSIVE, OwnedName(waiter), None),
                manager.lock(name, LockType.EXCLUSIVE, OwnedName(holder), None),
            ):
                pass


@dataclass
class HolderDetails:
    """What the journal adds to a list of locks."""

    processes: dict[str, str]
    """The process of each requester whose id does not name it."""
    note: str | None
    """Which lock managers the list leaves out."""


async def details_of(
    service: ServiceInspection, requesters: Iterable[str], *, is_list: bool = True
) -> HolderDetails:
    """Read the processes of requesters, and the lock managers of the other services.

    For a list, the latest open coordinations are read first, because their outlines have no values.
    """
    ids = [it for it in dict.fromkeys(requesters) if not _OF_BLOCK.fullmatch(it)]
    records: list[ServiceRecord] = []
    owners: dict[str, str] = {}

    async def read() -> None:
        rows = await service._call_coordinator(Coordinator.services)
        records.extend(parse(rows))
        if ids and is_list and service._database() is not None:
            chosen = {"open": True, "outline": True, "limit": _OUTLINES_MAX}
            owner_of = itemgetter("coordination_id", "owner")
            owners.update(await service._history_rows(chosen, owner_of))
        for id in [it for it in ids[:_OWNERS_MAX] if it not in owners]:
            row = await service._call_coordinator(Coordinator.describe, id)
            if row is not None and row["completed_at"] is None:
                owners[id] = row["owner"]

    note = None
    try:
        await with_timeout(read(), _READ_SECONDS)
    except (UnanimityError, asyncio.TimeoutError):
        if not records:
            note = "the journal is not responding, so other lock managers may be in use"
    own = json.loads(service._settings["service_record"])
    space = next((it.space for it in records if it.id == own["id"]), None)

    def is_listed(other: ServiceRecord) -> bool:
        if other.kind == own["kind"] == "local":
            return bool(other.process == own["process"])
        if space and other.space:
            # A role with fewer privileges records fewer parts.
            parts = zip(other.space.split("-"), space.split("-"), strict=False)
            return all(theirs == ours for theirs, ours in parts)
        return bool(other.kind == own["kind"] and other.root == own["root"])

    unlisted = note_of_unlisted(it for it in records if not is_listed(it))
    return HolderDetails(processes_of(ids, records, owners), note or unlisted)


async def name_blockers(service: ServiceCore, error: LockTimeout) -> None:
    """Add their processes to the transactions that a timeout's message names."""
    error.args = (await with_blockers_named(service, str(error.args[0]), error), *error.args[1:])


async def with_blockers_named(service: ServiceCore, message: str, failure: object) -> str:
    """Return the message of a lock timeout, with the processes of the blocking transactions."""
    wait = wait_of(failure)
    ids = [it for it in (wait.blockers if wait else ()) if not _OF_BLOCK.fullmatch(it)]
    if ids:
        for id, process in (await details_of(service, ids, is_list=False)).processes.items():
            # The blockers come last, and the resource may have the same name as one of them.
            parts = message.rsplit(f"'{id}'", ids.count(id))
            message = f"'{id}' (process {process})".join(parts)
    return message
