"""Runs one call of user code, of any kind, and reports its end.

An attempt is complete only when its function and the threads that it awaits have finished, and
after a failure also the tasks of its `gather`. The engine gets no response before that, so it
neither retries, compensates, unlocks nor hands over the call. A read-only attempt is exempt.

Invariants: an attempt is cancelled at most once, so that it can clean up; a synchronous function
that has begun is not cancelled, and its result is used.
"""

from __future__ import annotations

import asyncio
import types
from collections.abc import Callable, Coroutine, Generator
from concurrent.futures import Future
from contextlib import suppress
from contextvars import Context, ContextVar
from functools import partial
from inspect import CORO_CREATED, getcoroutinestate
from time import monotonic
from typing import Any
from weakref import WeakSet, ref

from .._base.error_groups import members_of
from .._base.log import logger
from .._engine import StepThreads, Waits
from .._exceptions import InvalidUse, Permanent
from .cleanup import run_to_completion
from .gathers import Gathers, begin_block, note_in_blocks
from .hooks import replace_thread, watch_gathers, watch_threads
from .loop_thread import waiting_thread

_LOG = logger("unanimity")
# A call with a timeout this long, such as a workflow's step, needs no timer.
_NEVER_SECONDS = 100 * 365 * 86_400
# The loop iterations in which a thread's result can reach its attempt through nested tasks.
_RESULT_ITERATIONS = 16
# How long a function's threads may outlast it before that is logged.
_SILENT_SECONDS = 10.0
# How long the tasks of a failed `gather` may outlast an attempt or a block, unless shared.
_GATHER_SECONDS = 10.0
# How long a cancelled function may clean up before it is reported, and how often that is renewed.
_CLEANUP_SECONDS = 1.0
_RENEWAL_SECONDS = 5.0
_OVERRUN_REMEDY = "give its blocking calls a timeout, or restart the process"
# The number of running threads that a group's attempts may have left behind.
ABANDONED_MAX = 32

# The engine reads these two variables from the context of each request.
CURRENT: ContextVar[Attempt | None] = ContextVar("unanimity_attempt", default=None)
IS_ERASING = ContextVar("unanimity_is_erasing", default=False)
"""Set during an erasure, which also changes the stores that accept no new changes."""
THREAD_ORIGIN: ContextVar[object] = ContextVar("unanimity_thread_origin", default=None)
"""The run for which this thread is working, or a weak reference to the attempt."""
CALL_SPAN: ContextVar[Any] = ContextVar("unanimity_call_span", default=None)
"""The span of the current call of a store, if it is traced."""
HOLDS_UP_PROJECTION: ContextVar[Callable[[], list[ProjectionCall]] | None] = ContextVar(
    "unanimity_projection", default=None
)
"""Returns the calls of `apply_event` that may be waiting for the current task."""


def calling_attempt() -> Attempt | None:
    """Return the attempt for which this task or thread is working."""
    origin = THREAD_ORIGIN.get()
    return CURRENT.get() or (origin() if isinstance(origin, ref) else None)


class ProjectionCall:
    """One call of a store's `apply_event`."""

    def __init__(self, store: str, attempt: Attempt | None) -> None:
        """Name the store and the attempt."""
        self.store, self.attempt = store, attempt
        self.too_slow: set[str] = set()
        """The projections for which its requests no longer wait."""


def as_projection(store: str, apply: Callable[[Any], Any]) -> Callable[[Any], Any]:
    """Wrap an async `apply_event`, so that everything that it calls is `is_in_projection`."""

    async def apply_event(event: Any) -> Any:
        attempt = CURRENT.get()
        call = ProjectionCall(store, attempt)
        HOLDS_UP_PROJECTION.set(lambda: [] if attempt is None or attempt.is_over else [call])
        return await apply(event)

    return apply_event


def held_up_projections() -> list[ProjectionCall]:
    """Return the running calls of `apply_event` that started the caller, or await its run."""
    holds_up = HOLDS_UP_PROJECTION.get()
    return [] if holds_up is None else holds_up()


def is_in_projection() -> bool:
    """Whether a running `apply_event` has started the caller, or awaits the caller's run."""
    holds_up = HOLDS_UP_PROJECTION.get()
    return holds_up is not None and bool(holds_up())


