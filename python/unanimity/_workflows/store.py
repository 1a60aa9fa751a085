"""The participant that stands for a workflow in the engine.

A service has one for each workflow, so that only a process with the function can take over a run.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

from .._stores import (
    AbortResult,
    CommitResult,
    IStorageStore,
    OperationRequest,
    OperationResult,
    PrepareRequest,
    PrepareResult,
    PythonStore,
)
from .legacy import SUPERSEDED
from .worker import Worker

if TYPE_CHECKING:
    from .definitions import WorkflowFunction
    from .runtime import Workflows

__all__ = ["WorkflowStore"]


class WorkflowStore(IStorageStore):
    """Gives the engine the worker of one workflow."""

    def __init__(self, workflow: WorkflowFunction[..., Any], workflows: Workflows) -> None:
        """Attach the participant to the service that `workflows` belongs to."""
        self.store_name = workflow.store_name
        self.compensable_operations = [workflow.name]
        self.worker = Worker(workflow, workflows)

    def for_engine(self) -> PythonStore:
        """Return the adapter of the participant."""
        group = self.worker.workflows.internals.attempts
        return replace(PythonStore.adapt(self.store_name, self, group), worker=self.worker)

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
