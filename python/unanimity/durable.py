"""Workflows: ordinary functions that either complete or are compensated, even across crashes.

    from unanimity import CoordinationService, durable

    @durable.step
    async def reserve(item): ...

    @durable.workflow
    async def order(item):
        await reserve(item)

    async with CoordinationService(stores, workflows=[order]) as service:
        run = await service.start_workflow(order, "lamp", id="order-7")
        await run.result()

The other functions are for use inside a workflow. Each returns the same value on replay.
"""

from __future__ import annotations

import asyncio
import logging
import random as _random
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from contextvars import Token
from datetime import datetime, timedelta, timezone
from functools import partial
from types import TracebackType
from typing import Any, Concatenate, Literal, NoReturn, ParamSpec, Protocol, TypeVar, cast, overload
from uuid import UUID

from ._base.arguments import NAME_MAX
from ._base.log import logger as named_logger
from ._exceptions import DraftOutdated, InvalidRequest, InvalidUse
from ._governance.drafts.changes import KeyChange
from ._governance.drafts.draft import ServiceDraft
from ._governance.drafts.in_workflow import Draft, DraftDecision
from ._governance.drafts.proposal import Proposal
from ._workflows.client.bulk_actions import BulkResult
from ._workflows.client.dispatcher_listing import QueueChange, QueueSummary, ScheduleSummary
from ._workflows.client.queue_handle import QueueHandle
from ._workflows.client.reruns import PlannedStep, RerunPlan
from ._workflows.client.run_description import (
    WorkflowDescription,
    WorkflowFailure,
    WorkflowMessage,
    WorkflowStep,
)
from ._workflows.client.run_handle import WorkflowRun
from ._workflows.client.run_listing import WorkflowSummary
from ._workflows.client.schedules import Schedule
from ._workflows.declarations import fan_out, streams
from ._workflows.declarations.decorators import (
    CallKind,
    StepFunction,
    StepOptions,
    WorkflowFunction,
    check_compensation,
    checked_timeout,
    step_options,
)
from ._workflows.declarations.fan_out import ChildRun
from ._workflows.declarations.inline_steps import call_function
from ._workflows.declarations.queues import Queue
from ._workflows.declarations.remote_workflows import remote_workflow
from ._workflows.declarations.retry_policy import Backoff, RetryAfter
from ._workflows.declarations.run_options import RunOptions
from ._workflows.declarations.step_binding import as_function
from ._workflows.declarations.step_context import WorkflowInfo, current_info, send_heartbeat
from ._workflows.declarations.streams import StreamItem
from ._workflows.declarations.string_limits import limited_text
from ._workflows.declarations.transactions import TransactionBlock, TransactionFunction
from ._workflows.errors import StepFailed, WorkflowCancelled, WorkflowTimedOut
from ._workflows.replay.context_variables import CURRENT_TASK
from ._workflows.replay.run_state import current_run, run_here
from ._workflows.replay.sync_thread import BLOCKS, awaited

__all__ = [
    "Backoff",
    "RetryAfter",
    "WorkflowDescription",
    "WorkflowFailure",
    "WorkflowMessage",
    "WorkflowStep",
    "WorkflowSummary",
    "StepFailed",
    "WorkflowCancelled",
    "WorkflowTimedOut",
    "WorkflowInfo",
    "WorkflowRun",
    "ChildRun",
    "Draft",
    "DraftDecision",
    "DraftOutdated",
    "KeyChange",
    "Proposal",
    "ServiceDraft",
    "Queue",
    "QueueSummary",
    "QueueChange",
    "QueueHandle",
    "BulkResult",
    "PlannedStep",
    "RerunPlan",
    "Schedule",
    "ScheduleSummary",
    "StreamItem",
    "call",
    "continue_as_new",
    "publish",
    "start_child",
    "heartbeat",
    "idempotency_key",
    "info",
    "logger",
    "map",
    "now",
    "patched",
    "random",
    "receive",
    "remote",
    "run_id",
    "saga",
    "sleep",
    "step",
    "transaction",
    "uuid4",
    "workflow",
]

_Parameters = ParamSpec("_Parameters")
_Item = TypeVar("_Item")
_Result = TypeVar("_Result")


