"""When the store writes of LangGraph's nodes are committed, discarded, embedded and erased."""

from __future__ import annotations

import asyncio
import inspect
import threading
from collections.abc import Iterator
from contextvars import Context, copy_context
from copy import deepcopy
from operator import add
from pathlib import Path
from typing import Annotated, Any, TypedDict
from uuid import uuid4

import pytest

pytest.importorskip("langgraph")
pytest.importorskip("numpy")
from langchain_core.runnables import RunnableLambda
from langgraph.channels.delta import DeltaChannel
from langgraph.channels.transcript import TranscriptChannel
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.config import get_store
from langgraph.func import entrypoint, task
from langgraph.graph import END, START, StateGraph
from langgraph.store.memory import InMemoryStore
from langgraph.types import Command, RetryPolicy, interrupt

from servers.postgres_cluster import PostgresCluster
from unanimity import InvalidRequest, PostgresStore, SqliteStore, sync
from unanimity.contrib.langgraph import LangGraphCheckpointer, LangGraphStore
from unanimity.memory import Memory

ANN = ("users", "ann")
CONFIG: Any = {"configurable": {"thread_id": "ann-1"}}


class State(TypedDict):
    said: Annotated[list[str], add]


def chain(*nodes: Any, state: Any = State, **options: Any) -> Any:
    graph, previous = StateGraph(state), START
    for number, node in enumerate(nodes):
        graph.add_node(str(number), node, **options).add_edge(previous, str(number))
        previous = str(number)
    return graph


def compiled(graph: Any, memory: Any, **options: Any) -> Any:
    store = LangGraphStore(memory, subject=lambda namespace: namespace[1])
    return graph.compile(LangGraphCheckpointer(memory, **options), store=store)


def committed(memory: sync.Memory) -> list[str]:
    """Return the keys in the database, without the buffered ones."""
    return sorted(fact.id.rpartition("..")[2] for fact in memory.recall(limit=99))


@pytest.fixture
def memory(tmp_path: Path) -> Iterator[sync.Memory]:
    with sync.Memory(SqliteStore(tmp_path / "rows.db"), journal="memory:") as opened:
        yield opened


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


# ---- committing ---------------------------------------------------------------------------------


def test_finished_tasks_keep_their_items_at_an_interrupt(memory: sync.Memory) -> None:
    @task
    def remember(key: str) -> None:
        get_store().put(ANN, key, {"by": "task"})

    def talk(_: Any) -> Any:
        get_store().put(ANN, "a", {"by": "caller, before"})
        for one in [remember(key) for key in "abcd"]:
            one.result()
        get_store().put(ANN, "b", {"by": "caller, after"})
        return interrupt("More?")

    store = LangGraphStore(memory)
    agent = entrypoint(LangGraphCheckpointer(memory), store)(talk)
    agent.invoke(1, CONFIG)
    assert [memory.get(f"users.ann..{key}").metadata["by"] for key in "abcd"] == ["task"] * 4
    agent.invoke(Command(resume="no"), CONFIG)
    assert memory.get("users.ann..b").metadata["by"] == "caller, after"


@pytest.mark.parametrize("second_name", ["remember", "note"])
def test_tasks_that_start_concurrently_keep_their_own_items(
    memory: sync.Memory, second_name: str
) -> None:
    """LangGraph reports the first task's start with the metadata of the second."""
    first_starts, second_has_put, first_has_put = (threading.Event() for _ in range(3))

    class Delaying(inspect.Signature):
        # LangGraph calls this after it has set a task's metadata, and before it reports the start.
        def bind_partial(self, *args: Any, **kwargs: Any) -> Any:
            first_starts.set()
            assert second_has_put.wait(60)
            return super().bind_partial(*args, **kwargs)

    def remember(key: str) -> None:
        get_store().put(ANN, key, {})
        first_has_put.set()
        raise ConnectionError

    remember.__signature__ = Delaying.from_callable(remember)
    failing = task(remember)

    @task(name=second_name)
    def succeeding(key: str) -> None:
        get_store().put(ANN, key, {})
        second_has_put.set()
        assert first_has_put.wait(60)

    def talk(_: Any) -> None:
        first = failing("first")
        assert first_starts.wait(60)
        succeeding("second").result()
        with pytest.raises(ConnectionError):
            first.result()

    entrypoint(LangGraphCheckpointer(memory), LangGraphStore(memory))(talk).invoke(1, CONFIG)
    assert committed(memory) == ["second"]


