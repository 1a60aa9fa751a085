"""Workflows with conversations, documents and embeddings, written once for us and the peers."""

import array
import random
from collections.abc import Callable
from pydoc_data.topics import topics
from typing import Any, NamedTuple

from pydantic import BaseModel

Decorator = Callable[[Any], Any]

# English prose, so that compression behaves as usual.
_PROSE = " ".join(" ".join(topics.values()).split())
_MESSAGE_CHARACTERS = 2_000
_CHUNK_CHARACTERS = 1_000
_DIMENSIONS = 1_536


class Job(NamedTuple):
    """A workflow, with the argument and the result of each of its runs."""

    workflow: Any
    argument: Any
    result: int


class Function(BaseModel, extra="allow"):
    """What a model wants to call."""

    name: str
    arguments: str


class ToolCall(BaseModel, extra="allow"):
    """A call in a model's reply."""

    id: str
    type: str
    function: Function


class Message(BaseModel, extra="allow"):
    """A model's reply, to which a provider may add fields."""

    role: str
    content: str
    refusal: str | None = None
    tool_calls: list[ToolCall] | None = None


def _reply(turn: int) -> dict[str, Any]:
    start = turn * _MESSAGE_CHARACTERS % (len(_PROSE) - _MESSAGE_CHARACTERS)
    return {"role": "assistant", "content": f"{turn} {_PROSE[start : start + _MESSAGE_CHARACTERS]}"}


def _loop(model: Any, workflow: Decorator, turns: int) -> Job:
    async def converse(count: int) -> int:
        messages: list[Any] = []
        while len(messages) < count:
            messages.append(await model(messages))
        return len(messages)

    return Job(workflow(converse), turns, turns)


def _agent(step: Decorator, workflow: Decorator, turns: int = 30) -> Job:
    async def model(messages: list[dict[str, Any]]) -> dict[str, Any]:
        return _reply(len(messages))

    return _loop(step(model), workflow, turns)


def _typed_agent(step: Decorator, workflow: Decorator) -> Job:
    async def model(messages: list[Message]) -> Message:
        function = Function(name="find", arguments="{}")
        call = ToolCall(id=f"c{len(messages)}", type="function", function=function)
        fields = {**_reply(len(messages)), "reasoning_content": "Let me look."}
        return Message(**fields, tool_calls=[call])

    return _loop(step(model), workflow, 30)


def _ingestion(step: Decorator, workflow: Decorator, count: int = 100) -> Job:
    gauss = random.Random(1).gauss
    singles = (
        array.array("f", [gauss(0, 0.025) for _ in range(_DIMENSIONS)]) for _ in range(count)
    )
    embeddings = [it.tolist() for it in singles]

    async def embed(chunks: list[str]) -> list[list[float]]:
        return embeddings

    async def save(chunks: list[str], vectors: list[list[float]]) -> int:
        return len(vectors)

    embed_step = step(embed)
    save_step = step(save)

    async def ingest(document: str) -> Any:
        starts = range(0, len(document), _CHUNK_CHARACTERS)
        chunks = [document[at : at + _CHUNK_CHARACTERS] for at in starts]
        return await save_step(chunks, await embed_step(chunks))

    return Job(workflow(ingest), _PROSE[: count * _CHUNK_CHARACTERS], count)


def _upload(step: Decorator, workflow: Decorator) -> Job:
    async def measure(content: bytes) -> int:
        return len(content)

    measure_step = step(measure)

    async def upload(file: bytes) -> Any:
        await measure_step(file)
        return await measure_step(file)

    return Job(workflow(upload), random.Random(1).randbytes(1_000_000), 1_000_000)


JOBS: dict[str, Callable[[Decorator, Decorator], Job]] = {
    "agent": _agent,
    "agent, extra field": _typed_agent,
    "agent, 300 steps": lambda step, workflow: _agent(step, workflow, 300),
    "embedding": lambda step, workflow: _ingestion(step, workflow, 1),
    "ingestion": _ingestion,
    "upload": _upload,
}
"""Each takes a system's decorators for a step and for a workflow."""
