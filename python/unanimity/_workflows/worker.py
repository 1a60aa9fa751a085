"""Executes the requests of the engine's state machine for the runs of one workflow.

`src/participants/workflows.rs` defines the methods. Invariant: a task that ends without a response
counts as interrupted, so the machine repeats it without using up a retry.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any
from weakref import proxy

from .._base.forks import cached_property
from .._exceptions import InvalidRequest
from .._runtime.attempt import CURRENT, Attempt, UserCode
from .._runtime.django_connections import await_like_request, uses_django
from .causes import is_interruption
from .children import work_on_child
from .cleanup_code import has_cleanup
from .definitions import UNNAMED_MODULES, StepFunction, known_step, may_be_unimported
from .driver import Driver
from .failures import CallFailure
from .fingerprint import fingerprint_of_workflow
from .isolation import Isolation
from .legacy import convert
from .remote import completed_options
from .step_binding import bind_step, object_at
from .step_queues import step_queues_of
from .steps import attempt_step
from .transaction_attempts import work_on_transaction
from .variables import CURRENT_KEY, CURRENT_TASK, key_of, set_variables

if TYPE_CHECKING:
    from .._engine import Activation, Task
    from .definitions import WorkflowFunction
    from .runtime import Workflows

__all__ = ["Worker"]

_HANDLERS: dict[str, Callable[[Worker, Task], Awaitable[None]]] = {
    "step": attempt_step,
    "transaction": work_on_transaction,
    "child": work_on_child,
}


class Worker:
    """Runs the function of one workflow, and its calls."""

    def __init__(self, workflow: WorkflowFunction[..., Any], workflows: Workflows) -> None:
        """Attach the worker to the service that `workflows` belongs to."""
        self.workflow = workflow
        self.workflows = workflows
        queue = workflow.run_options.queue
        self.queue = None if queue is None else queue._json()
        self.key = workflow.run_options.key or ""
        self.required = workflow.shape.required
        self.code = fingerprint_of_workflow(workflow.function)
        self.outages: dict[tuple[str, type], float] = {}
        """When the outage of each step may be logged again."""
        self._drivers: dict[int, Driver] = {}
        # The tasks of each run, by call.
        self._running: dict[int, dict[int, tuple[Attempt, Task]]] = {}
        self._isolated: dict[tuple[int, int], Isolation] = {}

    @property
    def step_queues(self) -> list[str]:
        """The queues of the workflow's steps, as JSON."""
        return [queue._json() for queue in step_queues_of(self.workflow)]

    @cached_property
    def _has_cleanup(self) -> bool:
        return has_cleanup(self.workflow)

    def detach(self) -> None:
        """Hold the service only weakly. The engine refers to this object, and Python's collector
        cannot see that cycle.
        """
        self.workflows = proxy(self.workflows)
        self._drivers.clear()

    # ---- the function --------------------------------------------------------------------------

    def activate(self, activation: Activation) -> None:
        """Run the function of a run until it is idle."""
        workflows, driver = self.workflows, self._drivers.get(activation.token)
        if workflows.is_closing:
            return activation.interrupted()
        if driver is None:
            driver = Driver(workflows, self.workflow, activation, has_cleanup=self._has_cleanup)
            self._drivers[activation.token] = driver
            workflows.add(driver)
        try:
            jobs = activation.jobs()
        except Exception as error:
            return activation.parked(f"its history cannot be read: {error}", False)
        if jobs and jobs[0][0] == "convert":
            workflows.in_background(self._convert(activation))
        elif jobs and jobs[0][0] == "resolve":
            self._resolve(activation)
        else:
            driver.activate(activation, jobs)

    def _resolve(self, activation: Activation) -> None:
        options, is_child = activation.options, activation.parent_id is not None
        arguments = activation.input()[0]
        activation.resolved(
            completed_options(self.workflow, options, arguments, is_child=is_child, is_final=True)
        )

    async def _convert(self, activation: Activation) -> None:
        internals = self.workflows.internals
        try:
            run = await convert(internals.describe, activation.run_id, self.workflow.module)
            activation.converted(run.entries, run.next_call)
        finally:
            activation.interrupted()
        for step in run.parked:
            # The history has the parked step now, so its old record can finish.
            with suppress(InvalidRequest):
                await internals.redrive_steps([(step.steps[0].operation_id, step.coordination_id)])

    def evict(self, token: int) -> None:
        """Drop the function of a run. Its calls continue."""
        if (driver := self._drivers.get(token)) is not None:
            driver.returned = []
            driver.evict()

    def release(self, token: int) -> None:
        """Drop a run that has finished or has left this process, and interrupt its calls."""
        if (driver := self._drivers.pop(token, None)) is not None:
            driver.evict()
            self.workflows.remove(driver)
        for step, _ in self._running.pop(token, {}).values():
            step.cancel()
        for key in [key for key in self._isolated if key[0] == token]:
            self.end_isolation(*key)

    def stop(self) -> None:
        """Drop all functions, and interrupt the transactions, which may be waiting for a store."""
        for driver in list(self._drivers.values()):
            driver.evict()
        for attempt, task in [it for tasks in self._running.values() for it in tasks.values()]:
            if task.kind != "step" or task.purpose == "isolate":
                attempt.cancel()
            elif self._is_synchronous(task):
                attempt.withdraw()

    def _is_synchronous(self, task: Task) -> bool:
        target = self.target_of(task)
        return isinstance(target, StepFunction) and not (target.is_async or task.is_compensation)

    # ---- calls ---------------------------------------------------------------------------------

    @property
    def work(self) -> UserCode:
        """The function that the engine calls with each task."""
        return UserCode(self._work, self.workflows.internals.attempts, self.workflow.name)

    async def _work(self, task: Task) -> None:
        """Work on a call, and respond."""
        token, call, kind = task.token, task.call, task.kind
        if task.purpose == "isolate":
            handler, kind = Worker._isolate, "isolate"
        else:
            handler = _HANDLERS[kind]  # type: ignore[assignment]
        if self.workflows.is_closing:
            return
        attempt = CURRENT.get()
        assert attempt is not None, "the engine calls this as user code"
        tasks = self._running.setdefault(token, {})
        tasks[call] = attempt, task
        # Each task has its own context.
        driver = self._drivers.get(token)
        # A compensation may run without the function, so it never gets the function's variables.
        if (
            driver is not None
            and driver.variables
            and not (task.is_compensation or kind == "child")
        ):
            set_variables(driver.variables.get(task.path, []))
        CURRENT_KEY.set(key_of(*task.key))
        CURRENT_TASK.set((self.workflows, task))
        tracing = self.workflows.internals.tracing
        work = await_like_request(handler(self, task)) if uses_django() else handler(self, task)
        try:
            if tracing is None:
                await work
            else:
                with tracing.call_of_run(task):
                    await work
        except asyncio.CancelledError:
            if not attempt.is_cancelled:
                raise
        except Exception as error:
            self._failed(task, error)
        finally:
            # The task has responded.
            attempt.unstarted = None
            if tasks.get(call, (None,))[0] is attempt:
                del tasks[call]

    def _failed(self, task: Task, error: Exception) -> None:
        """Handle an error that the function must not receive."""
        if is_interruption(error) or self.workflows.is_closing:
            return
        failure = CallFailure(self, task, error)
        self.hold(task, f"{failure.name} cannot be executed: {failure.report}", failure)

    async def _isolate(self, task: Task) -> None:
        isolation = await Isolation.begin(self.workflows.isolation, task.crashes)
        self._isolated[task.token, task.call] = isolation
        if task.is_for_function:
            # Another function could crash the process while this one counts as running.
            self.workflows.scheduler.isolate(task.token)
            isolation.on_end = partial(self.workflows.scheduler.isolate, None)
        task.pending()

    def end_isolation(self, token: int, call: int) -> None:
        """Let the next call that is suspected of crashing the process start."""
        if (isolation := self._isolated.pop((token, call), None)) is not None:
            isolation.end()

    def interrupt(self, token: int, call: int) -> None:
        """Cancel the task of a call."""
        if (found := self._running.get(token, {}).get(call)) is not None:
            found[0].cancel()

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
        """Leave a call to other code. A bug is not tried again with the same code."""
        if error is None:
            return task.needs_code(message, is_bug)
        failure = error if isinstance(error, CallFailure) else CallFailure(self, task, error)
        driver = self._drivers.get(task.token)
        failure.log_held(driver)
        is_final = driver is not None and driver.run is not None and driver.run.is_past_pivot
        self.workflows.mistakes.found(task.run_id, failure.error, is_final=is_final)
        task.needs_code(message, is_bug, failure.report.traceback)
