"""The errors of runs that do not correspond to an exception class of the application."""

from __future__ import annotations

from .._exceptions import UnanimityError


class StepFailed(UnanimityError):
    """Raised in place of a step's or workflow's error whose class is not loaded in this process.

    The original exception cannot be recreated here, so you get this one instead. A rerun that
    cannot continue safely also fails with this error; see `WorkflowRun.rerun`.

    Examples:
        >>> from unanimity import durable
        >>> try:
        ...     raise durable.StepFailed("shop.NoCourier: not on Sundays")
        ... except durable.StepFailed as error:
        ...     print(error)
        shop.NoCourier: not on Sundays
    """

    default_code = "workflow.step_failed"


class WorkflowCancelled(UnanimityError):
    """Raised by `WorkflowRun.result` if the run was cancelled, or if an operator aborted it.

    An operator can abort a run with `unanimity abort`, for example.

    The run's steps were compensated, unless its pivot step, the point of no return, had already
    succeeded.

    Examples:
        >>> from unanimity import durable
        >>> @durable.workflow
        ... async def waits() -> None:
        ...     await durable.receive("never")
        >>> service = memory_service(workflows=[waits])
        >>> run = await service.start_workflow(waits)
        >>> await run.cancel("the customer left")
        True
        >>> try:
        ...     await run.result()
        ... except durable.WorkflowCancelled as error:
        ...     print(error)
        the customer left
    """

    default_code = "workflow.cancelled"


CANCELLED_TYPE = "unanimity._workflows.errors:WorkflowCancelled"
"""How the record of an error names that class."""


class WorkflowTimedOut(UnanimityError):
    """Raised by `WorkflowRun.result` if the run did not finish within its `timeout_seconds`.

    The service has then cancelled the run, and lists it as failed.

    Examples:
        >>> from unanimity import durable
        >>> @durable.workflow(timeout_seconds=0.1)
        ... async def waits() -> None:
        ...     await durable.receive("never")
        >>> run = await memory_service(workflows=[waits]).start_workflow(waits)
        >>> try:
        ...     await run.result()
        ... except durable.WorkflowTimedOut as error:
        ...     print(error)
        the run did not finish within its timeout of 0.1 s
    """

    default_code = "workflow.timed_out"


TIMED_OUT_TYPE = "unanimity._workflows.errors:WorkflowTimedOut"


NEVER_IDLE = "the function loops without waiting for a step, a timer or a message"


class ReplayMismatch(Exception):
    """The code does not match the history, or cannot continue the run for another reason.

    It parks the run. The workflow function never receives it.
    """

    call_path: str | None = None
    """The recorded call that the code does not make."""
    location: str | None = None
    traceback: str | None = None
    """Where the code is instead, as one line and as a stack."""
    error: BaseException | None = None
    """The error of a function that has no bug, but cannot be compensated."""

    def about(self, call_path: str) -> ReplayMismatch:
        """Name the recorded call, unless one is named already."""
        self.call_path = self.call_path or call_path
        return self
