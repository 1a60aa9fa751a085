"""One run of a workflow's function: what it has called, and what it was told.

A run is continued by calling the function again, and telling it the same in the same order. Pure:
no journal, no clock and no thread; `driver` connects it with them. Invariants: a call has the same
place in each replay; the function is told one thing at a time, when it has nothing left to do.
"""

from __future__ import annotations

import asyncio
import heapq
import random
from asyncio import events
from collections import deque
from collections.abc import Callable, Coroutine, Iterator, Mapping
from contextvars import Context, ContextVar
from dataclasses import dataclass, field
from datetime import datetime, timezone
from functools import cached_property, partial
from inspect import CORO_CREATED, getcoroutinestate
from math import inf
from queue import SimpleQueue
from time import monotonic
from types import CoroutineType
from typing import TYPE_CHECKING, Any, Protocol, TypeAlias
from zlib import crc32

from .._exceptions import InvalidUse
from .._observe.log import logger
from .loop import RunLoop
from .turns import BLOCKS, run_in_turns
from .values import message_as

if TYPE_CHECKING:
    from .definitions import StepOptions, WorkflowFunction

__all__ = ["CANCEL_TOPIC", "Call", "Message", "Run", "Told", "current_run", "run_here"]

_logger = logger("unanimity.workflows")

CANCEL_TOPIC = "unanimity.cancel"
# A function that does not end when it is cancelled is left alone.
_LEAVING_SECONDS = 0.1
# Tasks that have ended, and timers that were cancelled, are dropped from so many on.
_TASKS_KEPT = _TIMERS_KEPT = 64

_RUN: ContextVar[Run | None] = ContextVar("unanimity_run", default=None)


class CallWork(Protocol):
    """What a call does."""

    def accepts(self, recorded: Any, called: Any) -> bool:
        """Whether recorded arguments are those of the code of now."""

    def result(self, recorded: Any) -> Any:
        """Build a recorded result again."""


@dataclass(eq=False, slots=True)
class Call:
    """A call of a step, or a transaction, by the function."""

    place: str
    """Where in the function it was called."""
    name: str
    arguments: Any
    """Plain values, as the journal keeps them."""
    options: StepOptions
    future: asyncio.Future[Any]
    work: CallWork
    """What is done: a step's function, a transaction, or another workflow."""
    blocks: tuple[int, ...] = ()
    number: int | None = None
    """Its number in the journal, once it was started."""
    on_end: Callable[[asyncio.Future[Any]], None] | None = None
    """What the future calls if the function gives the call up."""
    is_over: bool = False
    has_effect: bool = False
    """Whether something may have to be undone."""
    was_refused: bool = False
    """Whether it has failed for certain, without an effect."""
    recorded: Any = None
    """Its result, plain."""


@dataclass(frozen=True)
class Message:
    """A message for a run."""

    number: int
    id: str
    topic: str
    value: Any


Told: TypeAlias = "list[Any]"
"""Something that the function was told, as the journal keeps it.

First "result", "message" or "time"; then the place of the call, or the number of the message; then
when it was told, in microseconds since 1970. The error of a transaction follows.
"""


@dataclass
class _Topic:
    messages: deque[Any] = field(default_factory=deque)
    receivers: deque[asyncio.Future[Any]] = field(default_factory=deque)


