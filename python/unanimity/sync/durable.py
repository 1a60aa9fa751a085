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

import asyncio
from collections.abc import Callable, Iterable
from datetime import timedelta
from functools import partial
from typing import Any, ParamSpec, TypeVar, cast, overload

from .. import durable as _durable
from .._workflows.definitions import StepFunction, WorkflowFunction
from .._workflows.run import current_run
from .._workflows.turns import awaited
from ..durable import (
    Backoff,
    RetryAfter,
    StepFailed,
    WorkflowCancelled,
    WorkflowDescription,
    WorkflowMessage,
    WorkflowStep,
    WorkflowSummary,
    idempotency_key,
    logger,
    now,
    patched,
    random,
    run_id,
    saga,
    transaction,
    uuid4,
)

__all__ = [
    "Backoff",
    "RetryAfter",
    "WorkflowDescription",
    "WorkflowMessage",
    "WorkflowStep",
    "WorkflowSummary",
    "StepFailed",
    "WorkflowCancelled",
    "idempotency_key",
    "logger",
    "map",
    "now",
    "patched",
    "random",
    "receive",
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
_Item = TypeVar("_Item")


@overload
def workflow(
    function: Callable[_Parameters, _Result], /
) -> WorkflowFunction[_Parameters, _Result]: ...
@overload
def workflow(
    *, name: str | None = None
) -> Callable[[Callable[_Parameters, _Result]], WorkflowFunction[_Parameters, _Result]]: ...
def workflow(function: Any = None, /, *, name: str | None = None) -> Any:
    """Decorate a synchronous function as a workflow, like `unanimity.durable.workflow`."""
    return _durable.workflow(function) if function is not None else _durable.workflow(name=name)


@overload
def step(function: Callable[_Parameters, _Result], /) -> Callable[_Parameters, _Result]: ...
@overload
def step(
    *,
    compensation: Callable[..., Any] | None = None,
    pivot: bool = False,
    read_only: bool = False,
    max_retries: int | None = None,
    timeout_seconds: float | None = None,
    permanent: tuple[type[BaseException], ...] = (),
    name: str | None = None,
    backoff: Backoff | None = None,
) -> Callable[[Callable[_Parameters, _Result]], Callable[_Parameters, _Result]]: ...
def step(function: Any = None, /, **options: Any) -> Any:
    """Decorate a synchronous function as a step, like `unanimity.durable.step`."""

    def make(given: Any) -> Any:
        made: StepFunction[Any, Any] = _durable.step(**options)(given)
        made.call_plainly()
        return made

    return make if function is None else make(function)


def sleep(seconds: float | timedelta) -> None:
    """Sleep for the given time, which can span days and restarts."""
    _durable.sleep(seconds)


def receive(
    topic: str, kind: Any = Any, *, timeout_seconds: float | timedelta | None = None
) -> Any:
    """Wait for a message that was sent to this run with `service.send`, and return its value."""
    return _durable.receive(topic, kind, timeout_seconds=timeout_seconds)


def map(function: Callable[[_Item], _Result], items: Iterable[_Item]) -> list[_Result]:
    """Call a step or a child workflow for all items concurrently, and return the results."""
    current_run("durable.map()")
    calls: list[Callable[[], Any]] = [partial(function, item) for item in items]

    async def all_of() -> list[Any]:
        return list(await asyncio.gather(*(call() for call in calls)))

    return cast("list[_Result]", awaited(all_of))