class _StepDecorator(Protocol):
    """Creates a step from an async or a synchronous function."""

    @overload
    def __call__(
        self, function: Callable[_Parameters, Awaitable[_Result]], /
    ) -> StepFunction[_Parameters, _Result]: ...
    @overload
    def __call__(
        self, function: Callable[_Parameters, _Result], /
    ) -> StepFunction[_Parameters, _Result]: ...


@overload
def workflow(
    function: Callable[_Parameters, Awaitable[_Result]], /
) -> WorkflowFunction[_Parameters, _Result]: ...
@overload
def workflow(
    *,
    name: str | None = None,
    queue: Queue | None = None,
    key: str | None = None,
    debounce_seconds: float | timedelta | None = None,
    debounce_max_seconds: float | timedelta | None = None,
    replace: bool = False,
    join: bool = False,
    timeout_seconds: float | timedelta | None = None,
) -> Callable[
    [Callable[_Parameters, Awaitable[_Result]]], WorkflowFunction[_Parameters, _Result]
]: ...
def workflow(
    function: Any = None,
    /,
    *,
    name: str | None = None,
    queue: Queue | None = None,
    key: str | None = None,
    debounce_seconds: float | timedelta | None = None,
    debounce_max_seconds: float | timedelta | None = None,
    replace: bool = False,
    join: bool = False,
    timeout_seconds: float | timedelta | None = None,
) -> Any:
    """Decorate an `async def` function as a workflow: a function that resumes after a crash.

    Register it with a service through `workflows=[...]`, and start it with
    `service.start_workflow`.

    To resume a run, for example after a crash, the service calls the function again from the start,
    and gives it the recorded results of its steps. This is called a replay. Code outside steps
    therefore runs many times, and must have no side effects. It may depend only on the workflow's
    arguments, the results of its steps, and the functions of `unanimity.durable`.

    Args:
        function: The function to decorate.
        name: The name under which runs are recorded. Set it to keep the old name when you rename
            the function.
        queue: A `Queue` that limits how many runs work at a time. Each run waits until the queue
            lets it start.
        key: The name of the parameter by which runs are grouped, such as "tenant". The argument
            that a run gets for that parameter is the run's key. Queues, debouncing, `replace` and
            `join` apply to each key separately.
        debounce_seconds: Delays each run by this long. If you start another run with the same key
            during the delay, only the newer run is executed, and the delay begins again.
        debounce_max_seconds: Limits the total delay. If runs with the same key keep being started,
            the newest one is executed this long after the first one was started.
        replace: Whether starting a run cancels the unfinished run that has the same key.
        join: Whether to hand a new run over to the unfinished run that has the same key, if there
            is one. The new run is then not executed. Messages that you send to the new run go to
            the unfinished run, and the new run's handle acts on that run: `result()`, for example,
            returns its result. Suppose that you start the new run and send it a message in one
            transaction, and the workflow function returns without reading that message. If the
            function has ever called `receive` for the message's topic, the service calls the
            function again, so that it can read the message. Otherwise the message is dropped.
        timeout_seconds: If a run has not finished within this time, it is cancelled, and fails with
            `WorkflowTimedOut`. The time counts from the run's start, or from the time that you have
            set with `options(start_at=...)`.

    Examples:
        >>> from unanimity import durable
        >>> @durable.step
        ... async def greet(name: str) -> str:
        ...     return f"hello {name}"
        >>> @durable.workflow
        ... async def welcome(name: str) -> str:
        ...     return await greet(name)
        >>> service = memory_service(workflows=[welcome])
        >>> run = await service.start_workflow(welcome, "ann", id="welcome-ann")
        >>> await run.result()
        'hello ann'
    """
    options = RunOptions(
        queue,
        key,
        debounce_seconds,
        debounce_max_seconds,
        replace,
        timeout_seconds=timeout_seconds,
        joins=join,
    )
    if function is None:
        return lambda given: WorkflowFunction(given, name, options)
    return WorkflowFunction(function, name, options)