def test_a_retry_does_not_read_the_failed_attempt(memory: sync.Memory) -> None:
    seen = []

    def count(state: State) -> None:
        seen.append(get_store().get(ANN, "visits"))
        get_store().put(ANN, "visits", {"attempt": len(seen)})
        if len(seen) == 1:
            raise ConnectionError

    retry = RetryPolicy(initial_interval=0.001, jitter=False)
    compiled(chain(count, retry_policy=retry), memory).invoke({"said": []}, CONFIG)
    assert seen == [None, None] and memory.get("users.ann..visits").metadata["attempt"] == 2


def test_a_later_write_from_outside_replaces_a_buffered_one(memory: sync.Memory) -> None:
    store, seen = LangGraphStore(memory), []

    def outside() -> None:
        seen.append(store.get(ANN, "job").value)
        store.put(ANN, "job", {"by": "outside"})

    def node(state: State) -> None:
        store.put(ANN, "job", {"by": "node"})
        store.get(ANN, "job").value["by"] = "a reader"
        thread = threading.Thread(target=outside)
        thread.start()
        thread.join()

    compiled(chain(node), memory).invoke({"said": []}, CONFIG)
    assert seen == [{"by": "node"}] and store.get(ANN, "job").value == {"by": "outside"}


def test_items_follow_a_result_that_is_kept_although_its_edge_failed(memory: sync.Memory) -> None:
    failures = [ConnectionError()]

    def node(state: State) -> Any:
        get_store().put(ANN, str(uuid4()), {})
        return {"said": ["done"]}

    def route(state: State) -> str:
        if failures:
            raise failures.pop()
        return END

    agent = compiled(chain(node).add_conditional_edges("0", route), memory)
    with pytest.raises(ConnectionError):
        agent.invoke({"said": []}, CONFIG)
    assert agent.invoke(None, CONFIG) == {"said": ["done"]} and len(committed(memory)) == 1


def test_items_wait_for_the_checkpoint_that_their_node_ran_from(memory: sync.Memory) -> None:
    """Until that checkpoint is stored, a crash would run the node again."""
    has_result, early = threading.Event(), []

    class Slow(LangGraphCheckpointer):
        def put(self, config: Any, checkpoint: Any, metadata: Any, new_versions: Any) -> Any:
            if metadata["step"] == 0:
                assert has_result.wait(60)
                early.extend(committed(memory))
            return super().put(config, checkpoint, metadata, new_versions)

        def put_writes(self, config: Any, writes: Any, task_id: str, task_path: str = "") -> None:
            super().put_writes(config, writes, task_id, task_path)
            if ("said", ["done"]) in writes:
                has_result.set()

    def node(state: State) -> Any:
        get_store().put(ANN, "tea", {})
        return {"said": ["done"]}

    chain(node).compile(Slow(memory), store=LangGraphStore(memory)).invoke({"said": []}, CONFIG)
    assert early == [] and committed(memory) == ["tea"]


def test_a_result_commits_the_items_of_the_tasks_that_it_called(memory: sync.Memory) -> None:
    """Once the caller's result is stored, its tasks never run again."""
    has_result, early = threading.Event(), []

    class Slow(LangGraphCheckpointer):
        def put(self, config: Any, checkpoint: Any, metadata: Any, new_versions: Any) -> Any:
            assert metadata["step"] < 1 or has_result.wait(60)
            return super().put(config, checkpoint, metadata, new_versions)

        def put_writes(self, config: Any, writes: Any, task_id: str, task_path: str = "") -> None:
            assert ("__return__", "task") not in writes or has_result.wait(60)
            super().put_writes(config, writes, task_id, task_path)
            if ("said", ["task"]) in writes:
                early.extend(committed(memory))
                has_result.set()

    @task
    def remember() -> str:
        get_store().put(ANN, "tea", {})
        return "task"

    graph = chain(lambda _: {"said": [remember().result()]})
    agent = graph.compile(Slow(memory), store=LangGraphStore(memory))
    agent.invoke({"said": []}, CONFIG, durability="sync")
    assert early == ["tea"]


