"""Runs the transactions of a workflow, and their compensations, exactly once.

Invariants: at most one attempt commits, and its result is recorded with the decision, so it is not
run again after a crash; an abandoned attempt cannot begin afterwards.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from inspect import iscoroutine
from itertools import count
from threading import Event
from typing import TYPE_CHECKING, Any

from ..._base.module_names import keep_module_name
from ..._coordination.internals import Internals, TransactionInternals
from ..._coordination.transactions.pending_rows import flush, flush_async
from ..._coordination.transactions.retry_attempts import ANSWER_KEY, Attempts, attempt_id
from ..._coordination.transactions.retry_loop import Backoff
from ..._exceptions import InvalidRequest, InvalidUse, UnanimityError
from ..._runtime.attempt import check_none_dropped, join_threads
from ..._runtime.bridge import in_step_thread
from ..._runtime.cleanup import run_to_completion
from ..._stores import is_async
from ..._stores.errors import is_permanent
from ..._stores.operations import add_to
from ..._types import Outcome
from ..declarations.decorators import StepFunction
from ..declarations.retry_policy import requested_delay
from ..declarations.transactions import TransactionFunction, add_all
from ..outcomes import committed_at
from ..replay.error_policy import (
    ABANDONED,
    id_is_taken,
    is_interruption,
    is_mistake,
    is_temporary,
    stops_run,
)
from ..replay.run_identity import is_part_of, marks_of
from .failure_recording import CallFailure
from .lost_commits import respond_if_lost

if TYPE_CHECKING:
    from ..._coordination.service import ServiceCore
    from ..._coordination.transactions.block import Transaction
    from ..._engine import Task
    from ..._observe.history.records import CoordinationRecord
    from .call_executor import CallExecutor

# The attempts of one task. A redrive starts a new count.
_ATTEMPTS = 8
# The first and the longest delay between further attempts during an outage. They are not left to
# the state machine, because each task begins by reading all earlier attempts.
_OUTAGE_SECONDS = (0.5, 10.0)


class _OtherStore(Exception):
    """The transaction would change a store that only has the name of one of the run's stores."""


async def work_on_transaction(executor: CallExecutor, task: Task) -> None:
    """Run, inspect or stop the transaction of a task, and respond."""
    if task.purpose == "attempt":
        return await _run(executor, task)
    workflows = executor.workflows
    record = await _committed(workflows.service, task, aborts=task.purpose != "inspect")
    if record is not None:
        outcome = record.metadata.get(ANSWER_KEY) or {"value": None}
        task.completed(outcome, workflows.limits[0], committed_at(record))
    elif task.purpose == "inspect":
        task.pending()
    else:
        task.completed({"stopped": ABANDONED}, workflows.limits[1])


async def _committed(
    service: ServiceCore, task: Task, *, aborts: bool
) -> CoordinationRecord | None:
    """Return the attempt that has committed. One that is still running is awaited or aborted."""
    for number in count(1):
        id = attempt_id(task.id, number)
        state = await Internals(service).status_of(id)
        if state is None:
            break
        if state.outcome is Outcome.UNKNOWN:
            if await _is_foreign(service, id, task):
                break
            if aborts:
                await service.abort_coordination(id, ABANDONED)
            state = await Internals(service).end_of(id)
        if state.outcome not in (Outcome.ABORTED, Outcome.REFUSED):
            record = await Internals(service).describe(id)
            if record is not None and is_part_of(record, task):
                return record if record._known_decision == "COMMIT" else None
    return None


async def _is_foreign(service: ServiceCore, id: str, task: Task) -> bool:
    record = await Internals(service).describe(id)
    return record is not None and not is_part_of(record, task)


