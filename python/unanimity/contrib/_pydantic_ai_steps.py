"""Maps the operations of pydantic-ai to steps, and its external events to messages.

Invariants: an operation records only a digest of its arguments, so the journal grows linearly with
the conversation; step names and topics are stored data, and must not change.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from copy import copy
from dataclasses import dataclass, replace
from datetime import timedelta
from functools import partial
from hashlib import sha256
from typing import Any, Literal, cast

from pydantic import JsonValue
from pydantic_ai import FunctionToolset, RunContext
from pydantic_ai.durable_exec import (
    BoundDurableOperation,
    DurableOperation,
    DurableOperationId,
    ExternalEventError,
    ExternalEventWaiter,
    JournalCallableOperationBackend,
    RoleBasedOperationConfig,
    ToolsetCallToolId,
    is_non_retryable,
    model_error_retry_after,
)
from pydantic_ai.exceptions import ModelRequestRejectedError
from pydantic_core import PydanticSerializationError, to_jsonable_python

from .. import durable
from .._base.arguments import checked_text
from .._exceptions import InvalidRequest
from .._workflows.declarations.decorators import StepFunction, StepOptions, WorkflowFunction
from .._workflows.declarations.inline_steps import call_closure
from .._workflows.declarations.transactions import TransactionFunction
from .._workflows.replay.context_variables import CURRENT_TASK, IS_DYNAMIC_TOOL
from ._pydantic_ai_deps import checked_result, digests_of, with_changes
from ._pydantic_ai_fingerprints import fingerprint_of_operation

_NAME_MAX = 64
_RETRY_AFTER_SECONDS_MAX = 3600
_TOPIC_PREFIX = "answer-"
_RECORDED = (StepFunction, TransactionFunction, WorkflowFunction)
_PARAMS: ContextVar[object] = ContextVar("unanimity_params")
"""The parameters of the operation that is being dispatched."""


class _ByPredicate(type):
    def __instancecheck__(cls, error: Any) -> bool:
        return is_non_retryable(error) or isinstance(error, ModelRequestRejectedError)


class NotRetryable(Exception, metaclass=_ByPredicate):
    """Matches the errors that a retry cannot fix. For a group, that depends on its members."""


@dataclass(frozen=True)
class _Config:
    options: StepOptions
    tool_function: Callable[..., Any] | None = None


def _step_name(name: str) -> str:
    """Shorten a long name. It begins with the agent's name, and ends with the tool's."""
    if len(name) <= _NAME_MAX:
        return name
    return f"{name[:20]}~{sha256(name.encode()).hexdigest()[:8]}~{name[-34:]}"


async def _call(
    name: str,
    body: Callable[[], Awaitable[object]],
    config: _Config,
    fingerprint: str | None = None,
) -> object:
    async def attempt() -> Any:
        # Each attempt has its own context.
        IS_DYNAMIC_TOOL.set("__dynamic_toolset__" in name)
        try:
            return await body()
        except Exception as error:
            seconds = model_error_retry_after(error, maximum=_RETRY_AFTER_SECONDS_MAX)
            # A delay of zero gets the usual back-off, which prevents a busy loop.
            if seconds and not isinstance(error, config.options.permanent):
                raise durable.RetryAfter(seconds) from error
            raise

    return await call_closure(
        _step_name(name),
        attempt,
        replace(config.options, author="agent"),
        code=config.tool_function,
        fingerprint=fingerprint,
    )


def _function_of(tool: object) -> Any:
    """Return the program's function, if this is the tool of a `FunctionToolset`."""
    schema = getattr(getattr(tool, "call_func", None), "__self__", None)
    return getattr(schema, "function", None)


def finds_tool_functions() -> bool:
    """Whether `_function_of` works. Otherwise a tool that is a step would lose its compensation."""

    def sample() -> None:
        """Do nothing."""

    try:
        toolset = FunctionToolset[Any]([sample], max_retries=0)
        tool = toolset.tool_for_tool_def(toolset.tools["sample"].tool_def, ctx=cast(Any, None))
    except (AttributeError, TypeError):
        return False
    return _function_of(tool) is sample


def _tool_config(
    default: _Config, operation_id: DurableOperationId, tool: object, name: str
) -> _Config | Literal[False]:
    """Return False for a tool that records itself, so that the workflow calls it directly."""
    function = _function_of(tool)
    if isinstance(operation_id, ToolsetCallToolId) and isinstance(function, _RECORDED):
        return False
    return replace(default, tool_function=function)


