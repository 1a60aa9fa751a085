"""Represents one workflow in the engine, and receives the requests of its runs' state machines.

`crates/unanimity-ports/src/participants/workflows.rs` defines the requests. An *activation* resumes
the function of a run, and goes to the run's `Driver`. A *task* works on one call, and goes to the
`CallExecutor`. A *token* identifies a run for as long as it is in this process.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any
from weakref import proxy

from ..._base.forks import cached_property
from ..._exceptions import InvalidRequest
from ..._runtime.attempt import UserCode
from ..._stores import (
    AbortResult,
    CommitResult,
    IStorageStore,
    OperationRequest,
    OperationResult,
    PrepareRequest,
    PrepareResult,
    PythonStore,
)
from ..declarations.cleanup_detection import has_cleanup
from ..declarations.remote_workflows import completed_options
from ..declarations.step_queues import step_queues_of
from ..older.legacy_runs import SUPERSEDED, convert
from ..replay.code_fingerprints import fingerprint_of_workflow
from .call_executor import CallExecutor
from .run_driver import Driver

if TYPE_CHECKING:
    from ..._engine import Activation
    from ..declarations.decorators import WorkflowFunction
    from .service_workflows import Workflows


class WorkflowStore(IStorageStore):
    """The participant for one workflow. Only a process that has it can take over a run."""

    def __init__(self, workflow: WorkflowFunction[..., Any], workflows: Workflows) -> None:
        """Attach the worker to the service that `workflows` belongs to."""
        self.workflow, self.workflows = workflow, workflows
        self._drivers: dict[int, Driver] = {}
        self._executor = CallExecutor(workflow, workflows, self._drivers)
        self.running_tasks = self._executor.running_tasks
        # The engine reads the remaining attributes.
        self.store_name, self.compensable_operations = workflow.store_name, [workflow.name]
        queue = workflow.run_options.queue
        self.queue = None if queue is None else queue._json()
        self.key = workflow.run_options.key or ""
        self.key_position = workflow.shape.position_of(self.key)
        self.keyed_queue = workflow.run_options.keyed_queue(workflow.name)
        self.run_timeout = workflow.run_options.timeout(workflow.name)
        self.joins = workflow.run_options.joins
        self.required = workflow.shape.required
        self.code = fingerprint_of_workflow(workflow.function)
        self.interrupt, self.end_isolation = self._executor.interrupt, self._executor.end_isolation

    def for_engine(self) -> PythonStore:
        """Return the adapter of the participant."""
        group = self.workflows.internals.attempts
        return replace(PythonStore.adapt(self.store_name, self, group), worker=self)

    @property
    def work(self) -> UserCode:
        """The function that the engine calls with each task."""
        group = self.workflows.internals.attempts
        return UserCode(self._executor.execute, group, self.workflow.name)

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
        self.workflows = self._executor.workflows = proxy(self.workflows)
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
        first_kind = jobs[0][0] if jobs else None
        if first_kind == "convert":
            workflows.in_background(self._convert(activation))
        elif first_kind == "resolve":
            self._resolve(activation)
        else:
            driver.activate(activation, jobs)

    def _resolve(self, activation: Activation) -> None:
        """Complete the options of a run that was started without its definition."""
        options, is_child = activation.options, activation.parent_id is not None
        arguments, _ = activation.input()
        activation.resolved(
            completed_options(self.workflow, options, arguments, is_child=is_child, is_final=True)
        )

    async def _convert(self, activation: Activation) -> None:
        """Build the history of a run that an earlier release has recorded."""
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
        self._executor.release(token)

    def stop(self) -> None:
        """Drop all functions, and interrupt the transactions, which may be waiting for a store."""
        for driver in list(self._drivers.values()):
            driver.evict()
        self._executor.stop()

    # ---- the sagas in which an earlier release ran steps -------------------------------------

    async def execute_operation(self, request: OperationRequest) -> OperationResult:
        """Finish the saga without calling the step, which its run repeats if necessary."""
        return OperationResult(self.store_name, "SUCCESS", SUPERSEDED)

    async def compensate_operation(self, request: OperationRequest) -> OperationResult:
        """Do nothing, because a run compensates its own steps."""
        return OperationResult(self.store_name, "SUCCESS")

    # ---- a transaction that changes no store still records its result ------------------------

    async def prepare_transaction(self, request: PrepareRequest) -> PrepareResult:
        """Vote to commit, because only the record of the transaction is needed."""
        return PrepareResult(self.store_name, "COMMIT")

    async def commit_transaction(self, transaction_id: str) -> CommitResult:
        """Do nothing."""
        return CommitResult(self.store_name, "SUCCESS")

    async def abort_transaction(self, transaction_id: str) -> AbortResult:
        """Do nothing."""
        return AbortResult(self.store_name, "SUCCESS")