class AbandonedStep(Exception):
    """An attempt was cancelled because its saga or its run no longer needs it."""


class Interrupted(Exception):
    """A closing service has cancelled an attempt, or has not started it. It has no outcome."""


class UserCode:
    """Marks a function for the engine, so that its calls are the attempts of a group."""

    def __init__(
        self,
        function: Callable[..., Any],
        group: AttemptGroup,
        name: str,
        is_success: Callable[[Any], bool] | None = None,
        store: str | None = None,
    ) -> None:
        """Wrap a function, which has this name in messages.

        `is_success` judges the results of a function that can also fail without raising.
        """
        self.function, self.group, self.__qualname__ = function, group, name
        self.is_success, self.store = is_success, store
        _install_hooks()


class RecoveryCode(UserCode):
    """A function that a starting service waits for, and which therefore cannot wait for it."""


class PrepareCode(UserCode):
    """A store's `prepare_transaction`, which an abort cancels."""


class AttemptGroup:
    """The attempts of one service, or of one event handler."""

    def __init__(self, waits: Callable[[], Waits] = Waits) -> None:
        """Start with no attempts. `waits` returns where those that do not end are listed."""
        self.waits = waits
        self._abandoned: set[Future[Any]] = set()
        self.threads = StepThreads()
        """Keeps the journal open while threads are working, even after the loop has closed."""
        self.running: set[Attempt] = set()
        self.is_stopped = False
        self._when_idle: Callable[[], None] | None = None
        self._nested: dict[Attempt, list[Attempt]] = {}
        self._stall_check: asyncio.TimerHandle | None = None

    def has(self, attempt: Attempt | None) -> bool:
        """Whether this is one of the group's attempts, and has not ended."""
        return attempt is not None and attempt.group is self and not attempt.is_over

    def is_awaited_by_start(self, attempt: Attempt | None) -> bool:
        """Whether this attempt, or one that has requested it, runs the group's `RecoveryCode`."""
        while attempt is not None:
            if self.has(attempt) and attempt.code_type is RecoveryCode:
                return True
            attempt = attempt.parent
        return False

    def cancel_prepare(self, store: str, transaction_id: str) -> None:
        """Cancel a store's suspended call of `prepare_transaction`."""
        reason = partial(AbandonedStep, "the prepare was cancelled by an abort")
        for attempt in list(self.running):
            if (attempt.store, attempt._prepared_id) == (store, transaction_id):
                attempt.cancel(reason)

    def cancel_after_stalls(self, seconds: float) -> None:
        """Cancel the calls of stores whenever the loop has stood still for this long.

        Another process may have finished their work, and the stores would not recognize a repeat.
        """
        loop, this = asyncio.get_running_loop(), ref(self)
        due = loop.time() + seconds / 4

        def check() -> None:
            if (group := this()) is None:
                return
            if loop.time() - due > seconds:
                reason = partial(TimeoutError, "the process has stalled; the call was cancelled")
                for attempt in [it for it in group.running if it.store is not None]:
                    attempt.cancel(reason)
            group.cancel_after_stalls(seconds)

        if not self.is_stopped:
            self._stall_check = loop.call_at(due, check, context=Context())

    def stop(self, when_idle: Callable[[], None]) -> None:
        """Interrupt the attempts and start no more, except those that a running one requests."""
        self.is_stopped, self._when_idle = True, when_idle
        if self._stall_check is not None:
            self._stall_check.cancel()
        for attempt in list(self.running):
            self._add(attempt)
        self._report_if_idle()

    def _abandon(self, threads: list[Future[Any]], loop: asyncio.AbstractEventLoop) -> bool:
        """Let threads outlive their attempt, unless too many have."""
        if len(self._abandoned) + len(threads) > ABANDONED_MAX:
            return False
        for thread in threads:
            self._abandoned.add(thread)
            thread.add_done_callback(self._abandoned.discard)
            replace_thread(thread, loop)
        return True

    def _add(self, attempt: Attempt) -> None:
        self.running.add(attempt)
        if self.is_stopped:
            if attempt.parent is not None and self.has(attempt.parent):
                self._nested.setdefault(attempt.parent, []).append(attempt)
            else:
                attempt.interrupt()

    def _remove(self, attempt: Attempt) -> None:
        self.running.discard(attempt)
        if self.is_stopped and not attempt.loop.is_closed():
            for nested in self._nested.pop(attempt, ()):
                nested.interrupt()
            self._report_if_idle()

    def _report_if_idle(self) -> None:
        if not self.running and (report := self._when_idle) is not None:
            self._when_idle = None
            report()