def _context_in(params: object) -> RunContext[Any] | None:
    return getattr(params, "ctx", None) or getattr(params, "run_context", None)


async def _with_own_usage(call_tool: Callable[[Any], Awaitable[Any]], params: Any) -> Any:
    """Put what a tool adds to `ctx.usage` into its result, from which the framework applies it."""
    ctx, before = copy(params.ctx), copy(params.ctx.usage)
    # Concurrent tools must not count each other's requests.
    ctx.usage = copy(before)
    result = await call_tool(replace(params, ctx=ctx))
    return result if ctx.usage == before else replace(result, usage_delta=ctx.usage - before)


class _Bound(BoundDurableOperation[Any, Any, Any]):
    """Passes the parameters to `StepBackend.execute`, which does not receive them."""

    def __init__(self, bound: BoundDurableOperation[Any, Any, Any]) -> None:
        self._bound = bound

    @property
    def operation(self) -> DurableOperation[Any, Any, Any]:
        return self._bound.operation

    async def __call__(self, params: Any, *, config: object | None = None) -> Any:
        token = _PARAMS.set(params)
        try:
            return await self._bound(params, config=config)
        finally:
            _PARAMS.reset(token)


class StepBackend(JournalCallableOperationBackend[_Config]):
    """Runs each operation of an agent as a step."""

    def __init__(
        self, agent_name: str, model_id: str | None, *, model: StepOptions, others: StepOptions
    ) -> None:
        """Set the options for model requests, and for all other operations."""
        default = _Config(others)
        config = RoleBasedOperationConfig(
            model=_Config(replace(model, is_read_only=True)),
            event=default,
            capability=default,
            tool=default,
            resolve_tool=partial(_tool_config, default),
        )
        super().__init__(agent_name=agent_name, default_model_id=model_id, config=config)

    def bind(self, operation: DurableOperation[Any, Any, Any]) -> _Bound:
        """Track the operation's changes to the usage and the deps."""
        if isinstance(operation.operation_id, ToolsetCallToolId):
            operation = replace(operation, handler=partial(_with_own_usage, operation.handler))
        return _Bound(super().bind(operation))

    async def execute(
        self, *, name: str, body: Callable[[], Awaitable[object]], config: _Config, **_: object
    ) -> object:
        """Run the operation, or return its recorded result."""
        params = _PARAMS.get()
        ctx = _context_in(params)
        deps, before = getattr(ctx, "deps", None), None

        async def watched() -> object:
            nonlocal before
            # The changes of a failed attempt count too.
            before = digests_of(deps) if before is None else before
            return with_changes(name, await body(), before, deps)

        recorded = await _call(name, watched, config, fingerprint_of_operation(params, ctx))
        return checked_result(name, recorded, deps, is_replay=before is None)

    def execution_attempt(self) -> int:
        """Return the number of the current step's attempt."""
        return CURRENT_TASK.get().task.attempt


@dataclass
class MessageWaiter(ExternalEventWaiter):
    """Waits for a message. A resume token consists of the run id and a unique topic."""

    agent_name: str
    options: StepOptions

    async def wait(
        self, name: str, *, ask: Callable[[str], Awaitable[JsonValue]], timeout: timedelta | None
    ) -> JsonValue:
        """Call `ask` as a step. Unless it returns an answer, wait for `send_answer`."""
        topic = f"{_TOPIC_PREFIX}{durable.uuid4().hex}"
        asking = partial(ask, f"{durable.run_id()}/{topic}")
        answer = await _call(f"{self.agent_name}__ask.{name}", asking, _Config(self.options))
        if answer is None:
            try:
                answer = await durable.receive(topic, timeout_seconds=timeout)
            except TimeoutError:
                raise ExternalEventError(f"no answer arrived within {timeout}") from None
        return cast("JsonValue", answer)


def message_for(token: str, answer: object) -> tuple[str, str, JsonValue]:
    """Return the run id, topic and value of the message that answers a resume token."""
    run_id, _, topic = checked_text(token, "token").rpartition("/")
    if not run_id or not topic.startswith(_TOPIC_PREFIX):
        raise InvalidRequest(
            f"token must be a resume token from an agent in a workflow, got {token!r}"
        )
    try:
        return run_id, topic, to_jsonable_python(answer, by_alias=True)
    except PydanticSerializationError as problem:
        raise InvalidRequest(f"the answer cannot be converted to JSON: {problem}") from problem
