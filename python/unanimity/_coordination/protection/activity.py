"""Guesses what a thread or a task is waiting for, from stack frames and asyncio's callbacks.

These guesses end waits at the gate that might otherwise be mutual.
"""

from __future__ import annotations

import asyncio
import sys
import threading
from collections.abc import Iterable, Iterator
from concurrent import futures
from concurrent.futures.thread import _WorkItem
from contextlib import suppress
from types import FrameType
from typing import Any

from ..._runtime.loop_thread import waiting_thread

# A shorter wait for a thread only checks whether that has finished.
_TIMEOUT_SECONDS_MIN = 9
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
_IDLE = {
    it.__code__
    for it in (asyncio.Event.wait, asyncio.Condition.wait, asyncio.Queue.get, asyncio.Queue.join)
}


class _Activity:
    """What a thread is doing at one moment."""

    def __init__(self, thread: threading.Thread | None, frame: FrameType | None) -> None:
        self.work: set[object] = {thread}
        """Its thread, and the future or the job of the function that it is running for a pool."""
        self.awaited: set[object] = set()
        pool: Any = sys.modules.get("multiprocessing.pool")
        for it in _stack(frame):
            if (code := it.f_code) is _WorkItem.run.__code__:
                self.work.add(getattr(it.f_locals.get("self"), "future", thread))
            elif (name := _DEMANDS.get(code) or _WAITS.get(code)) is not None:
                found, timeout = it.f_locals.get(name, ()), it.f_locals.get("timeout")
                # Until the function has made a set of its futures, it may be consuming an iterator.
                if name == "fs" and type(found) is not set:
                    continue
                if timeout is None or timeout >= _TIMEOUT_SECONDS_MIN or code in _DEMANDS:
                    self.awaited.update([found] if name == "self" else found)
            elif it.f_globals is vars(threading) and code.co_name == "start":
                self.awaited.clear()
            elif pool is not None and it.f_globals is vars(pool):
                if code.co_name == "worker":
                    self.work.add(("job", it.f_locals.get("job")))
                elif code.co_name in ("get", "wait", "next"):
                    self.awaited.add(("job", getattr(it.f_locals.get("self"), "_job", -1)))


def _stack(frame: FrameType | None) -> Iterator[FrameType]:
    while frame is not None:
        yield frame
        frame = frame.f_back


class Threads:
    """What all threads are doing at one moment."""

    def __init__(self) -> None:
        """Read their stacks."""
        objects = {it.ident: it for it in threading.enumerate()}
        frames = sys._current_frames().items()
        self._all = {id: _Activity(objects.get(id), it) for id, it in frames}

    def waits_of(self, thread: int, functions: Iterable[object] = ()) -> tuple[bool, bool]:
        """Whether a thread or its pooled functions await the caller, and whether they are idle."""
        awaited, others = set(functions), dict(self._all)
        is_idle, reached = False, [thread]
        while reached:
            for activity in filter(None, (others.pop(it, None) for it in reached)):
                awaited |= activity.awaited
                is_idle |= bool(activity.awaited)
            reached = [id for id, it in others.items() if not awaited.isdisjoint(it.work)]
        own = self._all.get(calling_thread())
        return own is not None and not awaited.isdisjoint(own.work), is_idle


def calling_thread() -> int:
    """Return the id of the thread for which the current code is running."""
    return threading.get_ident() if (waiting := waiting_thread()) is None else waiting.ident


def is_idle(task: object) -> bool:
    """Whether a task is waiting for an event or a queue."""
    call: Any = task.get_coro() if isinstance(task, asyncio.Task) else None
    while (frame := getattr(call, "cr_frame", None)) is not None:
        # Before Python 3.12, `wait_for` runs its argument as a task.
        is_timed = frame.f_code is asyncio.wait_for.__code__
        if frame.f_code in _IDLE or (is_timed and is_idle(frame.f_locals.get("fut"))):
            return True
        call = call.cr_await
    return False


def awaiting_futures(end: object) -> set[object]:
    """Return a task or a future, and all that its end would wake."""
    found: set[object] = set()
    reached = [end]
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