def test_a_cancelled_node_leaves_nothing_and_a_background_task_writes_through() -> None:
    async def main() -> None:
        has_put, has_ended, background = asyncio.Event(), asyncio.Event(), []

        async def later() -> None:
            await has_ended.wait()
            await get_store().aput(ANN, "background", {})

        async def first(state: State) -> None:
            background.append(asyncio.create_task(later()))

        async def second(state: State) -> None:
            await get_store().aput(ANN, "cancelled", {})
            has_put.set()
            await asyncio.Event().wait()

        async with Memory(SqliteStore("rows.db"), journal="memory:") as memory:
            agent = compiled(chain(first, second), memory)
            run = asyncio.create_task(agent.ainvoke({"said": []}, CONFIG))
            await has_put.wait()
            run.cancel()
            await asyncio.wait([run])
            has_ended.set()
            await asyncio.gather(*background)
            assert [item.key for item in await agent.store.asearch(ANN)] == ["background"]
            assert [fact.id for fact in await memory.recall()] == ["users.ann..background"]

    asyncio.run(main())


def test_a_background_subgraph_without_checkpoints_writes_through(memory: sync.Memory) -> None:
    inner = chain(lambda _: get_store().put(ANN, "tea", {})).compile(checkpointer=False)
    contexts: list[Context] = []
    compiled(chain(lambda _: contexts.append(copy_context())), memory).invoke({"said": []}, CONFIG)
    contexts[0].run(inner.invoke, {"said": []})
    assert committed(memory) == ["tea"]


@pytest.mark.parametrize("how", ["messages", "events"])
def test_streamed_nodes_with_a_timeout_discard_failed_attempts(how: str) -> None:
    attempts = []

    async def node(state: State) -> None:
        attempts.append(str(len(attempts)))
        await get_store().aput(ANN, attempts[-1], {})
        if len(attempts) == 1:
            raise ConnectionError

    async def main() -> None:
        retry = RetryPolicy(initial_interval=0.001, jitter=False)
        async with Memory(SqliteStore("rows.db"), journal="memory:") as memory:
            inner = chain(node, retry_policy=retry, timeout=60).compile(checkpointer=True)
            agent = compiled(chain(inner), memory)
            if how == "events":
                stream = agent.astream_events({"said": []}, CONFIG, version="v2")
            else:
                stream = agent.astream({"said": []}, CONFIG, stream_mode="messages")
            async for _ in stream:
                pass
            assert [fact.id for fact in await memory.recall()] == ["users.ann..1"]

    asyncio.run(main())


def test_the_configs_of_other_runnables_can_still_be_copied(memory: sync.Memory) -> None:
    LangGraphCheckpointer(memory)
    copying = RunnableLambda(lambda _, config: "callbacks" in deepcopy(config))
    assert copying.invoke(None) is True


# ---- deleting checkpoints -----------------------------------------------------------------------


def appended(said: Any, writes: Any) -> list[str]:
    return [*(said or []), *(line for write in writes for line in write)]


@pytest.mark.parametrize("frequency", [3, 1000])
def test_deleting_checkpoints_keeps_delta_channels(memory: sync.Memory, frequency: int) -> None:
    channel = DeltaChannel(appended, snapshot_frequency=frequency)
    state = TypedDict("state", {"said": Annotated[list, channel]})  # noqa: UP013
    agent = compiled(chain(lambda _: {"said": ["ok"]}, state=state), memory)
    for turn in "abcd":
        agent.invoke({"said": [turn]}, {**CONFIG, "metadata": {"run_id": turn}})

    def history() -> list[Any]:
        return [(one.metadata["run_id"], one.values) for one in agent.get_state_history(CONFIG)]

    before = history()
    for run in "ca":
        agent.checkpointer.delete_for_runs([run])
        before = [one for one in before if one[0] != run]
        assert history() == before
    agent.checkpointer.prune(["ann-1"])
    assert history() == before[:1]
    agent.checkpointer.copy_thread("ann-1", "copy")
    said = agent.invoke({"said": ["e"]}, {"configurable": {"thread_id": "copy"}})["said"]
    assert said == [one for turn in "abcde" for one in (turn, "ok")]