class Run:
    """A call of a workflow's function, with its own event loop."""

    def __init__(
        self,
        workflow: WorkflowFunction[..., Any],
        id: str,
        began_at: int,
        stores: Mapping[str, Any],
    ) -> None:
        """Prepare the call; `begin` makes it. `stores` are those of the service."""
        self.workflow = workflow
        self.stores = stores
        self.name = workflow.name
        self.id = id
        self.now = began_at / 1e6
        self._began_at = began_at
        self.last_hash = crc32(id.encode())
        """That of its latest task. Tasks of all runs are in one set of asyncio's."""
        self.roots = self._calls_outside = 0
        self.left = 0
        """How much of what is recorded it was not told yet."""
        self.expected: set[str] = set()
        """The places of the recorded calls that it has not made yet."""
        self.cancelled_because: str | None = None
        self._cancel_after_pivot: str | None = None
        self.is_past_pivot = False
        self.is_leaving = False
        """Whether it leaves the memory: no step may start, and nothing counts any more."""
        self.trouble: str | None = None
        """Why it can neither go on nor be undone."""
        self.on_thread: Callable[[], object] | None = None
        """Called by a thread when the run has to go on; without it, `work` waits for threads."""
        self.threads_working = 0
        """How many threads of the function work. Nothing is told to it meanwhile."""
        self._handed: SimpleQueue[Callable[[], object]] = SimpleQueue()
        self._tasks: list[asyncio.Task[Any]] = []
        self._tasks_max = _TASKS_KEPT
        self.calls: dict[str, Call] = {}
        self.open_calls = 0
        self.new: deque[Call] = deque()
        """Calls that were not started yet."""
        self.cut_off: deque[Call] = deque()
        """Calls for which the function waits no more, though they had begun."""
        self.to_undo: deque[Call] = deque()
        self.patches: dict[str, bool] = {}
        self.waits_for: set[str] = set()
        self._finished: list[Call] = []
        self._made: dict[int, CoroutineType[Any, Any, Any]] = {}
        self._made_count = 0
        self._timers: list[tuple[float, int, events.TimerHandle]] = []
        self._timer_count = self._timers_cancelled = 0
        self._topics: dict[str, _Topic] = {}
        self._known_messages: set[str] = set()
        self._loop = RunLoop(self)
        self._blocks = 0
        self._failed_blocks: set[int] = set()
        self._has_ended_rest = False
        self.task: asyncio.Task[Any] | None = None

    @cached_property
    def random(self) -> random.Random:
        """Random numbers that are the same in each replay. Few functions need them."""
        return random.Random(f"{self.id} {self._began_at}")

    @property
    def is_replaying(self) -> bool:
        """Whether it still goes the way that was recorded."""
        return self.left > 0 or bool(self.expected)

    # ---- what the driver does ----------------------------------------------------------------

    def begin(self, arguments: dict[str, Any]) -> None:
        """Have the function called with recorded arguments when the run works next."""
        args, kwargs = self.workflow.shape.arguments(arguments)
        # A replay has no context of a caller, so the first time has none either.
        context = Context()
        context.run(_RUN.set, self)
        self._loop.call_soon(self._start, args, kwargs, context=context)

    def _start(self, args: list[Any], kwargs: dict[str, Any]) -> None:
        function: Any = self.workflow.function
        if self.workflow.is_async:
            coroutine = function(*args, **kwargs)
        else:
            coroutine = run_in_turns(self, partial(function, *args, **kwargs))
        self.task = self._loop.create_task(coroutine)

    def work(self, until: float = inf) -> bool:
        """Let the function work, until that time of `monotonic`; returns whether it waits again."""
        while True:
            while self.threads_working and not (self.on_thread and self._handed.empty()):
                self._handed.get()()
                self.threads_working -= 1
            is_at_rest = not self._loop.ready or self._loop.work(until)
            if not self.threads_working:
                return is_at_rest
            if self.on_thread is not None and self._handed.empty():
                return False

    def hand_over(self, resume: Callable[[], object]) -> None:
        """Called by a thread of the function: it has ended, or waits for something."""
        self._handed.put(resume)
        if self.on_thread is not None:
            self.on_thread()

    def tell_result(self, call: Call, at: int, result: Any, error: BaseException | None) -> None:
        """Tell the function how a call has ended."""
        self._move_clock(at)
        call.is_over = True
        options, future = call.options, call.future
        if options.compensation is None:
            # Nothing asks for it any more.
            del self.calls[call.place]
        else:
            self._finished.append(call)
            call.has_effect = error is None or not call.was_refused
            if error is not None and call.has_effect:
                self.to_undo.append(call)
        if error is None and options.is_pivot:
            self.is_past_pivot = True
        if future.done():
            return
        assert call.on_end is not None, "the function has made the call"
        # The same as `_ended`, without a turn of the loop.
        future.remove_done_callback(call.on_end)
        call.on_end = None
        self.open_calls -= 1
        if error is None:
            future.set_result(result)
        else:
            future.set_exception(error)
            if options.is_pivot and (reason := self._cancel_after_pivot) is not None:
                self._cancel_after_pivot = None
                # Behind the error, which the function may catch.
                self._loop.call_soon(self._cancel, reason)

    def tell_message(self, message: Message, at: int) -> None:
        """Hand over a message; one with a known id is ignored."""
        self._move_clock(at)
        if message.id in self._known_messages:
            return
        self._known_messages.add(message.id)
        if message.topic == CANCEL_TOPIC:
            self._cancel(str(message.value))
        else:
            topic = self._topics.setdefault(message.topic, _Topic())
            receiver = _next_waiting(topic.receivers)
            if receiver is None:
                topic.messages.append(message.value)
            else:
                receiver.set_result(message.value)

    def _cancel(self, reason: str) -> None:
        """Cancel the function, unless it is past its pivot. A pivot that runs decides first."""
        if self.task is None or self.is_past_pivot:
            return
        calls = self.calls.values()
        if any(call.options.is_pivot and not call.future.done() for call in calls):
            self._cancel_after_pivot = reason
        else:
            self.cancelled_because = reason
            self.task.cancel(reason)

    def tell_time(self, at: int) -> None:
        """Move the clock, and call what was due until then."""
        self._move_clock(at)
        while self._timers and self._timers[0][0] <= self.now + 1e-6:
            _, _, handle = heapq.heappop(self._timers)
            if not handle.cancelled():
                self._loop.call_soon(handle._run)

    def next_timer(self) -> float | None:
        """When the next timer is due, in seconds since 1970."""
        while self._timers and self._timers[0][2].cancelled():
            heapq.heappop(self._timers)
        return self._timers[0][0] if self._timers else None

    def activity(self) -> str:
        """What the function waits for, in words."""
        running = [call.name for call in self.calls.values() if not call.future.done()]
        if running:
            return f"runs {', '.join(f'{name}()' for name in sorted(running)[:5])}"
        due = self.next_timer()
        until = None if due is None else datetime.fromtimestamp(due, timezone.utc)
        time = "" if until is None else f" until {until:%Y-%m-%d %H:%M:%S} UTC"
        topics = ", ".join(f"'{topic}'" for topic in sorted(self.waits_for))
        return f"waits for a message {topics}{time}" if topics else f"sleeps{time}"

    def undo_all(self) -> None:
        """Undo every step that has an effect, the last one first."""
        self._undo(call for call in reversed(self._finished))

    def has_rest(self) -> bool:
        """Whether a task or a call of the function has not ended."""
        return self.open_calls > 0 or not all(task.done() for task in self._tasks)

    def end_rest(self) -> bool:
        """Cancel what still runs when the function has returned; returns whether there was any."""
        if self._has_ended_rest or not self.has_rest():
            return False
        self._has_ended_rest = True
        running = [task for task in self._tasks if not task.done()]
        # `asyncio.gather` needs no task for a step, and lets it run when another one has failed.
        calls = [call for call in self.calls.values() if not call.future.done()]
        for task in running:
            task.cancel()
        for call in calls:
            call.future.cancel()
        return True

    def leave(self) -> None:
        """End the tasks, so that the run can leave the memory. Steps are refused meanwhile."""
        self.is_leaving = True
        self.forgotten()
        if self.task is not None and not self.task.done():
            self.task.cancel()
            self.on_thread = _ignore
            self.work(monotonic() + _LEAVING_SECONDS)

    def close(self) -> None:
        """Drop the references in circles when the function has ended, to spare the collector."""
        self.is_leaving = True
        self.task = self.on_thread = None
        self._tasks.clear()
        del self._loop

    # ---- what the function does ------------------------------------------------------------------

    def add_task(self, task: asyncio.Task[Any]) -> None:
        """Keep a task of the function, to cancel it at the end."""
        if len(self._tasks) >= self._tasks_max:
            self._tasks = [task for task in self._tasks if not task.done()]
            self._tasks_max = _TASKS_KEPT + 2 * len(self._tasks)
        self._tasks.append(task)

    def later(
        self, name: str, arguments: Any, options: StepOptions, work: CallWork
    ) -> Coroutine[Any, Any, Any]:
        """Return a coroutine that makes a call when it is awaited, as any `async` function does."""
        self._made_count += 1
        made: Any = self._call_now(self._made_count, name, arguments, options, work)
        made.__name__ = made.__qualname__ = name
        self._made[self._made_count] = made
        return made  # type: ignore[no-any-return]

    async def _call_now(
        self, number: int, name: str, arguments: Any, options: StepOptions, work: CallWork
    ) -> Any:
        self._made.pop(number, None)
        return await self.call(name, arguments, options, work)

    def forgotten(self) -> str | None:
        """The name of a call that was never awaited, and so was not done; None if there is none."""
        found = None
        for made in self._made.values():
            if getcoroutinestate(made) == CORO_CREATED:
                found = found or made.__name__
                made.close()
        self._made.clear()
        return found

    def call(self, name: str, arguments: Any, options: StepOptions, work: CallWork) -> Any:
        """Call a step, and return the future of its result."""
        if self.is_leaving:
            raise asyncio.CancelledError("the run leaves the memory")
        blocks = BLOCKS.get()
        if blocks and not self._failed_blocks.isdisjoint(blocks):
            raise asyncio.CancelledError("an error has left the durable.saga() around it")
        task = self._loop.current_task()
        if task is None:
            self._calls_outside += 1
            place = f"0/{self._calls_outside}"
        else:
            task.calls += 1
            place = f"{task.place}/{task.calls}"
        future: asyncio.Future[Any] = asyncio.Future(loop=self._loop)
        call = self.calls[place] = Call(place, name, arguments, options, future, work, blocks)
        call.on_end = partial(self._ended, call)
        future.add_done_callback(call.on_end)
        self.open_calls += 1
        self.expected.discard(place)
        self.new.append(call)
        return future

    def _ended(self, call: Call, future: asyncio.Future[Any]) -> None:
        self.open_calls -= 1
        if future.cancelled() and not call.is_over and not self.is_leaving:
            self.cut_off.append(call)

    async def receive(self, topic: str, kind: Any, timeout_seconds: float | None) -> Any:
        """Return the next message of a topic that can be built as this type."""
        until = None if timeout_seconds is None else self.now + timeout_seconds
        while True:
            try:
                value = await self._next_message(topic, None if until is None else until - self.now)
            except asyncio.TimeoutError:
                raise TimeoutError(f"no message '{topic}' within {timeout_seconds:g} s") from None
            try:
                return message_as(value, kind)
            except Exception as problem:
                # It is the sender's mistake, and must neither undo the run nor stop it.
                if not self.is_replaying:
                    _logger.warning("the run %s skips a message '%s': %s", self.id, topic, problem)

    async def _next_message(self, topic: str, timeout_seconds: float | None) -> Any:
        found = self._topics.setdefault(topic, _Topic())
        if found.messages:
            return found.messages.popleft()
        future = self._loop.create_future()
        found.receivers.append(future)
        self.waits_for.add(topic)
        try:
            return await asyncio.wait_for(future, timeout_seconds)
        finally:
            if not any(not one.done() for one in found.receivers):
                self.waits_for.discard(topic)

    def begin_block(self) -> int:
        """Begin a block whose steps are undone together."""
        self._blocks += 1
        return self._blocks

    def undo_block(self, block: int) -> None:
        """Cancel the steps of a block that still run, and undo all, the last one first.

        `asyncio.gather` lets the others run when one has failed.
        """
        self._failed_blocks.add(block)
        for call in list(self.calls.values()):
            if block in call.blocks and not call.future.done():
                call.future.cancel()
        self._undo(call for call in reversed(self._finished) if block in call.blocks)

    def _undo(self, calls: Iterator[Call]) -> None:
        waiting = set(self.to_undo)
        for call in calls:
            if call.has_effect and call.options.compensation is not None and call not in waiting:
                self.to_undo.append(call)

    def patched(self, name: str) -> bool:
        """Whether this run has not yet passed the line when the code got it."""
        if name not in self.patches:
            self.patches[name] = not self.is_replaying
        return self.patches[name]

    def set_timer(self, handle: events.TimerHandle) -> None:
        """Remember a timer."""
        self._timer_count += 1
        heapq.heappush(self._timers, (handle.when(), self._timer_count, handle))

    def drop_timer(self, handle: events.TimerHandle) -> None:
        """Forget cancelled timers, when they are many."""
        self._timers_cancelled += 1
        if self._timers_cancelled > _TIMERS_KEPT + len(self._timers) // 2:
            self._timers = [timer for timer in self._timers if not timer[2].cancelled()]
            heapq.heapify(self._timers)
            self._timers_cancelled = 0

    def touched_by_thread(self) -> None:
        """A thread wants to continue the function, at a moment that no replay can repeat."""
        self.trouble = (
            "it uses a thread outside of a step; put what runs there into a function with "
            "@durable.step, which may be a plain one"
        )
        if self.on_thread is not None:
            self.on_thread()

    def report(self, context: dict[str, Any]) -> None:
        """Keep an error that no task has handled."""
        error = context.get("exception")
        # The collector reports a cancelled `gather` that nobody has awaited.
        is_harmless = error is None or isinstance(error, (Exception, asyncio.CancelledError))
        if not is_harmless and self.trouble is None:
            self.trouble = f"{type(error).__name__}: {error}"

    def _move_clock(self, at: int) -> None:
        if at / 1e6 > self.now:
            self.now = at / 1e6


def _ignore() -> None:
    """Nobody waits for the threads of a run that leaves the memory."""


def _next_waiting(receivers: deque[asyncio.Future[Any]]) -> asyncio.Future[Any] | None:
    while receivers:
        receiver = receivers.popleft()
        if not receiver.done():
            return receiver
    return None


def run_here() -> Run | None:
    """The run whose function calls this; None outside of one."""
    return _RUN.get()


def current_run(what: str) -> Run:
    """The run whose function calls this; raises InvalidUse outside of one."""
    run = _RUN.get()
    if run is None:
        raise InvalidUse(
            f"{what} belongs into the function of a workflow, which a service runs; "
            "start it by service.start_workflow(...)"
        )
    return run
