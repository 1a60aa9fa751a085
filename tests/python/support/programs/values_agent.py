"""A pydantic-ai agent in a workflow: `JOURNAL first|second`.

The first process is killed in the second tool call. Each process prints the messages that the model
received or produced, and the second one also prints the conversation that the workflow returned.
"""

from __future__ import annotations

import asyncio
import json
import os
import signal
import sys

from pydantic_ai import Agent
from pydantic_ai.messages import (
    ModelMessage,
    ModelMessagesTypeAdapter,
    ModelResponse,
    TextPart,
    ThinkingPart,
    ToolCallPart,
)
from pydantic_ai.models.function import AgentInfo, FunctionModel

from unanimity import CoordinationService, durable


def show(label: str, messages: list[ModelMessage]) -> None:
    dumped = ModelMessagesTypeAdapter.dump_python(messages, mode="json")
    classes = [[type(part).__name__ for part in message.parts] for message in messages]
    print(json.dumps({"label": label, "messages": dumped, "classes": classes}), flush=True)


@durable.step(read_only=True)
async def ask(messages: list[ModelMessage]) -> ModelResponse:
    show("asked", messages)
    turn = len(messages) // 2
    if turn == 2:
        return ModelResponse([TextPart("Rome is warmer.")])
    call = ToolCallPart("weather", {"city": ["Oslo", "Rome"][turn]}, tool_call_id=f"call-{turn}")
    return ModelResponse([ThinkingPart("I need the weather."), call])


@durable.step
async def look_up(city: str) -> dict[str, int]:
    if city == "Rome" and sys.argv[2] == "first":
        os.kill(os.getpid(), signal.SIGKILL)
    return {city: {"Oslo": 3, "Rome": 21}[city]}


async def model(messages: list[ModelMessage], info: AgentInfo) -> ModelResponse:
    return await ask(messages)


async def weather(city: str) -> dict[str, int]:
    return await look_up(city)


agent = Agent(FunctionModel(model), system_prompt="Be brief.", tools=[weather])


@durable.workflow
async def chat(prompt: str) -> list[ModelMessage]:
    return (await agent.run(prompt)).all_messages()


async def main() -> None:
    async with CoordinationService({}, journal=sys.argv[1], workflows=[chat]) as service:
        run = await service.start_workflow(chat, "Oslo or Rome?", id="chat-1")
        show("returned", await run.result(timeout=60))


if __name__ == "__main__":
    asyncio.run(main())
