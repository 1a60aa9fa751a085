"""Runs coroutines for synchronous callers, on an event loop in a dedicated thread.

Invariants: the loop starts on the first call, and a forked child starts its own; an interrupted
caller cancels its coroutine and waits for the cleanup, unless it is interrupted again; at exit,
open services and stores get a short grace period to close.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Coroutine
from concurrent.futures import Future, InvalidStateError
from contextvars import ContextVar
from functools import partial
from typing import Any, Generic, TypeVar

from .._base.exit_sequence import Stage, at_exit, exit_early, is_application_running
from .._base.forks import live_members
from .._base.timeouts import with_timeout
from .._exceptions import ServiceClosed
from .hooks import before_executors_stop
from .native_threads import Mailbox, mailbox, native, start_thread
from .threads import waiting_in_thread

_Answer = TypeVar("_Answer")
_Work = Coroutine[Any, Any, _Answer]


def is_loop_running_here() -> bool:
    """Whether an event loop is running in this thread, so that waiting would block it."""
    return asyncio._get_running_loop() is not None


def wait_for(
    loop: asyncio.AbstractEventLoop,
    work: _Work[_Answer],
    undo: Callable[[], _Work[object]] | None = None,
) -> _Answer:
    """Run a coroutine on another thread's loop, and wait for its result.

    `undo` reverts the coroutine's effect if the caller is interrupted just after it succeeded.
    """
    waiting = WaitingThread()
    call = _Call(loop, work, waiting)
    try:
        call.submit()
        with waiting_in_thread():
            waiting.serve()
    except BaseException:
        if call.give_up() and undo is not None:
            wait_for(loop, undo())
        raise
    finally:
        waiting.leave()
    return call.answer()


class WaitingThread:
    """A thread that is waiting for a coroutine, and runs calls on its behalf in the meantime.

    This keeps a connection in the thread that owns it, which many drivers require.
    """

    def __init__(self) -> None:
        """Create the object in the thread that is about to wait."""
        # The functions to call. None is queued last, when the coroutine has finished.
        self._calls = mailbox()
        self._unfinished: deque[Future[Any]] = deque()
        self.is_over = False
        self.ident = threading.get_ident()
        self.thread = threading.current_thread()

    def serve(self) -> None:
        """Run queued calls until `end`. An interrupt fails the current call and is re-raised."""
        while (call := self._calls.get()) is not None:
            if not call[0].done():
                _run_call(*call)
            self._drop_finished()

    def _drop_finished(self) -> None:
        while self._unfinished and self._unfinished[0].done():
            self._unfinished.popleft()

    def fail_current(self) -> None:
        """Fail the call that an interrupt may have hit just before or after its function."""
        if self._unfinished:
            _fail_interrupted(self._unfinished[0])

    async def run(self, function: Callable[..., Any], *arguments: Any) -> Any:
        """Run a synchronous function in the waiting thread, and return its result."""
        done: Future[Any] = Future()
        self._unfinished.append(done)
        self._calls.put((done, partial(function, *arguments)))
        if self.is_over:
            _fail_interrupted(done)
        return await asyncio.wrap_future(done)

    def end(self) -> None:
        """Make `serve` return."""
        self._calls.put(None)

    def leave(self) -> None:
        """Stop waiting, and fail any remaining calls."""
        self.is_over = True
        self.end()
        while (call := self._calls.get()) is not None:
            _fail_interrupted(call[0])
        self._calls.close()


def _fail_interrupted(done: Future[Any]) -> None:
    with contextlib.suppress(InvalidStateError):
        done.set_exception(InterruptedError("the waiting thread was interrupted"))


def _run_call(done: Future[Any], function: Callable[[], Any]) -> None:
    try:
        answer = function()
    except Exception as error:
        done.set_exception(error)
    except BaseException as error:
        # Re-raise only in this thread, so that the event loop keeps running.
        done.set_exception(InterruptedError(f"interrupted by {type(error).__name__}"))
        raise
    else:
        done.set_result(answer)


_waiting: ContextVar[WaitingThread | None] = ContextVar("unanimity_waiting", default=None)


def waiting_thread() -> WaitingThread | None:
    """Return the thread that is waiting for the current context's coroutine, if any."""
    waiting = _waiting.get()
    return None if waiting is None or waiting.is_over else waiting


