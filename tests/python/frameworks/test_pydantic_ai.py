"""pydantic-ai agents in workflows: tools, retries, queues, streams and the size of the journal."""

from __future__ import annotations

import asyncio
import random
import sqlite3
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from dataclasses import dataclass, field
from datetime import timedelta
from functools import cached_property
from pathlib import Path
from typing import Any

import pytest

if sys.version_info < (3, 11):
    pytest.skip("platform: pydantic-ai needs Python 3.11", allow_module_level=True)
pytest.importorskip("pydantic_ai")
from pydantic import BaseModel
from pydantic_ai import Agent, ModelResponse, ModelRetry, RunContext, TextPart, Tool, ToolCallPart
from pydantic_ai.capabilities import HandleDeferredToolCalls, Hooks, ModelFallback
from pydantic_ai.exceptions import (
    FallbackExceptionGroup,
    ModelAPIError,
    ModelAuthenticationError,
    ModelHTTPError,
    UnexpectedModelBehavior,
)
from pydantic_ai.models.function import FunctionModel
from pydantic_ai.toolsets import DynamicToolset, FunctionToolset

from suite import seed
from unanimity import ConfigError, CoordinationService, InvalidRequest, InvalidUse, durable, sync
from unanimity.contrib._pydantic_ai_deps import digests_of
from unanimity.contrib.pydantic_ai import UnanimityDurability, send_answer
from unanimity.testing import memory_service, skip_time
from waiting import until

NO_DELAY = durable.Backoff(0, 1, 0)


def agent_with(*tools: Any, model: Any = "test", others: Any = (), **options: Any) -> Agent:
    capabilities = [*others, UnanimityDurability(**options)]
    return Agent(model, name="agent", tools=tools, capabilities=capabilities)


def failing(errors: list[Exception]) -> FunctionModel:
    async def respond(messages: Any, info: Any) -> ModelResponse:
        if errors:
            raise errors.pop(0)
        return ModelResponse([TextPart("done")])

    return FunctionModel(respond)


@asynccontextmanager
async def started(agent: Agent, *children: Any, journal: Path | None = None) -> AsyncIterator[Any]:
    @durable.workflow
    async def answer() -> str:
        return (await agent.run("go")).output

    workflows = [answer, *children]
    async with (
        memory_service(["loans"], workflows=workflows)
        if journal is None
        else CoordinationService({}, journal=journal, workflows=workflows)
    ) as service:
        yield service, await service.start_workflow(answer, id="questions/7")


async def output_of(agent: Agent, *children: Any, journal: Path | None = None) -> str:
    async with started(agent, *children, journal=journal) as (_, run):
        return await run.result(timeout=30)


async def shows(run: Any, text: str) -> None:
    async def is_shown() -> bool:
        description = await run.describe()
        return text in f"{description.state} {description.waits_for}"

    await until(is_shown, text)


def find() -> str:
    return "shelf 4"


async def test_the_agent_also_works_outside_a_workflow() -> None:
    assert (await agent_with(find, stream="events").run("go")).output == '{"find":"shelf 4"}'


async def test_cancellation_compensates_the_steps_and_transactions_of_tools() -> None:
    undone, is_answering = [], asyncio.Event()

    @durable.step(compensation=lambda title: undone.append(title))
    def reserve(title: str) -> None: ...

    @durable.transaction(compensation=lambda tx, title: tx.on("loans").delete(title))
    async def record_loan(tx: Any, title: str) -> None:
        tx.on("loans").put(title, "lent")

    async def respond(messages: Any, info: Any) -> ModelResponse:
        if len(messages) > 1:
            is_answering.set()
            await asyncio.Event().wait()
        return ModelResponse(
            [ToolCallPart(it.name, {"title": "Emma"}) for it in info.function_tools]
        )

    agent = agent_with(reserve, record_loan, model=FunctionModel(respond))
    async with started(agent) as (service, run):
        await until(is_answering.is_set)
        assert await service.stores["loans"].get("Emma") == "lent"
        await run.cancel("the reader left")
        with pytest.raises(durable.WorkflowCancelled):
            await run.result(timeout=30)
        assert (undone, await service.stores["loans"].get("Emma")) == (["Emma"], None)


