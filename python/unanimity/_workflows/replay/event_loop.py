"""The deterministic event loop of one workflow run.

The loop has no thread: the code that delivers an event runs it until it is idle. Invariants: the
same events in the same order produce the same calls in every process; the loop is driven from
callbacks, never from a task, which Python 3.14 rejects; it never blocks.
"""

from __future__ import annotations

import asyncio
import heapq
import sys
from asyncio import TimerHandle, events
from collections import deque
from collections.abc import Callable, Coroutine, Generator, Iterator
from contextlib import suppress
from contextvars import Context
from functools import partial
from threading import get_ident
from time import monotonic
from typing import TYPE_CHECKING, Any, NoReturn, cast
from weakref import WeakSet

from ..._base.log import logger
from ..._exceptions import InvalidUse
from .asyncio_patches import (
    CREATES_TASK,
    RunFuture,
    VirtualTask,
    calling_group,
    calling_wait_for,
    given_to_as_completed,
    prefer_cancellation,
)

if TYPE_CHECKING:
    from .run_state import Run

_logger = logger("unanimity.workflows")


# A function that runs this many callbacks without becoming idle is considered to loop forever.
_CALLBACKS_MAX = 5_000_000
_CLOCK_CHECK_EVERY = 64
# A function that exceeds its turn by this much is reported, once per workflow.
_BLOCKING_SECONDS = 0.5
_REPORTED: set[str] = set()

_STEP_HINT = "move it into a function with @durable.step, and await that function"


class NeverIdle(BaseException):
    """The function loops without waiting for a step, a timer or a message."""


class RunTask(asyncio.Task[Any]):
    """A task with a path that is the same in every replay.

    asyncio and anyio keep tasks in sets, whose order depends on their hashes. The hash is therefore
    derived from the run id and the task's sequence number.
    """

    __slots__ = (
        *("_hash", "branch", "calls", "children", "groups", "handler", "is_eager", "path"),
        "scopes",
    )

    _hash: int
    branch: str
    """The path, or the parent's branch if `asyncio.wait_for` has created this task."""
    path: str
    children: int
    calls: int
    groups: WeakSet[Any] | None
    """The instances of `asyncio.TaskGroup` that this task has entered."""
    handler: tuple[RunTask, BaseException] | None
    """The task that has started this code while handling an error, and that error."""
    is_eager: bool
    """Whether the task started synchronously, inside the task that created it."""
    scopes: tuple[RunTask | VirtualTask, ...]
    """The tasks that would run this code in another version of Python, innermost last."""

    def __init__(
        self, coro: Any, *, loop: RunLoop, by_wait_for: bool = False, **options: Any
    ) -> None:
        """Take the next path below the task that creates this one."""
        parent = loop.current_task()
        run = loop.run_of_workflow
        self.scopes, self.groups = (), None
        self.handler = None if parent is None else parent.handling()
        is_inline = by_wait_for and loop.has_other_numbering
        if not is_inline:
            run.last_hash += 1
        self._hash = run.last_hash
        if parent is None:
            run.roots += 1
            self.path = str(run.roots)
        elif is_inline:
            self.path, self.scopes = parent.path, (parent.scope(),)
        else:
            self.path = parent.next_child_path()
        self.branch = parent.branch if by_wait_for and parent is not None else self.path
        self.children = self.calls = 0
        self.is_eager = bool(options.get("eager_start"))
        super().__init__(coro, loop=loop, **options)
        run.add_task(self)

    def __hash__(self) -> int:
        return self._hash

    def handling(self) -> tuple[RunTask, BaseException] | None:
        """Like `handler`, for the code that this task is running now."""
        error = sys.exc_info()[1]
        if error is None or error is cast("RunLoop", self.get_loop()).outer_error:
            return self.handler
        return self.handler or (self, error)

    def cancel(self, msg: Any = None) -> bool:
        """Cancel the task. Once the run is cancelled, no `TaskGroup` can suppress that."""
        if self.groups and not self.done():
            run = cast("RunLoop", self.get_loop()).run_of_workflow
            if run.cancelled_because is not None:
                prefer_cancellation(run, list(self.groups))
        return super().cancel(msg)

    def scope(self) -> RunTask | VirtualTask:
        """Return the task whose path and counters apply to the code that this task is running."""
        while self.scopes:
            scope = self.scopes[-1]
            if isinstance(scope, RunTask) or scope.is_running():
                return scope
            self.scopes = self.scopes[:-1]
        return self

    def next_child_path(self) -> str:
        """Allocate the path of a task that this task creates."""
        scope = self.scope()
        scope.children += 1
        return f"{scope.path}.{scope.children}"


