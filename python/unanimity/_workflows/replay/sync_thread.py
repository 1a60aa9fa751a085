"""Runs a synchronous workflow function in a dedicated thread.

The thread and the run's event loop take turns. No event is delivered while the thread runs, and the
thread blocks while the loop executes its call. A replay is therefore as deterministic as that of an
`async` function. Invariant: the thread exits when its run is evicted, unless the function keeps
suppressing `BaseException`.

While a plain function's thread runs, the run receives no input, so replays match those of async
functions.
"""

from __future__ import annotations

import asyncio
import queue
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from contextvars import Context, ContextVar, copy_context
from dataclasses import dataclass
from inspect import iscoroutine
from threading import Event, Thread
from traceback import clear_frames
from typing import TYPE_CHECKING, Any

from ..._base.log import logger
from ..._exceptions import InvalidUse

if TYPE_CHECKING:
    from .run_state import Run

_logger = logger("unanimity.workflows")

# The `durable.saga()` blocks around a call, outermost first.
BLOCKS: ContextVar[tuple[int, ...]] = ContextVar("unanimity_saga_blocks", default=())
# A thread that suppresses `Leaving` this often is blocked forever, instead of spinning.
_LEAVING_MAX = 100
_CONCURRENT = (
    "the workflow function runs in several threads while it waits for a step, a timer or a "
    "message; run steps concurrently with durable.map(), or move the threads into a step"
)


class Leaving(BaseException):
    """The run is being evicted. It resumes later, possibly in another process."""


@dataclass(frozen=True)
class _Wanted:
    """The call that the thread is waiting for, its context, and the error that it is handling."""

    begin: Callable[[], Any]
    context: Context
    error: BaseException | None


@dataclass(frozen=True)
class _Over:
    """The result or the error of the function."""

    result: Any = None
    error: BaseException | None = None


class _Turns:
    """A thread that takes turns with the event loop of a run."""

    def __init__(self, run: Run) -> None:
        self._run = run
        # Create the lazy attribute now, before the thread and the loop can race for it.
        self._handed = run.handed
        # Looked up now, because gevent may have replaced these classes since the import.
        self._answers: queue.SimpleQueue[_Over] = queue.SimpleQueue()
        self._interruptions = 0
        # A thread with a copy of the context can take the function's turn, but only one at a time.
        self._waiting = threading.Lock()

    def work(self, function: Callable[[], Any]) -> None:
        """Call the function. This runs in the thread."""
        try:
            over = _Over(function())
        except BaseException as error:
            over = _Over(error=error)
            # Finalize the function's generators here, where their steps still belong to the run.
            if self._run.is_leaving:
                clear_frames(error.__traceback__)
        # The lock is never released, because no call can follow.
        if not self._waiting.acquire(blocking=False):
            with suppress(InvalidUse):
                self._run.reject(_CONCURRENT)
            self._waiting.acquire()
        self._hand_over(over)

    def wait(self, begin: Callable[[], Any]) -> Any:
        """Have the loop start a call, and block the thread until it has finished."""
        if self._run.is_leaving:
            self._interruptions += 1
            if self._interruptions > _LEAVING_MAX:
                _logger.error(
                    "the workflow %s() keeps suppressing BaseException, so the thread of the run "
                    "%s is blocked until the process exits; catch Exception instead",
                    *(self._run.workflow.name, self._run.id),
                )
                Event().wait()
            # A generator that is being closed may raise nothing else.
            raise GeneratorExit if sys.exc_info()[0] is GeneratorExit else Leaving
        if not self._waiting.acquire(blocking=False):
            self._run.reject(_CONCURRENT)
        try:
            self._hand_over(_Wanted(begin, copy_context(), sys.exc_info()[1]))
            answer = self._answers.get()
        finally:
            self._waiting.release()
        if answer.error is not None:
            raise answer.error
        return answer.result

    def _hand_over(self, wanted: _Wanted | _Over) -> None:
        future = self._future

        def resume() -> None:
            if not future.done():
                future.set_result(wanted)

        self._handed.put(resume)
        on_thread = self._run.on_thread
        if on_thread is not None:
            on_thread()

    async def serve(self, thread: Thread) -> Any:
        """Take turns with the thread until its function has finished. This runs on the loop."""
        try:
            self._begin_turn()
            # In the run's context, it would count as a thread that the function has started.
            Context().run(thread.start)
            while not isinstance(wanted := await self._future, _Over):
                answer = await self._answer_to(wanted)
                self._begin_turn()
                self._answers.put(answer)
        except BaseException:
            if self._run.is_leaving:
                self._answers.put(_Over(error=Leaving()))
            raise
        if wanted.error is not None:
            raise wanted.error
        return wanted.result

    def _begin_turn(self) -> None:
        """Count the thread as running, until it yields."""
        self._future: asyncio.Future[_Wanted | _Over] = asyncio.get_running_loop().create_future()
        self._run.threads_working += 1

    async def _answer_to(self, wanted: _Wanted) -> _Over:
        tokens = [it.set(value) for it, value in wanted.context.items() if it is not TURNS]
        task = self._run.loop.current_task()
        assert task is not None, "the function has a task"
        task.handler = None if wanted.error is None else (task, wanted.error)
        try:
            return _Over(await wanted.begin())
        except (Exception, asyncio.CancelledError) as error:
            if self._run.is_leaving:
                raise
            return _Over(error=error)
        finally:
            task.handler = None
            for token in tokens:
                token.var.reset(token)


TURNS: ContextVar[_Turns | None] = ContextVar("unanimity_turns", default=None)


def awaited(begin: Callable[[], Any]) -> Any:
    """Return an awaitable. In a synchronous workflow, block and return its result instead."""
    turns = TURNS.get()
    return begin() if turns is None else turns.wait(begin)


def is_plain() -> bool:
    """Whether the caller is a synchronous workflow function."""
    return TURNS.get() is not None


async def run_in_turns(run: Run, function: Callable[[], Any]) -> Any:
    """Call a synchronous workflow function."""
    turns = _Turns(run)
    context = copy_context()
    context.run(TURNS.set, turns)
    thread = run.thread = Thread(
        target=context.run, args=(turns.work, function), name=f"workflow {run.id}", daemon=True
    )
    result = await turns.serve(thread)
    if not iscoroutine(result):
        return result
    # The function is a synchronous wrapper of an async one, which continues on the loop.
    run.thread = None
    for variable, value in context.items():
        if variable is not TURNS:
            variable.set(value)
    return await result