@pytest.mark.parametrize(
    "options",
    [
        {"compensation": lambda: None},
        {"pivot": True},
        {"queue": durable.Queue("desk", max_starts=1, per_seconds=1)},
    ],
)
async def test_a_step_that_would_lose_an_option_in_a_dynamic_toolset_is_rejected(
    options: dict[str, Any],
) -> None:
    @durable.step(**options)
    async def book() -> None: ...

    toolset = DynamicToolset(lambda ctx: FunctionToolset([book]), id="late")
    agent = Agent("test", name="agent", toolsets=[toolset], capabilities=[UnanimityDurability()])
    with pytest.raises(InvalidUse, match="has no effect in a dynamic toolset"):
        await output_of(agent)


async def test_a_tool_can_be_a_child_workflow_or_delegate_to_an_agent() -> None:
    inner = agent_with(model=failing([]), name="inner")

    @durable.workflow
    async def child() -> int:
        return 1

    async def delegate() -> str:
        return (await inner.run("go")).output

    async with started(agent_with(child, Tool(delegate, durable=False)), child) as (_, run):
        assert await run.result(timeout=30) == '{"child":1,"delegate":"done"}'
        description = await run.describe()
    assert len(description.children) == 1
    assert "inner__model.request" in [step.name for step in description.steps]


@pytest.mark.parametrize("is_step", [False, True])
async def test_model_retry_goes_to_the_model(is_step: bool) -> None:
    keys = []

    async def picky() -> int:
        keys.append(durable.idempotency_key())
        if len(keys) == 1:
            raise ModelRetry("again")
        return len(set(keys))

    tool = durable.step(permanent=(ModelRetry,))(picky) if is_step else picky
    assert await output_of(agent_with(tool)) == '{"picky":2}'


async def test_step_names_are_stable_and_long_ones_are_shortened() -> None:
    async with started(agent_with(find, Tool(find, name="f" * 60))) as (_, run):
        await run.result(timeout=30)
        assert [step.name for step in (await run.describe()).steps] == [
            "agent__model.request",
            "agent__function_toolset__<agent>.call_tool:find",
            "agent__function_tool~e6739b37~" + "f" * 34,
            "agent__model.request",
        ]


async def test_synchronous_callbacks_need_no_thread() -> None:
    hooks = Hooks(before_run=lambda ctx: None, after_run=lambda ctx, *, result: result)
    agent = agent_with(model=failing([]), others=[hooks])
    agent.instructions(lambda: "Be brief.")
    agent.output_validator(lambda output: output.upper())
    assert await output_of(agent) == "DONE"


async def test_a_parked_tool_is_retried_with_new_code_and_the_same_ids(tmp_path: Path) -> None:
    ids = []

    async def broken(ctx: RunContext) -> object:
        ids.append((ctx.run_id, ctx.conversation_id))
        return object()

    async def fixed(ctx: RunContext) -> object:
        return ids == [(ctx.run_id, ctx.conversation_id)]

    journal = tmp_path / "journal.db"
    async with started(agent_with(Tool(broken, name="same")), journal=journal) as (_, run):
        await shows(run, "parked")
        assert "cannot be converted to JSON" in (await run.describe()).message
    assert await output_of(agent_with(Tool(fixed, name="same")), journal=journal) == '{"same":true}'


async def test_retry_after_delays_a_request_without_using_up_a_retry() -> None:
    model = failing([ModelAPIError("model", "busy", retry_after=600)])
    async with started(agent_with(model=model, max_retries=0)) as (service, run):
        await shows(run, "retry")
        await skip_time(service, 3600)
        assert await run.result(timeout=30) == "done"


