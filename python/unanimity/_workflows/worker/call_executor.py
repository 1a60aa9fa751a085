"""Executes the calls that the runs of one workflow make: steps, transactions and children.

A *task* is the engine's request to work on one call, for example to attempt or to stop it.
Invariant: a task that ends without a response counts as interrupted, so the state machine repeats
it without using up a retry.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from ..._runtime.attempt import CURRENT, HOLDS_UP_PROJECTION
from ..._runtime.django_connections import await_like_request, uses_django
from ..declarations.decorators import UNNAMED_MODULES, StepFunction, known_step, may_be_unimported
from ..declarations.step_binding import bind_step, object_at
from ..replay.context_variables import CURRENT_TASK, TASK_OF_ATTEMPT, RunningTask, set_variables
from ..replay.error_policy import is_interruption
from .child_runs import work_on_child
from .failure_recording import CallFailure
from .heartbeats import Heartbeats
from .step_attempt import attempt_step
from .transaction_attempts import work_on_transaction

if TYPE_CHECKING:
    from ..._engine import Task
    from ..declarations.decorators import WorkflowFunction
    from .run_driver import Driver
    from .service_workflows import Workflows

_HANDLERS = {"step": attempt_step, "transaction": work_on_transaction, "child": work_on_child}
# How long a suspect keeps the others waiting: normally, and on its last attempt.
_ISOLATION_SECONDS, _LAST_ISOLATION_SECONDS = 5.0, 600.0
# The state machine parks a call after one more crash than this.
_CRASHES_BEFORE_LAST = 4


class CallExecutor:
    """The running tasks of one workflow."""

    def __init__(
        self, workflow: WorkflowFunction[..., Any], workflows: Workflows, drivers: dict[int, Driver]
    ) -> None:
        """Start without tasks. The worker keeps `drivers` up to date."""
        self.workflow, self.workflows, self._drivers = workflow, workflows, drivers
        self.outages: dict[tuple[str, type], float] = {}
        """When an outage may be logged again, by the step's name and the error's class."""
        # By the token of the run, and then by the number of the call.
        self._running: dict[int, dict[int, RunningTask]] = {}
        self._isolated: dict[int, dict[int, Isolation]] = {}

    async def execute(self, task: Task) -> None:
        """Work on a call, and respond. Each task has its own context."""
        workflows, token, call, kind = self.workflows, task.token, task.call, task.kind
        if workflows.is_closing:
            return
        attempt = CURRENT.get()
        assert attempt is not None, "the engine calls this as user code"
        tasks = self._running.setdefault(token, {})
        heartbeats = Heartbeats(workflows, task, attempt)
        running = tasks[call] = RunningTask(workflows, task, attempt, heartbeats)
        driver = self._drivers.get(token)
        # A compensation may run without the function, so it never gets the function's variables.
        if driver and driver.variables and not (task.is_compensation or kind == "child"):
            set_variables(driver.variables.get(task.path, []))
        CURRENT_TASK.set(running)
        attempt.coordination_id = task.run_id
        HOLDS_UP_PROJECTION.set(lambda: workflows.holds_up_projection(task.run_id))
        work = self._isolate(task) if task.purpose == "isolate" else _HANDLERS[kind](self, task)
        if uses_django():
            work = await_like_request(work)
        TASK_OF_ATTEMPT[attempt] = running
        try:
            if workflows.tracing is None:
                await work
            else:
                with workflows.tracing.call_of_run(task):
                    await work
        except asyncio.CancelledError:
            if not attempt.is_cancelled:
                raise
        except Exception as error:
            # The function must not receive this error, which is not an outcome of the call.
            if not (is_interruption(error) or self.workflows.is_closing):
                failure = CallFailure(self, task, error)
                self.hold(task, f"{failure.name} cannot be executed: {failure.report}", failure)
        finally:
            # The task has responded.
            attempt.unstarted = None
            TASK_OF_ATTEMPT.pop(attempt, None)
            heartbeats.end()
            if tasks.get(call) is running:
                del tasks[call]

    def interrupt(self, token: int, call: int) -> None:
        """Cancel the task of a call."""
        if (running := self._running.get(token, {}).get(call)) is not None:
            running.attempt.cancel()

    def release(self, token: int) -> None:
        """Cancel all tasks of a run."""
        for running in self._running.pop(token, {}).values():
            running.attempt.cancel()
        for isolation in self._isolated.pop(token, {}).values():
            isolation.end()

    def running_tasks(self) -> list[RunningTask]:
        """Return the tasks whose functions have not ended."""
        return [it for tasks in self._running.values() for it in tasks.values()]

    def stop(self) -> None:
        """Cancel all tasks but the steps that have begun. The others may be waiting for a store."""
        for running in self.running_tasks():
            # The process may be killed before the step ends.
            running.heartbeats.record()
            if running.task.kind != "step" or running.task.purpose == "isolate":
                running.attempt.cancel()
            elif self._is_synchronous(running.task):
                running.attempt.withdraw()

    def _is_synchronous(self, task: Task) -> bool:
        target = self.target_of(task)
        return isinstance(target, StepFunction) and not (target.is_async or task.is_compensation)

    def arguments_of(self, task: Task) -> Any:
        """Return the recorded arguments of a call, which its driver may still have."""
        driver = self._drivers.get(task.token)
        return task.arguments() if driver is None else driver.arguments_of(task)

    def target_of(self, task: Task) -> Any:
        """Return the code of a call, as the function has called it or else by its name."""
        driver = self._drivers.get(task.token)
        found = None if driver is None else driver.targets.get(task.path)
        if found is not None and not task.is_compensation:
            return found
        scope, _, location = task.module.partition("@")
        if found is not None and getattr(found, "module", scope) == scope:
            return found
        step = known_step(task.name, scope, self.workflow.module)
        if step is None:
            # The replay has matched the call, so a step that has left its module has moved.
            return found if scope in UNNAMED_MODULES or not may_be_unimported(scope) else None
        if not location:
            return step
        instance = object_at(location, self.workflow)
        return None if instance is None else bind_step(step, instance)

    def hold(
        self,
        task: Task,
        message: str,
        error: BaseException | CallFailure | None = None,
        *,
        is_bug: bool = False,
    ) -> None:
        """Park a call until other code takes it. A bug is not tried again with the same code."""
        if error is None:
            return task.needs_code(message, is_bug)
        failure = error if isinstance(error, CallFailure) else CallFailure(self, task, error)
        driver = self._drivers.get(task.token)
        failure.log_held(driver)
        is_final = driver is not None and driver.run is not None and driver.run.is_past_pivot
        self.workflows.mistakes.found(task.run_id, failure.error, is_final=is_final)
        task.needs_code(message, is_bug, failure.report.traceback)

    async def _isolate(self, task: Task) -> None:
        isolation = await Isolation.begin(self.workflows.isolation, task.crashes)
        self._isolated.setdefault(task.token, {})[task.call] = isolation
        if task.is_for_function:
            # Another function could crash the process while this one counts as running.
            self.workflows.scheduler.isolate(task.token)
            isolation.on_end = partial(self.workflows.scheduler.isolate, None)
        task.pending()

    def end_isolation(self, token: int, call: int) -> None:
        """Let the next call that is suspected of crashing the process start."""
        if (isolation := self._isolated.get(token, {}).pop(call, None)) is not None:
            isolation.end()


class Isolation:
    """Lets one *suspect* run at a time: a call or a function that may have crashed its process.

    It holds a lock until the outcome of the attempt is on disk, but only for a limited time.
    """

    def __init__(self, lock: asyncio.Lock, seconds: float) -> None:
        """Take over a lock that is held."""
        self._lock: asyncio.Lock | None = lock
        self.on_end: Callable[[], object] | None = None
        self._timer = asyncio.get_running_loop().call_later(seconds, self.end)

    @classmethod
    async def begin(cls, lock: asyncio.Lock, crashes: int) -> Isolation:
        """Wait until no other suspect is running."""
        await lock.acquire()
        is_last = crashes >= _CRASHES_BEFORE_LAST
        return cls(lock, _LAST_ISOLATION_SECONDS if is_last else _ISOLATION_SECONDS)

    def end(self) -> None:
        """Let the next suspect start."""
        self._timer.cancel()
        if self._lock is not None:
            lock, self._lock = self._lock, None
            # The runs that were held back get their turns before the next suspect wakes up.
            if self.on_end is not None:
                self.on_end()
            lock.release()
