"""The state of one workflow run: the calls that its function made, and the events that it received.

A run is resumed by calling the function again and delivering the same events in the same order.
This module uses no journal and no wall clock; `run_driver` connects it to them. Invariants: a call
has the same path in every replay; events are delivered one at a time, and only while the function
is idle.
"""

from __future__ import annotations

import asyncio
import queue
import random
from collections import deque
from collections.abc import Callable, Coroutine, Iterable, Iterator, Mapping
from contextvars import Context, ContextVar
from dataclasses import dataclass
from functools import partial
from inspect import CORO_CREATED, getcoroutinestate
from itertools import filterfalse, islice
from math import inf
from types import CoroutineType
from typing import TYPE_CHECKING, Any, NoReturn, Protocol
from zlib import crc32

from ..._base.forks import cached_property
from ..._base.log import logger
from ..._engine import CANCEL_TOPIC, CLEANUP_PATCH, RESUMPTION_TOPIC, Policy
from ..._exceptions import DeadlockDetected, InvalidUse
from ..._values.recording import UnknownClass, WrongMessage, read_message
from ..._values.type_hints.hints import hint_of
from ..errors import ReplayMismatch, StepFailed, WorkflowCancelled
from .asyncio_patches import IS_CLOSING, OWN_PIN, PINNED, close_abandoned
from .context_variables import Variables, current_variables, keep_from_steps
from .event_loop import RunLoop, RunTask, Timers, unwind
from .inline_step_fingerprints import LongValues
from .mailbox import Mailbox, Message
from .recorded_values import error_from_record, record_of_error, unchecked_message
from .run_identity import Draws, RunRandom, generator_of, id_generator_of, id_of_rerun
from .sync_thread import BLOCKS, TURNS, run_in_turns

if TYPE_CHECKING:
    from threading import Thread

    from ..declarations.decorators import StepOptions, WorkflowFunction

_logger = logger("unanimity.workflows")

SHARED_PRIMITIVE = (
    "it shares an asyncio lock, semaphore, queue, event or future with code outside the run, "
    "which a replay cannot reproduce; use the object inside a step instead"
)
# Finished tasks are pruned when the list reaches this length.
_TASKS_KEPT = 64
_SETTLING_ROUNDS = 3
_BACKLOG_PATCH = "unanimity.backlog"
_POLL_AGAIN_PATCH = "unanimity.polls again"
_BACKLOG_SECONDS = 0.001
# With how many calls in other positions a rerun compares a call by its types.
_COMPARED_MAX = 32
_REFUSED_WITHOUT_YIELD = 10_000
# The errors of calls that were ended from outside.
_ERROR_OF_CAUSE: dict[str | None, type[Exception]] = {
    "cancelled": WorkflowCancelled,
    "withdrawn": WorkflowCancelled,
    "deadlock": DeadlockDetected,
}

_RUN: ContextVar[Run | None] = ContextVar("unanimity_run", default=None)
keep_from_steps(_RUN, BLOCKS, TURNS)
run_here = _RUN.get
"""Returns the run whose function is the caller; None outside a workflow."""


class CallWork(Protocol):
    """The target of a call."""

    @property
    def policy(self) -> Policy:
        """The declaration, for the state machine."""

    @property
    def undoing(self) -> list[dict[str, Any]] | None:
        """The operations that compensate a transaction block."""

    def accepts(self, recorded: Any, called: Any) -> bool:
        """Whether recorded arguments match those of a call by the current code."""

    def result(self, recorded: Any) -> Any:
        """Deserialize a recorded result."""


@dataclass(eq=False, slots=True)
class Call:
    """A call of a step, a transaction or a child workflow."""

    call_path: str
    """The path of the calling task, and the sequence number of the call within that task."""
    name: str
    arguments: Any
    """The arguments, serialized for the journal."""
    options: StepOptions
    future: asyncio.Future[Any]
    work: CallWork
    """The target: a step, a transaction or a child workflow."""
    blocks: tuple[int, ...] = ()
    variables: Variables | None = None
    """The context variables of the calling task, if it has set any."""
    is_started: bool = False
    """Whether the state machine knows the call."""
    is_over: bool = False
    has_effect: bool = False
    """Whether the call may need compensation."""
    error: dict[str, Any] | None = None
    """The record of its error. `failures` finds it through the frame of `Run.call`."""
    failed_at: float = 0
    is_in_handler: bool = False
    draws: Draws | None = None


