"""Says to which blocks of this process the current task or thread belongs.

Tasks and `asyncio.to_thread` inherit a context. Other threads have none, and may as well serve
another request, so they belong to a block only while that is waiting for them. If the block has
started them, any long wait counts.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Awaitable, Callable, Iterator, MutableMapping
from concurrent import futures
from concurrent.futures.thread import _WorkItem
from contextvars import ContextVar
from pathlib import Path
from time import monotonic
from types import FrameType
from typing import Any
from weakref import WeakKeyDictionary

from ..._runtime.attempt import CURRENT
from ..._runtime.loop_thread import is_loop_running_here, waiting_thread
from ..._runtime.thread_hooks import watch_starts

# A block that waits less than this for a thread only checks whether that has finished.
_WAIT_SECONDS_MIN = 10
# The functions that wait, with the variable that says for what. These raise on a timeout.
_DEMANDS = {
    futures.Future.result.__code__: "self",
    futures.Future.exception.__code__: "self",
    futures.as_completed.__code__: "fs",
}
_WAITS = {
    threading.Thread.join.__code__: "self",
    futures.wait.__code__: "fs",
    threading.Condition.wait.__code__: "self",
}
_around: ContextVar[tuple[Member, ...]] = ContextVar("unanimity_blocks", default=())
_open: list[Member] = []


class Member:
    """A block or a request, as the work that it starts sees it."""

    def __init__(self, id: str, journal: Path) -> None:
        """Name the entry to which the work belongs."""
        self.id = id
        self.journal = journal
        self.parents: list[str] = []
        self.is_open = False
        """Whether it is a block that has been entered, and has neither succeeded nor failed."""
        self.threads: dict[futures.Future[Any], Any] = {}
        """The functions that its tasks have awaited in an executor."""
        self.started: MutableMapping[object, float] = {}
        """When it has started each thread, or submitted each function to a pool."""
        self.generated_ids: set[str] = set()
        """The ids of its work that is rarely repeated, and so not worth a fingerprint."""
        self.fingerprint: Callable[[object], Awaitable[str | None]] | None = None
        """Returns a digest of the parts, if it is given the block's own service."""
        self.fingerprints: dict[str, str | None] = {}
        """That digest at the start of each of its runs."""
        self._thread = threading.get_ident()
        self._attempt = CURRENT.get()
        self._checkpoint: Callable[[], None] | None = None

    def __enter__(self) -> None:
        """Make the work of the current context belong to it."""
        _around.set((*_around.get(), self))

    def __exit__(self, *_: object) -> None:
        # A token would fail if the block ends in another context, as in a web dependency.
        _around.set(tuple([it for it in _around.get() if it is not self]))

    def open(self) -> None:
        """Begin to hold back the checkpoints of the block's step."""
        watch_starts(_note_start)
        self.started = WeakKeyDictionary()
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

    def _is_waiting_for(self, work: list[Any], threads: dict[int, _Activity]) -> bool:
        awaited: set[object] = set(self.threads.copy())
        is_idle, others = False, dict(threads)
        reached = [self._thread]
        while reached:
            for activity in filter(None, (others.pop(it, None) for it in reached)):
                awaited |= activity.awaited
                is_idle |= bool(activity.awaited)
            reached = [id for id, it in others.items() if not awaited.isdisjoint(it.work)]
        # A wait for a queue or an event, or a polling loop, does not say whom it is for.
        started_at = None if work[0] is None else self.started.get(work[0])
        if started_at is not None and (is_idle or monotonic() - started_at > _WAIT_SECONDS_MIN):
            return True
        return not awaited.isdisjoint(work)


class _Activity:
    """What a thread is doing at one moment."""

    def __init__(self, thread: threading.Thread | None, frame: FrameType | None) -> None:
        self.work: list[Any] = [thread]
        """The future of the function that it is running, its thread, and its job in a pool."""
        self.awaited: set[object] = set()
        pool: Any = sys.modules.get("multiprocessing.pool")
        for it in _stack(frame):
            if (code := it.f_code) is _WorkItem.run.__code__:
                self.work.insert(0, getattr(it.f_locals.get("self"), "future", thread))
            elif (name := _DEMANDS.get(code) or _WAITS.get(code)) is not None:
                found, timeout = it.f_locals.get(name, ()), it.f_locals.get("timeout")
                # Until the function has made a set of its futures, it may be consuming an iterator.
                if name == "fs" and type(found) is not set:
                    continue
                if timeout is None or timeout >= _WAIT_SECONDS_MIN - 1 or code in _DEMANDS:
                    self.awaited.update([found] if name == "self" else found)
            elif pool is not None and it.f_globals is vars(pool):
                if code.co_name == "worker":
                    self.work.append(("job", it.f_locals.get("job")))
                elif code.co_name in ("get", "wait", "next"):
                    self.awaited.add(("job", getattr(it.f_locals.get("self"), "_job", -1)))


def _note_start(work: threading.Thread | futures.Future[Any]) -> None:
    if not _open:
        return
    # The package and an event loop start the workers of pools, which later serve other requests.
    if isinstance(work, threading.Thread) and (
        is_loop_running_here() or work.name.startswith("unanimity")
    ):
        return
    for member in _around.get():
        if member.is_open:
            member.started[work] = monotonic()


def _stack(frame: FrameType | None) -> Iterator[FrameType]:
    while frame is not None:
        yield frame
        frame = frame.f_back


def members_around(journal: Path) -> list[Member]:
    """Return the blocks and requests of a journal that the current context is in."""
    return [it for it in _around.get() if it.journal == journal]


def members_waiting(journal: Path) -> list[Member]:
    """Return the blocks that are waiting for the calling thread."""
    return _waiting_among([it for it in _open if it.journal == journal])


def is_awaited_by(thread: int) -> bool:
    """Whether another thread is waiting for the result of the calling one."""
    member = Member("", Path())
    member._thread = thread
    return bool(_waiting_among([member]))


def is_long_wait(waited: float, left: float | None) -> bool:
    """Whether a wait has lasted so long, or used so much of its time, that it may be mutual."""
    return waited > _WAIT_SECONDS_MIN or (left is not None and waited >= left)


def _waiting_among(members: list[Member]) -> list[Member]:
    caller = threading.get_ident() if (waiting := waiting_thread()) is None else waiting.ident
    if not (others := [it for it in members if it._thread != caller]):
        return []
    objects = {it.ident: it for it in threading.enumerate()}
    threads = {id: _Activity(objects.get(id), it) for id, it in sys._current_frames().items()}
    work = threads[caller].work if caller in threads else [objects.get(caller)]
    return [it for it in others if it._is_waiting_for(work, threads)]


def is_in_block() -> bool:
    """Whether the current context is in an open block."""
    return any(it.is_open for it in _around.get())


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
