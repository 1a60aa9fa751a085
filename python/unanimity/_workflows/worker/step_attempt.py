"""Makes one attempt of a step or of its compensation, and classifies the outcome.

The state machine counts the attempts, and decides whether and when another follows.
"""

from __future__ import annotations

import asyncio
from copy import copy
from inspect import isawaitable
from typing import TYPE_CHECKING, Any

from ..._base.error_groups import members_of
from ..._base.outages import is_outage, may_have_succeeded
from ..._exceptions import InvalidRequest, InvalidUse, Permanent
from ..._runtime.attempt import CURRENT, check_none_dropped, is_loop_ending
from ..._runtime.bridge import in_step_thread
from ..._runtime.exits import is_for_program
from ..._values.reloads import with_redefinitions
from ..declarations.decorators import StepFunction
from ..declarations.retry_policy import RetryAfter, requested_delay
from ..replay.context_variables import CURRENT_TASK
from ..replay.error_policy import is_mistake
from .failure_recording import CallFailure
from .heartbeats import StepStopped

if TYPE_CHECKING:
    from ..._engine import Task
    from .call_executor import CallExecutor

# For a queue whose limits do not bound the number of steps that are working.
_THREADS_MAX = 500


async def attempt_step(executor: CallExecutor, task: Task) -> None:
    """Call the function of a task once, and respond."""
    step, is_compensation = executor.target_of(task), task.is_compensation
    if not isinstance(step, StepFunction):
        return executor.hold(
            task,
            f"no step '{task.name}' is defined in this process, in the module "
            f"{task.module.partition('@')[0]}; if it was moved, import it there, and import that "
            "module; if it was renamed, keep its name with @durable.step(name=...)",
        )
    if is_compensation and step.declared.compensation is None:
        return executor.hold(
            task, f"{step.name}() no longer has a compensation in the current code"
        )
    try:
        args, kwargs = (
            ([], {})
            if is_compensation
            else step.shape.arguments(executor.arguments_of(task), is_private=True)
        )
    except InvalidRequest as problem:
        message = f"the arguments of {step.name}() cannot be read: {problem}"
        return executor.hold(task, message, problem)
    if is_compensation or not step.is_async:
        _choose_threads(executor, step)
    elif (options := step.declared).is_read_only:
        CURRENT_TASK.get().attempt.is_read_only = not (options.compensation or options.is_pivot)
    try:
        result = None
        if is_compensation:
            await step.undo(task.arguments(), task.result())
        elif task.is_rated:
            result = await _limited(_reporting_start(executor, task, step), args, kwargs)
        elif step.is_async and step.declared.timeout_seconds is None:
            result = await step.function(*args, **kwargs)
        else:
            result = await _limited(step, args, kwargs)
        check_none_dropped()
    except Exception as error:
        return _failed(executor, task, step, error)
    except BaseException as error:
        if any(isinstance(it, StepStopped) for it in members_of(error)):
            return _stopped(executor, task, step)
        if not _is_own(error):
            raise
        failure = RuntimeError(f"{step.name}() raised {error!r}")
        failure.__cause__ = error
        return _failed(executor, task, step, failure)
    try:
        value = None if is_compensation else step.shape.record_result(result, step.name)
    except InvalidRequest as mistake:
        return executor.hold(task, str(mistake), mistake, is_bug=True)
    _complete(executor, task, {"value": value})


def _choose_threads(executor: CallExecutor, step: StepFunction[..., Any]) -> None:
    """Give a synchronous function the threads of the queue that limits it."""
    running = CURRENT.get()
    queues = [it for it in (step.declared.queue, executor.workflow.run_options.queue) if it]
    pools = [(it.name, it._most_here) for it in queues if it._most_here]
    pools += [(it.name, _THREADS_MAX) for it in queues if it.max_per_key or it.max_starts]
    if running is not None and pools:
        running.queue = pools[0]


def _reporting_start(
    executor: CallExecutor, task: Task, step: StepFunction[..., Any]
) -> StepFunction[..., Any]:
    """Return a step that tells its queue when it is called, after any wait for a thread."""

    def call(*args: Any, **kwargs: Any) -> Any:
        executor.workflows.runs.attempt_began(task)
        return step.function(*args, **kwargs)

    reporting = copy(step)
    reporting.function = call
    return reporting


def _is_own(error: BaseException) -> bool:
    """Whether the step itself has raised an error that normally ends a task or the program."""
    if isinstance(error, asyncio.CancelledError):
        # Python 3.10 cannot tell, so the attempt counts as interrupted there.
        cancelling = getattr(asyncio.current_task(), "cancelling", None)
        return cancelling is not None and not cancelling()
    if isinstance(error, (KeyboardInterrupt, SystemExit)):
        return not is_for_program(error)
    return not isinstance(error, GeneratorExit)