@dataclass(eq=False)
class Collected:
    """An item of `durable.map` that has ended with an error."""

    error: BaseException


class Run:
    """One invocation of a workflow function, with its own event loop."""

    # Attributes that few functions need are created lazily, in `__dict__`.
    __slots__ = (
        *("__dict__", "_began_at", "_blocks", "_calls_outside", "_cancel_after_pivot"),
        *("_failed_blocks", "_finished", "_has_cancelled", "_made", "_made_count", "_tasks"),
        *("_tasks_max", "calls", "cancelled_because", "cut_off", "deliver_if_next"),
        *("id", "is_replaying", "is_in_turn", "is_leaving", "is_past_pivot", "last_hash", "left"),
        *("loop", "new", "now", "on_thread", "open_calls", "patches", "roots", "stores", "task"),
        *("new_patches", "threads_working", "to_undo", "traced", "trouble", "workflow"),
        *("published", "used_mailbox", "used_timers", "handlers", "planned"),
    )
    _has_warned = False
    _has_random = False
    _refused_calls = 0
    on_skip: Callable[[str, str, str], None] | None = None
    """Receives the run's id, the topic and the problem of a message that cannot be read."""
    options: str | None = None
    """The run's recorded options, as JSON."""
    generation = 0
    labels: Iterable[tuple[str, str]] = ()
    has_timed_out = False
    has_cleanup = False
    """Whether the function has code that must run if it is cancelled."""
    origin: dict[str, Any] | None = None
    """For a rerun: the `arguments`, `seed` and `taken_ids` that it inherits."""
    earlier_calls: dict[str, dict[str, tuple[str, Any]]]
    """For a rerun: the digests and arguments of the original's calls, by name and path."""
    earlier_counts: dict[str, int]
    earlier_digests: frozenset[str] = frozenset()
    cancelled_at: float | None = None
    _seed: tuple[str, int] | None = None
    has_failed_before = False
    """Whether the history shows that an earlier execution has reported the function's error."""
    thread: Thread | None = None
    """The thread of a synchronous function."""
    has_deferred_cancel = False
    """Whether a pivot has kept a cancellation from the function."""
    continuation: dict[str, Any] | None = None
    """The arguments of the next generation, once the function has asked for one."""

    def __init__(
        self,
        workflow: WorkflowFunction[..., Any],
        id: str,
        began_at: int,
        stores: Mapping[str, Any],
    ) -> None:
        """Prepare the run; `begin` calls the function. `stores` are the stores of the service."""
        self.workflow = workflow
        self.stores = stores
        self.id = id
        self.now = began_at / 1e6
        self._began_at = began_at
        self.last_hash = crc32(id.encode())
        """The hash of the latest task. asyncio keeps the tasks of all runs in one set."""
        self.roots = self._calls_outside = 0
        self.left = 0
        """The number of recorded events that have not been replayed yet."""
        self.is_replaying = False
        """Whether the function is repeating what it has done before."""
        self.deliver_if_next: Callable[[Call], None] | None = None
        """Delivers the recorded result of a call, if that is the next event in the history."""
        self.traced: Context | None = None
        """A context that contains only the run's span."""
        self.cancelled_because: str | None = None
        self._cancel_after_pivot: str | None = None
        self.is_past_pivot = False
        self.is_leaving = False
        """Whether the run is being evicted. No step may start, and its outcome is ignored."""
        self.is_in_turn = False
        """Whether its driver is delivering events to it."""
        self.trouble: str | None = None
        """The reason why the run can neither continue nor be compensated."""
        self.on_thread: Callable[[], object] | None = None
        """Requests a turn, from any thread. Without it, `work` blocks until the threads are idle.
        """
        self.threads_working = 0
        """The number of the function's threads that are running. No event is delivered until it is
        0.
        """
        self._tasks: list[asyncio.Task[Any]] = []
        self._tasks_max = _TASKS_KEPT
        self.calls: dict[str, Call] = {}
        self.open_calls = 0
        self.new: deque[Call] = deque()
        """Calls that have not started yet."""
        self.cut_off: list[Call] = []
        """Calls that the function has abandoned before they finished."""
        self.to_undo: list[Call] = []
        self.handlers: dict[RunTask | Collected, list[tuple[BaseException, float, str]]] = {}
        """The latest calls of each task, if made in an error handler: error, time and path."""
        self.patches: dict[str, bool] = {}
        self.new_patches: list[str] = []
        """The patches that apply, and are not recorded yet."""
        self.planned: dict[str, Any] | None = None
        """The arguments of the latest step, if plans have copied all of their mutable parts."""
        self.published: list[tuple[str, Any]] = []
        """The streams and the values that the function has published."""
        self._finished: list[Call] = []
        self._made: dict[int, CoroutineType[Any, Any, Any]] = {}
        self._made_count = 0
        # Most runs need neither.
        self.used_timers: Timers | None = None
        self.used_mailbox: Mailbox | None = None
        self.loop = RunLoop(self)
        self._blocks = 0
        self._failed_blocks: set[int] = set()
        self._has_cancelled = False
        self.task: asyncio.Task[Any] | None = None

    @property
    def seed(self) -> tuple[str, int]:
        """The run whose random values the function gets. A rerun begins with its original's."""
        return self._seed or (self.id, self._began_at + self.generation)

    @cached_property
    def _random(self) -> RunRandom:
        self._has_random = True
        return generator_of(*self.seed)

    @cached_property
    def _ids(self) -> random.Random:
        return id_generator_of(*self.seed)

    def unique_bits(self, count: int) -> int:
        """Return random bits for an id, which no other run gets even if it sets the same seed."""
        generator = self.random
        if self._random.is_unique or not self.patched("unanimity.unique ids"):
            return generator.getrandbits(count)
        return self._random.noted(self._ids.getrandbits(count), count)

    @property
    def random(self) -> random.Random:
        """A random number generator that yields the same sequence in every replay."""
        self._pin_if_raced(None)
        return self._random

    @cached_property
    def _last_uses(self) -> dict[str | None, tuple[float, str]]:
        return {}

    @property
    def mailbox(self) -> Mailbox:
        """The messages that were delivered to the run."""
        if self.used_mailbox is None:
            self.used_mailbox = Mailbox()
        return self.used_mailbox

    @cached_property
    def long_values(self) -> LongValues:
        """The digests of the long values that closures are bound to."""
        return LongValues()

    @cached_property
    def changed_closures(self) -> set[tuple[str, ...]]:
        """The "recorded" and the "called" fingerprints of the closures that differ in a replay."""
        return set()

    @cached_property
    def _rejected(self) -> dict[str, int]:
        return {}

    @cached_property
    def handed(self) -> queue.SimpleQueue[Callable[[], object]]:
        """The callbacks that resume the function when one of its threads yields."""
        return queue.SimpleQueue()

    @property
    def timers(self) -> Timers:
        """The timers of the run's event loop."""
        if self.used_timers is None:
            self.used_timers = Timers()
        return self.used_timers

    # ---- what the driver does ----------------------------------------------------------------

    def begin(self, arguments: dict[str, Any]) -> None:
        """Schedule the call of the function with the recorded arguments."""
        if self.origin is not None and not self.generation:
            arguments = self._inherit(self.origin, arguments)
        self.note_cleanup()
        args, kwargs = self.workflow.shape.arguments(arguments, self.patched)
        # A replay lacks the caller's context variables, so the first execution gets none either.
        context = Context() if self.traced is None else self.traced.copy()
        context.run(self._start, args, kwargs)

    def note_cleanup(self) -> None:
        """Tell processes without the code that a cancellation needs it."""
        if self.has_cleanup and not self.is_replaying:
            self.patched(CLEANUP_PATCH)

    def _inherit(self, origin: dict[str, Any], arguments: dict[str, Any]) -> dict[str, Any]:
        """Take the time and the random values of the original, and return its arguments."""
        if (seed := origin["seed"]) is not None:
            self._seed = seed["run"], seed["number"]
            self.now = self.now if seed["began_at"] is None else seed["began_at"] / 1e6
            self.last_hash = crc32(seed["run"].encode())
        return arguments if origin["arguments"] is None else origin["arguments"]

    def _resume(self, at: int, run_id: str, number: int, elapsed_until: int) -> None:
        """Move a rerun to the present. Its timers keep the time that they had left.

        A timer that is all that the function waits for is no timeout, so it keeps its due time.
        """
        is_asleep = self.timers.count() == 1 and not (self.open_calls or self.awaited_topics())
        if self.used_timers is not None and not (is_asleep and self.patched("unanimity.sleeps on")):
            self.used_timers.shift(max(0.0, at / 1e6 - max(self.now, elapsed_until / 1e6)))
        if self.seed != (run_id, number):
            # A generator that the function has kept must not continue the original's sequence.
            self._seed = run_id, number
            self.__dict__.pop("_ids", None)
            if self._has_random and self._random.is_unique:
                self._random.setstate(generator_of(run_id, number).getstate())
                self._random.is_unique = True

    def same_as(self, call: Call) -> str:
        """Return the digest of the original's arguments that a replay would accept for a call."""
        # A closure accepts any arguments.
        is_closure = getattr(call.work, "module", None) == ""
        left = {} if is_closure or self.generation else self.earlier_calls.get(call.name, {})
        for path in (call.call_path, *islice(left, _COMPARED_MAX)):
            if path in left and call.work.accepts(left[path][1], call.arguments):
                return left.pop(path)[0]
        return ""

    def child_id(self, chosen: str) -> str:
        """Return the id for a child. In a rerun, the original's child may have the chosen one."""
        if self.origin is None or self.generation or chosen not in self.origin["taken_ids"]:
            return chosen
        return id_of_rerun(chosen, f"{self.id} {self._began_at}")

    def _start(self, args: list[Any], kwargs: dict[str, Any]) -> None:
        _RUN.set(self)
        function: Any = self.workflow.function
        if self.workflow.is_async:
            coroutine = function(*args, **kwargs)
        else:
            coroutine = run_in_turns(self, partial(function, *args, **kwargs))
        self.task = RunTask(coroutine, loop=self.loop)

    def work(self, until: float = inf) -> bool:
        """Run the function until the `monotonic` time `until`. Returns whether it is idle."""
        while True:
            while self.threads_working and not (self.on_thread and self.handed.empty()):
                self.handed.get()()
                self.threads_working -= 1
            is_idle = not self.loop.ready or self.loop.work(until)
            if not self.threads_working:
                return is_idle
            if self.on_thread is not None and self.handed.empty():
                return False

    def deliver_result(self, call: Call, at: int, recorded: dict[str, Any]) -> None:
        """Deliver the recorded outcome of a call that the function is waiting for.

        Raises `ReplayMismatch`, and changes nothing, if the result does not have the expected type.
        """
        if "stopped" in recorded:
            cause = recorded.get("cause")
            if cause == "withdrawn" and self.awaits_pivot:
                return self._drop_pivot(call, at)
            error = _ERROR_OF_CAUSE.get(cause, StepFailed)(recorded["stopped"])
            recorded = {"error": record_of_error(error)}
        options, has_failed = call.options, "error" in recorded
        try:
            result = None if has_failed else call.work.result(recorded["value"])
        except Exception as problem:
            raise ReplayMismatch(
                f"the result of {call.name}() does not match its type: {problem}"
            ).about(call.call_path) from problem
        if at / 1e6 > self.now:
            self.now = at / 1e6
        call.is_over, call.variables = True, None
        self.open_calls -= 1
        if options.compensation is None:
            # Without a compensation, the call is no longer needed.
            del self.calls[call.call_path]
        else:
            self._finished.append(call)
            call.has_effect = not (has_failed and (options.is_transaction or "refused" in recorded))
        if has_failed:
            call.error, call.failed_at = recorded["error"], self.now
            return self._deliver_error(call, error_from_record(recorded["error"], stable_sets=True))
        if options.is_pivot:
            self._pass_pivot()
        call.future.set_result(result)

    @property
    def awaits_pivot(self) -> bool:
        """Whether a cancellation takes effect unless a pivot succeeds."""
        return self._cancel_after_pivot is not None and not self.is_past_pivot

    def _drop_pivot(self, call: Call, at: int) -> None:
        """End a pivot that was never called. The last one lets the cancellation take effect."""
        self.now = max(self.now, at / 1e6)
        call.is_over, call.variables = True, None
        self.open_calls -= 1
        pivots = [it for it in self.calls.values() if it.options.is_pivot and not it.future.done()]
        if all(it.is_over for it in pivots):
            for pivot in pivots:
                pivot.future.cancel()
            reason, self._cancel_after_pivot = self._cancel_after_pivot, None
            self._cancel(str(reason))

    def _pass_pivot(self) -> None:
        """Make the calls so far permanent, even if a block around them fails later."""
        self.is_past_pivot = True
        for call in set(self._finished).difference(self.to_undo):
            call.has_effect = False
        self._finished.clear()

    def _deliver_error(self, call: Call, error: BaseException) -> None:
        if call.has_effect:
            self.to_undo.append(call)
        call.future.set_exception(error)
        if call.options.is_pivot and (reason := self._cancel_after_pivot) is not None:
            self._cancel_after_pivot = None
            # Cancel after the error has been delivered, because the function may catch it.
            self.loop.call_soon(self._cancel, reason)

    def deliver_message(self, message: Message, at: int) -> None:
        """Deliver a message."""
        is_resumption = self.origin is not None and message.topic == RESUMPTION_TOPIC
        if is_resumption:
            self._resume(at, *message.value)
        self.now = max(self.now, at / 1e6)
        if message.topic == CANCEL_TOPIC:
            self.has_timed_out = message.is_timeout
            self._cancel(str(message.value))
        elif not is_resumption:
            self.mailbox.put(message)

    def _cancel(self, reason: str) -> None:
        """Cancel the function, unless it is past its pivot. A running pivot is awaited first."""
        self.has_deferred_cancel = True
        if self.task is None or self.is_past_pivot:
            return
        calls = self.calls.values()
        if any(call.options.is_pivot and not call.future.done() for call in calls):
            self._cancel_after_pivot = reason
        else:
            self.cancelled_because, self.has_deferred_cancel = reason, False
            self.cancelled_at = self.now
            self.task.cancel(reason)

    def deliver_time(self, at: int) -> None:
        """Advance the clock, and fire the timers that are due."""
        self.now = max(self.now, at / 1e6)
        if self._has_random:
            # A random delay belongs to its timer, and not to the next call.
            self._random.draws.has_others = False
        for handle in self.timers.take_due(self.now):
            self.loop.call_soon(handle._run)

    def awaited_topics(self) -> list[str]:
        """Return the topics that the function is waiting for."""
        return [] if self.used_mailbox is None else sorted(self.used_mailbox.awaited)

    @property
    def error(self) -> BaseException | None:
        """The error that the function has raised, unless that was a cancellation."""
        task = self.task
        return task.exception() if task and task.done() and not task.cancelled() else None

    def has_unfinished(self) -> bool:
        """Whether the function has an unfinished task or call."""
        return self.open_calls > 0 or not all(map(RunTask.done, self._tasks))

    def cancel_unfinished(self) -> bool:
        """Cancel the tasks and calls that outlive the function. Returns whether there were any."""
        if self._has_cancelled or not self.has_unfinished():
            return False
        self._has_cancelled = True
        running = self.pending_tasks()
        # `asyncio.gather` leaves the other calls running when one has failed.
        calls = [call for call in self.calls.values() if not call.future.done()]
        for task in running:
            task.cancel()
        for call in calls:
            call.future.cancel()
        return True

    def leave(self) -> None:
        """Unwind the tasks, so that the run can be removed from memory. No step starts any more."""
        self.is_leaving = True
        self.on_thread = _ignore
        self.forgotten()
        self._context().run(unwind, self.loop, self.pending_tasks)
        self.forgotten()

    def pending_tasks(self) -> list[asyncio.Task[Any]]:
        """Return the tasks of the function that have not finished."""
        return list(filterfalse(RunTask.done, self._tasks))

    def finalize(self, finalizer: Callable[[Any], object] | None, generator: Any) -> None:
        """Close an abandoned async generator, in a context where no step can run.

        `finalizer` is that of the surrounding loop, which earlier releases always used.
        """
        is_working = not self.is_leaving and self.loop.is_running_here()
        if is_working and self.patched("unanimity.closes generators"):
            self._context().run(close_abandoned, self, generator)
        elif finalizer is not None:
            self._context().run(finalizer, generator)

    def _context(self) -> Context:
        context = Context()
        context.run(_RUN.set, self)
        return context

    def unread(self) -> dict[str, int]:
        """Count the delivered messages that the function has not received, by topic."""
        return {} if self.used_mailbox is None else self.used_mailbox.unread()

    def close(self) -> None:
        """Break the reference cycles of a finished run, so that the garbage collector is not
        needed.
        """
        self.is_leaving = True
        self.task = self.on_thread = self.deliver_if_next = None
        self._tasks.clear()
        self.handlers.clear()
        del self.loop

    # ---- what the function does ------------------------------------------------------------------

    def add_task(self, task: asyncio.Task[Any]) -> None:
        """Track a task of the function, so that it can be cancelled at the end."""
        if len(self._tasks) >= self._tasks_max:
            self._tasks = self.pending_tasks()
            self._tasks_max = _TASKS_KEPT + 2 * len(self._tasks)
        self._tasks.append(task)

    def later(
        self, name: str, arguments: Any, options: StepOptions, work: CallWork
    ) -> Coroutine[Any, Any, Any]:
        """Return a coroutine that makes the call when it is awaited, like any `async` function.

        In a synchronous function, make the call and return its result.
        """
        turns = TURNS.get()
        if turns is not None:
            return turns.wait(partial(self.call, name, arguments, options, work))  # type: ignore[no-any-return]
        return self.tracked(name, self.call(name, arguments, options, work, self._made_count + 1))

    def tracked(self, name: str, made: Any) -> Coroutine[Any, Any, Any]:
        """Track a coroutine, so that `forgotten` finds it if it is never awaited."""
        self._made_count += 1
        made.__name__ = made.__qualname__ = name
        self._made[self._made_count] = made
        return made  # type: ignore[no-any-return]

    def forgotten(self) -> str | None:
        """Close the calls that were never awaited. Returns the name of the first one, or None."""
        found = None
        for made in self._made.values():
            if getcoroutinestate(made) == CORO_CREATED:
                found = found or made.__name__
                made.close()
        self._made.clear()
        return found

    async def call(
        self, name: str, arguments: Any, options: StepOptions, work: CallWork, made: int = 0
    ) -> Any:
        """Make a call and return its result. `made` is the key under which `later` tracks it."""
        self._made.pop(made, None)
        if self.is_leaving:
            # Always suspend, so that code which retries after a cancellation cannot spin.
            current = asyncio._get_running_loop()
            await (current.create_future() if isinstance(current, RunLoop) else asyncio.sleep(0))
            raise asyncio.CancelledError("the run is being removed from memory")
        blocks, loop = BLOCKS.get(), self.loop
        if IS_CLOSING.get():
            self.reject(
                f"{name}() was called by an async generator that the function has abandoned, for "
                "example with `break`; close the generator with contextlib.aclosing()"
            )
        if not loop.is_running_here():
            raise InvalidUse(
                f"{name}() was called outside the tasks of the run '{self.id}', for example by an "
                "abandoned async generator; close the generator with contextlib.aclosing()"
            )
        if blocks and not self._failed_blocks.isdisjoint(blocks):
            self._refused_calls += 1
            if self._refused_calls > _REFUSED_WITHOUT_YIELD:
                # Code that retries after each cancellation must not block the service's loop.
                await asyncio.sleep(0)
            raise asyncio.CancelledError("the enclosing durable.saga() block has failed")
        task = loop.current_task()
        if task is None:
            self._calls_outside += 1
            call_path = f"0/{self._calls_outside}"
        else:
            scope = task.scope() if task.scopes else task
            scope.calls += 1
            call_path = f"{scope.path}/{scope.calls}"
        future: asyncio.Future[Any] = asyncio.Future(loop=loop)
        call = self.calls[call_path] = Call(
            call_path, name, arguments, options, future, work, blocks, current_variables() or None
        )
        self.open_calls += 1
        if self._has_random:
            call.draws = self._random.take_draws()
        if task is not None and (handler := task.handling()) is not None:
            call.is_in_handler = True
            self.handlers.setdefault(handler[0], []).append((handler[1], self.now, call_path))
        elif task is not None and self.handlers:
            self.handlers.pop(task, None)
        if (
            self.deliver_if_next is not None
            and not self.threads_working
            and loop.is_idle_after(task)
        ):
            # The result can be delivered without suspending the task.
            self.deliver_if_next(call)
        if not call.is_over:
            self.new.append(call)
        try:
            return await future
        except asyncio.CancelledError:
            if not call.is_over:
                self._give_up(call)
            raise

    def _give_up(self, call: Call) -> None:
        self.open_calls -= 1
        if not self.is_leaving:
            self.cut_off.append(call)

    async def receive(self, topic: str, kind: Any, timeout_seconds: float | None) -> Any:
        """Return the next message of a topic that can be converted to this type."""
        until = None if timeout_seconds is None else self.now + timeout_seconds
        kind = Any if kind is None else kind
        # The function must become idle to get the messages that are waiting.
        is_poll = timeout_seconds == 0 and self.patched(_BACKLOG_PATCH)
        if is_poll:
            until = self.now + _BACKLOG_SECONDS
        self._pin_if_raced(topic)
        self._record_receive(topic)
        while True:
            try:
                if is_poll:
                    value = await self.mailbox.poll(topic, self.now, until or 0)
                else:
                    seconds = None if until is None else until - self.now
                    value = await self.mailbox.take(topic, seconds)
            except asyncio.TimeoutError:
                raise TimeoutError(
                    f"no message '{topic}' arrived within {timeout_seconds:g} s"
                ) from None
            try:
                return read_message(value, hint_of(kind), self.patched)
            except UnknownClass as problem:
                # Skipping the message would make the run depend on what each process has imported.
                self.trouble = f"the message '{topic}' cannot be read: {problem}"
                await self.loop.create_future()
            except WrongMessage as problem:
                earlier = unchecked_message(value, kind)
                if earlier is not NotImplemented and self._was_delivered(topic):
                    return earlier
                if is_poll and self.patched(_POLL_AGAIN_PATCH):
                    until = self.now + _BACKLOG_SECONDS
                # This is the sender's error, so it must neither fail the run nor park it.
                if not self.is_replaying and self.on_skip is not None:
                    self.on_skip(self.id, topic, str(problem))

    def _record_receive(self, topic: str) -> None:
        """Record the position of a call among the calls of its task, for a replay to compare."""
        if self.is_leaving or (task := self.loop.current_task()) is None:
            return
        scope = task.scope() if task.scopes else task
        mark = self.mailbox.mark_call(topic, f"{scope.path}/{scope.calls}")
        # Also in a replay, because earlier releases recorded none.
        if mark not in self.patches:
            self.patches[mark] = True
            self.new_patches.append(mark)

    def _was_delivered(self, topic: str) -> bool:
        """Whether an earlier release, with less strict checks, delivered this message to the
        function.
        """
        count = self._rejected[topic] = self._rejected.get(topic, 0) + 1
        return not self.patched(f"unanimity.skipped {topic} {count}")

    async def continue_as_new(self, arguments: dict[str, Any]) -> None:
        """Ask for the next generation. The driver then evicts the function."""
        # Tasks that were just created or cancelled must get to their calls first.
        for _ in range(_SETTLING_ROUNDS):
            await asyncio.sleep(0)
        self.check_no_open_calls()
        self.continuation = arguments
        try:
            await self.loop.create_future()
        finally:
            self.continuation = None

    def check_no_open_calls(self) -> None:
        """Raise `InvalidUse` if a call prevents the function from continuing as new."""
        names = {f"{call.name}()" for call in self.calls.values() if not call.future.done()}
        if names:
            raise InvalidUse(
                f"continue_as_new() was called while {', '.join(sorted(names))} had not finished; "
                "first await all steps and children, or cancel the tasks that await them"
            )

    def begin_block(self) -> int:
        """Begin a block whose steps are compensated together."""
        self._blocks += 1
        return self._blocks

    def undo_block(self, block: int) -> None:
        """Cancel the running steps of a block, and queue their compensations in reverse order.

        `asyncio.gather` leaves the other steps running when one has failed.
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
        """Whether the run reached this patch after the patch was deployed."""
        if name not in self.patches:
            self.patches[name] = not self.is_replaying
            if self.patches[name]:
                self.new_patches.append(name)
        return self.patches[name]

    def _pin_if_raced(self, topic: str | None) -> None:
        """Note that a task uses a topic, or the random generator (see `asyncio_patches`)."""
        if self.is_leaving or not self.loop.has_used_wait_for or OWN_PIN in self.patches:
            return
        task = self.loop.current_task()
        use = (self.now, "" if task is None else task.branch)
        last, self._last_uses[topic] = self._last_uses.get(topic, use), use
        if last == use or last[0] != self.now:
            return
        if not self.is_replaying:
            self.patched(OWN_PIN)
        elif self.loop.has_other_numbering:
            # Earlier releases did not pin runs.
            self.trouble = PINNED

    def touched_by_thread(self) -> None:
        """Park the run, because a replay cannot reproduce a wake-up by another thread."""
        self.trouble = (
            "it uses a thread outside of a step; move that code into a function with "
            "@durable.step, which may be synchronous"
        )
        if self.on_thread is not None:
            self.on_thread()

    def reject(self, problem: str) -> NoReturn:
        """Raise `InvalidUse` in any thread, and park the run even if the function never gets it."""
        self.trouble = self.trouble or problem
        if (on_thread := self.on_thread) is not None:
            on_thread()
        raise InvalidUse(problem)

    def woken_from_outside(self) -> None:
        """Handle a task that was woken by code outside the run, which no replay can reproduce."""
        current = asyncio._get_running_loop()
        if self.is_leaving or current is None or _RUN.get() is self:
            return
        if isinstance(current, RunLoop):
            self.trouble = self.trouble or SHARED_PRIMITIVE
        elif not self._has_warned:
            # A step may report its progress like this, and that works until the next replay.
            self._has_warned = True
            _logger.warning("the run %s may not survive a restart: %s", self.id, SHARED_PRIMITIVE)
        if self.on_thread is not None:
            self.on_thread()

    def report(self, context: dict[str, Any]) -> None:
        """Handle an error that no task has caught."""
        error = context.get("exception")
        # The garbage collector reports a cancelled `gather` that was never awaited.
        is_harmless = error is None or isinstance(error, (Exception, asyncio.CancelledError))
        if not is_harmless and self.trouble is None:
            self.trouble = f"{type(error).__name__}: {error}"


def _ignore() -> None:
    """Do nothing, because no driver waits for the threads of an evicted run."""


def current_run(what: str) -> Run:
    """Return the run whose function is the caller. Raises `InvalidUse` outside a workflow."""
    run = _RUN.get()
    if run is None:
        raise InvalidUse(
            f"{what} can be used only inside a workflow function; start the workflow with "
            "service.start_workflow(...)"
        )
    return run
