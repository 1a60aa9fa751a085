"""Sessions of the OpenAI Agents SDK in a memory, compared with the SDK's own session."""

from __future__ import annotations

import asyncio
import random
from pathlib import Path
from typing import Any

import pytest

import suite
from unanimity import InvalidRequest, sync
from unanimity.contrib.openai_agents import MemorySession
from unanimity.memory import Memory
from unanimity.stores import SqliteStore


def said(text: object, role: str = "user") -> dict[str, Any]:
    return {"role": role, "content": str(text)}


def test_a_conversation_keeps_its_order_and_is_found_by_its_person(tmp_path: Path) -> None:
    async def main() -> None:
        async with Memory(SqliteStore(tmp_path / "r.db"), journal="memory:") as memory:
            # Two sessions simulate two processes. The other session's id starts with the same
            # prefix.
            first, again = (MemorySession("a", memory, subject="ann") for _ in range(2))
            other = MemorySession("a/1", memory)
            await other.add_items([said("other")])
            turns = [[said(f"{turn} {n}") for n in range(3)] for turn in range(12)]
            sessions = [first, again] * 6
            await asyncio.gather(
                *[one.add_items(turn) for one, turn in zip(sessions, turns, strict=True)]
            )
            items = await first.get_items()
            assert sorted(items[::3], key=str) == sorted((turn[0] for turn in turns), key=str)
            assert all(items[at : at + 3] in turns for at in range(0, len(items), 3))
            assert await again.get_items(limit=2) == items[-2:]
            with pytest.raises(InvalidRequest, match="nan"):
                await first.add_items([said("good"), {**said("bad"), "score": float("nan")}])
            assert await again.get_items() == items
            assert len(await memory.recall(where={"session": "a"}, limit=99)) == len(items)
            await memory.erase("ann")
            assert await first.get_items() == [] and await first.pop_item() is None
            assert await other.get_items() == [said("other")]

    asyncio.run(main())


@pytest.mark.long
def test_it_answers_as_the_session_of_the_sdk(tmp_path: Path) -> None:
    agents = pytest.importorskip("agents")
    seed = suite.seed()
    chance = random.Random(seed)

    async def main(memory: sync.Memory) -> None:
        sessions: list[Any] = [MemorySession("a", memory), agents.SQLiteSession("a")]
        for number in suite.budgeted(range(suite.sized(gate=30, long=60))):
            deed = chance.choice(["add", "add", "pop", "get", "clear" if number % 9 else "add"])
            items = [said(f"{number} {n}") for n in range(chance.randrange(4))]
            limit = chance.choice([None, 0, 1, 3])
            answers = []
            for session in sessions:
                if deed == "add":
                    answers.append(await session.add_items(items))
                elif deed == "pop":
                    answers.append(await session.pop_item())
                elif deed == "clear":
                    answers.append(await session.clear_session())
                else:
                    answers.append(await session.get_items(limit))
            assert answers[0] == answers[1], deed
        sessions[1].close()

    with sync.Memory(sync.SqliteStore(tmp_path / "r.db"), journal="memory:") as memory:
        asyncio.run(main(memory))


def test_an_agent_continues_its_conversation(tmp_path: Path) -> None:
    agents = pytest.importorskip("agents")
    from openai.types.responses import ResponseOutputMessage, ResponseOutputText

    class Counting(agents.Model):  # type: ignore[name-defined, misc]
        """A local model that responds with the number of input items."""

        async def get_response(self, input: Any, **_: Any) -> Any:
            text = ResponseOutputText(text=str(len(input)), type="output_text", annotations=[])
            message = ResponseOutputMessage(
                id="m", content=[text], role="assistant", status="completed", type="message"
            )
            return agents.ModelResponse(output=[message], usage=agents.Usage(), response_id=None)

        def stream_response(self, *_: Any, **__: Any) -> Any:
            raise NotImplementedError

    async def main() -> None:
        agents.set_tracing_disabled(True)
        agent = agents.Agent(name="counting", model=Counting())
        rows, vectors = SqliteStore(tmp_path / "r.db"), SqliteStore(tmp_path / "v.db")

        def embed(texts: list[str]) -> list[list[float]]:
            return [[text.count("tea"), 1] for text in texts]

        async with Memory(rows, vectors, journal="memory:", embed=embed) as memory:
            session = MemorySession("ann-1", memory)
            for question, answer in (("I drink tea", "1"), ("And you?", "3")):
                done = await agents.Runner.run(agent, question, session=session)
                assert done.final_output == answer
            assert (await memory.recall("tea", limit=1))[0].text == "I drink tea"

    asyncio.run(main())


def test_a_turn_is_stored_whatever_the_embedding_model_does(tmp_path: Path) -> None:
    sent: list[str] = []

    def embed(texts: list[str]) -> list[list[float]]:
        sent.extend(texts)
        if any(len(text) > 9000 or "rejected" in text for text in texts):
            raise ValueError("400")
        return [[1.0, len(text)] for text in texts]

    image = {"type": "input_image", "image_url": "data:image/png;base64," + "QUJD" * 50_000}
    turn = [
        {"type": "function_call_output", "call_id": "1", "output": "lamps " * 50_000},
        {"role": "user", "content": [image]},
        said("binary \0 output \ud800"),
        said("rejected"),
    ]

    async def main() -> None:
        stores = SqliteStore(tmp_path / "r.db"), SqliteStore(tmp_path / "v.db")
        async with Memory(*stores, journal="memory:", embed=embed) as memory:
            session = MemorySession("a", memory)
            await session.add_items(turn)
            assert await session.get_items() == turn
            assert (await memory.get("a/000000000003")).metadata["item_json_v1"] == (
                '{"role": "user", "content": "binary \\u0000 output \\ud800"}'
            )
            assert len(await memory.recall("lamps")) == 3

    asyncio.run(main())
    assert not any("QUJD" in text or len(text) > 30_000 for text in sent)
