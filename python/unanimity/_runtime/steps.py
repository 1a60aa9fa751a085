"""Tracks whether code is running inside a saga step or an event handler.

Such code may call the service itself. Invariants: a nested coordination needs no concurrency slot,
because the step already holds one; a step is cancelled only when it can actually stop, so not while
it is waiting for a synchronous function, which would keep running in its thread; a step is
cancelled only once, so that it can clean up.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Hashable, Iterator
from concurrent.futures import Future
from contextvars import Context, ContextVar
from typing import Any, Protocol

from .._base.contexts import contextmanager

__all__ = [
    "AbandonedStep",
    "Attempt",
    "CancellableSteps",
    "as_step",
    "awaited_by_close",
    "is_awaited_by_close",
    "is_in_attempt",
    "may_cancel",
    "waiting_for_thread",
]

_POLL_SECONDS = 0.02


class AbandonedStep(Exception):
    """A step was cancelled because its saga was aborted or its service was closed."""


class Attempt(Protocol):
    """The engine's task for a step, which has no outcome while one of its threads is running."""

    def thread_starts(self) -> bool:
        """Delay the outcome. Returns False if it is too late, so that the thread must not work."""

    def thread_ends(self) -> None:
        """Undo `thread_starts`."""


class RunningStep:
    """A running step. It outlives the step if a task that the step started has its context."""

    __slots__ = (
        *("_has_cancelled", "_is_cancelled", "_is_unwanted", "_task", "_threads"),
        *("_start", "_submitted", "attempt", "is_over", "queue", "service_threads"),
    )

    def __init__(self, attempt: Attempt | None = None) -> None:
        """Create the object in the task that runs the step."""
        self.attempt = attempt
        self.service_threads: Attempt | None = None
        """For a saga's step: keeps the journal of its service open while its threads work."""
        self.queue: tuple[str, int] | None = None
        """The name and the limit of a queue that decides how many threads such steps need."""
        self._task = asyncio.current_task()
        self.is_over = self._is_unwanted = False
        # Whether the saga or the timeout has cancelled the step, and whether it was the saga.
        self._is_cancelled = self._has_cancelled = False
        # The number of synchronous functions that the step is waiting for.
        self._threads = 0
        # The step's unfinished functions in thread pools, and whether each one is counted.
        self._submitted: dict[Future[Any], bool] = {}
        # Has one item until the step gets its first thread or is withdrawn. `pop` is atomic.
        self._start = None if attempt is None else [True]

    def withdraw(self) -> None:
        """Cancel a synchronous step if it is still waiting for its first thread."""
        if self._take_start() and self._task is not None and self._claim():
            self._has_cancelled = True
            self._task.cancel()

    def _take_start(self) -> bool:
        try:
            return self._start is not None and self._start.pop()
        except IndexError:
            return False

    def may_use_thread(self) -> bool:
        """Called in a thread before it works for the step. Returns False if it was withdrawn."""
        if self._start is None:
            return True
        if not self._take_start():
            return False
        self._start = None
        return True

    def note_thread(self, future: Future[Any]) -> None:
        """Note a function that the step has given to a thread pool."""
        self._submitted[future] = False
        future.add_done_callback(lambda done: self._submitted.pop(done, None))

    def hold_threads(self) -> bool:
        """Keep the journal open until the step's threads end. Returns whether it has any."""
        threads, is_working = self.attempt or self.service_threads, False
        for future, is_counted in self._submitted.copy().items():
            is_working |= not future.done()
            if not is_counted and threads is not None and threads.thread_starts():
                self._submitted[future] = True
                future.add_done_callback(lambda _: threads.thread_ends())
        return is_working or bool(self._threads) or _awaits_executor(self._task)

    def cancel_after_executor(self) -> None:
        """Like `cancel`, but also wait for the functions that the step has given to executors."""
        if self.is_over or not self.hold_threads():
            self.cancel()
        else:
            asyncio.get_running_loop().call_later(_POLL_SECONDS, self._cancel_after_result)

    def _cancel_after_result(self) -> None:
        """The step may be about to return the result of a thread that has just ended."""
        check = self._cancel_after_result if self.hold_threads() else self.cancel_after_executor
        if not self.is_over:
            asyncio.get_running_loop().call_later(_POLL_SECONDS, check)

    def cancel(self) -> None:
        """Cancel the step as soon as it is not waiting for a synchronous function."""
        self._is_unwanted = True
        if self._task is not None and not (self.is_over or self._threads) and self._claim():
            self._has_cancelled = True
            self._task.cancel()

    def _claim(self) -> bool:
        """Whether this is the first cancellation."""
        is_first, self._is_cancelled = not self._is_cancelled, True
        return is_first

    def may_time_out(self, task: asyncio.Task[Any]) -> bool:
        """Whether a timeout may cancel `task`, which is not necessarily the step's own task."""
        return self._task is not task or self._claim()

    @contextmanager
    def waiting_for_thread(self) -> Iterator[None]:
        """Defer cancellation while the step is waiting for a synchronous function."""
        if self.is_over or self._task is not asyncio.current_task():
            yield
            return
        self._threads += 1
        try:
            yield
        finally:
            self._threads -= 1
            if self._is_unwanted:
                # Cancel at the next suspension. A self-cancellation could leak into the task's next
                # call.
                asyncio.get_running_loop().call_soon(self.cancel)

    def end(self) -> bool:
        """Finish the step so that its task can be reused. Returns whether the saga cancelled it."""
        uncancel = getattr(self._task, "uncancel", None)
        if uncancel is not None and self._has_cancelled and not self.is_over:
            uncancel()
        self.is_over = True
        return self._has_cancelled


