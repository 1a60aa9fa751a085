"""Runs the methods of Python stores on the event loop when the engine requests them.

A runner is a task that executes calls sequentially, so a coroutine that never suspends does not
need a dedicated task. When a coroutine does suspend, another runner takes over the remaining calls.
Each call has a real current task, and a copy of the context in which the coordination was
requested.

Invariants: each event loop has one bridge, which lives as long as the loop; every call gets exactly
one response; an exception from a call fails that call, never the program; a runner always reports
its exit, so that it can be replaced.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import types
import weakref
from collections.abc import Callable, Coroutine, Generator
from contextvars import Context, copy_context
from functools import partial
from time import monotonic
from typing import Any, Concatenate, ParamSpec, TypeVar

from .. import _engine
from .._base.forks import live_members
from .._base.log import logger
from .._exceptions import Permanent
from .attempt import CURRENT, Attempt, Interrupted, UserCode, is_loop_ending
from .django_connections import call_like_request, uses_django
from .exits import is_for_program
from .portions import PORTION_SECONDS
from .system import watch
from .threads import Threads

# No NullHandler is added, so `logging` prints warnings and errors to stderr by default.
logger("unanimity")
# Install the filter for the records that the engine logs.
logger("unanimity.engine")

_Parameters = ParamSpec("_Parameters")
_Answer = TypeVar("_Answer")

_IDLE_RUNNERS_MAX = 16
_SYNC_THREADS_MAX = 16
# A pool has a name, and the number of threads that it may have in addition to the usual ones.
_Pool = tuple[str, int]
_STORES, _STEPS = ("unanimity.stores", 0), ("unanimity.steps", 0)

# The loop keeps its runners alive through its reader callback, and drops them when it is closed. A
# strong reference here would leak every loop.
_runners_of: weakref.WeakKeyDictionary[asyncio.AbstractEventLoop, weakref.ref[Runners]] = (
    weakref.WeakKeyDictionary()
)


def bridge_for_running_loop(threads: int | None = None) -> _engine.Bridge:
    """Return the running loop's bridge, creating it on the first call.

    `threads` is the number of threads for synchronous store methods. The highest number requested
    before the first such call is used.
    """
    runners = _own_runners()
    if threads is not None:
        runners.allow_threads(threads)
    return runners.bridge


def _close_runners_of_closed_loops() -> None:
    """Close the runners of closed loops that are still referenced."""
    for loop in live_members(_runners_of):
        runners = _runners_of[loop]()
        if runners is not None and loop.is_closed():
            runners.close()
            runners.end_threads()


async def call_engine(
    method: Callable[Concatenate[_engine.Bridge, asyncio.Future[_Answer], _Parameters], None],
    *arguments: _Parameters.args,
    **keywords: _Parameters.kwargs,
) -> _Answer:
    """Call an engine method that completes a future, and wait for the result."""
    future: asyncio.Future[_Answer] = asyncio.get_running_loop().create_future()
    method(bridge_for_running_loop(), future, *arguments, **keywords)
    return await future


async def in_thread(function: Callable[..., Any], *arguments: Any) -> Any:
    """Run a synchronous function in the store thread pool, in a copy of the current context."""
    return await _own_runners().in_thread(function, arguments, {})


async def in_thread_of(store: str | None, function: Callable[[], Any]) -> Any:
    """Like `in_thread`, but in this store's pool even if the engine has not made the call."""
    return await _own_runners().in_thread(function, (), {}, _STORES, store)


async def in_step_thread(function: Callable[..., Any], *arguments: Any) -> Any:
    """Run a synchronous step or handler in a thread.

    Steps and handlers have a separate pool, because they may wait for transactions whose stores
    need threads too. The steps of a queue with a limit have another, which is large enough for it.
    """
    attempt = CURRENT.get()
    pool = _STEPS if attempt is None or attempt.is_over else attempt.queue or _STEPS
    if uses_django():
        function, arguments = call_like_request, (function, *arguments)
    return await _own_runners().in_thread(function, arguments, {}, pool)


async def run_attempt(code: UserCode, argument: Any, timeout: float) -> None:
    """Make an attempt of an async function as a runner does, but in the current task."""
    attempt, ended = Attempt(), asyncio.Event()
    attempt.task = _current_task()
    try:
        call = (0, code, (argument,), None, copy_context(), True, timeout)
        is_suspended, rest = _own_runners().begin(attempt, call, lambda: None)
        if is_suspended:
            await rest
    except BaseException as error:
        attempt.has_failed = True
        failure: BaseException | None = error
    else:
        failure = None
    attempt.end(lambda *_: ended.set(), 0, None)
    if isinstance(failure, Exception | None):
        await ended.wait()
    if failure is not None:
        try:
            raise failure
        finally:
            del failure


def end_idle_threads() -> None:
    """Let the idle threads of the running loop's pools exit."""
    for executor in _own_runners()._executors.values():
        executor.end_idle()


