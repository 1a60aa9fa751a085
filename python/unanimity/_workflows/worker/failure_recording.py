"""Records, logs and traces the failures of steps and workflow functions.

A `Report` is the message and the traceback of an error, with its credentials masked. A *record* is
the form in which the journal stores the error.

Invariant: an exception is logged with its traceback once, where it was raised. A run that only
passes on the error of a step or a child does not log it again.
"""

from __future__ import annotations

from logging import ERROR, INFO, WARNING
from time import monotonic
from traceback import walk_tb
from typing import TYPE_CHECKING, Any

from ..._base.error_groups import members_of
from ..._base.log import logger
from ..._base.outages import is_outage
from ..._values.masking.credentials import secrets_in_value, secrets_masked_in
from ..._values.masking.frame_secrets import secrets_in_frames
from ..._values.repeated_errors import reused_report
from ..._values.tracebacks import RemoteTraceback, Report, is_own, linked_errors, report_of
from ..errors import WorkflowCancelled, WorkflowTimedOut
from ..replay.call_sites import frames_at
from ..replay.ending_calls import ending_of
from ..replay.recorded_values import error_from_record, record_of_error
from ..replay.run_state import Call, Run

if TYPE_CHECKING:
    from ..._engine import Activation, Task
    from ..errors import ReplayMismatch
    from .call_executor import CallExecutor
    from .run_driver import Driver

_logger = logger("unanimity.workflows")

_OUTAGE_LOG_SECONDS = 60.0
_LOGGED_LENGTH_MAX = 1_000
_PARENTS_MAX = 10


class CallFailure:
    """An exception in an attempt of a step, a transaction or a compensation."""

    def __init__(self, executor: CallExecutor, task: Task, error: BaseException) -> None:
        """Format the traceback, and add it to the attempt's span."""
        self._executor, self._task, self.error = executor, task, error
        self._is_logged = False

        def build() -> Report:
            secrets = secrets_in_value(task.arguments()) | _secrets_of_callers(executor, task)
            return report_of(error, secrets)

        is_repeated = task.attempt > 1 and is_outage(error)
        self.report = reused_report(error, build) if is_repeated else build()
        name = f"{task.name or 'transaction'}()"
        self.name = f"the compensation of {name}" if task.is_compensation else name
        tracing = executor.workflows.tracing
        if tracing is not None and task.kind == "step":
            tracing.fail_current(self.report)

    def record(self) -> dict[str, Any]:
        """Return the record of the error. Call this after logging it."""
        record = self.report.added_to(record_of_error(self.error))
        return {**record, "is_logged": True} if self._is_logged else record

    def log_expected(self) -> None:
        """Log an error that the code has declared. It is an error only if it ends the run."""
        text = "the run %s: %s raised %s"
        _logger.info(text, self._task.run_id, self.name, self.report, extra=self._fields())

    def log_final(self) -> None:
        """Log an error after which the call is not retried."""
        self._log(ERROR, "and is not retried")
        self._is_logged = True

    def log_retried(self, *, is_outage: bool) -> None:
        """Log an error after which the call is retried. An outage is logged once a minute."""
        task = self._task
        if is_outage:
            kind, now, logged = (task.name, type(self.error)), monotonic(), self._executor.outages
            if now < logged.get(kind, now):
                return
            logged[kind] = now + _OUTAGE_LOG_SECONDS
        # A compensation must succeed, so somebody should look at its first error.
        is_urgent = task.is_compensation and not (is_outage or task.failures)
        self._log(ERROR if is_urgent else WARNING, "")

    def log_held(self, driver: Driver | None) -> None:
        """Log an error that parks the run, unless this process has done so."""
        failure = f"{self._task.call} {self.report.traceback}"
        if driver is not None:
            if failure in driver.reported:
                return
            driver.note_reported(failure)
        self._log(ERROR, "and the run is parked")

    def _log(self, level: int, result: str) -> None:
        task = self._task
        _logger.log(
            level,
            "the run %s: %s has failed in attempt %d%s: %s",
            *(task.run_id, self.name, task.attempt, result and f", {result}"),
            str(self.report)[:_LOGGED_LENGTH_MAX],
            **self.report.log_options(**self._fields()),
        )

    def _fields(self) -> dict[str, object]:
        task = self._task
        fields = _fields(task.run_id, self._executor.workflow.name, task.name)
        return {**fields, "unanimity_attempt": task.attempt}