@pytest.mark.parametrize(
    ("error", "attempts"),
    [
        (ModelHTTPError(500, "model"), 3),
        (UnexpectedModelBehavior("nonsense"), 1),
        (FallbackExceptionGroup("all", [UnexpectedModelBehavior("nonsense")]), 1),
        (FallbackExceptionGroup("all", [ModelHTTPError(500, "model")]), 3),
        (ModelHTTPError.for_category(ModelAuthenticationError, status_code=401, model_name="m"), 1),
    ],
)
async def test_only_transient_errors_are_retried(error: Exception, attempts: int) -> None:
    errors = [error] * 5
    with pytest.raises(type(error)) as raised:
        await output_of(agent_with(model=failing(errors), max_retries=2, backoff=NO_DELAY))
    assert (str(raised.value), 5 - len(errors)) == (str(error), attempts)


async def test_a_fallback_does_not_wait_for_the_first_model() -> None:
    model = failing([ModelAPIError("model", "busy", retry_after=600)])
    agent = agent_with(model=model, others=[ModelFallback("test")])
    assert await output_of(agent) == "success (no tool calls)"


async def test_model_requests_wait_in_their_queue_and_tools_do_not() -> None:
    queue = durable.Queue("model", max_starts=1, per_seconds=600)
    async with started(agent_with(find, model_queue=queue)) as (service, run):

        async def second_request_waits() -> bool:
            states = [step.state for step in (await run.describe()).steps]
            return states == ["completed", "completed", "queued"]

        await until(second_request_waits)
        await skip_time(service, 700)
        assert await run.result(timeout=30) == '{"find":"shelf 4"}'


async def test_tokens_are_published_while_the_model_responds() -> None:
    was_read = asyncio.Event()

    async def respond(messages: Any, info: Any) -> AsyncIterator[str]:
        yield "Green"
        if not was_read.is_set():
            await was_read.wait()
            raise ModelHTTPError(500, "model")
        yield " tea"

    model, starts = FunctionModel(stream_function=respond), []
    async with started(agent_with(model=model, stream="events", backoff=NO_DELAY)) as (_, run):
        async for item in run.follow("events"):
            was_read.set()
            if item.value["event_kind"] == "part_start":
                starts.append((item.attempt, item.value["origin"]["execution_attempt"]))
        assert (await run.result(), starts) == ("Green tea", [(1, 1), (2, 2)])


async def test_the_stream_has_each_event_once_with_or_without_a_handler() -> None:
    handled = []

    async def handle(ctx: RunContext, events: Any) -> None:
        handled.extend([event.event_kind async for event in events])

    for handler in (handle, None):
        agent = agent_with(find, stream="events", event_stream_handler=handler)
        async with started(agent) as (_, run):
            assert [it.value["event_kind"] async for it in run.follow("events")] == handled
    assert handled.count("function_tool_result") == 1


async def test_an_event_that_is_too_large_does_not_stop_the_agent() -> None:
    async def respond(messages: Any, info: Any) -> AsyncIterator[str]:
        yield "x" * 1_100_000

    agent = agent_with(model=FunctionModel(stream_function=respond), stream="events")
    async with started(agent) as (_, run):
        assert len(await run.result(timeout=30)) == 1_100_000
        events = [it.value async for it in run.follow("events")]
    assert {"event_kind": "omitted", "original_kind": "part_start"} in events


@pytest.mark.parametrize("is_answered", [True, False])
async def test_an_approval_is_answered_or_times_out(is_answered: bool) -> None:
    asked = []

    def ask(ctx: RunContext, requests: Any, token: str) -> None:
        asked.append((token, requests.build_results(approve_all=True)))

    asking = HandleDeferredToolCalls(ask, timeout=timedelta(days=1))
    agent = agent_with(Tool(find, requires_approval=True), others=[asking])
    async with started(agent) as (service, run):
        await shows(run, "answer-")
        await (send_answer(service, *asked[0]) if is_answered else skip_time(service, 90_000))
        assert ("shelf 4" if is_answered else "no answer arrived") in await run.result(timeout=30)
        assert not await send_answer(service, *asked[0])
        with pytest.raises(InvalidRequest, match="must be a resume token"):
            await send_answer(service, run.id, True)
        with pytest.raises(InvalidRequest, match="cannot be converted to JSON"):
            await send_answer(service, asked[0][0], object())