def test_the_first_format_of_a_copied_history_is_read(memory: sync.Memory) -> None:
    checkpointer = LangGraphCheckpointer(memory)
    parent: Any = {"configurable": {"thread_id": "1", "checkpoint_ns": "", "checkpoint_id": "a"}}
    sample = {
        "format": 1,
        "channels": {
            "said": {"seed": ["msgpack", b"\x91\xa1a"], "writes": [["t", "msgpack", b"\x91\xa1b"]]}
        },
    }
    name = "__unanimity_history__"
    checkpoint: Any = {"id": "b", "channel_versions": {}, "channel_values": {name: sample}}
    config = checkpointer.put(parent, checkpoint, {}, {name: "b"})
    found = checkpointer.get_delta_channel_history(config=config, channels=["said"])
    assert found == {"said": {"seed": ["a"], "writes": [("t", "said", ["b"])]}}


def test_a_transcript_channel_matches_the_reference(memory: sync.Memory) -> None:
    state = TypedDict("state", {"messages": Annotated[list, TranscriptChannel]})  # noqa: UP013
    graph = chain(
        lambda _: {"messages": [("ai", "ok")]}, lambda _: {"messages": "and"}, state=state
    )
    said = []
    for agent in (compiled(graph, memory), graph.compile(InMemorySaver())):
        for turn in "ab":
            agent.invoke({"messages": [turn]}, CONFIG)
        history = agent.get_state_history(CONFIG)
        said.append([[message.content for message in one.values["messages"]] for one in history])
    assert said[0] == said[1] and len(said[0][0]) == 6


# ---- embedding and filters ----------------------------------------------------------------------


def test_unindexed_values_never_reach_the_model_and_a_failing_model_fails_the_write() -> None:
    sent: list[str] = []
    is_down = False

    def embed(texts: list[str]) -> list[list[float]]:
        sent.extend(texts)
        if is_down or max(map(len, texts)) > 9000:
            raise ValueError("400")
        return [[1.0, len(text)] for text in texts]

    stores = SqliteStore("rows.db"), SqliteStore("vectors.db")
    with sync.Memory(*stores, journal="memory:", embed=embed) as memory:
        store = LangGraphStore(memory, fields=["text"])

        def node(state: State) -> None:
            store.put(ANN, "hidden", {"text": "secret"}, index=False)
            store.put(ANN, "long", {"text": "tea " * 50_000})

        store.put(ANN, "hidden", {"text": "public"})
        store.put(ANN, "other", {"number": "secret"})
        compiled(chain(node), memory).invoke({"said": []}, CONFIG)
        assert memory.compare().is_same and len(memory.recall("tea")) == 1
        is_down = True
        with pytest.raises(ValueError, match="400"):
            store.put(ANN, "late", {"text": "sea"})
        is_down = False
        assert store.get(ANN, "late") is None
        store.put(ANN, "late", {"text": "sea"})

        def ranked() -> dict[str, bool]:
            return {one.key: one.score is not None for one in store.search(ANN, query="tea")}

        assert ranked() == {"long": True, "late": True, "hidden": False, "other": False}
        assert store.get(ANN, "long").value == {"text": "tea " * 50_000}
    assert not any("secret" in text or len(text) > 30_000 for text in sent)


def test_filters_match_the_reference_or_raise(memory: sync.Memory) -> None:
    stores = LangGraphStore(memory), InMemoryStore()
    for store in stores:
        for key, value in enumerate([1, True, 0, 2.0, "10", "9"]):
            store.put(ANN, str(key), {"n": value, "list": [{"n": value, "more": 1}]})
    conditions = [1, False, 2, "9", {"$gt": 9}, {"$lte": "9"}, {"$ne": True}, {}]
    for wanted in [{"n": one} for one in conditions] + [{"list": [{"n": 2}]}]:
        found = [{one.key for one in store.search(ANN, filter=wanted)} for store in stores]
        assert found[0] == found[1], wanted
    for wanted in ({"$or": [{"n": 1}]}, {"n": {"$regex": "1"}}, {"a": {"b": {"$gt": None}}}):
        with pytest.raises(InvalidRequest):
            stores[0].search(("nobody",), filter=wanted)


