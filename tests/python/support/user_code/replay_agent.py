"""A LangGraph agent that counts its steps, and stores each under a new random id."""

from __future__ import annotations

from operator import add
from pathlib import Path
from typing import Annotated, Any, TypedDict
from uuid import uuid4

from langgraph.graph import START, StateGraph
from langgraph.store.base import BaseStore

from unanimity import CoordinationService
from unanimity.contrib.langgraph import LangGraphCheckpointer, LangGraphStore
from unanimity.memory import Memory
from unanimity.stores import SqliteStore

CONFIG: Any = {"configurable": {"thread_id": "1"}}
STEPS = 3


class State(TypedDict):
    """The numbers of the steps that were made."""

    done: Annotated[list[int], add]


def make_service(folder: Path) -> CoordinationService:
    """Open the stores of the memory."""
    stores = {"rows": SqliteStore(f"{folder}/rows.db"), "vectors": SqliteStore(f"{folder}/v.db")}
    return CoordinationService(stores, journal=f"{folder}/journal.db")


def agent_of(service: CoordinationService) -> tuple[Any, LangGraphStore]:
    """Make the agent, and the store of what it remembers."""
    memory = Memory(**service.stores, service=service, embed=lambda texts: [[1.0]] * len(texts))
    store = LangGraphStore(memory)

    async def step(state: State, *, store: BaseStore) -> dict[str, list[int]]:
        found = await store.asearch(("steps",), query="step")
        assert len(found) == len(state["done"]), "it sees what earlier steps have put"
        await store.aput(("steps",), str(uuid4()), {"number": len(found)})
        return {"done": [len(found)]}

    graph = StateGraph(State).add_node(step).add_edge(START, "step")
    graph.add_conditional_edges(
        "step", lambda state: len(state["done"]) == STEPS, {False: "step", True: "__end__"}
    )
    return graph.compile(LangGraphCheckpointer(memory), store=store), store


async def talk(service: CoordinationService) -> None:
    """Run the agent to its end."""
    agent, _ = agent_of(service)
    await agent.ainvoke({"done": []}, CONFIG)


async def check(service: CoordinationService) -> None:
    """Resume the agent, and check that each step ran once and is stored once."""
    agent, store = agent_of(service)
    known = await agent.aget_state(CONFIG)
    ended = await agent.ainvoke(None if known.next or known.values else {"done": []}, CONFIG)
    assert ended["done"] == list(range(STEPS)), ended
    numbers = sorted(item.value["number"] for item in await store.asearch(("steps",)))
    assert numbers == ended["done"], f"steps are remembered as {numbers}"
