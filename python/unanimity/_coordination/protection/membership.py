"""Records which blocks, requests and transactions of this process have started the current work.

The context has this relation. Tasks inherit it, and hooks pass it on to threads and to the
functions of pools. Any other thread belongs to a block only while that seems to wait for it.
Nothing shows whether a task or a thread that a block has started also serves other requests.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from functools import partial
from pathlib import Path
from time import monotonic
from typing import Any, NamedTuple
from weakref import WeakSet

from ..._runtime.attempt import calling_attempt
from ..._runtime.hooks import watch_thread_pools
from ..._runtime.loop_thread import waiting_thread
from .activity import Threads, awaiting_futures, calling_thread, is_idle

# After this long, work passes its starter, which may be polling for it.
_WAIT_SECONDS_MIN = 10


class _Start(NamedTuple):
    """The start of a thread, which has the current work or has started it."""

    members: WeakSet[Member]
    at: float


_around: ContextVar[tuple[Member, ...]] = ContextVar("unanimity_blocks", default=())
_starts: ContextVar[tuple[_Start, ...]] = ContextVar("unanimity_starts", default=())
_open: list[Member] = []
# A blocking call cannot change the context of its thread.
_holders_with_threads: set[Holder] = set()


class Member:
    """A block or a request, as the work that it starts sees it."""

    def __init__(self, id: str, journal: Path) -> None:
        """Name the entry to which the work belongs."""
        self.id = id
        self.journal = journal
        self.parents: list[str] = []
        self.is_open = False
        """Whether it is a block that has been entered, and has neither succeeded nor failed."""
        self.threads: dict[Any, Any] = {}
        """The futures of the functions that its tasks await in an executor."""
        self.generated_ids: set[str] = set()
        """The ids of its work that is rarely repeated, and so not worth a fingerprint."""
        self.fingerprint: Callable[[object], Awaitable[str | None]] | None = None
        """Returns a digest of the parts, if it is given the block's own service."""
        self.fingerprints: dict[str, str | None] = {}
        """That digest at the start of each of its runs."""
        self._thread = threading.get_ident()
        self._attempt = calling_attempt()
        self._checkpoint: Callable[[], None] | None = None

    def __enter__(self) -> None:
        """Make the work of the current context belong to it."""
        _around.set((*_around.get(), self))

    def __exit__(self, *_: object) -> None:
        # A token would fail if the block ends in another context, as in a web dependency.
        _around.set(tuple([it for it in _around.get() if it is not self]))

    def open(self) -> None:
        """Begin to hold back the checkpoints of the block's step."""
        watch_thread_pools(_carried)
        self.is_open = True
        _open.append(self)

    def close(self, *, has_succeeded: bool) -> None:
        """Pass the latest checkpoint on, or drop it."""
        if self.is_open:
            self.is_open = False
            _open.remove(self)
            if has_succeeded and self._checkpoint is not None:
                self._checkpoint()
            self._checkpoint = None

    def has_started_caller(self) -> bool:
        """Whether the current work descends from it."""
        return self in _around.get() or any(self in it.members for it in _starts.get())

    def is_waiting(self, threads: Threads) -> bool:
        """Whether a block seems to be waiting for the calling thread."""
        is_awaited, is_idle = threads.waits_of(self._thread, self.threads.copy())
        at = next((it.at for it in _starts.get() if self in it.members), None)
        # A wait for a queue or an event, or a polling loop, does not say whom it is for.
        return is_awaited or (at is not None and (is_idle or is_long_wait(monotonic() - at, None)))


