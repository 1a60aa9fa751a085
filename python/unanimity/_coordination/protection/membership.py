"""Says to which blocks of this process the current task or thread belongs.

Tasks and `asyncio.to_thread` inherit a context. Other threads have none, and may as well serve
another request, so they belong to a block only while that is waiting for them.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Awaitable, Callable, Iterator
from concurrent import futures
from concurrent.futures.thread import _WorkItem
from contextvars import ContextVar
from pathlib import Path
from types import FrameType
from typing import Any

from ..._runtime.attempt import CURRENT
from ..._runtime.loop_thread import waiting_thread

# A block that waits less than this for a thread only checks whether that has finished.
_WAIT_SECONDS_MIN = 10
_WAITS = {
    it.__code__: name
    for it, name in (
        (threading.Thread.join, "self"),
        (futures.Future.result, "self"),
        (futures.Future.exception, "self"),
        (futures.wait, "fs"),
        (futures.as_completed, "fs"),
    )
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

    def _is_waiting_for(self, work: set[object], frames: dict[int, FrameType]) -> bool:
        for frame in _stack(frames.get(self._thread)):
            if (name := _WAITS.get(frame.f_code)) is not None:
                awaited, timeout = frame.f_locals.get(name, ()), frame.f_locals.get("timeout")
                is_patient = timeout is None or timeout >= _WAIT_SECONDS_MIN - 1
                if is_patient and not work.isdisjoint([awaited] if name == "self" else awaited):
                    return True
        return not work.isdisjoint(self.threads.copy())


def _stack(frame: FrameType | None) -> Iterator[FrameType]:
    while frame is not None:
        yield frame
        frame = frame.f_back


def members_around(journal: Path) -> list[Member]:
    """Return the blocks and requests of a journal that the current context is in."""
    return [it for it in _around.get() if it.journal == journal]


def members_waiting(journal: Path) -> list[Member]:
    """Return the blocks that are waiting for the calling thread."""
    caller = threading.get_ident() if (waiting := waiting_thread()) is None else waiting.ident
    if not (others := [it for it in _open if it.journal == journal and it._thread != caller]):
        return []
    frames = sys._current_frames()
    work: set[object] = {it for it in threading.enumerate() if it.ident == caller}
    for frame in _stack(frames.get(caller)):
        if frame.f_code is _WorkItem.run.__code__ and (item := frame.f_locals.get("self")):
            work.add(item.future)
    return [it for it in others if it._is_waiting_for(work, frames)]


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