@overload
def step(
    function: Callable[_Parameters, Awaitable[_Result]], /
) -> StepFunction[_Parameters, _Result]: ...
@overload
def step(function: Callable[_Parameters, _Result], /) -> StepFunction[_Parameters, _Result]: ...
@overload
def step(
    *,
    compensation: Callable[..., Any] | None = None,
    pivot: bool = False,
    read_only: bool = False,
    max_retries: int | None = None,
    timeout_seconds: float | timedelta | None = None,
    permanent: tuple[type[BaseException], ...] = (),
    name: str | None = None,
    backoff: Backoff | None = None,
    queue: Queue | None = None,
    key: str | None = None,
    in_doubt: tuple[type[BaseException], ...] = (),
) -> _StepDecorator: ...
def step(
    function: Any = None,
    /,
    *,
    compensation: Callable[..., Any] | None = None,
    pivot: bool = False,
    read_only: bool = False,
    max_retries: int | None = None,
    timeout_seconds: float | timedelta | None = None,
    permanent: tuple[type[BaseException], ...] = (),
    name: str | None = None,
    backoff: Backoff | None = None,
    queue: Queue | None = None,
    key: str | None = None,
    in_doubt: tuple[type[BaseException], ...] = (),
) -> Any:
    """Decorate a function as a step: a part of a workflow whose result is recorded in the journal.

    The function can be async or synchronous. In both cases, the workflow awaits the call.

    Once its result is recorded, the step is not called again. If it raises, it is retried up to
    `max_retries` times, with the delays of `backoff`, and then the workflow receives the error.
    Errors in `permanent` are not retried. If you do not set `max_retries`, a step is retried three
    times, not counting the attempts that fail because a server is unreachable or overloaded.

    If the process crashes before the result is recorded, the step runs again. Pass
    `idempotency_key()` to external services, such as a payment provider, so that they can recognize
    the repeated call.

    Args:
        function: The function to decorate.
        compensation: Undoes the step if the workflow fails. This function receives the step's
            arguments by name, and needs parameters only for those that it uses. If it has a
            parameter named `result`, that parameter receives the step's result, or None if it is
            unknown whether the step succeeded.
        pivot: Whether the step is the point of no return. Once such a step, called a pivot, has
            succeeded, the steps before it are no longer compensated, even if the workflow fails.
        read_only: Whether the step changes nothing, like a call to a language model. This matters
            if a resumed run calls a finished step with different arguments than before, for example
            after a code change. Normally, the run is then parked: it waits for corrected code. A
            read-only step returns its recorded result instead, and the run continues.
        max_retries: How many times a failed step is retried.
        timeout_seconds: How long each attempt may take.
        permanent: The exception classes that mean that the step was rejected and had no effect,
            such as a declined card. After such an error, the step is neither retried nor
            compensated.
        name: The name under which calls are recorded. Set it to keep the old name when you rename
            the function.
        backoff: A `Backoff` that sets how long to wait before each retry.
        queue: A `Queue` that limits how many attempts run at a time. Each attempt waits until the
            queue lets it start.
        key: The name of one of the step's parameters, such as "tenant". The queue's `max_per_key`
            limit applies separately to each value of that parameter. By default, the step uses its
            run's key, which is set by the `key` option of `workflow`.
        in_doubt: For a pivot, the exception classes after which the step may or may not have taken
            effect. The outcome is always treated as unknown after a timeout or a lost connection.
            Usually, pass `(Exception,)`, so that it is treated as unknown after every error that is
            not in `permanent`. If the outcome is still unknown after the last retry, and the pivot
            has no compensation, the run waits for an operator. An exception that also matches
            `permanent` counts as permanent.

    Examples:
        >>> from unanimity import durable
        >>> def give_back(item: str) -> None:
        ...     print("give back the", item)
        >>> @durable.step(compensation=give_back)
        ... async def reserve(item: str) -> None: ...
        >>> @durable.workflow
        ... async def order(item: str) -> None:
        ...     await reserve(item)
        ...     raise RuntimeError("no courier")
        >>> service = memory_service(workflows=[order])
        >>> run = await service.start_workflow(order, "lamp")
        >>> try:
        ...     await run.result()
        ... except RuntimeError as error:
        ...     print(error)
        give back the lamp
        no courier
    """
    options = step_options(
        max_retries,
        permanent,
        backoff,
        in_doubt,
        compensation=compensation,
        is_pivot=pivot,
        is_read_only=read_only,
        timeout_seconds=checked_timeout(timeout_seconds),
        queue=queue,
        key=key,
    )

    def make(given: Any) -> StepFunction[Any, Any]:
        given = as_function(given, name)
        if compensation is not None:
            check_compensation(compensation, given)
        return StepFunction(given, options, name)

    return make if function is None else make(function)