def _awaits_executor(waiter: object) -> bool:
    """Whether a task directly awaits `run_in_executor`, with any kind of executor.

    Asyncio has no public way to tell.
    """
    if not isinstance(waiter, asyncio.Future) or waiter.done():
        return False
    callbacks = (callback for callback, _ in getattr(waiter, "_callbacks", None) or ())
    if any("_chain_future" in getattr(it, "__qualname__", "") for it in callbacks):
        return True
    inner = [getattr(waiter, "_fut_waiter", None), *getattr(waiter, "_children", ())]
    return any(map(_awaits_executor, inner))


# The engine reads this variable from the context of each request.
CURRENT: ContextVar[RunningStep | None] = ContextVar("unanimity_step", default=None)
CALL_SPAN: ContextVar[Any] = ContextVar("unanimity_call_span", default=None)
"""The span of the current call of a store, if it is traced."""


def waiting_for_thread() -> contextlib.AbstractContextManager[None]:
    """Defer cancellation of the current step while it is waiting for a synchronous function."""
    step = CURRENT.get()
    return contextlib.nullcontext() if step is None else step.waiting_for_thread()


def is_in_attempt() -> bool:
    """Whether the caller is a step of a workflow that has not ended."""
    step = CURRENT.get()
    return isinstance(step, RunningStep) and step.attempt is not None and not step.is_over


_IS_AWAITED = ContextVar("unanimity_is_awaited_by_close", default=False)
is_awaited_by_close = _IS_AWAITED.get
"""Returns whether the caller is inside `awaited_by_close`."""


@contextmanager
def awaited_by_close() -> Iterator[None]:
    """Let a participant use its service while that is closing, and waiting for the participant."""
    token = _IS_AWAITED.set(True)
    try:
        yield
    finally:
        _IS_AWAITED.reset(token)


def may_cancel(context: Context, task: asyncio.Task[Any]) -> bool:
    """Whether the timeout of a call may cancel its task."""
    step = context.get(CURRENT)
    return step is None or step.may_time_out(task)


def as_step(method: Callable[[Any], Awaitable[Any]]) -> Callable[[Any], Awaitable[Any]]:
    """Return an async function that runs `method` as a step."""

    async def call(argument: Any) -> Any:
        step = RunningStep()
        CURRENT.set(step)
        try:
            return await method(argument)
        finally:
            step.end()

    return call


class CancellableSteps:
    """The running steps of one store."""

    def __init__(self) -> None:
        """Start with no steps."""
        self._running: dict[Hashable, RunningStep] = {}

    def wrap(self, method: Callable[[Any], Awaitable[Any]]) -> Callable[[Any], Awaitable[Any]]:
        """Return an async function that runs `method` with a request, as a cancellable step."""

        async def call(request: Any) -> Any:
            key = request.transaction_id, request.operation_id
            step = self._running[key] = RunningStep()
            CURRENT.set(step)
            try:
                return await method(request)
            except asyncio.CancelledError as error:
                if step.end():
                    raise AbandonedStep(
                        "the step was cancelled because its saga was aborted"
                    ) from error
                raise
            finally:
                step.end()
                if self._running.get(key) is step:
                    del self._running[key]

        return call

    def cancel(self, transaction_id: str, operation_id: str) -> None:
        """Cancel a step if it is running."""
        step = self._running.get((transaction_id, operation_id))
        if step is not None:
            step.cancel()
