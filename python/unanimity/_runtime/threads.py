"""A thread pool for synchronous user functions that never prevents the program from exiting.

At exit, the interpreter joins every thread of a standard `ThreadPoolExecutor`, even one that is
hung in a driver without a timeout. Invariants: a thread is started only if no other thread is free;
a thread that is waiting for a service does not count toward the limit, because the service may need
a thread in order to respond; at exit, running calls get a short grace period and are then
abandoned, as in a crash.

Saga steps and event handlers have a separate pool.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Executor, Future
from typing import Any

from .._base.contexts import contextmanager
from .._base.exit_sequence import Stage, at_exit
from .native_threads import Mailbox, end_hub, is_replaced, mailbox, native, start_thread

_Call = tuple["Future[Any]", Callable[..., Any], tuple[Any, ...], dict[str, Any]]


class NoThread(RuntimeError):
    """No thread can be started, for example because the interpreter is exiting."""


# `_current.pool` is the pool that the current thread belongs to, if any.
_current = native("threading", "local")()


@contextmanager
def waiting_in_thread() -> Iterator[None]:
    """Let the current thread's pool start a replacement while this thread waits for a service."""
    pool: Threads | None = getattr(_current, "pool", None)
    if pool is None:
        yield
        return
    pool._mark_blocked()
    try:
        yield
    finally:
        pool._mark_unblocked()


class Threads(Executor):
    """A pool of at most `limit` busy threads. Additional calls wait in FIFO order."""

    def __init__(self, limit: int, name: str) -> None:
        """Create the pool. Threads are started on demand."""
        self._limit, self._name = limit, name
        self._lock = native("threading", "Lock")()
        self._idle = threading.Condition(self._lock)
        # None makes a thread exit.
        self._calls: deque[_Call | None] = deque()
        self._sleepers: list[Mailbox] = []
        self._started = 0
        # Unlike `_started`, this includes the threads that are exiting.
        self._alive = 0
        # The number of threads that are waiting for a service.
        self._blocked = 0
        # The number of queued and running calls. A thread is idle if this is below `_started`.
        self._in_flight = 0
        self._is_shut_down = False
        at_exit(Stage.JOIN_THREADS, self, Threads.wait_until_idle)

    def submit(self, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        """Run a function in one of the threads."""
        future: Future[Any] = Future()
        with self._lock:
            if self._is_shut_down:
                raise RuntimeError("the thread pool has been shut down")
            if self._in_flight >= self._started and self._has_room():
                self._start_one()
            self._in_flight += 1
            self._put((future, fn, args, kwargs))
        return future

    def _put(self, call: _Call | None) -> None:
        self._calls.append(call)
        if self._sleepers:
            self._sleepers.pop().put(None)

    def _take(self, wakeup: Mailbox) -> _Call | None:
        while True:
            with self._lock:
                if self._calls:
                    return self._calls.popleft()
                self._sleepers.append(wakeup)
            wakeup.get()

    def _has_room(self) -> bool:
        return self._started - self._blocked < self._limit

    def _mark_blocked(self) -> None:
        with self._lock:
            self._blocked += 1
            if self._in_flight > self._started and self._has_room() and not self._is_shut_down:
                self._start_one()

    def _mark_unblocked(self) -> None:
        with self._lock:
            self._blocked -= 1

    def _is_surplus(self) -> bool:
        """Whether this thread should exit, because resumed threads put the pool over its limit."""
        with self._lock:
            is_surplus = self._started - self._blocked > self._limit
            self._started -= is_surplus
            return is_surplus

    def _start_one(self) -> None:
        try:
            start_thread(self._run, f"{self._name}_{self._started}")
        except RuntimeError as error:
            # No new thread can be started right now. An existing thread will run the call.
            if not self._started:
                raise NoThread(*error.args) from error
        else:
            self._started += 1
            self._alive += 1

    def _run(self) -> None:
        _current.pool, wakeup = self, mailbox()
        while (call := self._take(wakeup)) is not None:
            self._run_call(*call)
            # An idle thread must not keep the last call alive.
            del call
            if self._is_surplus():
                break
        wakeup.close()
        end_hub()
        with self._idle:
            self._alive -= 1
            self._idle.notify_all()

    def _run_call(
        self,
        future: Future[Any],
        function: Callable[..., Any],
        arguments: tuple[Any, ...],
        keywords: dict[str, Any],
    ) -> None:
        """Run one call and complete its future."""
        if not future.set_running_or_notify_cancel():
            self._call_ended()
            return
        try:
            answer = function(*arguments, **keywords)
        except BaseException as error:
            self._call_ended()
            future.set_exception(error)
            # The traceback has this frame, which must not keep the error alive.
            del future
        else:
            self._call_ended()
            future.set_result(answer)

    def _call_ended(self) -> None:
        with self._idle:
            self._in_flight -= 1
            self._idle.notify_all()

    def end_idle(self) -> None:
        """Let the idle threads exit. Later calls start new ones, which is impossible at exit."""
        with self._lock:
            if threading.main_thread().is_alive():
                self._dismiss_idle()

    def _dismiss_idle(self) -> None:
        while self._started > self._in_flight:
            self._started -= 1
            self._put(None)

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Stop accepting calls and shut down the threads. `wait` is ignored."""
        with self._lock:
            self._is_shut_down = True
            if cancel_futures:
                self._cancel_waiting()
            for _ in range(self._started):
                self._put(None)

    def _cancel_waiting(self) -> None:
        for call in [it for it in self._calls if it is not None]:
            call[0].cancel()
            self._in_flight -= 1
        self._calls = deque(it for it in self._calls if it is None)

    def wait_until_idle(self, until: float) -> None:
        """Wait for running calls until the deadline `until`, a `time.monotonic()` value."""
        with self._idle:
            self._idle.wait_for(lambda: not self._in_flight, until - time.monotonic())
            if is_replaced():
                # A hub that wakes up while the interpreter is finalizing aborts the process.
                self._dismiss_idle()
                # A hung call may have used up the deadline.
                self._idle.wait_for(
                    lambda: self._alive <= self._in_flight, Stage.JOIN_THREADS.value
                )