class Attempt:
    """One call. The object outlives it if a task that the call has started has its context."""

    # Most calls never suspend, and set few of these.
    task: asyncio.Task[Any]
    group: AttemptGroup | None = None
    code_type: type[UserCode] = UserCode
    parent: Attempt | None = None
    """The attempt that has requested this one's coordination."""
    coordination_id: str | None = None
    """The coordination whose step it executes or compensates."""
    store: str | None = None
    """The store whose method it calls, and whose threads it uses."""
    queue: tuple[str, int] | None = None
    """The name and the limit of a queue that decides how many threads such steps need."""
    on_overrun: Callable[[], object] | None = None
    """Called if the timeout cannot cancel the function, because that is synchronous."""
    unstarted: dict[object, Any] | None = None
    """The coroutines of the synchronous steps that it has called, until they start."""
    is_over = has_failed = is_cancelled = _has_returned = False
    is_read_only = False
    """Whether it has no effect, so that it may end before its threads."""
    deadline: float | None = None
    """When it times out, by the `monotonic` clock."""
    _gathers: Gathers | None = None
    _is_success: Callable[[Any], bool] | None = None
    _prepared_id: str | None = None
    _is_interrupted = False
    _deadline = float("inf")
    _name = ""
    # What `stuck` calls its work.
    _subject = ""
    _report: asyncio.TimerHandle | None = None
    _waits: Waits | None = None
    # Creates the error that replaces the cancellation.
    _reason: Callable[[], Exception] | None = None
    # The unfinished functions in executors, each with the future through which it is awaited.
    _threads: dict[Future[Any], asyncio.Future[Any]] | None = None
    # The tasks that have started them.
    _starters: WeakSet[asyncio.Task[Any]]
    # The synchronous function that the attempt's own task is waiting for.
    _function: Future[Any] | None = None

    @property
    def loop(self) -> asyncio.AbstractEventLoop:
        """The event loop of the attempt."""
        return self.task.get_loop()

    @property
    def has_reason(self) -> bool:
        """Whether `cancel` has been called."""
        return self._reason is not None

    @property
    def must_stop(self) -> bool:
        """Whether its function should end, even if that cannot be cancelled. For any thread."""
        return self._reason is not None or self._is_interrupted or self._has_returned

    def remaining_seconds(self) -> float:
        """Return the time until its timeout, which starts when it first suspends."""
        return float("inf") if self.is_over else self._deadline - self.loop.time()

    def enter(self, code: UserCode, context: Context) -> Callable[..., Any]:
        """Become the current attempt of a context, and return the function to call in it."""
        group, parent = code.group, context.get(CURRENT)
        if group.is_stopped and not group.has(parent):
            raise Interrupted
        self.group, self.parent, self._name = group, parent, code.__qualname__
        self.code_type, self._is_success = type(code), code.is_success
        self.store = code.store
        context.run(CURRENT.set, self)
        return code.function

    @types.coroutine
    def resume(
        self,
        coroutine: Coroutine[Any, Any, Any],
        waited_for: Any,
        context: Context,
        timeout: float,
        suspends: Callable[[], None],
        _given: object,
    ) -> Generator[Any, Any, Any]:
        """Run a suspended coroutine in its context until it finishes. `_given` is its input."""
        timer = None
        if timeout < _NEVER_SECONDS:
            timer = self.loop.call_later(timeout, self._time_out, timeout, _given)
            self.deadline = monotonic() + timeout
            self._deadline = timer.when()
        if self.code_type is PrepareCode:
            self._prepared_id = getattr(_given, "transaction_id", None)
        if self.group is not None:
            self.group._add(self)
        try:
            while True:
                suspends()
                try:
                    sent = yield waited_for
                except BaseException as error:
                    waited_for = context.run(coroutine.throw, error)
                else:
                    waited_for = context.run(coroutine.send, sent)
        except StopIteration as stop:
            self.check_none_dropped()
            return stop.value
        except Permanent:
            self.check_none_dropped()
            raise
        except asyncio.CancelledError as error:
            if self._reason is None or not self.is_cancelled:
                raise
            raise self._reason() from error
        finally:
            # This future may have an error whose traceback has this frame.
            del waited_for
            if timer is not None:
                timer.cancel()
            if self._threads or self._gathers:
                self._subject = self._subject_of(_given)
            # The task goes on to other calls.
            if self.is_cancelled and hasattr(self.task, "uncancel"):
                self.task.uncancel()

    def end(self, respond: Callable[[int, Any], None], token: int, outcome: Any) -> None:
        """Called when the function has finished. Responds once its tasks and threads have too."""
        is_first, self._has_returned, group = not self._has_returned, True, self.group
        if group is not None and (self._threads or self._gathers):
            if is_first and not self.has_failed:
                self.has_failed = self._has_caught_failure(outcome)
            awaited = self._left_tasks() or self._awaited_threads()
            if awaited and not (self.is_read_only and group._abandon(awaited, self.loop)):
                group.running.add(self)
                if is_first and not self.loop.is_closed():
                    self.loop.call_later(_SILENT_SECONDS, self._warn_of_threads)
                return self._after(awaited, partial(self.end, respond, token, outcome))
            self._gathers = None
            for thread in dict(self._threads or {}):
                self._forget(thread)
        self.is_over, self.parent, self.on_overrun = True, None, None
        if self._report is not None:
            self._report.cancel()
            if self._waits is not None:
                self._waits.clear(self._subject)
        try:
            respond(token, outcome)
        finally:
            if group is not None and group.running:
                group._remove(self)

    def unstarted_steps(self) -> dict[object, Any]:
        """Return `unstarted`, which any thread may create."""
        found: dict[object, Any] | None = vars(self).setdefault("unstarted", {})
        return {} if found is None or self._has_returned else found

    def check_none_dropped(self) -> None:
        """Raise `InvalidUse` if a step can never start, because nothing refers to its coroutine."""
        if not (unstarted := self.unstarted):
            return
        for key in list(unstarted):
            call = unstarted.pop(key, None)
            if call is not None and getcoroutinestate(call) == CORO_CREATED:
                name, reference = call.__name__, ref(call)
                del call
                if reference() is None:
                    raise InvalidUse(
                        f"the step {name}() was called but never awaited, so it has not run; await "
                        f"it, or in synchronous code call {name}.function(...)"
                    )

    # ---- cancellation --------------------------------------------------------------------------

    def cancel(self, reason: Callable[[], Exception] = AbandonedStep) -> None:
        """Cancel the function, as soon as it is not a synchronous one that has begun."""
        self._reason = self._reason or reason
        if self._gathers is not None and self._has_returned:
            self._gathers.cancel()
        is_due = not (self._has_returned or self.is_cancelled)
        if is_due and (self._function is None or self._function.cancel()):
            self.cancel_task()

    def cancel_task(self) -> None:
        """Cancel the task, unless it is already cleaning up after a cancellation."""
        if not self.is_cancelled:
            self.is_cancelled = True
            self.task.cancel()
            if self._gathers is not None and not self.is_read_only:
                self._gathers.cancel()

    def withdraw(self) -> None:
        """Cancel a synchronous function if it is still waiting for a thread."""
        if self._function is not None and self._function.cancel():
            self.cancel(Interrupted)

    def interrupt(self) -> None:
        """Cancel the function for a shutdown, unless it returns the result of its threads."""
        self._is_interrupted = True
        threads = dict(self._threads or {})
        if [thread for thread in threads if thread.cancel()]:
            self.cancel(Interrupted)
        self._after([*threads.values()], partial(self._interrupt_in, _RESULT_ITERATIONS))

    def _interrupt_in(self, iterations: int) -> None:
        if iterations and self._threads is not None:
            self.loop.call_soon(self._interrupt_in, iterations - 1)
        else:
            self.cancel(Interrupted)

    def _time_out(self, seconds: float, given: object) -> None:
        message = f"no response within {seconds:g} s"
        self.cancel(partial(TimeoutError, f"{message}; it was cancelled"))
        self.report_overrun(f"{self._name}: {message}", given)
        if self.on_overrun is not None and not self.is_cancelled:
            self.on_overrun()

    # ---- attempts that do not end --------------------------------------------------------------

    def report_overrun(self, message: str, given: object) -> None:
        """Log and list an attempt that has timed out, unless it ends promptly."""
        if self.group is None or self._report is not None:
            return
        self._subject = self._subject_of(given)
        if self._threads and not self.is_read_only:
            self._log_and_list(f"{message}; waiting for its thread to end")
        else:
            cause = f"{message}; waiting for it to end"
            self._report = self.loop.call_later(_CLEANUP_SECONDS, self._log_and_list, cause)

    def _subject_of(self, given: object) -> str:
        """Name the work that a function's input belongs to."""
        if isinstance(given, dict):
            return f"the event {given.get('event_id')!r} in {self._name}"
        id = getattr(given, "transaction_id", None) or getattr(given, "run_id", given)
        return id if isinstance(id, str) else self._name

    def _log_and_list(self, cause: str) -> None:
        _LOG.warning("%s", cause)
        self._list(cause)

    def _list(self, cause: str) -> None:
        assert self.group is not None, "only user code is reported"
        self._subject = self._subject or self._name
        self._waits = self.group.waits()
        self._waits.note(self._subject, cause, _OVERRUN_REMEDY)
        self._report = self.loop.call_later(_RENEWAL_SECONDS, self._list, cause)

    # ---- tasks ---------------------------------------------------------------------------------

    def _note_gather(self, gathering: Any) -> None:
        if self._gathers is None:
            this = ref(self)
            self._gathers = Gathers(self._name, self.task, lambda it: it.get(CURRENT) is this())
        self._gathers.note(gathering)

    def _has_caught_failure(self, result: object) -> bool:
        """Whether the function has returned a failure, while a `gather` has left work running."""
        if self._is_success is None or self._gathers is None or not self._gathers.has_left_work():
            return False
        try:
            return not self._is_success(result)
        except Exception:
            # The engine cannot read this result either, and reports that.
            return True

    def _left_tasks(self) -> list[Any]:
        """Return the tasks of its `gather` that a failed attempt must wait for."""
        is_waiting = (self.has_failed or self.is_cancelled) and not self.is_read_only
        if self._gathers is None or not is_waiting or self.loop.is_closed():
            return []
        if self._reason is not None:
            self._gathers.cancel()
        return self._gathers.left(self._gather_deadline(), self.deadline)

    def _gather_deadline(self) -> float:
        """Leave time for a retry, since a task may be waiting for the one that has failed."""
        now = monotonic()
        half = float("inf") if self.deadline is None else (self.deadline - now) / 2
        return now + min(_GATHER_SECONDS, half)

    # ---- threads -------------------------------------------------------------------------------

    async def wait_for_function(self, thread: Future[Any]) -> Any:
        """Return the result of a synchronous function, and defer a cancellation until then."""
        is_own = not self._has_returned and self.group and self.task is asyncio.current_task()
        defers = is_own and not self._reason
        if defers:
            self._function = thread
        try:
            return await asyncio.wrap_future(thread)
        finally:
            # The future has the error, whose traceback has this frame.
            del thread
            if defers:
                self._function = None
                self._repeat_cancellation()

    def _repeat_cancellation(self) -> None:
        # At the next suspension, because a task that cancels itself could affect its next call.
        if self._reason is not None and not self.loop.is_closed():
            self.loop.call_soon(self.cancel)

    def _note(self, thread: Future[Any], waiter: asyncio.Future[Any]) -> None:
        if self.group is None or self._has_returned or waiter.get_loop() is not self.loop:
            return
        if self._threads is None:
            self._threads, self._starters = {}, WeakSet()
        if (task := asyncio.current_task(self.loop)) is not None and waiting_thread() is None:
            self._starters.add(task)
        if thread not in self._threads:
            self.group.threads.thread_starts()
            self._threads[thread] = waiter
            thread.add_done_callback(self._forget)

    def _forget(self, thread: Future[Any]) -> None:
        """Stop counting a thread. Any thread may call this, repeatedly."""
        if self.group and self._threads and self._threads.pop(thread, None) is not None:
            self.group.threads.thread_ends()

    def _awaited_threads(self) -> list[Any]:
        """Return the running threads, except those that a success leaves in the background."""
        is_all = self.has_failed or self.is_cancelled
        threads = dict(self._threads or {}).items()
        return [it for it, waiter in threads if not it.done() and (is_all or waiter.cancelled())]

    def _warn_of_threads(self) -> None:
        if not self.is_over:
            what = "its threads" if self._awaited_threads() else "the tasks of its gather"
            _LOG.warning(
                "%s: a call has finished, but its work cannot continue until %s have too; give "
                "blocking calls a timeout, and use threading.Thread for background work",
                *(self._name, what),
            )
            if self._report is None:
                self._list(f"{self._name}: a call has finished, but {what} have not")

    def _after(self, futures: list[Any], then: Callable[[], object]) -> None:
        """Call `then` on the loop once the futures are done. No cancellation can prevent this."""

        def done(_: object) -> None:
            # If the loop has closed, the engine waits for the group's threads.
            with suppress(RuntimeError):
                self.loop.call_soon_threadsafe(self._after, futures, then)

        if futures:
            futures.pop().add_done_callback(done)
        else:
            then()