async def _limited(step: StepFunction[..., Any], args: list[Any], kwargs: dict[str, Any]) -> Any:
    """Call a step that is synchronous or has a timeout."""
    heartbeats = CURRENT_TASK.get().heartbeats
    seconds = step.declared.timeout_seconds

    def call() -> list[Any]:
        # A thread cannot be interrupted, and nothing may follow before it has finished. A coroutine
        # that a lambda returns can be, so the list keeps it from being awaited as part of the call.
        return [step.function(*args, **kwargs)]

    if step.is_async:
        (work,) = call()
    else:
        limited = call if seconds is None else heartbeats.limit_thread(call, seconds)
        (work,) = await in_step_thread(limited)
        if not isawaitable(work):
            return work
    return await (work if seconds is None else heartbeats.limit(work, seconds))


def _stopped(executor: CallExecutor, task: Task, step: StepFunction[..., Any]) -> None:
    """End an attempt whose heartbeat has raised. Only a timeout is a failure."""
    running = CURRENT_TASK.get()
    running.attempt.has_failed = True
    if running.heartbeats.has_timed_out:
        _failed(executor, task, step, running.heartbeats.timeout_error())


def _failed(
    executor: CallExecutor, task: Task, step: StepFunction[..., Any], error: Exception
) -> None:
    if (attempt := CURRENT.get()) is not None:
        attempt.has_failed = True
    if is_loop_ending(error):
        return None
    workflows, is_compensation = executor.workflows, task.is_compensation
    failure = CallFailure(executor, task, error)
    if is_mistake(error) and not (is_compensation and workflows.is_closing):
        message = f"{failure.name} has a bug: {failure.report}"
        return executor.hold(task, message, failure, is_bug=True)
    is_in_doubt = step.declared.is_pivot and _is_in_doubt(error, step.declared.in_doubt)
    declared = with_redefinitions(step.declared.permanent, (error, *members_of(error)))
    outcome = None if is_compensation else _permanent_outcome(error, declared, is_in_doubt)
    if outcome is not None:
        try:
            check_none_dropped()
        except InvalidUse as mistake:
            return _failed(executor, task, step, mistake)
        failure.log_expected()
        return _complete(executor, task, {**outcome, "error": failure.record()})
    if (seconds := requested_delay(error)) is not None:
        return task.retry_after(seconds, is_in_doubt)
    # During a shutdown, the resources that the step needs may already be closed.
    if not workflows.is_closing:
        is_unavailable = is_outage(error)
        if not is_compensation and task.is_last(step.policy, is_unavailable):
            failure.log_final()
        else:
            failure.log_retried(is_outage=is_unavailable)
        summary, bytes_max = f"{failure.name} raised {failure.report}", workflows.limits[1]
        task.failed(failure.record(), summary, is_unavailable, bytes_max, is_in_doubt, step.policy)


def _is_in_doubt(error: Exception, declared: tuple[type[BaseException], ...]) -> bool:
    """Whether an attempt may have had its effect. `RetryAfter` is a request, not a failure."""
    errors = (error, *members_of(error))
    is_declared = any(isinstance(it, declared) and not isinstance(it, RetryAfter) for it in errors)
    return is_declared or may_have_succeeded(error)


def _permanent_outcome(
    error: Exception, declared: tuple[type[BaseException], ...], is_in_doubt: bool
) -> dict[str, Any] | None:
    """Return the outcome, without its error, if that must not be retried. Otherwise None."""
    kinds: tuple[type[BaseException], ...] = (Permanent, *declared)
    members = members_of(error)
    failures = [it for it in members if not isinstance(it, RetryAfter)]
    count = sum(isinstance(it, kinds) for it in failures)
    if len(failures) == len(members) and (count == len(members) or isinstance(error, kinds)):
        # A permanent error declares that the step had no effect.
        return {"refused": True}
    if is_in_doubt:
        return None
    # A task that has failed otherwise may have had an effect, so the step is compensated. A special
    # kind of group may list alternatives instead, such as fallback models, of which one suffices.
    is_of_tasks = type(error).__name__ == "ExceptionGroup"
    return {} if count and is_of_tasks else None


def _complete(executor: CallExecutor, task: Task, outcome: dict[str, Any]) -> None:
    try:
        task.completed(outcome, executor.workflows.limits[1])
    except InvalidRequest as problem:
        mistake = InvalidRequest(f"the result of {task.name}() cannot be recorded: {problem}")
        executor.hold(task, str(mistake), mistake, is_bug=True)