@pytest.mark.long
async def test_a_suspended_agent_resumes_when_it_is_answered(tmp_path: Path) -> None:
    asked, unwound = [], []

    def ask(ctx: RunContext, requests: Any, token: str) -> None:
        asked.append((token, requests.build_results(approve_all=True)))

    async def watch(ctx: RunContext, *, handler: Any) -> Any:
        try:
            return await handler()
        finally:
            unwound.append(True)

    others = [Hooks(run=watch), HandleDeferredToolCalls(ask)]
    agent = agent_with(Tool(find, requires_approval=True), others=others, stream="events")
    async with started(agent, journal=tmp_path / "journal.db") as (service, run):
        await until(lambda: unwound, "the suspension")
        await send_answer(service, *asked[0])
        assert await run.result(timeout=30) == '{"find":"shelf 4"}'
        kinds = [it.value["event_kind"] async for it in run.follow("events")]
    assert (len(asked), kinds.count("deferred_tool_requests")) == (1, 1)


@pytest.mark.parametrize(
    "options", [{"stream": True}, {"model_queue": "model"}, {"max_retries": -1}]
)
def test_invalid_options_are_rejected(options: dict[str, Any]) -> None:
    with pytest.raises(ConfigError):
        UnanimityDurability(**options)


async def test_a_synchronous_workflow_is_rejected() -> None:
    @sync.durable.workflow
    def blocking() -> str:
        return asyncio.run(agent_with().run("go")).output

    async with memory_service(workflows=[blocking]) as service:
        with pytest.raises(InvalidUse, match="cannot run in a synchronous workflow"):
            await (await service.start_workflow(blocking)).result(timeout=30)


@pytest.mark.long
async def test_the_journal_grows_linearly_with_the_conversation(tmp_path: Path) -> None:
    generator = random.Random(seed())

    async def read() -> str:
        return generator.randbytes(500).hex()

    async def bytes_per_turn(turns: int) -> float:
        async def respond(messages: Any, info: Any) -> ModelResponse:
            is_last = len(messages) > 2 * turns
            return ModelResponse([TextPart("done") if is_last else ToolCallPart("read", {})])

        journal = tmp_path / f"{turns}.db"
        await output_of(agent_with(read, model=FunctionModel(respond)), journal=journal)
        with closing(sqlite3.connect(journal)) as database:
            [[size]] = database.execute("SELECT sum(length(body)) FROM workflow_records")
        return size / turns

    assert 1000 < await bytes_per_turn(40) < 1.05 * await bytes_per_turn(10)


async def replayed(agent: Agent, work: Any, journal: Path) -> tuple[Any, Any]:
    """Run `work` in a workflow, restart, and return what it first returned and the run's end."""
    results = []

    @durable.workflow
    async def answer() -> Any:
        results.append(await work(agent))
        await durable.receive("go")
        return results[-1]

    async with CoordinationService({}, journal=journal, workflows=[answer]) as service:
        run = await service.start_workflow(answer, id="run")
        await shows(run, "go")
    async with CoordinationService({}, journal=journal, workflows=[answer]) as service:
        run = await service.start_workflow(answer, id="run")
        await run.send("go", None)

        async def has_stopped() -> bool:
            return (await run.describe()).state in ("parked", "completed")

        await until(has_stopped)
        description = await run.describe()
        return results[0], description.message if description.state == "parked" else results[-1]