def check_none_dropped() -> None:
    """Check the current attempt early, because it is about to record its outcome."""
    if (attempt := CURRENT.get()) is not None and attempt.unstarted:
        attempt.check_none_dropped()


async def join_threads(
    *, has_failed: bool = False, block: BlockTasks | None = None, has_raised: bool = False
) -> None:
    """Wait for the threads that the current attempt has awaited, before it releases a lock.

    With `has_failed`, also wait for the tasks of its `gather`. A `block` is closed first, and its
    tasks are waited for if it `has_raised`.
    """
    if block is not None:
        try:
            await block.close(waits=has_raised)
        finally:
            await join_threads(has_failed=has_failed)
        return
    if (attempt := CURRENT.get()) is None or not (attempt._threads or attempt._gathers):
        return
    attempt.has_failed |= has_failed
    task = asyncio.current_task()
    while has_failed and task is attempt.task and (tasks := attempt._left_tasks()):
        await run_to_completion(asyncio.wait(tasks))
    if not attempt._threads:
        return
    # Any other task may be working for one of these threads, which would wait for it.
    is_own = task is attempt.task or task in attempt._starters
    if is_own and (threads := attempt._awaited_threads()):
        ended = asyncio.Event()
        attempt._after(threads, ended.set)
        await run_to_completion(ended.wait())


