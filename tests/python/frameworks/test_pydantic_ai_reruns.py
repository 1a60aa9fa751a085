"""A rerun reuses the model requests and tool calls of an agent only if they are the same."""

from __future__ import annotations

import json
import re
import sys
import threading
from collections import deque
from collections.abc import AsyncIterator
from datetime import datetime
from typing import Annotated, Any

import pytest

if sys.version_info < (3, 11):
    pytest.skip("platform: pydantic-ai needs Python 3.11", allow_module_level=True)
pytest.importorskip("pydantic_ai")
from pydantic import AfterValidator, BaseModel, Field
from pydantic_ai import (
    Agent,
    BinaryContent,
    ModelRequest,
    ModelResponse,
    ModelRetry,
    RunContext,
    TextPart,
    ToolCallPart,
    ToolReturnPart,
    UserPromptPart,
)
from pydantic_ai.models.function import DeltaToolCall, FunctionModel

from unanimity import durable
from unanimity.contrib import _pydantic_ai_fingerprints as fingerprints
from unanimity.contrib.pydantic_ai import UnanimityDurability
from unanimity.testing import memory_service


async def rerun_of(work: Any, calls: list[Any], changed_tool: str | None = None) -> Any:
    """Fail after `work(False)`, and return the result of `work(True)` in a rerun.

    Afterwards, `calls` has only the entries of the rerun.
    """
    is_fixed = False

    @durable.workflow
    async def flow() -> Any:
        result = await work(is_fixed)
        if not is_fixed:
            raise ValueError("broken")
        return result

    async with memory_service(workflows=[flow]) as service:
        run = await service.start_workflow(flow)
        with pytest.raises(ValueError, match="broken"):
            await run.result(30)
        assert calls
        is_fixed = True
        calls.clear()
        run = await run.rerun()
        if changed_tool:
            with pytest.raises(durable.StepFailed, match=changed_tool) as stop:
                await run.result(30)
            assert not calls
            run = await run.rerun(allow=re.findall(r"allow=\['(.*?)'", str(stop.value)))
        return await run.result(30)


def echoing(calls: list[Any], model_name: str = "echo", instructions: str = "Be brief.") -> Agent:
    async def respond(messages: Any, info: Any) -> ModelResponse:
        calls.append(messages[-1].parts[-1].content)
        return ModelResponse([TextPart(f"about {calls[-1]}")])

    model = FunctionModel(respond, model_name=model_name)
    return Agent(
        model, name="agent", instructions=instructions, capabilities=[UnanimityDurability()]
    )


@pytest.mark.parametrize(
    ("agent_options", "run_options"),
    [
        ({}, {"user_prompt": "new"}),
        ({}, {"user_prompt": ["old", BinaryContent(b"\xff", media_type="image/png")]}),
        ({}, {"message_history": [ModelRequest([UserPromptPart("hi")]), ModelResponse([])]}),
        ({}, {"instructions": "Be kind."}),
        ({"instructions": "Be kind."}, {}),
        ({"model_name": "other"}, {}),
    ],
)
async def test_a_changed_request_is_sent_again(agent_options: Any, run_options: Any) -> None:
    calls: list[Any] = []
    old, new = echoing(calls), echoing(calls, **agent_options)

    async def work(is_fixed: bool) -> str:
        running = new.run(**{"user_prompt": "old", **run_options}) if is_fixed else old.run("old")
        return (await running).output

    output = await rerun_of(work, calls)
    assert [f"about {it}" for it in calls] == [output]


@pytest.mark.parametrize("changed", ["arguments", "deps"])
async def test_a_changed_tool_call_is_made_again_if_allowed(changed: str) -> None:
    calls: list[Any] = []

    async def greet(ctx: RunContext[dict[str, str]], word: str) -> str:
        calls.append(word)
        return f"{word} {ctx.deps['user']}"

    async def respond(messages: Any, info: Any) -> ModelResponse:
        return ModelResponse([ToolCallPart("greet", {"word": messages[0].parts[0].content})])

    model = FunctionModel(respond)
    agent = Agent(model, name="agent", tools=[greet], capabilities=[UnanimityDurability()])

    async def work(is_fixed: bool) -> Any:
        word = "bye" if is_fixed and changed == "arguments" else "hi"
        user = "bob" if is_fixed and changed == "deps" else "ann"
        async with agent.iter(word, deps={"user": user}) as run:
            async for node in run:
                if Agent.is_model_request_node(node) and run.usage.requests:
                    return node.request.parts[0].content

    assert await rerun_of(work, calls, "greet") == ("hi bob" if changed == "deps" else "bye ann")


class Search(BaseModel):
    words: set[str]
    at: datetime = Field(default_factory=datetime.now)