async def _run(executor: CallExecutor, task: Task) -> None:
    """Run a transaction until it commits or fails. A compensation must not fail."""
    workflows, service = executor.workflows, executor.workflows.service
    work, undoing, is_compensation = executor.target_of(task), task.undoing(), task.is_compensation
    if undoing is None and (work is None or isinstance(work, StepFunction)):
        return _without_code(executor, task)
    if is_compensation and undoing is None and work.declared.compensation is None:
        return _without_code(executor, task)
    tries = Attempts(service, task.id, _ATTEMPTS, {"metadata": marks_of(task)})

    def record(tx: Transaction, result: Any) -> None:
        check_none_dropped()
        own = TransactionInternals(tx)
        for store, reason in task.other_stores:
            if store in (*own.request.participating_stores, own.enlisted_store):
                raise _OtherStore(reason)
        if not own.request.operations and own.enlisted_store is None:
            # A transaction that changes nothing still records its result.
            add_to(own.request, executor.workflow.store_name, "note", {})
        tries.record(tx, {"value": None if is_compensation else _recorded_result(work, result)})

    async def attempt() -> None:
        if undoing is not None:
            do = partial(add_all, undoing)
        elif is_compensation:
            do = work.to_undo(task.arguments(), task.result())
        else:
            do = work.to_do(task.arguments())
        await _attempt(tries.transaction(), do, record)

    failure: CallFailure | None
    try:
        if task.attempt != 1:
            if await _is_foreign(service, task.id, task):
                raise id_is_taken(task.id)
            await tries.read_earlier()
        await tries.run(attempt, partial(_recover, service, task, tries, Backoff(*_OUTAGE_SECONDS)))
    except _OtherStore as error:
        return task.needs_code(str(error), False, is_for_store=True)
    except Exception as error:
        if (seconds := requested_delay(error)) is not None and not is_mistake(error):
            return task.retry_after(seconds)
        is_final = not (is_interruption(error) or workflows.is_closing)
        if is_final and await respond_if_lost(executor, task, error):
            return None
        if is_mistake(error) and isinstance(work, TransactionFunction):
            failure = CallFailure(executor, task, error)
            message = f"{failure.name} has a bug: {failure.report}"
            return executor.hold(task, message, failure, is_bug=True)
        if is_compensation or stops_run(error) or is_interruption(error) or workflows.is_closing:
            raise
        failure = CallFailure(executor, task, error)
        if isinstance(error, UnanimityError) or is_permanent(error):
            failure.log_expected()
        else:
            failure.log_final()
        return task.completed({"error": failure.record()}, workflows.limits[1])
    finally:
        # A cycle through the traceback would keep the function's variables alive.
        failure = None
        Internals(service).waits().clear(task.id)
    task.completed(tries.answer or {"value": None}, workflows.limits[0])


def _without_code(executor: CallExecutor, task: Task) -> None:
    if task.is_compensation:
        message = (
            f"{task.name}() no longer has a compensation in the current code; if it was moved, "
            f"import it in the module {task.module}"
        )
        return executor.hold(task, message)
    # The function was not replayed, so the run was aborted, and this pivot has not committed.
    task.completed({"stopped": ABANDONED}, executor.workflows.limits[1])


def _recorded_result(work: Any, result: Any) -> Any:
    try:
        return work.record_result(result)
    except InvalidRequest as problem:
        # As for a step, this is a programming error, and must not cause compensation.
        raise InvalidUse(str(problem)) from problem


async def _recover(
    service: ServiceCore, task: Task, tries: Attempts, outage: Backoff, error: Exception
) -> None:
    """Like `Attempts.recover`, but transient errors are retried without a limit."""
    try:
        is_conflict = isinstance(error, UnanimityError) and error.code == "request.conflict"
        if is_conflict and await _is_foreign(service, task.id, task):
            raise id_is_taken(task.id) from error
        await tries.recover(error)
    except Exception as final:
        if requested_delay(final) is not None or not is_temporary(final):
            raise
        Internals(service).waits().note(task.id, f"{task.name}() is failing: {final!r}"[:2_000])
        await outage.sleep()
    finally:
        # Its traceback has this frame.
        del error


async def _attempt(
    tx: Transaction,
    function: Callable[[Any], Any],
    record: Callable[[Transaction, Any], None],
) -> None:
    """Call the function in a transaction. Cancellation aborts the transaction."""

    def abort() -> None:
        # A transaction that is waiting for a lock has no record that the next task could find.
        TransactionInternals(tx).abort_soon(ABANDONED)

    if not is_async(function):
        return await _attempt_in_thread(tx, function, record, abort)
    try:
        async with tx:
            try:
                is_flushed = await flush_async(tx, result := await function(tx))
            except (Exception, asyncio.CancelledError):
                await join_threads(has_failed=True)
                raise
            await join_threads()
            if is_flushed:
                record(tx, result)
    except asyncio.CancelledError:
        abort()
        raise


class _GivenUp(Exception):
    """The workflow has abandoned the transaction of a synchronous function."""


async def _attempt_in_thread(
    tx: Transaction,
    function: Callable[[Any], Any],
    record: Callable[[Transaction, Any], None],
    abort: Callable[[], None],
) -> None:
    """Like `_attempt`, for a synchronous function. It cannot be interrupted, so it is awaited."""
    is_given_up = Event()

    def in_thread() -> None:
        with suppress(_GivenUp), TransactionInternals(tx).blocking() as blocking:
            if iscoroutine(result := function(blocking)):
                result.close()
                raise InvalidUse(
                    f"{result.__name__}() is async, but a synchronous function passes the "
                    "transaction to it; define its wrapper with async def"
                )
            if flush(tx, result):
                record(tx, result)
            if is_given_up.is_set():
                raise _GivenUp

    def give_up() -> None:
        is_given_up.set()
        abort()

    await run_to_completion(in_step_thread(in_thread), give_up)


keep_module_name(__name__)
