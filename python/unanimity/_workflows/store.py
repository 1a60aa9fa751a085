"""The participant that runs a workflow's function, its steps and their compensations.

Each service has one for each of its workflows, so that a run is taken over only by a process that
has its function. Invariant: a step that has ended is recorded with its result, or with the error
that the function gets; what fails by a mistake in the code waits for better code.
"""

from __future__ import annotations

import asyncio
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any

from .._engine import is_cut_off
from .._exceptions import InvalidRequest, Permanent
from .._runtime.steps import waiting_for_thread
from .._stores import (
    AbortResult,
    CommitResult,
    IStorageStore,
    OperationRequest,
    OperationResult,
    PrepareRequest,
    PrepareResult,
    UnknownOperationResult,
)
from .causes import is_mistake
from .definitions import MAX_RETRIES, StepFunction, WorkflowFunction, known_step
from .names import store_name
from .records import run_of
from .values import plain, record_of_error

if TYPE_CHECKING:
    from .runtime import Workflows

__all__ = ["CURRENT_KEY", "WorkflowStore", "key_of", "run_of_key"]

CURRENT_KEY: ContextVar[str | None] = ContextVar("unanimity_idempotency_key", default=None)
"""The key that is the same for all attempts of the step that runs."""


def key_of(run_id: str, place: str) -> str:
    """The idempotency key of a call."""
    return f"{run_id}/{place}"


def run_of_key(key: str) -> str:
    """The id of the run in an idempotency key. A place has one slash."""
    return key.rsplit("/", 2)[0]


class WorkflowStore(IStorageStore):
    """Runs one workflow for a service."""

    def __init__(self, workflow: WorkflowFunction[..., Any], workflows: Workflows) -> None:
        """Serve the workflow for the service of `workflows`."""
        self.store_name = store_name(workflow.name)
        self.workflow = workflow
        # Steps have no compensation in the engine: the run undoes them itself.
        self.compensable_operations = [workflow.name]
        self._workflows = workflows
        # How many attempts of a step have met an outage, by its id.
        self._outages: dict[str, int] = {}

    async def execute_operation(self, request: OperationRequest) -> OperationResult:
        """Do the work of one coordination: run the function, or one of its steps."""
        operation = request.operation
        work = operation["work"]
        if work == "run":
            return await self._workflows.run(self.workflow, request)
        if work == "note":
            return OperationResult(self.store_name, "SUCCESS")
        found = self._workflows.step_began(request.transaction_id) or known_step(
            operation["type"], operation["module"], self.workflow.module
        )
        if not isinstance(found, StepFunction):
            return self._wait(
                f"no step '{operation['type']}' is known here; "
                "give a renamed one its old name, by @durable.step(name=...)"
            )
        # Each call has a context of its own.
        CURRENT_KEY.set(operation["key"])
        if work == "undo":
            return await self._undo(found, request)
        return await self._step(found, request)

    async def _step(
        self, found: StepFunction[..., Any], request: OperationRequest
    ) -> OperationResult:
        child, seconds = request.transaction_id, found.options.timeout_seconds
        outages = self._outages.pop(child, 0)
        try:
            args, kwargs = found.shape.arguments(request.operation["arguments"])
            if not found.is_async:
                # A thread cannot be stopped. Nothing may follow before it has ended.
                with waiting_for_thread():
                    result = await found.run(*args, **kwargs)
            elif seconds is None:
                result = await found.function(*args, **kwargs)
            else:
                # A timer of its own, because the function gets the error.
                result = await asyncio.wait_for(found.run(*args, **kwargs), seconds)
        except Exception as error:
            if is_mistake(error):
                self._workflows.found_mistake(run_of(child), error)
                return self._wait(f"{found.name}() has a mistake: {type(error).__name__}: {error}")
            is_final = isinstance(error, (Permanent, *found.options.permanent))
            if not is_final and self._is_retried(found, request, error, outages):
                raise
            if isinstance(error, asyncio.TimeoutError) and not error.args:
                error = TimeoutError(f"{found.name}() took more than {seconds} s")
            ended: dict[str, Any] = {"error": record_of_error(error)}
            if is_final:
                # It says that it had no effect.
                ended["refused"] = True
        else:
            try:
                ended = {"value": plain(result, f"the result of {found.name}()")}
            except InvalidRequest as problem:
                self._workflows.found_mistake(run_of(child), problem)
                return self._wait(str(problem))
        # The function goes on while the result is being recorded: the record of its next step is
        # written behind it.
        self._workflows.step_ended(child, ended)
        return OperationResult(self.store_name, "SUCCESS", ended)

    def _is_retried(
        self,
        found: StepFunction[..., Any],
        request: OperationRequest,
        error: Exception,
        outages: int,
    ) -> bool:
        """Whether the engine gets the error of an attempt. Otherwise the function gets it."""
        if request.operation.get("pivot") is True:
            return True
        most = found.options.max_retries
        if most is not None:
            return request.attempt <= most
        is_outage = is_cut_off(error)
        if is_outage or request.attempt - outages <= MAX_RETRIES:
            self._outages[request.transaction_id] = outages + is_outage
            return True
        return False

    async def _undo(
        self, found: StepFunction[..., Any], request: OperationRequest
    ) -> OperationResult:
        if found.options.compensation is None:
            return self._wait(f"{found.name}() has no compensation any more")
        try:
            await found.undo(request.operation["arguments"], request.operation["result"])
        except Exception as error:
            if not is_mistake(error):
                raise
            return self._wait(
                f"the compensation of {found.name}() has a mistake: {type(error).__name__}: {error}"
            )
        return OperationResult(self.store_name, "SUCCESS")

    def _wait(self, message: str) -> OperationResult:
        return UnknownOperationResult(self.store_name, "FAILED", None, message, retryable=False)

    async def compensate_operation(self, request: OperationRequest) -> OperationResult:
        """Undo what a run has done, because an operator has ended it."""
        await self._workflows.undo_run(self.workflow, request.transaction_id)
        return OperationResult(self.store_name, "SUCCESS")

    # ---- a transaction that changes no store still records its result ------------------------

    async def prepare_transaction(self, request: PrepareRequest) -> PrepareResult:
        """Agree: the record of the transaction is all that is needed."""
        return PrepareResult(self.store_name, "COMMIT")

    async def commit_transaction(self, transaction_id: str) -> CommitResult:
        """Have nothing to do."""
        return CommitResult(self.store_name, "SUCCESS")

    async def abort_transaction(self, transaction_id: str) -> AbortResult:
        """Have nothing to do."""
        return AbortResult(self.store_name, "SUCCESS")