async def test_a_replay_repeats_the_usage_of_concurrent_tools(tmp_path: Path) -> None:
    inner, both = Agent("test"), asyncio.Barrier(2)

    async def delegate(ctx: RunContext) -> None:
        await both.wait()
        await inner.run("go", usage=ctx.usage)
        ctx.usage.details["pages"] = ctx.usage.details.get("pages", 0) + 3
        await both.wait()

    async def work(agent: Agent) -> Any:
        usage = (await agent.run("go")).usage
        return usage.requests, usage.tool_calls, usage.input_tokens, usage.details

    tools = Tool(delegate, name="one"), Tool(delegate, name="two")
    expected = await work(Agent("test", tools=tools))
    assert (expected[0], expected[3]) == (4, {"pages": 6})
    assert await replayed(agent_with(*tools), work, tmp_path / "j.db") == (expected, expected)


@dataclass
class Basket:
    items: list[str] = field(default_factory=list)
    _cache: dict[str, int] = field(default_factory=dict)
    client: object = None

    @cached_property
    def price(self) -> int:
        return 1


@pytest.mark.parametrize("changer", ["tool", "handler", "hook", "cache", "global"])
async def test_a_replay_is_parked_only_if_it_lacks_a_change_to_the_deps(
    changer: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    shared = Basket()

    def add(ctx: RunContext[Basket]) -> None:
        ctx.deps.items += ["tea"] * (changer in ("tool", "global"))
        ctx.deps._cache["tea"], ctx.deps.client = ctx.deps.price, object()

    async def handle(ctx: RunContext[Basket], events: Any) -> None:
        ctx.deps.items += ["tea"] * (changer == "handler")

    async def hook(ctx: RunContext[Basket], *, result: Any, **_: Any) -> Any:
        ctx.deps.items += ["tea"] * (changer == "hook")
        return result

    async def work(agent: Agent) -> list[str]:
        basket = shared if changer == "global" else Basket()
        await agent.run("go", deps=basket)
        return list(basket.items)

    agent = agent_with(add, others=[Hooks(after_tool_execute=hook)], event_stream_handler=handle)
    first, second = await replayed(agent, work, tmp_path / "journal.db")
    if changer in ("tool", "handler"):
        assert "tea" in first and "changed ctx.deps.items" in second
        assert "ctx.deps.items changed" in caplog.text
    else:
        assert first == second == ["tea"] * (changer != "cache")


def test_a_change_to_any_stored_field_of_the_deps_is_noticed() -> None:
    class Slotted:
        __slots__ = "count"

    class Open(BaseModel, extra="allow"):
        pass

    for deps in (Slotted(), Open()):
        deps.count = 1
        before = digests_of(deps)
        deps.count = 2
        assert digests_of(deps) != before


def documents(count: int) -> list[dict[str, Any]]:
    return [{"id": it, "title": f"t{it}", "is_read": False} for it in range(count)]


@pytest.mark.parametrize(
    ("deps", "change"),
    [
        (lambda: {"_id": 1}, lambda it: it.update(_id=2)),
        (lambda: {"docs": documents(3000)}, lambda it: it["docs"][-1].update(is_read=True)),
        (lambda: Basket(["tea"] * 50_000), lambda it: it.items.__setitem__(-1, "milk")),
        (lambda: dict.fromkeys(range(12_000), 0), lambda it: it.update({11_999: 1})),
    ],
)
def test_a_change_to_large_deps_or_to_any_key_is_noticed(deps: Any, change: Any) -> None:
    changed = deps()
    before = digests_of(changed)
    assert digests_of(deps()) == before
    change(changed)
    assert digests_of(changed) != before


def test_deps_that_are_too_large_to_check_are_rejected() -> None:
    cycle: list[Any] = []
    cycle.append(cycle)
    with pytest.raises(InvalidUse, match=r"ctx.deps\['pages'\] has more than 100,000 values"):
        digests_of({"cycle": cycle, "pages": [0] * 200_000})
