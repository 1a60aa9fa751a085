"""LangGraph's checkpointer over a memory: LangGraph's own conformance tests, and kills."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from pathlib import Path
from typing import Annotated, Any, TypedDict

import pytest

pytest.importorskip("langgraph")
pytest.importorskip("numpy")
from langgraph.checkpoint.base import BaseCheckpointSaver
from langgraph.graph import END, START, StateGraph
from langgraph.store.base import BaseStore
from langgraph.types import Command, RetryPolicy, interrupt

from servers.postgres_cluster import PostgresCluster
from unanimity import sync
from unanimity.contrib.langgraph import LangGraphCheckpointer, LangGraphStore
from unanimity.memory import Memory
from unanimity.stores import PostgresStore, SqliteStore
from unanimity.testing import replay
from user_code import replay_agent

CONFIG: Any = {"configurable": {"thread_id": "1"}}


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("kind", ["sqlite", "postgres"])
def test_it_passes_the_conformance_tests_of_langgraph(
    kind: str, tmp_path: Path, postgres: PostgresCluster
) -> None:
    conformance = pytest.importorskip("langgraph.checkpoint.conformance")
    number = iter(range(100))

    async def checkpointer() -> AsyncGenerator[BaseCheckpointSaver[str], None]:
        if kind == "postgres":
            rows: Any = PostgresStore(postgres.dsn(postgres.create_database()))
        else:
            rows = SqliteStore(tmp_path / f"{next(number)}.db")
        async with Memory(rows, journal="memory:") as memory:
            yield LangGraphCheckpointer(memory)

    async def main() -> Any:
        return await conformance.validate(conformance.checkpointer_test(kind)(checkpointer))

    report = asyncio.run(main())
    failures = {name: one.failures for name, one in report.results.items() if one.failures}
    assert not failures
    assert all(one.tests_passed for one in report.results.values()), report.to_dict()


@pytest.mark.long
def test_each_step_is_remembered_once_wherever_the_process_is_killed() -> None:
    # For each step, the process stores the result together with its memories, and a checkpoint.
    points = [
        f"{place}:decision#{n}" for n in (5, 6) for place in ("before_record", "after_record")
    ]
    points.append("before_ask:commit:vectors#3")
    report = replay(replay_agent.make_service, replay_agent.talk, replay_agent.check, points=points)
    assert len(report.reached) == len(points), report


def joined(old: list[str], new: list[str]) -> list[str]:
    return old + new


class State(TypedDict):
    said: Annotated[list[str], joined]


def test_the_writes_of_a_node_are_stored_when_it_finishes(tmp_path: Path) -> None:
    attempts: list[str] = []

    def ask(state: State, *, store: BaseStore) -> dict[str, list[str]]:
        store.put(("a",), "question", {"text": "tea?", "asked": len(attempts)})
        attempts.append("ask")
        assert store.get(("a",), "question").value["text"] == "tea?"  # type: ignore[union-attr]
        assert store.search(("a",), query="tea")[0].key == "question"
        return {"said": [interrupt("tea?")]}

    def fail_once(state: State, *, store: BaseStore) -> dict[str, list[str]]:
        store.put(("a",), f"attempt {len(attempts)}", {"text": "sea"})
        store.delete(("a",), "question")
        attempts.append("fail")
        if attempts.count("fail") == 1:
            raise ConnectionError("the model is away")
        assert "question" not in [item.key for item in store.search(("a",))]
        return {"said": ["done"]}

    inner = StateGraph(State)
    inner.add_node("hand_over", hand_over)
    inner.add_edge(START, "hand_over")
    graph = StateGraph(State)
    graph.add_node("ask", ask)
    graph.add_node("fail", fail_once, retry_policy=RetryPolicy(initial_interval=0.01))
    graph.add_node("inner", inner.compile(), destinations=("last",))
    graph.add_node("last", last)
    graph.add_edge(START, "ask")
    graph.add_edge("ask", "fail")
    graph.add_edge("fail", "inner")
    graph.add_edge("last", END)

    rows, vectors = sync.SqliteStore(tmp_path / "r.db"), sync.SqliteStore(tmp_path / "v.db")
    with sync.Memory(rows, vectors, journal="memory:", embed=embed) as memory:
        checkpointer, store = LangGraphCheckpointer(memory), LangGraphStore(memory)
        agent = graph.compile(checkpointer, store=store)
        agent.invoke({"said": []}, CONFIG)
        assert store.search(()) == [], "an interrupted node runs again"
        said = agent.invoke(Command(resume="yes"), CONFIG)["said"]
        assert said == ["yes", "done", "last"]
        assert sorted(item.key for item in store.search(())) == ["attempt 3", "inner", "last"]
        assert not checkpointer._buffer.visible()
        # A conversation can be replayed from an earlier checkpoint.
        [early] = [
            one for one in agent.get_state_history(CONFIG) if one.values.get("said") == ["yes"]
        ]
        assert agent.invoke(None, early.config)["said"] == said
        # If steps are not checkpointed, items are stored immediately.
        other = {"configurable": {"thread_id": "2"}}
        agent.invoke({"said": []}, other, durability="exit")
        assert store.get(("a",), "question") is not None


def test_a_node_that_is_given_up_has_put_nothing(tmp_path: Path) -> None:
    def ask(state: State) -> dict[str, list[str]]:
        return {"said": [interrupt("tea?")]}

    asking = StateGraph(State).add_node(ask).add_edge(START, "ask").compile()

    def outer(state: State, *, store: BaseStore) -> Any:
        store.put(("a",), f"{len(state['said'])}", {})
        return asking.invoke({"said": []})

    rows = sync.SqliteStore(tmp_path / "r.db")
    with sync.Memory(rows, journal="memory:") as memory:
        checkpointer, store = LangGraphCheckpointer(memory), LangGraphStore(memory)
        graph = StateGraph(State).add_node(outer).add_edge(START, "outer")
        agent = graph.compile(checkpointer, store=store)
        for _ in range(2):
            agent.invoke({"said": ["new"]}, CONFIG)
            assert store.search(()) == []
        assert agent.invoke(Command(resume="yes"), CONFIG)["said"] == ["new", "new", "yes"]
        assert [item.key for item in store.search(())] == ["2"]
        assert not checkpointer._buffer.visible()


def hand_over(state: State, *, store: BaseStore) -> Command[str]:
    store.put(("b",), "inner", {"text": "boat"})
    return Command(graph=Command.PARENT, goto="last")


def last(state: State, *, store: BaseStore) -> dict[str, list[str]]:
    assert store.get(("b",), "inner") is not None
    store.put(("b",), "last", {"text": "boat"})
    return {"said": ["last"]}


def embed(texts: list[str]) -> list[list[float]]:
    return [[text.count("tea") + 0.1, text.count("sea") + 0.1] for text in texts]


def test_two_checkpointers_can_use_one_service(tmp_path: Path) -> None:
    """Writes to another memory are not buffered with the agent's."""

    def put(state: State, *, store: BaseStore) -> dict[str, list[str]]:
        store.put(("a",), "tea", {})
        assert other.get("a..tea") is not None
        return {"said": ["tea"]}

    graph = StateGraph(State).add_node(put).add_edge(START, "put")
    stores = {
        "one": sync.SqliteStore(tmp_path / "1.db"),
        "two": sync.SqliteStore(tmp_path / "2.db"),
    }
    with sync.CoordinationService(stores, journal="memory:") as service:
        memory = sync.Memory(stores["one"], service=service)
        other = sync.Memory(stores["two"], service=service)
        agent = graph.compile(LangGraphCheckpointer(memory), store=LangGraphStore(other))
        assert agent.invoke({"said": []}, CONFIG)["said"] == ["tea"]
