"""Runs the function of one run when the engine's state machine activates it.

An activation has jobs, such as the result of a call. The driver delivers them one at a time, and
responds with the commands that the function has issued.
`crates/unanimity-core/src/protocol/workflow/boundary.rs` defines this interface. The driver works
in turns, which are callbacks of the service's event loop, because the function must not be resumed
from inside a task. Invariant: every activation gets one response.
"""

from __future__ import annotations

import asyncio
from collections import Counter, OrderedDict, deque
from collections.abc import Iterator
from contextvars import Context
from math import ceil
from time import monotonic
from typing import TYPE_CHECKING, Any, NamedTuple

from ..._engine import CANCEL_TOPIC, Commands, Runs
from ..._exceptions import DraftOutdated, InvalidUse, TransactionFailed, UnanimityError
from ..._values.reloads import count_redefinitions
from ..._values.tracebacks import report_of
from ..._values.type_hints.annotations import signature_of
from ..declarations.cleanup_detection import task_has_cleanup
from ..declarations.remote_workflows import options_in_effect
from ..errors import NEVER_IDLE, ReplayMismatch, WorkflowCancelled, WorkflowTimedOut
from ..replay.call_sites import is_in_loop
from ..replay.error_policy import is_mistake, uses_foreign_loop
from ..replay.event_loop import NeverIdle
from ..replay.mailbox import Message
from ..replay.replayer import ReplayAgain, replay
from ..replay.run_state import SHARED_PRIMITIVE, Call, CallWork, Run
from ..replay.time_parameter import check_not_an_option
from .failure_recording import record_of_failed_run, report_parked_run

if TYPE_CHECKING:
    from ..._engine import Activation, Task
    from ..declarations.decorators import WorkflowFunction
    from ..replay.context_variables import Variables
    from .service_workflows import Workflows

# How long a turn may block the event loop.
_TURN_SECONDS = 0.01
# Later timers never fire. This is in the year 9999.
_TIME_MAX = 253_402_214_400.0
_REPORTED_MAX = 1_000
_END = object()