class BlockTasks:
    """The tasks that a failed `gather` leaves in a block that holds locks, inside an attempt."""

    def __init__(self, attempt: Attempt) -> None:
        """Begin the block in the current task."""
        self._attempt, self._gathers = attempt, begin_block(f"a block of {attempt._name}")

    @staticmethod
    def begin() -> BlockTasks | None:
        """Begin a block, unless no running attempt with effects has started the caller."""
        attempt = CURRENT.get()
        if attempt is None or attempt.group is None or attempt.is_over or attempt.is_read_only:
            return None
        return BlockTasks(attempt)

    async def close(self, *, waits: bool) -> None:
        """End the block, after its tasks if it `waits`. The attempt may still succeed."""
        gathers = self._gathers
        try:
            if waits and self._attempt.has_reason:
                gathers.cancel()
            times = self._attempt._gather_deadline(), self._attempt.deadline
            if waits and gathers.left(*times):
                await run_to_completion(gathers.join(*times), gathers.cancel)
        finally:
            gathers.end_block()


def _install_hooks() -> None:
    watch_threads(_note_thread)
    watch_gathers(_note_gather)


def _note_gather(gathering: Any) -> None:
    attempt = CURRENT.get()
    # One without a group runs the package's own code.
    if attempt is not None and attempt.group is not None and not attempt.is_over:
        attempt._note_gather(gathering)
    note_in_blocks(gathering)


def _note_thread(thread: Future[Any], waiter: asyncio.Future[Any]) -> None:
    if (attempt := CURRENT.get()) is not None:
        attempt._note(thread, waiter)


def is_loop_ending(error: BaseException) -> bool:
    """Whether a call has failed only because `asyncio.run` is shutting down its threads."""
    return any(
        type(it) is RuntimeError and it.args == ("Executor shutdown has been called",)
        for it in members_of(error)
    )