def call(
    name: str,
    function: Callable[[], Any],
    *,
    max_retries: int | None = None,
    timeout_seconds: float | timedelta | None = None,
    permanent: tuple[type[BaseException], ...] = (),
    backoff: Backoff | None = None,
    queue: Queue | None = None,
) -> Coroutine[Any, Any, Any]:
    """In a workflow, run `function()` as a step called `name`, and record its result.

    The arguments of an ordinary step are stored in the journal. If a step needs a value that cannot
    be stored, such as an open connection, use `call` instead, and let `function` take the value
    from its enclosing scope. The call cannot have a compensation. The keyword arguments mean the
    same as for `durable.step`.

    The journal also records a hash of the strings, bytes, integers and UUIDs that the function
    takes from its scope, such as `url` in `lambda: fetch(url)`. If you repeat the run with
    `WorkflowRun.rerun`, the new run compares these hashes to find the recorded result of each call.

    Examples:
        >>> from unanimity import durable
        >>> @durable.workflow
        ... async def shout(text: str) -> str:
        ...     return await durable.call("upper", lambda: text.upper())
        >>> run = await memory_service(workflows=[shout]).start_workflow(shout, "hello")
        >>> await run.result()
        'HELLO'
    """
    # The caller may pass the time that it has left, in which case the call times out at once.
    is_over = isinstance(timeout_seconds, (int, float)) and timeout_seconds <= 0
    seconds = 0 if is_over else checked_timeout(timeout_seconds)
    options = step_options(max_retries, permanent, backoff, timeout_seconds=seconds, queue=queue)
    return call_function(name, function, options)


@overload
def map(
    function: Callable[[_Item], Awaitable[_Result]],
    items: Iterable[_Item],
    *,
    window: int | None = None,
    return_exceptions: Literal[False] = False,
) -> Awaitable[list[_Result]]: ...
@overload
def map(
    function: Callable[[_Item], Awaitable[_Result]],
    items: Iterable[_Item],
    *,
    window: int | None = None,
    return_exceptions: bool,
) -> Awaitable[list[_Result | Exception]]: ...
def map(
    function: Any, items: Any, *, window: int | None = None, return_exceptions: bool = False
) -> Any:
    """Call a step or a child workflow for each item, and return the results in the items' order.

    At most `window` calls run at a time. If a call fails, the unfinished calls are cancelled and
    compensated, and then its error is raised. With `return_exceptions=True`, all items are
    processed, and errors are returned in place of results.

    Examples:
        >>> from unanimity import durable
        >>> @durable.workflow
        ... async def count(text: str) -> int:
        ...     return len(text)
        >>> @durable.workflow
        ... async def total(texts: list[str]) -> list[int]:
        ...     return await durable.map(count, texts, window=2)
        >>> service = memory_service(workflows=[count, total])
        >>> await (await service.start_workflow(total, ["a", "bb", "ccc"])).result()
        [1, 2, 3]
    """
    calls = fan_out.calls_for(function, items)
    return _in_run("map", fan_out.map_calls, *calls, window, return_exceptions)


def start_child(
    workflow: WorkflowFunction[_Parameters, _Result],
    /,
    *args: _Parameters.args,
    **kwargs: _Parameters.kwargs,
) -> Awaitable[ChildRun[_Result]]:
    """From a workflow, start another workflow as its child, without waiting for the result.

    Returns a `ChildRun`, with which you can wait for the child, send it a message, or cancel it.

    To choose the child's id, pass `workflow.options(id=...)` as the workflow. If the child has not
    finished when its parent returns, it is cancelled.

    Examples:
        >>> from unanimity import durable
        >>> @durable.workflow
        ... async def double(number: int) -> int:
        ...     return 2 * number
        >>> @durable.workflow
        ... async def parent() -> int:
        ...     child = await durable.start_child(double, 4)
        ...     return await child.result()
        >>> await (await memory_service(workflows=[double, parent]).start_workflow(parent)).result()
        8
    """
    return _in_run("start_child", fan_out.start_child, fan_out.child_call(workflow, args, kwargs))