class Scheduler:
    """Runs the turns of a service's drivers, in one callback for all that are ready."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        """Start with no drivers."""
        self._loop = loop
        # By the id of the driver, so that each waits for at most one turn.
        self._ready: OrderedDict[int, Driver] = OrderedDict()
        self._is_scheduled = False
        self._context = Context()
        self._alone: int | None = None
        self._held: dict[int, Driver] = {}

    def isolate(self, token: int | None) -> None:
        """Give turns only to the run with this token, or with None, to all runs again."""
        self._alone, held, self._held = token, self._held, {}
        for driver in held.values():
            self.add(driver)

    def add(self, driver: Driver) -> None:
        """Schedule a turn for a driver."""
        self._ready[id(driver)] = driver
        if not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon(self._give_turns, context=self._context)

    def _give_turns(self) -> None:
        ready = self._ready
        try:
            # Drivers that become ready during this pass wait for the next iteration of the loop.
            for _ in range(len(ready)):
                key, driver = ready.popitem(last=False)
                if self._alone is None or self._alone == driver._token:
                    driver.turn()
                else:
                    self._held[key] = driver
        finally:
            self._is_scheduled = bool(ready)
            if ready:
                self._loop.call_soon(self._give_turns, context=self._context)


class Driver:
    """One run, for as long as the engine drives it in this process."""

    __slots__ = (
        *("_activation", "_commands", "_is_new", "_jobs", "_now"),
        *("_has_cleanup", "_redefinitions", "_replaying", "_token", "workflows"),
        *("parent_id", "reported", "returned", "run", "run_id", "targets", "variables", "workflow"),
    )

    def __init__(
        self,
        workflows: Workflows,
        workflow: WorkflowFunction[..., Any],
        first: Activation,
        *,
        has_cleanup: bool,
    ) -> None:
        """Prepare the driver for the run of this activation."""
        self.run_id, self.parent_id, self._token = first.run_id, first.parent_id, first.token
        self.workflow = workflow
        self.run: Run | None = None
        self.targets: dict[str, CallWork] = {}
        """The code of the calls that are open or have a compensation, by path."""
        self.variables: dict[str, Variables] = {}
        """The context variables of the open calls, by path. They outlast an eviction."""
        self.returned: list[Any] = []
        """The function's serialized result, until a caller takes it."""
        self.reported: tuple[str, ...] = ()
        """The failures that have parked the run, and are logged."""
        self.workflows, self._has_cleanup = workflows, has_cleanup
        self._activation: Activation | None = None
        self._jobs: deque[tuple[Any, ...]] = deque()
        self._commands = Commands(workflows.limits[0])
        self._replaying: Iterator[None] | None = None
        self._is_new = False
        self._now = self._redefinitions = 0

    def note_reported(self, failure: str) -> None:
        """Remember a logged failure, because parked code is tried again every minute."""
        self.reported = (*self.reported[-_REPORTED_MAX:], failure)

    def activate(self, activation: Activation, jobs: list[tuple[Any, ...]]) -> None:
        """Schedule the delivery of the jobs."""
        self._activation, self._now = activation, activation.now
        self._jobs.extend(jobs)
        self.workflows.scheduler.add(self)

    def arguments_of(self, task: Task) -> Any:
        """Return the recorded arguments of one of the run's tasks."""
        return self._commands.arguments_of(task)

    def evict(self) -> None:
        """Drop the function. No step runs as a result, and a later activation replays it."""
        activation, self._activation = self._activation, None
        self._jobs.clear()
        self._commands.clear()
        self._drop_run()
        if activation is not None:
            activation.interrupted()

    def _drop_run(self) -> None:
        run, self.run, self._replaying = self.run, None, None
        if run is not None and run.task is not None and not run.pending_tasks():
            run.forgotten()
            run.close()
        elif run is not None:
            run.is_leaving = True
            self.workflows.loop.call_soon(run.leave, context=Context())

    # ---- turns ---------------------------------------------------------------------------------

    def _schedule_from_thread(self) -> None:
        self.workflows.loop.call_soon_threadsafe(self.workflows.scheduler.add, self)

    def turn(self) -> None:
        """Deliver jobs until the function is idle, or until the turn has lasted too long."""
        activation, run = self._activation, self.run
        if activation is None:
            if run is not None and (run.loop.ready or run.trouble):
                self.workflows.runs.wake_function(self._token)
            return
        try:
            known, self._redefinitions = (
                self._redefinitions,
                count_redefinitions(self.workflow.function),
            )
            if run is not None and known != self._redefinitions:
                # Its values would not equal those of the new classes. A replay rebuilds them.
                return self.evict()
            if run is None:
                if not self._jobs or self._jobs[0][0] not in ("start", "replay"):
                    return self.evict()
                run = self._begin(activation, self._jobs.popleft())
            run.is_in_turn = True
            self._work(activation, run)
        except ReplayAgain as again:
            self._replay_again(again)
        except ReplayMismatch as mismatch:
            self._park(activation, mismatch)
        except NeverIdle:
            self._park(activation, ReplayMismatch(NEVER_IDLE))
        except Exception as error:
            self._park(activation, _because_of("its function cannot be started or resumed", error))
        except BaseException:
            self.evict()
            raise
        finally:
            if run is not None:
                run.is_in_turn = False

    def _replay_again(self, again: ReplayAgain) -> None:
        self._drop_run()
        self._jobs.appendleft(("replay", again.history, again))
        self.workflows.scheduler.add(self)

    def _begin(self, activation: Activation, job: tuple[Any, ...]) -> Run:
        arguments, began_at = activation.input()
        service = self.workflows.service
        run = self.run = Run(self.workflow, self.run_id, began_at, service.stores)
        run.on_thread, run.is_in_turn = self._schedule_from_thread, True
        if labels := activation.labels():
            run.labels = labels
        if self._has_cleanup:
            run.has_cleanup = True
        if (origin := activation.origin()) is not None:
            run.origin, run.earlier_calls, run.earlier_counts = origin, {}, Counter()
            earlier = activation.earlier_calls()
            run.earlier_digests = frozenset(it[2] for it in earlier)
            for target, path, digest, recorded in earlier:
                run.earlier_counts[target["name"]] += 1
                if recorded is not None:
                    of_step = run.earlier_calls.setdefault(target["name"], {})
                    of_step.setdefault(path, (digest, recorded))
        self._is_new = job[0] == "start" or not (job[1].events() or job[1].calls())
        if self._is_new and (parameter := activation.time_parameter) is not None:
            check_not_an_option(signature_of(self.workflow.function), self.workflow.name, parameter)
        options = activation.options
        if job[0] != "start":
            is_child = self.parent_id is not None
            options = options_in_effect(
                self.workflow, options, arguments, job[1], is_child=is_child
            )
        if options is not None:
            run.options = options
        if (tracing := self.workflows.tracing) is not None:
            run.traced = tracing.context_of_run(self.run_id, activation.context)
        if job[0] == "start":
            run.begin(arguments)
        else:
            self.targets.clear()
            run.on_skip = self.workflows.note_skipped
            self._replaying = replay(run, arguments, *job[1:])
        return run

    def _work(self, activation: Activation, run: Run) -> None:
        until, ready = monotonic() + _TURN_SECONDS, run.loop.ready
        while not (ready or run.threads_working) or run.work(until):
            if self._replaying is not None:
                if next(self._replaying, _END) is _END:
                    self._replaying = None
                    # A deployment may have added cleanup code.
                    run.note_cleanup()
                    self._resume_calls(run)
            elif self._jobs and run.continuation is None:
                self._deliver(run)
            elif self._respond(activation, run):
                return
            if monotonic() > until:
                break
        if run.trouble is not None:
            raise ReplayMismatch(run.trouble)
        if not run.threads_working:
            self.workflows.scheduler.add(self)

    def _resume_calls(self, run: Run) -> None:
        for path, call in run.calls.items():
            if call.is_started:
                self._offer(call)
                self._commands.resume(path, call.work.policy)

    def _offer(self, call: Call) -> None:
        """Keep what the worker needs for the attempts of a call."""
        self.targets[call.call_path] = call.work
        if call.variables is None:
            self.variables.pop(call.call_path, None)
        else:
            self.variables[call.call_path] = call.variables

    def _deliver(self, run: Run) -> None:
        """Deliver the next job, or else the timers that were due before its event."""
        job = self._jobs[0]
        due = None if run.used_timers is None else run.used_timers.next_due()
        if due is not None and due <= job[1] / 1e6 + 1e-6 and not _is_polled(run, job, due):
            self._commands.delivered_time(job[1])
            return run.deliver_time(job[1])
        kind = self._jobs.popleft()[0]
        if kind == "result":
            call = run.calls.get(job[2])
            self.variables.pop(job[2], None)
            if call is not None and not (call.is_over or call.future.done()):
                run.deliver_result(call, self._now, job[3])
                self._commands.delivered_result(job[2], self._now)
                if call.options.compensation is None:
                    self.targets.pop(job[2], None)
        elif kind == "message":
            run.on_skip = self.workflows.note_skipped
            id, topic, value, _, is_timeout = job[2]
            if topic == CANCEL_TOPIC and run.task and run.task.done() and Runs.joins(run.options):
                # It stays undelivered, for the generation that an unread message begins.
                return None
            message = Message(id, topic, value, is_timeout)
            at = max(job[1], self._now)
            self._commands.delivered_message(message.id, at)
            run.deliver_message(message, at)

    # ---- responses -----------------------------------------------------------------------------

    def _respond(self, activation: Activation, run: Run) -> bool:
        """Respond for an idle function. Returns False if it has more to do first."""
        if run.trouble is not None:
            raise ReplayMismatch(run.trouble)
        task = run.task
        assert task is not None, "the function was started"
        if run.continuation is not None:
            self._report_continuation(activation, run)
            return True
        is_new, self._is_new = self._is_new, False
        if is_new and not (task.done() or run.open_calls):
            # Without an event, a replay could not tell that the function has come this far.
            self._commands.delivered_time(round(run.now * 1e6))
            run.deliver_time(round(run.now * 1e6))
            return False
        if not task.done():
            self._report_waiting(activation, run)
            return True
        error = _error_of(run, task)
        if run.cancel_unfinished():
            # Cancel the remaining tasks, as `asyncio.run()` does. A replay must do so at the same
            # point.
            self._commands.delivered_end(int(run.now * 1e6))
            return False
        if run.open_calls:
            # Cancelled tasks are running their cleanup steps.
            self._report_waiting(activation, run)
        else:
            self._report_end(activation, run, task, error)
        return True

    def _report_waiting(self, activation: Activation, run: Run) -> None:
        due = None if run.used_timers is None else run.used_timers.next_due()
        timer = None if due is None else ceil(min(due, _TIME_MAX) * 1e6)
        inbox = ([], {}) if run.used_mailbox is None else (run.awaited_topics(), run.unread())
        is_costly = not self.workflow.is_async
        try:
            activation.waiting(self._take_commands(run), timer, inbox, is_costly)
        except UnanimityError as problem:
            message = (
                f"the arguments of a call, or a published value, cannot be recorded: {problem}"
            )
            raise ReplayMismatch(message) from problem
        self._activation = None

    def _report_continuation(self, activation: Activation, run: Run) -> None:
        run.check_no_open_calls()
        _check_awaited(run.forgotten())
        commands, bytes_max = self._take_commands(run), self.workflows.limits[0]
        unread = {**run.unread(), **({CANCEL_TOPIC: 1} if run.has_deferred_cancel else {})}
        activation.continued(commands, run.continuation, unread, bytes_max)
        self._activation = None
        self.evict()

    def _report_end(
        self, activation: Activation, run: Run, task: asyncio.Task[Any], error: BaseException | None
    ) -> None:
        forgotten, name = run.forgotten(), self.workflow.name
        if error is not None:
            outcome: dict[str, Any] = {"error": record_of_failed_run(self, activation, run, error)}
            is_cancelled = run.cancelled_because is not None and isinstance(
                error, WorkflowCancelled
            )
            if is_cancelled or isinstance(error, DraftOutdated):
                outcome["expected"] = True
        else:
            _check_awaited(forgotten)
            try:
                outcome = {"value": self.workflow.shape.record_result(task.result(), name)}
            except UnanimityError as problem:
                raise ReplayMismatch(str(problem)) from problem
        bytes_max = self.workflows.limits[1]
        try:
            activation.finished(self._take_commands(run), outcome, run.unread(), bytes_max)
        except UnanimityError as problem:
            message = f"the result of {name}() cannot be recorded: {problem}"
            raise ReplayMismatch(message) from problem
        self._activation = None
        self.returned = [] if error is not None else [outcome["value"]]
        self.evict()

    def _take_commands(self, run: Run) -> Commands:
        commands = self._commands
        if run.published:
            for stream, value in run.published:
                commands.publish(stream, value)
            run.published.clear()
        while run.new_patches:
            commands.patch(run.new_patches.pop())
        if run.to_undo:
            commands.compensate([call.call_path for call in run.to_undo])
            while run.to_undo:
                run.to_undo.pop().has_effect = False
        for call in run.cut_off:
            if call.is_started and not call.is_over:
                call.is_over = True
                commands.abandon(call.call_path)
        run.cut_off.clear()
        while run.new:
            call = run.new.popleft()
            # Skip calls that are recorded already, or were abandoned.
            if not (call.is_started or call.future.done()):
                call.is_started, work = True, call.work
                self._offer(call)
                place = None if run.origin is None else _in_rerun(run, call)
                commands.schedule(
                    call.call_path, work.policy, call.arguments, work.undoing, call.draws, place
                )
                if call.arguments is run.planned:
                    commands.keep_arguments(call.arguments)
                    run.planned = None
                # The history has them now, and stores what calls share only once.
                call.arguments = None
        if run.has_deferred_cancel and run.awaits_pivot:
            commands.withdraw_pivots()
        return commands

    def _park(self, activation: Activation, mismatch: ReplayMismatch) -> None:
        cause = mismatch.__cause__
        is_past_pivot = self.run is not None and self.run.is_past_pivot
        has_ended = cause is not None and self._has_no_cleanup_left()
        traceback = report_parked_run(self, activation, mismatch)
        self._activation = None
        self.evict()
        self.workflows.mistakes.found(
            self.run_id,
            cause or TransactionFailed(str(mismatch), code="transaction.failed"),
            is_final=is_past_pivot,
        )
        activation.parked(str(mismatch), has_ended, traceback)

    def _has_no_cleanup_left(self) -> bool:
        if (run := self.run) is None or run.task is None:
            return self._is_new
        return self._replaying is None and not any(map(task_has_cleanup, run.pending_tasks()))


