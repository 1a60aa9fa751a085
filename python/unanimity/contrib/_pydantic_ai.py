"""The durability capability for pydantic-ai. Importing this module imports the framework."""

from __future__ import annotations

import json
import sys
from collections.abc import AsyncGenerator, AsyncIterable, AsyncIterator, Callable, Mapping
from concurrent.futures import Executor
from contextvars import ContextVar
from dataclasses import replace
from datetime import datetime, timezone
from functools import cache, lru_cache, partial
from typing import Any, get_args

from pydantic_ai import Agent, AgentRunResult, RunContext
from pydantic_ai.agent import EventStreamHandler
from pydantic_ai.capabilities import (
    AbstractCapability,
    ModelFallback,
    RetryOnModelErrors,
    WrapperCapability,
    WrapRunHandler,
)
from pydantic_ai.durable_exec import (
    JSON_CODEC,
    BaseDurabilityCapability,
    DurabilityEngineSpec,
    conversation_id_from_run_id,
    replay_scope,
)
from pydantic_ai.exceptions import ModelAPIError
from pydantic_ai.messages import AgentStreamEvent, ModelResponseStreamEvent
from pydantic_ai.models import Model

from .. import durable
from .._base.extras import unsupported
from .._exceptions import ConfigError, InvalidUse
from .._workflows.declarations.decorators import step_options
from .._workflows.declarations.queues import check_queue_use
from .._workflows.replay.context_variables import CURRENT_TASK, withholding
from .._workflows.replay.run_state import run_here
from ._pydantic_ai_steps import MessageWaiter, NotRetryable, StepBackend, finds_tool_functions

# The members of an annotated union.
_MODEL_EVENTS = get_args(get_args(ModelResponseStreamEvent)[0])
# Half of what a stream accepts, which leaves room for the journal's encoding.
_EVENT_BYTES_MAX = 512 * 1024


class UnanimityDurability(BaseDurabilityCapability[Any]):
    """A pydantic-ai capability that records an agent's model requests and tool calls as steps.

    Outside a workflow, nothing is recorded. Model requests wait for a slot in `model_queue`. With
    `stream`, the agent's events are published to the stream of that name. `max_retries` and
    `backoff` are the options of `durable.step`. `models`, `event_stream_handler` and `name` are
    those of every durability capability in pydantic-ai.

    Examples:
        >>> from pydantic_ai import Agent
        >>> from unanimity import durable
        >>> from unanimity.contrib.pydantic_ai import UnanimityDurability
        >>> agent = Agent("test", name="librarian", capabilities=[UnanimityDurability()])
        >>> @durable.workflow
        ... async def answer(question: str) -> str:
        ...     return (await agent.run(question)).output
        >>> service = memory_service(workflows=[answer])
        >>> run = await service.start_workflow(answer, "Where is Emma?")
        >>> await run.result()
        'success (no tool calls)'
    """

    engine_spec = DurabilityEngineSpec(
        engine_name="unanimity",
        durable_unit_noun="step",
        durable_container_noun="workflow",
        codec=JSON_CODEC,
        serialization_failure=lambda error: InvalidUse(
            f"the result cannot be converted to JSON: {error}"
        ),
        # A workflow cannot open a connection, so each step opens its own.
        toolset_lifecycles={
            "function": "enter-outside-durable",
            "mcp": "enter-outside-durable",
            "dynamic": "enter-never",
        },
        unsupported_runtime_toolset_kinds=frozenset(("function", "mcp", "dynamic")),
        thread_wakeable_loop=False,
    )
    # Otherwise, tools that another capability adds would run again in each replay.
    _records_wrapper_toolset_leaves = True

    def __init__(
        self,
        *,
        model_queue: durable.Queue | None = None,
        stream: str | None = None,
        max_retries: int | None = None,
        backoff: durable.Backoff | None = None,
        models: Mapping[str, Model] | None = None,
        event_stream_handler: EventStreamHandler[Any] | None = None,
        name: str | None = None,
    ) -> None:
        """Validate the options. Raises `ConfigError` for an invalid one."""
        _check_framework()
        check_queue_use(type(self).__name__, frozenset(), model_queue, None)
        self._options = step_options(max_retries, NotRetryable, backoff)
        self._model_queue, self._stream = model_queue, stream
        self._has_user_handler = event_stream_handler is not None
        if stream is not None:
            if not isinstance(stream, str) or not stream:
                raise ConfigError(f"stream must be the name of a stream, got {stream!r}")
            event_stream_handler = partial(_publish_model_events, stream, event_stream_handler)
        super().__init__(models=models, event_stream_handler=event_stream_handler, name=name)

    @property
    def in_durable_context(self) -> bool:
        """Whether the caller is a workflow function. This is false inside a step."""
        return run_here() is not None

    def get_durable_operation_backend(self) -> StepBackend:
        """Return the backend that runs operations as steps."""
        model = replace(self._options, queue=self._model_queue)
        if self.agent is not None and _handles_model_errors(self.agent.root_capability):
            # A step waits out an outage, so the fallback would never be used.
            model = replace(model, permanent=(*model.permanent, ModelAPIError))
        return StepBackend(self.name, self.default_model_id, model=model, others=self._options)

    def external_event_waiter(self) -> MessageWaiter:
        """Return the waiter that receives answers as messages."""
        return MessageWaiter(self.name, self._options)

    def get_default_run_id(self) -> str | None:
        """Return an id that is the same on replay."""
        return str(durable.uuid4()) if self.in_durable_context else None

    def get_default_conversation_id(self, run_id: str) -> str | None:
        """Return an id that is the same on replay."""
        return conversation_id_from_run_id(run_id) if self.in_durable_context else None

    def get_run_clock(self) -> Callable[[], datetime] | None:
        """Return the clock for the agent's deadline."""
        return _now if self.in_durable_context else None

    async def durable_sleep(self, seconds: float) -> None:
        """Sleep on a timer that survives restarts."""
        await durable.sleep(seconds)

    async def _patched(self, patch_id: str) -> bool:
        """Let open runs keep their recorded behavior after an upgrade of pydantic-ai."""
        return durable.patched(patch_id)

    def _rolls_up_child_workflow_usage(self) -> bool:
        """Add the usage that a tool's step has recorded to the run's."""
        return True

    async def wrap_run(
        self, ctx: RunContext[Any], *, handler: WrapRunHandler
    ) -> AgentRunResult[Any]:
        """Keep synchronous callbacks out of threads, and replays out of telemetry."""
        run = run_here()
        if run is None:
            return await handler()
        if run.thread is not None:
            raise InvalidUse(
                f"the agent '{self.name}' cannot run in a synchronous workflow; define "
                f"{run.workflow.name}() with async def, and use await agent.run(...)"
            )
        # The workflow's loop ignores the executor, and calls the function immediately.
        with (
            withholding(
                [*_variables_of_framework(len(sys.modules)), *_variables_in(self, self.agent)]
            ),
            Agent.using_thread_executor(Executor()),
            replay_scope(is_replaying=lambda: run.is_replaying or run.is_leaving),
        ):
            return await super().wrap_run(ctx, handler=handler)

    async def wrap_run_event_stream(
        self, ctx: RunContext[Any], *, stream: AsyncIterable[AgentStreamEvent]
    ) -> AsyncIterable[AgentStreamEvent]:
        """Publish the events that the step of a model request has not published."""
        if self._has_user_handler:
            stream = super().wrap_run_event_stream(ctx, stream=stream)
        name = self._stream if self.in_durable_context else None
        try:
            async for event in stream:
                if name is not None and not isinstance(event, _MODEL_EVENTS):
                    await _publish(name, event)
                yield event
        finally:
            if isinstance(stream, AsyncGenerator):
                await stream.aclose()