class _Call(Generic[_Answer]):
    """A coroutine that runs on a loop on behalf of a waiting thread."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, work: _Work[_Answer], waiting: WaitingThread
    ) -> None:
        self._loop, self._work, self._waiting = loop, work, waiting
        self._task: asyncio.Task[_Answer] | None = None

    def submit(self) -> None:
        """Start the coroutine on the loop, in a copy of this thread's context."""
        try:
            self._loop.call_soon_threadsafe(self._begin)
        except RuntimeError as error:
            self._work.close()
            raise ServiceClosed(
                "the event loop of this object is closed; create a new object"
            ) from error

    def _begin(self) -> None:
        _waiting.set(self._waiting)
        self._task = self._loop.create_task(self._work)
        self._task.add_done_callback(lambda _: self._waiting.end())

    def give_up(self) -> bool:
        """Cancel the coroutine and wait for it. Returns whether it had already succeeded."""
        self._waiting.fail_current()
        try:
            self._loop.call_soon_threadsafe(self._cancel)
            self._waiting.serve()
        except RuntimeError:
            # The loop is closed, so nothing is running on it anymore.
            return False
        task = self._task
        return task is not None and not task.cancelled() and task.exception() is None

    def _cancel(self) -> None:
        if self._task is None:
            # The interrupt arrived before the coroutine was scheduled.
            self._work.close()
        if self._task is None or not self._task.cancel():
            # The thread may have consumed the first notice just before it was interrupted.
            self._waiting.end()

    def answer(self) -> _Answer:
        """Return the coroutine's result, or raise its exception."""
        task, self._task = self._task, None
        assert task is not None, "the task has started and finished"
        try:
            return task.result()
        except asyncio.CancelledError as error:
            raise ServiceClosed("the event loop shut down before the call finished") from error
        except asyncio.TimeoutError as error:
            if isinstance(error, TimeoutError):
                raise
            # In Python 3.10, asyncio.TimeoutError is a separate class.
            raise TimeoutError(*error.args) from error
        finally:
            # Break the reference cycle between the exception and this frame.
            del task


class LoopThread:
    """An event loop that runs in a daemon thread of this process."""

    def __init__(self, name: str) -> None:
        """Set the name of the thread, which is started on first use."""
        self._name = name
        self._reset()
        if hasattr(os, "register_at_fork"):
            os.register_at_fork(after_in_child=self._reset)

    def _reset(self) -> None:
        """Reset the state in a forked child, where inherited locks may be held forever."""
        # Keep the parent's loop alive: collecting it would unregister the parent's descriptors.
        _parent_loops.append(getattr(self, "_loop", None))
        # Reentrant, because a signal handler may interrupt this thread and use a service too.
        self._lock = native("_thread", "RLock")()
        self._first_callers: list[Mailbox] = []
        self._loop: asyncio.AbstractEventLoop | None = None
        self._ended: Future[None] = Future()
        self._is_over = False
        self._open: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()

    def loop(self) -> asyncio.AbstractEventLoop:
        """Return the loop, starting it if necessary."""
        return self._loop or self._start()

    def _start(self) -> asyncio.AbstractEventLoop:
        started = mailbox()
        try:
            # The lock is never held while waiting.
            with self._lock:
                if self._is_over:
                    raise ServiceClosed(
                        "the interpreter is exiting, and all services have been closed"
                    )
                if self._loop is not None:
                    return self._loop
                if not self._first_callers:
                    start_thread(self._run, self._name)
                self._first_callers.append(started)
            loop: asyncio.AbstractEventLoop = started.get()
            return loop
        finally:
            started.close()

    def _run(self) -> None:
        # Bypass the application's event loop policy, which may create special loops.
        loop = asyncio.SelectorEventLoop()
        at_exit(Stage.DRAIN, self, LoopThread._exit)
        before_executors_stop(self._exit_early)
        with self._lock:
            self._loop, callers = loop, self._first_callers
        for started in callers:
            started.put(loop)
        while not self._is_over:
            # If a store raises an exception that would exit the program, it is re-raised in the
            # waiting caller, and the other calls continue.
            with contextlib.suppress(BaseException):
                loop.run_forever()
        loop.close()
        self._ended.set_result(None)

    def close_at_exit(self, part: Any) -> None:
        """Call `await part.close()` at exit, if the object still exists."""
        self._open[id(part)] = part

    def _exit_early(self) -> None:
        """If a service has work, drain while its steps can still use executors."""
        parts = [it for it in live_members(self._open) if hasattr(it, "_has_work")]
        if parts and not is_application_running() and any(it._has_work() for it in parts):
            exit_early()

    def _exit(self, deadline: float) -> None:
        if (loop := self._loop) is None:
            return
        closing = with_timeout(self._close(), max(deadline - time.monotonic(), 0.001))
        with contextlib.suppress(Exception):
            # After the timeout, whatever is still open is abandoned, as in a crash.
            asyncio.run_coroutine_threadsafe(closing, loop).result(2 * Stage.DRAIN.value)
        self._is_over = True
        loop.call_soon_threadsafe(loop.stop)
        with contextlib.suppress(Exception):
            self._ended.result(Stage.DRAIN.value)

    async def _close(self) -> None:
        """Close in reverse order of first use, because a service depends on older objects."""
        for part in reversed(live_members(self._open)):
            with contextlib.suppress(Exception):
                await part.close()


_parent_loops: list[object] = []