def remote(name: str, *, queue: str | None = None) -> WorkflowFunction[..., Any]:
    """Refer to a workflow by its name, to start, schedule or call it without importing its code.

    Use the result in place of the workflow function, as in
    `service.start_workflow(remote("ingest"))`.

    The process that executes the workflow, the worker, checks the arguments and applies the options
    of the workflow's decorator.

    Without the workflow's code, your process cannot see whether the workflow's decorator names a
    queue. The run therefore normally enters that queue only after a worker has read the run from
    the journal. To have the run enter the queue immediately, pass the queue's name as `queue`.

    Examples:
        >>> from unanimity import durable
        >>> @durable.workflow
        ... async def ingest(file: str) -> str:
        ...     return f"read {file}"
        >>> service = memory_service(workflows=[ingest])
        >>> run = await service.start_workflow(durable.remote("ingest"), "a.pdf")
        >>> await run.result()
        'read a.pdf'
    """
    return remote_workflow(name, queue)


def continue_as_new(
    workflow: WorkflowFunction[_Parameters, Any],
    /,
    *args: _Parameters.args,
    **kwargs: _Parameters.kwargs,
) -> Awaitable[NoReturn]:
    """Restart the current run's workflow function with new arguments, and with an empty history.

    This call does not return. Pass the run's own workflow function as `workflow`.

    A run's history is the record of its steps and messages, and resuming the run takes longer as
    the history grows. Call this regularly in a run that never ends.

    The run keeps its id, its unread messages, its labels and the values that it has published. If
    it has a queue, it also keeps its slot there. Its earlier steps can no longer be compensated.
    Raises `InvalidUse` if a step or a child has not finished yet.

    Examples:
        >>> from unanimity import durable
        >>> @durable.workflow
        ... async def countdown(left: int) -> str:
        ...     if left:
        ...         await durable.continue_as_new(countdown, left - 1)
        ...     return "done"
        >>> run = await memory_service(workflows=[countdown]).start_workflow(countdown, 3)
        >>> await run.result()
        'done'
    """
    run = current_run("durable.continue_as_new()")
    own = run.workflow
    if not isinstance(workflow, WorkflowFunction) or workflow.name != own.name:
        raise InvalidUse(
            f"the first argument of continue_as_new() must be the run's own workflow, {own.name}, "
            f"got {workflow!r}"
        )
    if workflow.has_options:
        raise InvalidUse("a run keeps its options when it continues as new; remove .options(...)")
    try:
        arguments = own.shape.bind(args, kwargs, own.name)
    except InvalidRequest as problem:
        # A programming error parks the run, whereas another error would end it.
        raise InvalidUse(f"the run cannot continue as new: {problem}") from problem
    return _in_run("continue_as_new", run.continue_as_new, arguments)


def _in_run(name: str, function: Callable[..., Any], *arguments: Any) -> Awaitable[Any]:
    """Call an async function on the run's loop. A missing `await` parks the run."""
    run = current_run(f"durable.{name}()")
    return cast("Awaitable[Any]", awaited(lambda: run.tracked(name, function(*arguments))))


def publish(stream: str, value: Any) -> Awaitable[None]:
    """Append a value to a stream of the current run, from the workflow or from one of its steps.

    A stream is a named list of values with which a run reports its progress or output. This call
    does not wait until the value is on disk. Once the value is on disk, any process can read it
    with `WorkflowRun.follow` or `WorkflowRun.latest`. In a synchronous function, omit the `await`.

    Args:
        stream: The name that readers pass to `follow` or `latest`.
        value: Any value that the journal can store.

    Examples:
        >>> from unanimity import durable
        >>> @durable.workflow
        ... async def ingest() -> None:
        ...     await durable.publish("progress", 100)
        >>> run = await memory_service(workflows=[ingest]).start_workflow(ingest)
        >>> await run.result()
        >>> await run.latest("progress", int)
        100
    """
    return streams.publish(stream, value)


