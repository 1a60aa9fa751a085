"""Nodes that change their state in place leave the same checkpoints as with `InMemorySaver`."""

from __future__ import annotations

import operator
from collections import deque
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, Any, TypedDict

import pydantic
import pytest
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import START, StateGraph
from langgraph.types import Command, Send, interrupt

from unanimity import SqliteStore
from unanimity.contrib.langgraph import LangGraphCheckpointer
from unanimity.memory import Memory


class Cart(TypedDict):
    items: list[dict[str, Any]]


class CartModel(pydantic.BaseModel):
    items: list[Any] = []


@dataclass
class CartClass:
    items: list[Any] = field(default_factory=list)


class Carts(Cart):
    done: Annotated[list[Any], operator.add]


def change(state: Any) -> list[Any]:
    items = state["items"] if isinstance(state, dict) else state.items
    items[0]["count"] += 1
    items.append({"count": 0})
    return items


def node_of(function: Any, is_async: bool) -> Any:
    async def node(state: Any) -> Any:
        return function(state)

    return node if is_async else function


def graph_of(shape: str, is_async: bool) -> Any:
    def asks(state: Any) -> Any:
        items = change(state)
        interrupt("continue?")
        return {"done": [items]} if shape == "send" else {"items": items}

    state = {"model": CartModel, "dataclass": CartClass, "send": Carts}.get(shape, Cart)
    graph = StateGraph(state)
    sequence = deque if shape == "deque" else list
    graph.add_node("begin", node_of(lambda _: {"items": sequence([{"count": 0}])}, is_async))
    graph.add_node("change", node_of(lambda it: {"items": change(it)}, is_async))
    graph.add_node("asks", node_of(asks, is_async))
    graph.add_edge(START, "begin").add_edge("begin", "change")
    if shape == "send":
        return graph.add_conditional_edges(
            "change", lambda _: Send("asks", {"items": [{"count": 5}]})
        )
    graph.add_edge("change", "asks")
    if shape == "subgraph":
        return StateGraph(Cart).add_node("inner", graph.compile()).add_edge(START, "inner")
    return graph


async def states_of(graph: Any, durability: str) -> list[Any]:
    config = {"configurable": {"thread_id": "cart"}}
    await graph.ainvoke({"items": []}, config, durability=durability)
    last = await graph.ainvoke(Command(resume="yes"), config, durability=durability)
    return [last, *[it.values async for it in graph.aget_state_history(config)]]


@pytest.mark.parametrize("is_async", [True, False])
@pytest.mark.parametrize("shape", ["dict", "model", "dataclass", "deque", "send", "subgraph"])
async def test_a_checkpoint_has_no_change_of_a_later_node(
    shape: str, is_async: bool, tmp_path: Path
) -> None:
    graph = graph_of(shape, is_async)
    # With this durability, no node runs until the previous checkpoint is stored.
    expected = await states_of(graph.compile(InMemorySaver()), "sync")
    async with Memory(SqliteStore(tmp_path / "facts.db"), journal="memory:") as memory:
        found = await states_of(graph.compile(LangGraphCheckpointer(memory)), "async")
    assert found == expected