def record_of_failed_run(
    driver: Driver, activation: Activation, run: Run, error: BaseException
) -> dict[str, Any]:
    """Log and trace the error that ends a function, and return its record."""
    record = {**record_of_error(error), "unanimity.ending": ending_of(run, error, _call_of)}
    if isinstance(error, (WorkflowCancelled, WorkflowTimedOut)) and error.__traceback__ is None:
        return record
    report = _trace_in_run(driver, activation, error)
    if not run.has_failed_before:
        calls = [_call_of(error)] if _call_of(error) else list(map(_call_of, members_of(error)))
        is_logged = all(map(_has_logged_error, calls))
        step = calls[0].name if calls[0] else None
        fields = _fields(run.id, run.workflow.name, step)
        _logger.log(
            INFO if is_logged else ERROR,
            "the run %s of %s() has failed%s: %s",
            *(
                run.id,
                run.workflow.name,
                f" in {step}()" if step else "",
                str(report)[:_LOGGED_LENGTH_MAX],
            ),
            **({"extra": fields} if is_logged else report.log_options(**fields)),
        )
    return {**report.added_to(record), "is_logged": True}


def report_parked_run(
    driver: Driver, activation: Activation, mismatch: ReplayMismatch
) -> str | None:
    """Log and trace the error that parks a function, and return the traceback to record."""
    error = mismatch.error or mismatch.__cause__
    if error is None:
        return mismatch.traceback
    report = _trace_in_run(driver, activation, error)
    if report.traceback not in driver.reported and not _has_logged_error(_call_of(error)):
        driver.note_reported(report.traceback)
        name = driver.workflow.name
        _logger.error(
            "the run %s of %s() is parked: %s",
            *(driver.run_id, name, str(report)[:_LOGGED_LENGTH_MAX]),
            **report.log_options(**_fields(driver.run_id, name, None)),
        )
    return report.traceback


def _trace_in_run(driver: Driver, activation: Activation, error: BaseException) -> Report:
    """Add the error of a function to the span of its run, and return its report."""
    arguments, _ = activation.input()
    secrets = secrets_in_value(arguments)
    for call in map(_call_of, linked_errors(error)):
        if call and call.error and "masked_text" in call.error:
            secrets |= secrets_masked_in(call.error["text"], call.error["masked_text"])
    report = report_of(error, secrets, _recorded_traceback)
    if (tracing := driver.workflows.tracing) is not None:
        tracing.record_in_run(driver.run_id, report)
    return report


def _secrets_of_callers(executor: CallExecutor, task: Task) -> set[str]:
    """Find the credentials that a run or its parents may have passed under another name."""
    found: set[str] = set()
    drivers = executor.workflows.drivers
    path: str | None = task.path
    driver = drivers.get(task.run_id)
    for _ in range(_PARENTS_MAX):
        if driver is None:
            break
        if driver.run is not None:
            frames = frames_at(driver.run, path)
            found |= secrets_in_frames(it for it in frames if not is_own(it.f_code.co_filename))
        driver, path = drivers.get(driver.parent_id or ""), None
    return found


def _has_logged_error(call: Call | None) -> bool:
    return bool(call and call.error and call.error.get("is_logged"))


def _fields(run_id: str, workflow: str, step: str | None) -> dict[str, object]:
    fields = {"coordination_id": run_id, "store": None, "code": None}
    return {**fields, "unanimity_workflow": workflow, "unanimity_step": step}


def _call_of(error: BaseException) -> Call | None:
    """Return the call whose recorded error this is.

    The error itself carries no mark, because the function must see the same object in every replay.
    """
    for frame, _ in walk_tb(error.__traceback__):
        if frame.f_code is Run.call.__code__:
            call: Call | None = frame.f_locals.get("call")
            return call if call is not None and call.error is not None else None
    return None


def _recorded_traceback(error: BaseException) -> RemoteTraceback | None:
    call = _call_of(error)
    if not (call and call.error and call.error.get("traceback")):
        return None
    # The function may have added notes to its copy of the error.
    return RemoteTraceback.of(error_from_record(call.error), call.error["traceback"])