@overload
def transaction(
    function: Callable[Concatenate[Any, _Parameters], Awaitable[_Result]], /
) -> TransactionFunction[_Parameters, _Result]: ...
@overload
def transaction(
    function: Callable[Concatenate[Any, _Parameters], _Result], /
) -> TransactionFunction[_Parameters, _Result]: ...
@overload
def transaction(
    *,
    compensation: Callable[..., Any] | None = None,
    pivot: bool = False,
    name: str | None = None,
) -> TransactionBlock: ...
def transaction(
    function: Any = None,
    /,
    *,
    compensation: Callable[..., Any] | None = None,
    pivot: bool = False,
    name: str | None = None,
) -> Any:
    """In a workflow, change several stores atomically, as one step that takes effect exactly once.

    Use it either as a block, `async with durable.transaction() as tx`, or as a decorator, with or
    without parentheses. A decorated function receives the transaction as its first argument. Use
    the decorator if the transaction has to read data, call `tx.lock` or call `tx.enlist`, because a
    block cannot do that.

    You can define a second transaction that undoes the first if the workflow fails. It also takes
    effect exactly once. In a block, add its operations to `tx.compensation`. With the decorator,
    pass a function as `compensation`. That function receives the transaction first, and then the
    decorated function's arguments by name, like the compensation of a `step`.

    Args:
        function: The function to decorate. Omit it in `async with durable.transaction() as tx`.
        compensation: A function that adds the operations that undo this transaction.
        pivot: Whether the transaction is the point of no return. Once such a transaction has
            committed, the steps before it are no longer compensated, even if the workflow fails.
        name: The name under which the transaction is recorded as a step of the run.

    Examples:
        >>> from unanimity import durable
        >>> @durable.workflow
        ... async def receive_lamps(pieces: int) -> None:
        ...     async with durable.transaction() as tx:
        ...         tx.on("stock").put("lamp", pieces)
        ...         tx.on("search").put("lamp", "a lamp")
        ...         tx.compensation.on("search").delete("lamp")
        >>> service = memory_service(["stock", "search"], workflows=[receive_lamps])
        >>> run = await service.start_workflow(receive_lamps, 5)
        >>> await run.result()
        >>> await service.stores["stock"].get("lamp")
        5
    """
    block = TransactionBlock(StepOptions(compensation, pivot, kind=CallKind.TRANSACTION), name)
    return block if function is None else block(function)


class saga:  # noqa: N801
    """A `with` block in a workflow, whose steps are undone if an exception leaves the block.

    The compensations of the block's steps run in reverse order. If you catch the exception, the
    steps before the block stay in effect, and the workflow can continue, for example to try an
    alternative.

    Examples:
        >>> from unanimity import durable
        >>> @durable.step(compensation=lambda hotel: print("free the room in", hotel))
        ... async def book_room(hotel: str) -> None: ...
        >>> @durable.workflow
        ... async def trip(hotels: list[str]) -> str:
        ...     for hotel in hotels:
        ...         try:
        ...             with durable.saga():
        ...                 await book_room(hotel)
        ...                 if hotel == "Ritz":
        ...                     raise ValueError("too expensive")
        ...                 return hotel
        ...         except ValueError:
        ...             continue
        >>> service = memory_service(workflows=[trip])
        >>> run = await service.start_workflow(trip, ["Ritz", "Inn"])
        >>> await run.result()
        free the room in Ritz
        'Inn'
    """

    def __init__(self) -> None:
        """Create the block, for use in a `with` statement."""
        self._block: int | None = None
        self._token: Token[tuple[int, ...]] | None = None

    def __enter__(self) -> saga:
        self._block = current_run("durable.saga()").begin_block()
        self._token = BLOCKS.set((*BLOCKS.get(), self._block))
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        assert self._token is not None and self._block is not None, "it was entered"
        BLOCKS.reset(self._token)
        if kind is not None:
            current_run("durable.saga()").undo_block(self._block)


def sleep(seconds: float | timedelta) -> Awaitable[None]:
    """Pause the workflow for the given time, even for days. The sleep continues after a restart.

    In a workflow function, `asyncio.sleep` behaves in the same way.

    Examples:
        >>> from unanimity import durable
        >>> from unanimity.testing import skip_time
        >>> @durable.workflow
        ... async def remind(user: str) -> str:
        ...     await durable.sleep(3 * 86_400)
        ...     return f"three days later, {user}"
        >>> service = memory_service(workflows=[remind])
        >>> run = await service.start_workflow(remind, "ann")
        >>> await skip_time(service, 3 * 86_400)
        >>> await run.result()
        'three days later, ann'
    """
    current_run("durable.sleep()")
    return cast("Awaitable[None]", awaited(partial(asyncio.sleep, _in_seconds(seconds))))


def _in_seconds(time: float | timedelta) -> float:
    return time.total_seconds() if isinstance(time, timedelta) else time


