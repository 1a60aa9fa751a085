"""`unanimity.sync.durable`: the API of `unanimity.durable` for programs without asyncio.

    from unanimity.sync import CoordinationService, durable

    @durable.step
    def reserve(item: str) -> str: ...

    @durable.workflow
    def order(item: str) -> str:
        ticket = reserve(item)
        durable.sleep(86_400)
        return ticket

A workflow runs in a dedicated thread, which it releases during long waits. Steps can also be
`async`, and both kinds of workflows can call the same steps.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from datetime import timedelta
from typing import (
    TYPE_CHECKING,
    Any,
    Concatenate,
    NoReturn,
    ParamSpec,
    Protocol,
    TypeVar,
    cast,
    overload,
)

from .. import durable as _durable
from .._exceptions import InvalidUse
from .._runtime.blocking import same_signature
from .._workflows.declarations.decorators import StepFunction, WorkflowFunction
from ..durable import (
    Backoff,
    BulkResult,
    ChildRun,
    Draft,
    DraftDecision,
    DraftOutdated,
    KeyChange,
    PlannedStep,
    Queue,
    QueueChange,
    QueueSummary,
    RerunPlan,
    RetryAfter,
    ScheduleSummary,
    StepFailed,
    StreamItem,
    WorkflowCancelled,
    WorkflowDescription,
    WorkflowFailure,
    WorkflowInfo,
    WorkflowMessage,
    WorkflowStep,
    WorkflowSummary,
    WorkflowTimedOut,
    heartbeat,
    idempotency_key,
    info,
    logger,
    now,
    patched,
    random,
    remote,
    run_id,
    saga,
    uuid4,
)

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
    "ChildRun",
    "Draft",
    "DraftDecision",
    "DraftOutdated",
    "KeyChange",
    "Queue",
    "QueueSummary",
    "ScheduleSummary",
    "QueueChange",
    "BulkResult",
    "PlannedStep",
    "RerunPlan",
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
_Result = TypeVar("_Result")
_Rest = ParamSpec("_Rest")
_Returned = TypeVar("_Returned", covariant=True)
_Item = TypeVar("_Item")


@overload
def workflow(
    function: Callable[_Parameters, _Result], /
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
) -> Callable[[Callable[_Parameters, _Result]], WorkflowFunction[_Parameters, _Result]]: ...
@same_signature(cast("Any", _durable.workflow))
def workflow(function: Any = None, /, **options: Any) -> Any:
    """Decorate a synchronous function as a workflow, like `unanimity.durable.workflow`."""
    make = _durable.workflow(**options)
    return make if function is None else make(function)


class _Step(Protocol[_Parameters, _Returned]):
    """A step, whose calls return its result."""

    __name__: str

    def __call__(self, *args: _Parameters.args, **kwargs: _Parameters.kwargs) -> _Returned: ...
    def options(
        self,
        *,
        timeout_seconds: float | timedelta | None = None,
        max_retries: int | None = None,
        backoff: Backoff | None = None,
    ) -> _Step[_Parameters, _Returned]: ...
    @overload
    def __get__(self, instance: None, owner: type) -> _Step[_Parameters, _Returned]: ...
    @overload
    def __get__(
        self: Callable[Concatenate[Any, _Rest], _Returned], instance: object, owner: type
    ) -> _Step[_Rest, _Returned]: ...


@overload
def step(function: Callable[_Parameters, _Result], /) -> _Step[_Parameters, _Result]: ...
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
) -> Callable[[Callable[_Parameters, _Result]], _Step[_Parameters, _Result]]: ...
def step(function: Any = None, /, **options: Any) -> Any:
    """Decorate a synchronous function as a step, like `unanimity.durable.step`."""

    def make(given: Any) -> Any:
        made: StepFunction[Any, Any] = _durable.step(**options)(given)
        made.call_plainly()
        return made

    return make if function is None else make(function)


if TYPE_CHECKING:
    from .._workflows.declarations.transactions import TransactionBlock

    class _Block(TransactionBlock):
        def __call__(  # type: ignore[override]
            self, function: Callable[Concatenate[Any, _Parameters], _Result]
        ) -> Callable[_Parameters, _Result]: ...

    # In a synchronous workflow, a call returns the result instead of a coroutine.
    @overload
    def transaction(
        function: Callable[Concatenate[Any, _Parameters], _Result], /
    ) -> Callable[_Parameters, _Result]: ...
    @overload
    def transaction(
        *,
        compensation: Callable[..., Any] | None = None,
        pivot: bool = False,
        name: str | None = None,
    ) -> _Block: ...
    def transaction(function: Any = None, /, **options: Any) -> Any:
        """Change several stores atomically, like `unanimity.durable.transaction`."""

else:
    transaction = _durable.transaction


def sleep(seconds: float | timedelta) -> None:
    """Sleep for the given time, which can span days and restarts."""
    _durable.sleep(seconds)


def receive(
    topic: str, kind: Any = Any, *, timeout_seconds: float | timedelta | None = None
) -> Any:
    """Wait for a message that was sent to this run with `service.send`, and return its value."""
    return _durable.receive(topic, kind, timeout_seconds=timeout_seconds)


def map(
    function: Callable[[_Item], _Result],
    items: Iterable[_Item],
    *,
    window: int | None = None,
    return_exceptions: bool = False,
) -> list[_Result]:
    """Call a step or a child workflow for each item concurrently, like `unanimity.durable.map`."""
    results = _durable.map(
        cast("Any", function), items, window=window, return_exceptions=return_exceptions
    )
    return cast("list[_Result]", results)


def call(name: str, function: Callable[[], _Result], **options: Any) -> _Result:
    """Call a function without arguments as a step, like `unanimity.durable.call`."""
    return cast("_Result", _durable.call(name, function, **options))


def start_child(
    workflow: WorkflowFunction[_Parameters, Any],
    /,
    *args: _Parameters.args,
    **kwargs: _Parameters.kwargs,
) -> Any:
    """Start a child workflow, and return a `ChildRun` whose methods need no `await`."""
    return _durable.start_child(workflow, *args, **kwargs)


def continue_as_new(
    workflow: WorkflowFunction[_Parameters, Any],
    /,
    *args: _Parameters.args,
    **kwargs: _Parameters.kwargs,
) -> NoReturn:
    """Call the current workflow again with these arguments and an empty history."""
    _durable.continue_as_new(workflow, *args, **kwargs)
    raise InvalidUse("an `async` workflow must use `await unanimity.durable.continue_as_new(...)`")


def publish(stream: str, value: Any) -> None:
    """Append a value to a stream of the current run, like `unanimity.durable.publish`."""
    _durable.publish(stream, value)