# ---- erasing ------------------------------------------------------------------------------------


@pytest.mark.parametrize("where", ["here", "elsewhere", "postgres"])
def test_erase_revokes_buffered_items(where: str, request: pytest.FixtureRequest) -> None:
    address = None
    if where == "postgres":
        postgres: PostgresCluster = request.getfixturevalue("postgres")
        address = postgres.dsn(postgres.create_database())

    def opened() -> Memory:
        return Memory(
            PostgresStore(address) if address else SqliteStore("rows.db"), journal="memory:"
        )

    async def main() -> None:
        async with opened() as memory, opened() as other:

            async def node(state: State) -> None:
                for person in ("ann", "bob"):
                    await get_store().aput(("users", person), "before", {})
                await (memory if where == "here" else other).erase("ann")
                await get_store().aput(ANN, "after", {})

            await compiled(chain(node), memory).ainvoke({"said": []}, CONFIG)
            found = [fact.id for fact in await other.recall()]
            assert found == ["users.ann..after", "users.bob..before"]

    asyncio.run(main())


@pytest.mark.parametrize("has_subject", [True, False])
def test_erase_deletes_or_names_conversations(tmp_path: Path, has_subject: bool) -> None:
    def node(state: State) -> None:
        get_store().put(ANN, "health", {"text": state["said"][0]})

    with sync.Memory(SqliteStore("rows.db"), journal="journal.db") as memory:
        subject = (lambda thread: thread.partition("-")[0]) if has_subject else None
        agent = compiled(chain(node), memory, subject=subject)
        agent.invoke({"said": ["I have asthma"]}, CONFIG)
        receipt = memory.erase("ann")
        if has_subject:
            assert receipt.conversations == 1
        else:
            [left] = receipt.left
            assert left.startswith("1 LangGraph conversation with no known subject")
            agent.checkpointer.delete_thread("ann-1")
            receipt = memory.erase("ann")
        assert receipt.left == [] and agent.get_state(CONFIG).values == {}
    files = [file for file in tmp_path.rglob("*") if file.is_file()]
    assert not [file for file in files if b"asthma" in file.read_bytes()]


@pytest.mark.parametrize("person", ["ann", "zoë@example"])
def test_erase_lists_an_item_without_a_subject_that_the_journal_has_forgotten(person: str) -> None:
    with sync.Memory(SqliteStore("rows.db"), journal="memory:") as memory:
        LangGraphStore(memory).put(("users", person), "drink", {"text": "tea"})
    with sync.Memory(SqliteStore("rows.db"), journal="memory:") as memory:
        [left] = memory.erase(person).left
        assert "without a subject" in left and "drink" in left


def test_erase_names_a_running_conversation_and_keeps_those_of_others(memory: sync.Memory) -> None:
    receipts = []

    def node(state: State) -> None:
        if state["said"] == ["erase"]:
            receipts.append(memory.erase("ann"))

    agent = compiled(chain(node), memory, subject=lambda thread: thread.partition("-")[0])
    other = {"configurable": {"thread_id": "bob-1"}}
    agent.invoke({"said": ["hello"]}, other)
    agent.invoke({"said": ["erase"]}, CONFIG, durability="sync")
    assert ["still running" in left for left in receipts[0].left] == [True]
    assert memory.erase("ann").is_complete
    assert agent.get_state(other).values == {"said": ["hello"]}


def test_an_error_of_the_subject_function_names_the_namespace(memory: sync.Memory) -> None:
    store = LangGraphStore(memory, subject=lambda namespace: namespace[1])
    with pytest.raises(InvalidRequest, match=r"IndexError.*\('settings',\).*return None"):
        store.put(("settings",), "theme", {"text": "dark"})
    assert committed(memory) == []