@overload
def receive(
    topic: str, kind: type[_Result], *, timeout_seconds: float | timedelta | None = None
) -> Awaitable[_Result]: ...
@overload
def receive(
    topic: str, kind: Any = Any, *, timeout_seconds: float | timedelta | None = None
) -> Awaitable[Any]: ...
def receive(
    topic: str, kind: Any = Any, *, timeout_seconds: float | timedelta | None = None
) -> Awaitable[Any]:
    """Wait for a message that was sent to this run with `service.send`, and return its value.

    If a message has arrived before this call, the call returns it immediately. If you pass a type
    as `kind`, such as a dataclass, the value is converted to that type. A message that cannot be
    converted is skipped with a warning. Raises `TimeoutError` if no message has arrived after
    `timeout_seconds`.

    Args:
        topic: The name that the sender passes to `service.send`.
        kind: The type of the value. By default, any value is accepted.
        timeout_seconds: How long to wait, or None to wait indefinitely.

    Examples:
        >>> from unanimity import durable
        >>> @durable.workflow
        ... async def payment() -> int:
        ...     return await durable.receive("paid", int, timeout_seconds=3600)
        >>> service = memory_service(workflows=[payment])
        >>> run = await service.start_workflow(payment, id="order-7")
        >>> await service.send("order-7", "paid", 90, id="webhook-1")
        True
        >>> await run.result()
        90
    """
    receive = current_run("durable.receive()").receive
    limited_text(topic, "topic", NAME_MAX)
    seconds = None if timeout_seconds is None else _in_seconds(timeout_seconds)
    return cast("Awaitable[Any]", awaited(partial(receive, topic, kind, seconds)))


def now() -> datetime:
    """Return the current time in UTC. In a workflow function, use this instead of `datetime.now`.

    To resume a run, for example after a crash, the service calls the workflow function again from
    the start. This is called a replay. In a replay, each call of `now` returns the same time as it
    did originally.

    This clock advances only when the workflow receives something, such as a step's result, a
    message or the end of a sleep.

    Examples:
        >>> from unanimity import durable
        >>> @durable.workflow
        ... async def waits() -> float:
        ...     began = durable.now()
        ...     await durable.sleep(0.01)
        ...     return (durable.now() - began).total_seconds()
        >>> service = memory_service(workflows=[waits])
        >>> run = await service.start_workflow(waits)
        >>> await run.result() >= 0.01
        True
    """
    return datetime.fromtimestamp(current_run("durable.now()").now, timezone.utc)


def random() -> _random.Random:
    """Return a random number generator that is safe to use in a workflow function.

    To resume a run, for example after a crash, the service calls the workflow function again from
    the start. This is called a replay. In a replay, this generator yields the same numbers as it
    did originally.

    Examples:
        >>> from unanimity import durable
        >>> @durable.workflow
        ... async def draw(names: list[str]) -> str:
        ...     return durable.random().choice(names)
        >>> service = memory_service(workflows=[draw])
        >>> run = await service.start_workflow(draw, ["ann"])
        >>> await run.result()
        'ann'
    """
    return current_run("durable.random()").random


def run_id() -> str:
    """Return the id of the current workflow run, such as "order-7".

    You can call this in the workflow function, and in its steps.

    Examples:
        >>> from unanimity import durable
        >>> @durable.workflow
        ... async def order() -> str:
        ...     return durable.run_id()
        >>> service = memory_service(workflows=[order])
        >>> run = await service.start_workflow(order, id="order-7")
        >>> await run.result()
        'order-7'
    """
    in_step = CURRENT_TASK.get(None)
    return current_run("durable.run_id()").id if in_step is None else in_step.task.run_id


def uuid4() -> UUID:
    """Return a random UUID. In a workflow function, use this instead of `uuid.uuid4`.

    To resume a run, for example after a crash, the service calls the workflow function again from
    the start. This is called a replay. In a replay, each call of `uuid4` returns the same UUID as
    it did originally.

    Examples:
        >>> from unanimity import durable
        >>> @durable.workflow
        ... async def ticket() -> int:
        ...     return durable.uuid4().version
        >>> service = memory_service(workflows=[ticket])
        >>> run = await service.start_workflow(ticket)
        >>> await run.result()
        4
    """
    return UUID(int=current_run("durable.uuid4()").unique_bits(128), version=4)