@cache
def _check_framework() -> None:
    """Raise `ConfigError` unless pydantic-ai has the private names that this package uses."""
    for name in ("_patched", "_records_wrapper_toolset_leaves", "_rolls_up_child_workflow_usage"):
        if not hasattr(BaseDurabilityCapability, name):
            raise unsupported("pydantic-ai", f"BaseDurabilityCapability has no attribute {name}")
    if not finds_tool_functions():
        raise unsupported("pydantic-ai", "a tool does not refer to its function as expected")


@lru_cache(1)
def _variables_of_framework(module_count: int) -> list[ContextVar[Any]]:
    """Return the context variables of pydantic-ai, which tie code to the workflow's event loop.

    They are searched again whenever more modules have been imported.
    """
    modules = [it for name, it in list(sys.modules.items()) if name.startswith("pydantic_ai.")]
    return _variables_in(*modules)


def _variables_in(*owners: object) -> list[ContextVar[Any]]:
    values = (it for owner in owners for it in list(getattr(owner, "__dict__", {}).values()))
    return [it for it in values if type(it) is ContextVar]


def _now() -> datetime:
    """Return the workflow's time, or the real time inside a step."""
    return datetime.now(timezone.utc) if run_here() is None else durable.now()


def _handles_model_errors(root: AbstractCapability[Any]) -> bool:
    found: list[AbstractCapability[Any]] = []
    root.apply(found.append)
    return any(
        isinstance(it, (ModelFallback, RetryOnModelErrors))
        or (isinstance(it, WrapperCapability) and _handles_model_errors(it.wrapped))
        for it in found
    )


async def _publish(stream: str, event: AgentStreamEvent) -> None:
    """Publish an event as JSON. Content that a stream cannot hold must not stop the agent."""
    try:
        value = JSON_CODEC.dump(AgentStreamEvent, event)
    except ValueError:
        value = None
    if value is None or len(json.dumps(value)) > _EVENT_BYTES_MAX:
        value = {"event_kind": "omitted", "original_kind": event.event_kind}
    await durable.publish(stream, value)


async def _publish_model_events(
    stream: str,
    handler: EventStreamHandler[Any] | None,
    ctx: RunContext[Any],
    events: AsyncIterable[AgentStreamEvent],
) -> None:
    async def publishing() -> AsyncIterator[AgentStreamEvent]:
        async for event in events:
            if isinstance(event, _MODEL_EVENTS) and CURRENT_TASK.get(None) is not None:
                await _publish(stream, event)
            yield event

    published = publishing()
    if handler is not None:
        await handler(ctx, published)
    # The handler may return before the last event.
    async for _ in published:
        pass