class _PlaceInRerun(NamedTuple):
    same_as: str
    """The digest of a call of the original with equal arguments, or an empty string."""
    is_in_handler: bool
    is_in_loop: bool


def _in_rerun(run: Run, call: Call) -> _PlaceInRerun:
    same = run.same_as(call)
    may_correct = not same and run.earlier_counts[call.name] == 1
    return _PlaceInRerun(same, call.is_in_handler, may_correct and is_in_loop(run, call.call_path))


def _is_polled(run: Run, job: tuple[Any, ...], due: float) -> bool:
    """Whether a message precedes the next timer, because that ends a wait without a duration."""
    if job[0] != "message" or run.used_mailbox is None or not run.used_mailbox.polls:
        return False
    return due >= run.used_mailbox.polls[0] - 1e-6


def _check_awaited(forgotten: str | None) -> None:
    if forgotten is not None:
        raise ReplayMismatch(f"{forgotten}() was called but never awaited; add the missing `await`")


def _error_of(run: Run, task: asyncio.Task[Any]) -> BaseException | None:
    """Return a finished function's error. Raises `ReplayMismatch` if it must not end the run."""
    error = asyncio.CancelledError() if task.cancelled() else task.exception()
    if error is None:
        return None
    if uses_foreign_loop(error):
        cause, error = error, InvalidUse(SHARED_PRIMITIVE)
        error.__cause__ = cause
    if is_mistake(error):
        raise _because_of("the code has a bug", error) from error
    if run.is_past_pivot:
        raise _because_of("it failed after its pivot step (the point of no return)", error)
    if isinstance(error, asyncio.CancelledError):
        kind = WorkflowTimedOut if run.has_timed_out else WorkflowCancelled
        return kind(run.cancelled_because or "the workflow cancelled itself")
    return error


def _because_of(reason: str, error: BaseException) -> ReplayMismatch:
    mismatch = ReplayMismatch(f"{reason}: {str(report_of(error)).removesuffix(': ')}")
    mismatch.error = error
    return mismatch