def patched(name: str) -> bool:
    """Return whether this run should follow the new code, after you have changed its workflow.

    `name` is a name that you choose for the change.

    To change a workflow while some of its runs are unfinished, put the new code inside `if
    durable.patched(name):`. The result is False for a run that had already passed this point with
    the old code, so that run keeps following the old code. For all other runs, it is True.

    Examples:
        >>> from unanimity import durable
        >>> @durable.step
        ... async def take_gift_card(order: str) -> str:
        ...     return f"{order} with a gift card"
        >>> @durable.workflow
        ... async def pay(order: str) -> str:
        ...     if durable.patched("gift-card"):
        ...         order = await take_gift_card(order)
        ...     return order
        >>> service = memory_service(workflows=[pay])
        >>> run = await service.start_workflow(pay, "order-7")
        >>> await run.result()
        'order-7 with a gift card'
    """
    return current_run("durable.patched()").patched(limited_text(name, "name", NAME_MAX))


def idempotency_key() -> str:
    """In a step, return a string with which an external service can recognize a repeated call.

    The string identifies this call of the step. It is the same in every attempt, and in the step's
    compensation. Pass it to a payment provider, for example, so that a retry does not charge twice.

    Examples:
        >>> from unanimity import durable
        >>> @durable.step
        ... async def charge(card: str) -> str:
        ...     return durable.idempotency_key()
        >>> @durable.workflow
        ... async def order(card: str) -> str:
        ...     return await charge(card)
        >>> service = memory_service(workflows=[order])
        >>> run = await service.start_workflow(order, "4711", id="order-7")
        >>> await run.result()
        'order-7/1/1'
    """
    if (running := CURRENT_TASK.get(None)) is None:
        raise InvalidUse(
            "idempotency_key() can be used only inside a step that a workflow has called"
        )
    return running.key


def info() -> WorkflowInfo:
    """Return the name and the labels of the current workflow run, as a `WorkflowInfo`.

    In a step, a transaction or a compensation, the result also has the step's name, and the number
    of the current attempt.

    Examples:
        >>> from unanimity import durable
        >>> @durable.step
        ... async def charge() -> str:
        ...     info = durable.info()
        ...     return f"{info.workflow}, {info.step}, attempt {info.attempt}"
        >>> @durable.workflow
        ... async def order() -> str:
        ...     return await charge()
        >>> await (await memory_service(workflows=[order]).start_workflow(order)).result()
        'order, charge, attempt 1'
    """
    return current_info()


def heartbeat(checkpoint: Any = ...) -> None:
    """Report that a step is making progress, which restarts its `timeout_seconds`. Do not await it.

    If the step should stop, this function raises an exception that derives from `BaseException`, so
    that `except Exception` does not catch it. That happens if the attempt was cancelled or has
    timed out, or if the service is closing and has already waited for the step as long as the
    setting `timeouts.drain_seconds` allows.

    To save the step's progress, pass a `checkpoint`. The latest checkpoint is written to the
    journal at most once every ten seconds, and again when the attempt ends. The next attempt finds
    it in `info().checkpoint`.

    Examples:
        >>> from unanimity import durable
        >>> @durable.step(timeout_seconds=60)
        ... def export() -> None:
        ...     for page in range(durable.info().checkpoint or 0, 3):
        ...         durable.heartbeat(page + 1)
        >>> @durable.workflow
        ... async def backup() -> None:
        ...     await export()
        >>> run = await memory_service(workflows=[backup]).start_workflow(backup)
        >>> await run.result()
        >>> (await run.describe()).steps[0].checkpoint
        3
    """
    send_heartbeat(checkpoint)


class _SilentInReplays(logging.Filter):
    def filter(self, record: logging.LogRecord) -> bool:
        run = run_here()
        return run is None or not run.is_replaying


class _Logger(logging.LoggerAdapter):  # type: ignore[type-arg]
    """A logger for workflows, which is silent during replay.

    Examples:
        >>> from unanimity import durable
        >>> @durable.workflow
        ... async def order(item: str) -> None:
        ...     durable.logger.info("begins with the %s", item)
        >>> service = memory_service(workflows=[order])
        >>> run = await service.start_workflow(order, "lamp")
        >>> await run.result()
    """


_log = named_logger("unanimity.durable")
_log.addFilter(_SilentInReplays())
logger = _Logger(_log, {})
"""A logger for workflow functions, which does not repeat messages when a run is resumed.

To resume a run, the service calls the workflow function again from the start. This logger is silent
while the function repeats the part that it has already executed.
"""