if TYPE_CHECKING:
    # The unsupported methods are added below, and raise an error.
    _Base: Any = object
else:
    _Base = asyncio.AbstractEventLoop


class RunLoop(_Base):  # type: ignore[misc]
    """The event loop that `asyncio` uses inside a workflow."""

    hashed_futures = 0
    has_used_wait_for = False
    has_other_numbering = False
    """Whether calls get the paths that they would have with the other kind of `wait_for`."""
    outer_error: BaseException | None = None
    """The error that the program is handling around the loop, which the tasks see too."""

    def __init__(self, run: Run) -> None:
        """Create an idle loop."""
        self.run_of_workflow = run
        self.ready: deque[events.Handle] = deque()
        # The `monotonic` time until which the loop may run.
        self._until = 0.0
        # The thread that is currently running the loop.
        self._thread: int | None = None
        # The number of callbacks since the loop was last idle.
        self._worked = 0
        # Tasks that `as_completed` is about to request, keyed by the ids of their coroutines.
        self._made_ahead: dict[int, RunTask] = {}

    # ---- what asyncio needs ----------------------------------------------------------------------

    def call_soon(
        self, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> events.Handle:
        """Schedule a callback after all that are ready."""
        handle = events.Handle(callback, args, self, context)
        self.ready.append(handle)
        if self._thread is None and not self.run_of_workflow.is_in_turn:
            self.run_of_workflow.woken_from_outside()
        return handle

    def call_soon_threadsafe(
        self, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> events.Handle:
        """Schedule a callback from the function. A call from another thread parks the run."""
        if self._thread == get_ident():
            return self.call_soon(callback, *args, context=context)
        self.run_of_workflow.touched_by_thread()
        return events.Handle(callback, args, self, context)

    def call_at(
        self,
        when: float,
        callback: Callable[..., object],
        *args: Any,
        context: Context | None = None,
    ) -> events.TimerHandle:
        """Schedule a callback at a time of the run's clock, which survives restarts."""
        if not CREATES_TASK and (frame := calling_wait_for()):
            self.has_used_wait_for = True
            if self.has_other_numbering and (task := self.current_task()):
                self.run_of_workflow.last_hash += 1
                virtual = VirtualTask(frame, task.next_child_path())
                task.scopes += (virtual,)
        handle = events.TimerHandle(when, callback, args, self, context)
        self.run_of_workflow.timers.add(handle)
        return handle

    def call_later(
        self,
        delay: float,
        callback: Callable[..., object],
        *args: Any,
        context: Context | None = None,
    ) -> events.TimerHandle:
        """Schedule a callback after `delay` seconds."""
        return self.call_at(self.time() + delay, callback, *args, context=context)

    def _timer_handle_cancelled(self, handle: events.TimerHandle) -> None:
        self.run_of_workflow.timers.note_cancelled()

    def time(self) -> float:
        """Return the time of the latest event, in seconds since 1970."""
        return self.run_of_workflow.now

    def create_future(self) -> asyncio.Future[Any]:
        """Create a future of this loop."""
        return RunFuture(loop=self)

    def create_task(
        self, coro: Generator[Any, None, Any] | Coroutine[Any, Any, Any], **options: Any
    ) -> asyncio.Task[Any]:
        """Create a task with its own path."""
        if sys.version_info < (3, 11):
            options.pop("context", None)
        if asyncio.isfuture(coro):
            # `ChildRun.result()` looks like a coroutine, but released programs need its future.
            coro = _result_of(coro)
        if (group := calling_group()) is not None and isinstance(
            owner := group._parent_task, RunTask
        ):
            owner.groups = owner.groups or WeakSet()
            owner.groups.add(group)
        if CREATES_TASK and calling_wait_for():
            self.has_used_wait_for = True
            return RunTask(coro, loop=self, by_wait_for=True, **options)
        if id(coro) not in self._made_ahead:
            given = given_to_as_completed()
            if not any(it is coro for it in given):
                return RunTask(coro, loop=self, **options)
            for it in filter(asyncio.iscoroutine, given):
                if id(it) not in self._made_ahead:
                    self._made_ahead[id(it)] = RunTask(it, loop=self)
        return self._made_ahead.pop(id(coro))

    def current_task(self) -> RunTask | None:
        """Return the task that is currently running."""
        task = asyncio.current_task(self) if self._thread is not None else None
        return task if isinstance(task, RunTask) else None

    def is_idle_after(self, task: RunTask | None) -> bool:
        """Whether the loop becomes idle when this task waits, and has time left in its turn."""
        return task is not None and not (task.is_eager or self.ready) and monotonic() < self._until

    def run_in_executor(
        self, executor: Any, func: Callable[..., Any], *args: Any
    ) -> asyncio.Future[Any]:
        """Call the function immediately, because a replay cannot reproduce thread timing."""
        future = self.create_future()
        try:
            future.set_result(func(*args))
        except Exception as error:
            future.set_exception(error)
        return future

    # Always False, because asyncio's debug checks need real clocks. Every future, task and callback
    # calls this, and `bool` needs no Python frame.
    get_debug = bool

    def is_running(self) -> bool:
        """Whether the loop is currently running callbacks."""
        return self._thread is not None

    def is_running_here(self) -> bool:
        """Whether the caller is one of the loop's callbacks."""
        return self._thread == get_ident()

    def is_closed(self) -> bool:
        """Return False, because the loop holds no resources."""
        return False

    def get_task_factory(self) -> None:
        """Return None, because task factories are not supported."""
        return None

    def get_exception_handler(self) -> None:
        """Return None, because custom exception handlers are not supported."""
        return None

    def default_exception_handler(self, context: dict[str, Any]) -> None:
        """Do the same as `call_exception_handler`."""
        self.call_exception_handler(context)

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Pass an unhandled error to the run."""
        self.run_of_workflow.report(context)

    async def shutdown_asyncgens(self) -> None:
        """Do nothing: `Run.finalize` closes abandoned generators."""

    async def shutdown_default_executor(self, timeout: float | None = None) -> None:
        """Do nothing: there are no threads."""

    def refuse(self, what: str) -> NoReturn:
        """Raise the error for an operation that belongs in a step."""
        name = self.run_of_workflow.workflow.name
        raise InvalidUse(
            f"the workflow '{name}' uses {what} outside of a step, which cannot be replayed "
            f"after a restart; {_STEP_HINT}"
        )

    # ---- the work --------------------------------------------------------------------------------

    def work(self, until: float) -> bool:
        """Run the ready callbacks until the `monotonic` time `until`. Returns whether the loop is
        idle.
        """
        before = events._get_running_loop()
        events._set_running_loop(self)
        # The surrounding loop would close the run's async generators outside the run's context.
        hooks = sys.get_asyncgen_hooks()
        sys.set_asyncgen_hooks(None, partial(self.run_of_workflow.finalize, hooks.finalizer))
        self._thread, self._until, ready = get_ident(), until, self.ready
        self.outer_error = sys.exc_info()[1]
        try:
            while ready:
                self._worked += 1
                if not self._worked % _CLOCK_CHECK_EVERY:
                    if self._worked > _CALLBACKS_MAX:
                        raise NeverIdle
                    if monotonic() > until:
                        return False
                handle = ready.popleft()
                if not handle._cancelled:
                    handle._run()
            self._worked = 0
            return True
        finally:
            self._thread = self.outer_error = None
            sys.set_asyncgen_hooks(*hooks)
            events._set_running_loop(before)
            if (seconds := monotonic() - until) > _BLOCKING_SECONDS:
                self._report_blocking(seconds)

    def _report_blocking(self, seconds: float) -> None:
        run = self.run_of_workflow
        if not run.is_leaving and run.workflow.name not in _REPORTED:
            _REPORTED.add(run.workflow.name)
            _logger.warning(
                "the workflow %s() blocked the event loop for %.1f s in the run %s, which delays "
                "all other work of this process; move slow or blocking code into a step, and use "
                "durable.sleep() instead of time.sleep()",
                *(run.workflow.name, seconds, run.id),
            )

    def call_inside(self, function: Callable[[], object]) -> None:
        """Call a function immediately, with this as the running loop."""
        before = events._get_running_loop()
        events._set_running_loop(self)
        try:
            function()
        finally:
            events._set_running_loop(before)


def _refusing(what: str) -> Callable[..., Any]:
    def refuse(self: RunLoop, *_: Any, **__: Any) -> NoReturn:
        self.refuse(what)

    return refuse


_OUTSIDE = {
    "a network connection": (
        "add_reader",
        "add_writer",
        "create_connection",
        "create_datagram_endpoint",
        "create_server",
        "create_unix_connection",
        "create_unix_server",
        "getaddrinfo",
        "getnameinfo",
        "sock_accept",
        "sock_connect",
        "sock_recv",
        "sock_recv_into",
        "sock_sendall",
        "sock_sendfile",
        "start_tls",
    ),
    "another process": (
        "connect_read_pipe",
        "connect_write_pipe",
        "subprocess_exec",
        "subprocess_shell",
    ),
    "a signal": ("add_signal_handler", "remove_signal_handler"),
}
for _what, _methods in _OUTSIDE.items():
    for _method in _methods:
        setattr(RunLoop, _method, _refusing(_what))


async def _result_of(future: asyncio.Future[Any]) -> Any:
    return await future


# Cancelled timers are pruned once there are more than this many.
_CANCELLED_KEPT = 64


class Timers:
    """The callbacks that the function has scheduled on its event loop."""

    def __init__(self) -> None:
        """Start with no timers."""
        self._heap: list[tuple[float, int, TimerHandle]] = []
        self._count = self._cancelled = 0

    def add(self, handle: TimerHandle) -> None:
        """Add a timer."""
        self._count += 1
        heapq.heappush(self._heap, (handle.when(), self._count, handle))

    def note_cancelled(self) -> None:
        """Count a cancelled timer, and prune the heap if it has many."""
        self._cancelled += 1
        if self._cancelled > _CANCELLED_KEPT + len(self._heap) // 2:
            self._heap = [timer for timer in self._heap if not timer[2].cancelled()]
            heapq.heapify(self._heap)
            self._cancelled = 0

    def count(self) -> int:
        """Return the number of timers that are not cancelled."""
        return sum(not handle.cancelled() for _, _, handle in self._heap)

    def shift(self, seconds: float) -> None:
        """Postpone all timers."""
        self._heap = [(when + seconds, count, handle) for when, count, handle in self._heap]

    def next_due(self) -> float | None:
        """Return when the next timer is due, in seconds since 1970."""
        while self._heap and self._heap[0][2].cancelled():
            heapq.heappop(self._heap)
        return self._heap[0][0] if self._heap else None

    def take_due(self, now: float) -> Iterator[TimerHandle]:
        """Remove and yield the timers that are due at `now`."""
        while self._heap and self._heap[0][0] <= now + 1e-6:
            _, _, handle = heapq.heappop(self._heap)
            if not handle.cancelled():
                yield handle


# ---- eviction ------------------------------------------------------------------------------------

# Unwinds the tasks of a run that is removed from memory. Invariants: no coroutine of a run is left
# to the garbage collector, which would run its `finally` blocks outside the run, where a step is an
# ordinary function; eviction takes bounded time, even if the function suppresses every exception.

# Each `finally` block that awaits something needs one round.
_ROUNDS = 50
_CANCEL_SECONDS = 0.1
# Coroutines that ignore even `GeneratorExit`. They are kept alive, so they never run again.
_UNSTOPPABLE: list[Any] = []


def unwind(loop: RunLoop, pending: Callable[[], list[asyncio.Task[Any]]]) -> None:
    """Cancel the `pending` tasks repeatedly, and close the coroutines of those that survive."""
    until = monotonic() + _CANCEL_SECONDS
    with suppress(NeverIdle):
        for _ in range(_ROUNDS):
            tasks = pending()
            if not tasks:
                return
            for task in tasks:
                task.cancel()
            if not loop.work(until) or monotonic() > until:
                break
    for _ in range(_ROUNDS):
        coroutines = _open_coroutines(pending())
        if not coroutines:
            return
        for coroutine in coroutines:
            # The outcome of an evicted function is irrelevant: the run is replayed.
            with suppress(Exception, asyncio.CancelledError):
                loop.call_inside(coroutine.close)
    _UNSTOPPABLE.extend(_open_coroutines(pending()))


def _open_coroutines(tasks: list[asyncio.Task[Any]]) -> list[Any]:
    coroutines = (task.get_coro() for task in tasks)
    return [it for it in coroutines if getattr(it, "cr_frame", it) is not None]