def _current_task() -> asyncio.Task[Any]:
    task = asyncio.current_task()
    assert task is not None, "the caller is a coroutine"
    return task


def _own_runners() -> Runners:
    loop = asyncio.get_running_loop()
    known = _runners_of.get(loop)
    runners = None if known is None else known()
    if runners is None:
        _close_runners_of_closed_loops()
        runners = Runners(loop)
        _runners_of[loop] = weakref.ref(runners)
    return runners


class Runners:
    """The runners of one loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        """Create the bridge and register it with the loop."""
        self.bridge = _engine.Bridge()
        self._loop = loop
        self._idle: list[asyncio.Future[None]] = []
        self._tasks: set[asyncio.Task[None]] = set()
        self._executors: dict[tuple[_Pool, str | None], Threads] = {}
        self._threads_max: int | None = None
        # The context for callbacks that do not belong to any call.
        self._context = Context()
        # Only the loop refers to this callback, whereas a pending task may keep the runners alive.
        on_wakeup = partial(self._on_wakeup)
        self.close = weakref.finalize(on_wakeup, _close, self.bridge, os.getpid())
        # At exit, the engine flushes whatever is open on its own.
        self.close.atexit = False
        watch(loop, self.bridge.fileno(), on_wakeup)

    def _on_wakeup(self) -> None:
        try:
            if self.bridge.woken():
                self._start_runner()
        except (KeyboardInterrupt, SystemExit):
            # No runner may have started, so the queue must be signalled again.
            self.bridge.runner_ended()
            raise

    def _start_runner(self) -> None:
        """Wake an idle runner, or start one."""
        while self._idle:
            wakeup = self._idle.pop()
            if not wakeup.done():
                wakeup.set_result(None)
                return
        # A runner outlives the caller that started it, so it must not inherit the caller's context.
        task: asyncio.Task[None] = Context().run(self._new_task)
        self._tasks.add(task)
        task.add_done_callback(self._runner_ended, context=self._context)

    def _new_task(self) -> asyncio.Task[None]:
        runner = self._runner()
        # Python would warn of a coroutine that the last iteration of its loop has not started.
        runner.send(None)
        # Bypass the loop's task factory. An eager factory would run this runner nested inside the
        # one that is about to suspend, recursing once per call.
        task = asyncio.Task(runner, loop=self._loop, name="unanimity-runner")
        # It is not an error if an idle runner is still pending when the loop is discarded.
        with contextlib.suppress(AttributeError):
            task._log_destroy_pending = False  # type: ignore[attr-defined]
        return task

    def _runner_ended(self, task: asyncio.Task[None]) -> None:
        # The runner may have been cancelled before it picked up the calls it was started for.
        self.bridge.runner_ended()
        self._tasks.discard(task)
        if not task.cancelled():
            # Retrieve the exception so that it is not logged. It was already raised in the loop.
            task.exception()

    async def _runner(self) -> None:
        """Execute calls sequentially. Exits when enough other runners are idle.

        While a store is suspended, its call costs only this frame and an `Attempt`.
        """
        await asyncio.sleep(0)
        task, suspends, respond = _current_task(), self.suspends, self.bridge.answer
        next_call, until = self.bridge.next_call, monotonic() + PORTION_SECONDS
        wakeup: asyncio.Future[None] | None = None
        try:
            while True:
                call = next_call()
                if call is None:
                    if len(self._idle) >= _IDLE_RUNNERS_MAX or _was_cancelled():
                        return
                    wakeup = self._loop.create_future()
                    self._idle.append(wakeup)
                    await wakeup
                    until = monotonic() + PORTION_SECONDS
                    continue
                token, attempt = call[0], Attempt()
                attempt.task = task
                try:
                    is_suspended, answer = self.begin(attempt, call, suspends)
                    del call
                    if is_suspended:
                        answer = await answer
                except BaseException as error:
                    attempt.has_failed = True
                    attempt.end(self._raised, token, error)
                    if _ends_runner(error):
                        raise
                else:
                    attempt.end(respond, token, answer)
                # An idle runner must not keep the last result alive.
                answer = None
                if monotonic() >= until:
                    # Yield, because calls that never suspend would starve the loop's other tasks.
                    await asyncio.sleep(0)
                    until = monotonic() + PORTION_SECONDS
        except (KeyboardInterrupt, SystemExit):
            # The signal may have arrived after a call was dequeued but before it started.
            self.bridge.runner_dies()
            if wakeup is not None:
                # A runner that has exited must not be chosen for the next call.
                wakeup.cancel()
            raise

    def _raised(self, token: int, error: BaseException) -> None:
        if type(error) is Interrupted:
            self.bridge.interrupted(token)
        # Otherwise the call stays without an outcome, like all others of this loop.
        elif not is_loop_ending(error):
            self.bridge.raised(token, error)

    def begin(
        self, attempt: Attempt, call: tuple[Any, ...], suspends: Callable[[], None]
    ) -> tuple[bool, Any]:
        """Run a call until it suspends. Returns whether it has, and an awaitable or its result."""
        _, method, arguments, keywords, context, is_async, timeout = call
        # The report of an error finds the input in these frames, to name it and mask its secrets.
        given = arguments[0] if arguments else None
        # Each call gets its own copy, so that variables set by one store do not leak to the
        # coordination's other stores or to the caller. After recovery there is no caller context.
        context = Context() if context is None else context.copy()
        if isinstance(method, UserCode):
            method = attempt.enter(method, context)
        if not is_async:
            started = self.in_thread(method, arguments, keywords)
        elif keywords is None:
            started = context.run(method, *arguments)
        else:
            started = context.run(method, *arguments, **keywords)
        coroutine = started if type(started) is types.CoroutineType else _coroutine_of(started)
        try:
            waited_for = context.run(coroutine.send, None)
        except StopIteration as stop:
            if attempt.unstarted:
                attempt.check_none_dropped()
            return False, stop.value
        except Permanent:
            attempt.check_none_dropped()
            raise
        return True, attempt.resume(coroutine, waited_for, context, timeout, suspends, given)

    async def in_thread(
        self,
        method: Callable[..., Any],
        arguments: tuple[Any, ...],
        keywords: dict[str, Any] | None,
        pool: _Pool = _STORES,
        store: str | None = None,
    ) -> Any:
        """Run a synchronous method in a thread. If it returns an awaitable, await that too."""
        # A context cannot be entered twice, and the loop's side of the call is using this one.
        run, attempt = copy_context().run, CURRENT.get()
        if attempt is not None and not attempt.is_over:
            store = attempt.store or store
        threads = self._threads(pool, store)
        thread = threads.submit(run, _call_sync, method, arguments, keywords or {})
        try:
            answer = await (attempt.wait_for_function if attempt else asyncio.wrap_future)(thread)
        finally:
            # A cycle through the traceback would keep the variables of a failed method alive.
            del thread
        return await answer if hasattr(answer, "__await__") else answer

    def allow_threads(self, threads: int) -> None:
        """Set the number of threads for synchronous methods. Affects only pools created later."""
        self._threads_max = max(threads, self._threads_max or 0)

    def end_threads(self) -> None:
        """Shut down the thread pools. Each thread exits once it is idle."""
        for executor in self._executors.values():
            executor.shutdown(wait=False, cancel_futures=True)

    def _threads(self, pool: _Pool, store: str | None) -> Threads:
        """Return a pool. Each store has its own, so that a hung one cannot stop the others."""
        # A limit of one is for clients that all stores share, and that allow only one thread.
        key = (pool, None if self._threads_max == 1 else store)
        executor = self._executors.get(key)
        if executor is None:
            name = "unanimity-store" if pool is _STORES else "unanimity-store-step"
            executor = Threads((self._threads_max or _SYNC_THREADS_MAX) + pool[1], name)
            # Idle threads exit. A hung thread is not waited for.
            ending = weakref.finalize(self, executor.shutdown, wait=False, cancel_futures=True)
            ending.atexit = False
            self._executors[key] = executor
        return executor

    def suspends(self) -> None:
        """Called when a runner is about to suspend, so that another one takes the next call."""
        if self.bridge.runner_suspends():
            self._start_runner()


def _ends_runner(error: BaseException) -> bool:
    if isinstance(error, (KeyboardInterrupt, SystemExit)):
        return is_for_program(error)
    return isinstance(error, (asyncio.CancelledError, GeneratorExit))


def _was_cancelled() -> bool:
    """Whether a call has consumed a cancellation that was meant for its runner."""
    cancelling = getattr(asyncio.current_task(), "cancelling", None)
    return cancelling is not None and cancelling() > 0


def _close(bridge: _engine.Bridge, pid: int) -> None:
    """Close the bridge of a finished loop, unless it belongs to a parent process."""
    if pid == os.getpid():
        bridge.close()


def _call_sync(
    method: Callable[..., Any], arguments: tuple[Any, ...], keywords: dict[str, Any]
) -> Any:
    try:
        return method(*arguments, **keywords)
    except StopIteration as error:
        # A future cannot hold a StopIteration, so its waiter would hang forever.
        raise RuntimeError("the method raised StopIteration") from error
    except (KeyboardInterrupt, SystemExit) as error:
        # In a worker thread, this never comes from a signal. In a task, it would stop the loop.
        raise RuntimeError(
            f"the method raised {error!r}, which is treated as a failed call instead of exiting "
            "the program"
        ) from error


def _coroutine_of(started: Any) -> Coroutine[Any, Any, Any]:
    """Convert the return value of an async method to a coroutine."""
    if hasattr(started, "send"):
        coroutine: Coroutine[Any, Any, Any] = started
        return coroutine
    if hasattr(started, "__await__"):
        return _await(started)
    return _returned(started)


async def _returned(answer: Any) -> Any:
    return answer


@types.coroutine
def _await(awaitable: Any) -> Generator[Any, Any, Any]:
    """Convert any awaitable to a coroutine."""
    return (yield from awaitable.__await__())
