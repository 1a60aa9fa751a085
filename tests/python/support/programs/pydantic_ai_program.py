"""An agent that reports its calls, and hangs at the point where a test kills it.

Arguments: the journal, and the point. With "nowhere", the run finishes.
"""

from __future__ import annotations

import asyncio
import sys

from pydantic_ai import Agent, ModelMessage, ModelResponse, RunContext, TextPart, Tool, ToolCallPart
from pydantic_ai.capabilities import HandleDeferredToolCalls
from pydantic_ai.models.function import AgentInfo, FunctionModel
from pydantic_ai.tools import DeferredToolRequests

from unanimity import CoordinationService, durable
from unanimity.contrib.pydantic_ai import UnanimityDurability
from waiting import until

JOURNAL, POINT = sys.argv[1:]


async def reach(point: str) -> None:
    if point == POINT:
        print("ready", flush=True)
        await asyncio.Event().wait()


async def respond(messages: list[ModelMessage], info: AgentInfo) -> ModelResponse:
    turn = len(messages) // 2
    print("model", turn)
    if turn == 0:
        return ModelResponse([ToolCallPart("find", {"shelf": n}, f"find-{n}") for n in range(3)])
    if turn == 1:
        await reach("model")
        return ModelResponse([ToolCallPart("lend", {}, "lend")])
    parts = [part for message in messages[2::2] for part in message.parts]
    return ModelResponse([TextPart(" ".join(f"{it.tool_call_id}={it.content}" for it in parts))])


async def find(shelf: int) -> int:
    run = service.get_workflow("run")

    async def later_calls_are_recorded() -> bool:
        steps = (await run.describe()).steps
        return (
            sum(it.name.endswith(":find") and it.state == "completed" for it in steps) == 2 - shelf
        )

    await until(later_calls_are_recorded)
    print("find", shelf)
    if shelf == 0:
        await reach("tools")
    return shelf * 10


@durable.step
async def lend() -> str:
    print("lend")
    return "lent"


async def ask(ctx: RunContext, requests: DeferredToolRequests, token: str) -> object:
    print("ask")
    await durable.publish("tokens", token)
    return None if POINT == "person" else requests.build_results(approve_all=True)


agent = Agent(
    FunctionModel(respond),
    name="librarian",
    tools=[find, Tool(lend, requires_approval=True)],
    capabilities=[HandleDeferredToolCalls(ask), UnanimityDurability()],
)


@durable.workflow
async def answer() -> str:
    return (await agent.run("go")).output


service = CoordinationService({}, journal=JOURNAL, workflows=[answer])


async def main() -> None:
    async with service:
        run = await service.start_workflow(answer, id="run")

        async def waits_for_person() -> bool:
            return "answer-" in ((await run.describe()).waits_for or "")

        if POINT == "person":
            await until(waits_for_person)
            await reach("person")
        print(await run.result(timeout=60))


asyncio.run(main())