@pytest.mark.parametrize("is_streamed", [False, True])
async def test_an_unchanged_agent_repeats_nothing(is_streamed: bool) -> None:
    calls: list[Any] = []
    wanted = [("find", {"words": ["a", "b"]}), ("find", {"words": ["c"]}), ("picky", {})]
    # The arguments are invalid.
    wanted += [("count", {"number": "x"})]

    async def find(search: Search) -> dict[str, Any]:
        calls.append("find")
        return {"words": search.words, "at": search.at}

    def picky(ctx: RunContext[Any]) -> None:
        calls.append("picky")
        raise ModelRetry("no")

    async def count(number: int) -> None: ...

    async def respond(messages: Any, info: Any) -> ModelResponse:
        calls.append("model")
        if isinstance(messages[-1].parts[-1], UserPromptPart):
            return ModelResponse([ToolCallPart(*it) for it in wanted])
        return ModelResponse([TextPart("done")])

    async def stream(messages: Any, info: Any) -> AsyncIterator[Any]:
        for index, part in enumerate((await respond(messages, info)).parts):
            is_text = isinstance(part, TextPart)
            yield (
                "done" if is_text else {index: DeltaToolCall(part.tool_name, json.dumps(part.args))}
            )

    async def handle(ctx: RunContext[Any], events: Any) -> None:
        calls.extend([event async for event in events])

    options = {"stream": "events", "event_stream_handler": handle} if is_streamed else {}
    agent = Agent(
        FunctionModel(respond, stream_function=stream),
        name="agent",
        tools=[find, picky, count],
        system_prompt="Be kind.",
        instructions=lambda: "Be brief.",
        capabilities=[UnanimityDurability(**options)],
    )

    async def work(is_fixed: bool) -> str:
        call = ToolCallPart("count", {"number": 1})
        history = [
            ModelRequest([UserPromptPart("hi")]),
            ModelResponse([call]),
            ModelRequest([ToolReturnPart("count", None, call.tool_call_id)]),
            ModelResponse([TextPart("hello")]),
        ]
        for prompt in ("one", "two"):
            deps = {"user": "ann", "client": object()}
            result = await agent.run(prompt, message_history=history, deps=deps)
            history = result.all_messages()
        return result.output

    assert (await rerun_of(work, calls), calls) == ("done", [])


async def test_the_messages_of_a_conversation_are_hashed_once(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    hashed, digest = [], fingerprints.digest_of
    monkeypatch.setattr(fingerprints, "digest_of", lambda it: hashed.append(it) or digest(it))

    async def respond(messages: Any, info: Any) -> ModelResponse:
        return ModelResponse([ToolCallPart("read", {}) if len(messages) < 8 else TextPart("done")])

    async def read() -> str:
        return "a long page"

    model = FunctionModel(respond)
    agent = Agent(model, name="agent", tools=[read], capabilities=[UnanimityDurability()])

    @durable.workflow
    async def flow() -> None:
        await agent.run("go")

    async with memory_service(workflows=[flow]) as service:
        await (await service.start_workflow(flow)).result(30)
    assert str(hashed).count("a long page") == 4


async def test_no_request_is_repeated_after_a_fix_has_dropped_an_item() -> None:
    calls: list[Any] = []
    agent = echoing(calls)

    async def work(is_fixed: bool) -> list[str]:
        users = ("bob", "cy") if is_fixed else ("ann", "bob", "cy")
        return [(await agent.run(it)).output for it in users]

    assert (await rerun_of(work, calls), calls) == (["about bob", "about cy"], [])


class Money:
    """It has no JSON form."""

    def __init__(self, cents: int, extra: object = None) -> None:
        self.cents, self.extra = cents, extra


def containing_itself(cents: int) -> Money:
    money = Money(cents)
    money.extra = [money]
    return money


@pytest.mark.parametrize(
    ("convert", "new_cents", "is_same"),
    [
        (Money, 5, True),
        (Money, 7, False),
        (lambda cents: deque([Money(cents)]), 5, True),
        (lambda cents: deque([Money(cents)]), 7, False),
        # These cannot be compared, so even the same amount does not match.
        (lambda cents: Money(cents, threading.Lock()), 5, False),
        (containing_itself, 5, False),
        (lambda cents: iter([cents]), 5, False),
    ],
)
async def test_arguments_without_a_json_form_match_only_if_they_are_known_to_be_equal(
    convert: Any, new_cents: int, is_same: bool
) -> None:
    calls: list[Any] = []

    async def pay(amount: Any) -> None:
        calls.append("pay")

    pay.__annotations__["amount"] = Annotated[int, AfterValidator(convert)]

    async def respond(messages: Any, info: Any) -> ModelResponse:
        if isinstance(last := messages[-1].parts[-1], UserPromptPart):
            return ModelResponse([ToolCallPart("pay", {"amount": int(last.content)})])
        return ModelResponse([TextPart("done")])

    model = FunctionModel(respond)
    agent = Agent(model, name="agent", tools=[pay], capabilities=[UnanimityDurability()])

    async def work(is_fixed: bool) -> str:
        return (await agent.run(str(new_cents if is_fixed else 5))).output

    assert await rerun_of(work, calls, None if is_same else "pay") == "done"
    assert calls == ([] if is_same else ["pay"])