class Holder(Member):
    """An open transaction that holds a lock.

    A block must not wait for one that awaits it. A block in the background must: the commit would
    otherwise wait for the block, whose writes and restore may need the lock.
    """

    def __init__(self, opener: object) -> None:
        """Add the current caller to the one that has begun the transaction."""
        # The other fields of a member concern only blocks.
        self.journal, self.is_open = Path(), False
        self.callers = {opener, current_caller()}
        ended = [it for it in _around.get() if isinstance(it, Holder) and not it.callers]
        _around.set((*(it for it in _around.get() if it not in ended), self))
        if any(isinstance(it, int) for it in self.callers):
            watch_thread_pools(_carried)
            _holders_with_threads.add(self)

    def end(self) -> None:
        """Forget the callers."""
        self.callers = set()
        _holders_with_threads.discard(self)

    def awaits_caller(self, waited: float, left: float | None) -> bool:
        """Whether it seems to await the current block, given that one's spent and left time."""
        awaiting = awaiting_futures(asyncio.current_task())
        if current_caller() in self.callers or not self.callers.isdisjoint(awaiting):
            return True
        waits = [
            Threads().waits_of(it) if isinstance(it, int) else (False, is_idle(it))
            for it in self.callers
        ]
        may_be_waiting = any(it for _, it in waits) or is_long_wait(waited, left)
        return any(it for it, _ in waits) or (may_be_waiting and self.has_started_caller())


def current_caller() -> object:
    """Return the current task, or the id of the thread for which that is running."""
    return asyncio.current_task() if (thread := waiting_thread()) is None else thread.ident


def _carried(function: Callable[..., Any], thread: threading.Thread | None) -> Callable[..., Any]:
    """Make a new thread's function, or one for a pool, descend from the current work."""
    own = threading.get_ident()
    around = (*_around.get(), *(it for it in _holders_with_threads.copy() if own in it.callers))
    starts = _starts.get()
    if thread is None:
        # Even without members, since an open block may have started the pool's thread.
        return partial(_call, around, starts, function) if around or starts or _open else function
    members = WeakSet([*around, *(member for it in starts for member in it.members)])
    if not members or thread.name.startswith("unanimity"):
        return function
    return partial(_call, (), (*starts, _Start(members, monotonic())), function)


def _call(
    around: tuple[Member, ...],
    starts: tuple[_Start, ...],
    function: Callable[..., Any],
    /,
    *arguments: Any,
    **keywords: Any,
) -> Any:
    tokens = _around.set(around), _starts.set(starts)
    try:
        return function(*arguments, **keywords)
    finally:
        _around.reset(tokens[0])
        _starts.reset(tokens[1])


def members_around(journal: Path) -> list[Member]:
    """Return the blocks and requests of a journal that the current context is in."""
    return [it for it in _around.get() if it.journal == journal]


def members_waiting(journal: Path) -> list[Member]:
    """Return the blocks that seem to be waiting for the calling thread."""
    caller = calling_thread()
    if not (others := [it for it in _open if it._thread != caller and it.journal == journal]):
        return []
    threads = Threads()
    return [it for it in others if it.is_waiting(threads)]


def starting_blocks() -> list[Member]:
    """Return the open blocks of all journals that have started the current work."""
    found = [*_around.get(), *(member for it in _starts.get() for member in it.members)]
    return [it for it in dict.fromkeys(found) if it.is_open]


def is_long_wait(waited: float, left: float | None) -> bool:
    """Whether a wait has lasted so long, or used so much of its time, that it may be mutual."""
    return waited > _WAIT_SECONDS_MIN or (left is not None and waited >= left)


def is_in_block() -> bool:
    """Whether the current context is in an open block."""
    return bool(_open) and any(it.is_open for it in _around.get())


def is_open_here(id: str) -> bool:
    """Whether this process has opened the block with this id."""
    return any(it.id == id for it in _open)


def generated_id(id: str) -> str:
    """Note that no caller knows this id in advance, and return it."""
    for member in _around.get():
        if member.is_open:
            member.generated_ids.add(id)
    return id


def hold_back_checkpoint(attempt: object, record: Callable[[], None]) -> bool:
    """Leave a checkpoint to the innermost open block of its attempt, if there is one.

    `record` is called when that block succeeds, and must call this function again.
    """
    own = [it for it in (*_open, *_around.get()) if it.is_open and it._attempt is attempt]
    if own:
        own[-1]._checkpoint = record
    return bool(own)
