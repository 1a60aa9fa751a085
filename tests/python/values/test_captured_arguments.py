"""A call uses the value that it was given, whatever happens to the caller's objects afterwards.

The first test lists the public methods that take a value, so that a new one needs a case here or a
reason why it needs none. The methods of `unanimity.sync` call these, and block until they are done.
"""

from __future__ import annotations

import asyncio
import copy
import importlib
import inspect
import io
import pickle
import re
import sqlite3
import threading
from collections import ChainMap, OrderedDict, UserDict, defaultdict, deque, namedtuple
from contextlib import asynccontextmanager, closing
from dataclasses import dataclass, field
from functools import partial
from types import MappingProxyType, SimpleNamespace

import attrs
import numpy
import pydantic
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import unanimity
from suite import sized
from suite_rules import integration_if
from unanimity import (
    CoordinationRequest,
    CoordinationService,
    CoordinationType,
    InProcessEventBus,
    InvalidRequest,
    MemoryStore,
    Participant,
    Saga,
    SqliteStore,
    durable,
    sync,
)
from unanimity._engine import values_to_json
from unanimity._stores import operations
from unanimity._values.capture import snapshot
from unanimity.aggregates import Aggregates, event, new_events
from unanimity.contrib.openai_agents import MemorySession
from unanimity.memory import Memory

MODULES = (
    *("", ".aggregates", ".barrier", ".durable", ".http_store", ".memory", ".staged", ".stores"),
    *(f".contrib.{it}" for it in ("celery", "langchain", "langgraph", "llama_index")),
    *(".contrib.openai_agents", ".contrib.pydantic_ai"),
)
# Classes whose instances a public method returns.
RETURNED = {
    "._stores.sql.outbox_block": ["OutboxBlock"],
    "._workflows.declarations.transactions": ["TransactionBlock"],
    "._stores.operations": [it for it in operations.__all__ if it.endswith("Operations")],
}
TAKES_VALUE = re.compile(
    r"\b(Any|Checkpoint|Collection|Iterable|Keys|Mapping|Sequence|args|bytes|dict|list|\w+Request)\b"
)
EXEMPT = {
    "it takes a hand-built request, or is called with one": r"""
        .*\.(coordinate_transaction|explain|outbox|prepare_transaction|\w+e_operation)""",
    "it takes a store, a connection, a function, a task or a type": r"""
        .*\.(on|enlist|lock|after_commit|snapshots|follow|latest)|Saga\.check|
        barrier|store_app|receive|step|transaction|workflow|attempt_id|serve_in_workers""",
    "it is an interface, or a hook that the package or a framework calls": r"""
        I[A-Z]\w+\..*|.*\.(from_engine|failed|check_many|check_value|write|write_many)|
        .*\.forget_transactions|CoordinationEventHandler\..*|UnanimityDurability\..*""",
    "it converts its arguments in its first statement, or blocks until it is done": r"""
        CoordinationConfig\..*|.*\.from_config|PrometheusMetrics\..*|.*\.send_alert|Saga\.to_\w+|
        .*\.(name_keys|acquire_many|propose_coordination_decision)|RabbitMqEventBus\..*|
        send_after_commit|send_answer|LangGraphStore\.batch|LlamaIndexStore\.(add|delete\w*)|
        LangChainStore\.(add_documents|delete|from_texts)|WorkflowRun\.rerun|.*\.part|heartbeat|
        LangGraphCheckpointer\.(put|put_writes|prune|delete_for_runs)""",
    "its arguments only select what is read or removed": r"""
        .*\.(nearest|history|\w+_workflows|compare|erase|related|a?query|a?get_\w+|a?list)|
        (Falkor|Ladybug)Store\.fetch|ServiceReads\.read|.*similarity_search.*|
        .*\.(adelete\w*|aprune)|Inspector\.runs""",
}
CASES = {}


def methods_that_take_a_value():
    found = set()
    for name, names in {**dict.fromkeys(MODULES), **RETURNED}.items():
        module = importlib.import_module(f"unanimity{name}")
        for public in (getattr(module, it) for it in names or module.__all__):
            public = public._load() if type(public).__name__ == "LateClass" else public
            members = inspect.getmembers(public) if isinstance(public, type) else [("", public)]
            for member, function in members:
                is_own = str(getattr(function, "__module__", "")).startswith("unanimity")
                if is_own and inspect.isroutine(function) and not member.startswith("_"):
                    parameters = inspect.signature(function).parameters.values()
                    hints = [str(it.annotation) for it in parameters]
                    hints = [it for it in hints if not it.startswith(("Callable", "type[", "Work"))]
                    if TAKES_VALUE.search(" ".join(hints)):
                        found.add(function.__qualname__)
    return found


@pytest.mark.integration
def test_every_public_method_that_takes_a_value_has_a_case_or_a_reason():
    found, covered = methods_that_take_a_value(), {it for names in CASES.values() for it in names}
    exempt = re.compile("|".join(EXEMPT.values()), re.VERBOSE)
    assert sorted(it for it in found - covered if not exempt.fullmatch(it)) == []
    assert covered <= found


# ---- the cases -----------------------------------------------------------------------------------


def sample():
    return {"lines": [{"price": 1}], "tags": ["a"]}


def spoil(value):
    """Change every mutable part of a value."""
    if isinstance(value, (dict, list, tuple)):
        for item in list(value.values() if isinstance(value, dict) else value):
            spoil(item)
    if isinstance(value, dict):
        value["spoiled"] = True
    elif isinstance(value, (list, bytearray)):
        value.append(7)
    elif isinstance(value, set):
        value.add(7)
    elif isinstance(value, numpy.ndarray):
        value += 7
    elif hasattr(value, "items_"):
        spoil(value.items_)


def calls(function, *args, **kwargs):
    """Call a function, and then change its arguments."""
    result = function(*args, **kwargs)
    spoil((args, tuple(kwargs.values())))
    return result


async def awaits(function, *args, **kwargs):
    """Run an async function until it first waits, and then change its arguments."""
    task = asyncio.ensure_future(function(*args, **kwargs))
    await asyncio.sleep(0)
    spoil((args, tuple(kwargs.values())))
    return await task


def case(*methods):
    """Register an async function that passes `sample()`, and yields readers of what was stored."""

    def register(function):
        CASES[function] = methods
        return function

    return register


@durable.workflow
async def echo(value):
    return value


@durable.workflow
async def receiver():
    return await durable.receive("topic")


@asynccontextmanager
async def unstarted(folder, *workflows, **stores):
    """A service that starts on first use, so that every call has to wait."""
    stores = {"keys": MemoryStore("keys"), "rows": SqliteStore(folder / "rows.db"), **stores}
    service = CoordinationService(stores, journal="memory:", workflows=[echo, receiver, *workflows])
    try:
        yield service
    finally:
        await service.close()


def result_of(service, id):
    return lambda: service.get_workflow(id).result(30)


def key_of(service, key):
    return lambda: service.stores["keys"].get(key)


def metadata_of(service, id):
    async def read():
        return (await service.describe(id)).metadata["note"]

    return read


@case(
    *("KeyValueOperations.put", "_KeyOperations.check", "Operations.add", "Transaction.add"),
    *("Transaction.send", "Transaction.start_workflow", "ServiceCore.transaction"),
)
async def transaction(folder):
    async with unstarted(folder) as service:
        async with calls(service.transaction, "t", metadata={"note": sample()}) as tx:
            calls(tx.on("keys").put, "a", sample())
            calls(tx.on("keys").add, "put", key="b", value=sample())
            calls(tx.add, "keys", "put", key="c", value=sample())
            calls(tx.start_workflow, echo, sample(), id="echo")
            tx.start_workflow(receiver, id="receiver")
            calls(tx.send, "receiver", "topic", sample())
        async with service.transaction() as tx:
            calls(tx.on("keys").check, "a", sample())
            tx.add(service.stores["keys"], "check", key="a", exists=True)
        for reader in (*(key_of(service, it) for it in "abc"), metadata_of(service, "t")):
            yield reader
        yield result_of(service, "echo")
        yield result_of(service, "receiver")


@case("ServiceCore.retry", "EventStreams.save_snapshot")
async def retry_and_snapshot(folder):
    async def work(tx):
        tx.on("keys").put("a", 1)
        return sample()

    async def state():
        return (await service.load_snapshot("stream")).state

    async with unstarted(folder) as service:
        await awaits(service.retry, "t", work, metadata={"note": sample()})
        yield metadata_of(service, "t")
        yield lambda: service.retry("t", work)
    for is_first in (True, False):
        service = CoordinationService({"view": View()}, journal=folder / "journal.db")
        if is_first:
            async with service.transaction(coordination_type=CoordinationType.EVENT_SOURCING) as tx:
                tx.add("view", "added", stream="stream", data={})
        else:
            assert await awaits(service.save_snapshot, "stream", 1, sample())
            yield state
        await service.close()


@case("Saga.step", "Saga.pivot", "Saga.of", "Saga.request", "Saga.run")
async def saga(folder):
    def undo_with(key):
        return {"type": "put", "key": key, "value": sample()}

    async with unstarted(folder) as service:
        keys, built = service.stores["keys"], Saga("s")
        calls(built.step, "keys", "put", {"key": "a", "value": sample()}, compensation=None)
        calls(built.step, "keys", "delete", {"key": "x"}, compensation=undo_with("b"))
        calls(built.on(keys, compensation=None).put, "c", sample())
        built.on(keys, compensation=lambda undo: calls(undo.put, "d", sample())).delete("x")
        calls(built.pivot, "keys", "check", {"key": "a", "value": ["another value"]})
        request = calls(built.request, metadata={"note": sample()})
        assert request.metadata == {"note": sample()}
        copied = Saga.of(request)
        spoil((request.operations, copied.operations))
        assert not await awaits(copied.run, service, metadata={"note": sample()})
        for reader in (*(key_of(service, it) for it in "abcd"), metadata_of(service, "s")):
            yield reader


@case(
    *("CoordinationService.start_workflow", "CoordinationService.schedule"),
    *("ServiceCore.send", "WorkflowRun.send"),
)
async def starts_and_messages(folder):
    @durable.workflow
    async def nightly(at, value):
        return value

    async with unstarted(folder, nightly) as service:
        await awaits(service.start_workflow, echo, sample(), id="echo")
        first, second = [await service.start_workflow(receiver, id=id) for id in "ab"]
        await awaits(service.send, first.id, "topic", sample())
        await awaits(second.send, "topic", sample())
        schedule = await awaits(service.schedule, nightly, sample(), id="n", every_seconds=9999)
        for id in ("echo", "a", "b", (await schedule.run_now()).id):
            yield result_of(service, id)


@case(
    *("Collected.add", "Collected.send", "Collected.start_workflow", "ChildRun.send"),
    *("continue_as_new", "map", "publish", "start_child", "Draft.add"),
)
async def inside_a_workflow(folder):
    @durable.step(name="echo_step")
    async def same(value):
        return value

    def put(tx, key, value):
        tx.on("keys").put(key, value)

    @durable.workflow
    async def job(value=None):
        if value is not None:
            return value
        async with durable.transaction() as tx:
            calls(tx.on("keys").put, "a", sample())
            calls(tx.add, "keys", "put", key="b", value=sample())
            calls(tx.start_workflow, echo, sample(), id="echo")
            tx.start_workflow(receiver, id="receiver")
            calls(tx.send, "receiver", "topic", sample())
        with pytest.raises(LookupError), durable.saga():
            async with durable.transaction() as tx:
                tx.on("keys").delete("c")
                calls(tx.compensation.on("keys").put, "c", sample())
            raise LookupError
        draft, listener = durable.Draft("title"), await durable.start_child(receiver)
        await calls(draft.add, put, "d", sample())
        await draft.apply()
        await calls(listener.send, "topic", sample())
        await calls(durable.publish, "stream", sample())
        results = [
            await calls(same, sample()),
            await calls(echo, sample()),
            await (await calls(durable.start_child, echo, sample())).result(),
            *await calls(durable.map, same, [sample()]),
            await listener.result(),
        ]
        assert results == [sample()] * 5
        await calls(durable.continue_as_new, job, sample())

    async with unstarted(folder, job) as service:
        run = await service.start_workflow(job, id="job")
        for id in ("job", "echo", "receiver"):
            yield result_of(service, id)
        for key in "abcd":
            yield key_of(service, key)
        yield lambda: run.latest("stream")


@case("ServiceDraft.add")
async def draft(folder):
    async with unstarted(folder) as service:
        draft = service.draft("title")
        await awaits(draft.add, lambda tx, value: tx.on("keys").put("a", value), sample())
        await draft.apply()
        yield key_of(service, "a")


class View:
    def apply_event(self, event):
        spoil(event.data)


class Basket:
    @event("filled")
    def fill(self, content):
        self.content = content


@case("Aggregates.change")
async def aggregate(folder):
    async def content(id):
        return (await baskets.get(id)).content

    async with unstarted(folder, view=View()) as service:
        baskets, basket = Aggregates(service, Basket, "view"), Basket()
        calls(basket.fill, sample())
        spoil(new_events(basket))
        await baskets.add("a", basket)
        yield lambda: content("a")
        await awaits(baskets.change, "a", Basket.fill, sample())
        yield lambda: content("a")


@case("NativeEventBus.publish_event")
async def event_bus(folder):
    received = asyncio.Queue()

    async def data():
        return (await asyncio.wait_for(received.get(), 30))["data"]

    async with InProcessEventBus() as bus:
        for _ in range(2):
            await bus.subscribe("NEW", received.put)
        await awaits(bus.publish_event, {"type": "NEW", "data": sample()})
        yield data


@case("OutboxBlock.add", "task_request")
async def outbox(folder):
    from celery import Celery

    from unanimity.contrib.celery import task_request

    value = sample()
    request = task_request(Celery(set_as_current=False).signature("task", (value,)))
    spoil(value)
    assert request.operations[0]["args"] == [sample()]
    rows = SqliteStore(folder / "outbox.db", serves_outbox=True)
    async with unstarted(folder, rows=rows) as service:
        await service.start()
        with closing(sqlite3.connect(folder / "outbox.db", check_same_thread=False)) as connection:
            async with rows.after_commit(connection) as later:
                calls(later.add, "keys", "put", key="a", value=sample())
                calls(later.on("keys").put, "b", sample())
            connection.commit()
        await service.wait_for(later.coordination_id, 30)
        yield key_of(service, "a")
        yield key_of(service, "b")


@case(
    *("SqlOperations.execute", "SqlOperations.executemany", "ReadsRows.fetch"),
    *("ReadsRows.fetch_typed", "GraphOperations.check", "GraphOperations.execute"),
    *(f"{it}Operations.put" for it in ("Chroma", "File", "Object", "Redis", "Vector")),
)
async def typed_operations(folder):
    async with unstarted(folder) as service:
        for fetch in (service.stores["rows"].fetch, service.stores["rows"].fetch_typed):
            assert await awaits(fetch, "SELECT ? AS it", [bytearray(b"a")]) == [{"it": b"a"}]
    for kind, method, arguments in (
        *((f"{it}Operations", "put", (bytearray(b"a"),)) for it in ("File", "Object", "Redis")),
        *((f"{it}Operations", "put", ([0.5], sample())) for it in ("Chroma", "Vector")),
        *(("GraphOperations", it, (sample(),)) for it in ("check", "execute")),
        *(("SqlOperations", it, ([[sample()]],)) for it in ("execute", "executemany")),
    ):
        added = []
        for call in (lambda method, *it: method(*it), calls):
            request = CoordinationRequest("id", CoordinationType.TWO_PHASE_COMMIT, [], [])
            add = lambda *it, request=request: operations.add_to(request, "store", *it)  # noqa: E731
            call(getattr(getattr(operations, kind)(add), method), "key", *copy.deepcopy(arguments))
            added.append(request.operations)
        assert added[0] == added[1], kind
    return
    yield


def new_memory(folder, **options):
    return Memory(SqliteStore(folder / "facts.db"), MemoryStore(), journal="memory:", **options)


def embed(texts):
    return [[1.0, 0.0] for _ in texts]


@case(*(f"Memory.{it}" for it in ("put", "put_document", "recall", "remember", "revise")))
async def memory(folder):
    async def note(id):
        [found] = await awaits(facts.recall, numpy.array([1.0, 0.0]), where={"id": id})
        assert found.score == pytest.approx(1)
        return found.metadata["note"]

    def arguments(id):
        return id, "text", numpy.array([1.0, 0.0]), {"id": id, "note": sample()}

    async with new_memory(folder, embed=embed) as facts:
        await awaits(facts.remember, *arguments("a"))
        await awaits(facts.put, *arguments("b"))
        await facts.put("c", "text", [0.0, 1.0])
        await awaits(facts.revise, *arguments("c"))
        await awaits(facts.put_document, "d", [("text", {"note": sample()})], metadata={"id": "d"})
        async with facts.service.transaction() as tx:
            await facts.put(*(given := arguments("e")), tx=tx)
            spoil(given)
        for id in "abcde":
            yield lambda id=id: note(id)


@case(
    *("MemorySession.add_items", "LangGraphStore.abatch", "LangChainStore.aadd_documents"),
    *(
        "LlamaIndexStore.async_add",
        "LangGraphCheckpointer.aput",
        "LangGraphCheckpointer.aput_writes",
    ),
)
async def adapters(folder):
    from langchain_core.documents import Document
    from langgraph.checkpoint.base import empty_checkpoint
    from langgraph.store.base import PutOp
    from llama_index.core.schema import TextNode

    from unanimity.contrib.langchain import LangChainStore
    from unanimity.contrib.langgraph import LangGraphCheckpointer, LangGraphStore
    from unanimity.contrib.llama_index import LlamaIndexStore

    async def adding(add, item):
        task = asyncio.ensure_future(add([item]))
        await asyncio.sleep(0)
        spoil(item.metadata)
        await task

    async def part(read, select):
        return select(await read)

    # With a blocking memory, every async method first waits for a thread.
    facts = sync.Memory.wrap(new_memory(folder, embed=embed))
    try:
        session, items = MemorySession("s", facts), LangGraphStore(facts)
        await awaits(session.add_items, [sample()])
        yield lambda: part(session.get_items(), lambda it: it[0])
        await awaits(items.abatch, [PutOp(("space",), "key", sample())])
        yield lambda: part(items.aget(("space",), "key"), lambda it: it.value)
        documents, nodes = LangChainStore(facts), LlamaIndexStore(facts)
        await adding(documents.aadd_documents, Document("text", id="d", metadata=sample()))
        yield lambda: part(documents.aget_by_ids(["d"]), lambda it: it[0].metadata)
        await adding(nodes.async_add, TextNode(id_="n", embedding=[1, 0], metadata=sample()))
        yield lambda: part(nodes.aget_nodes(["n"]), lambda it: it[0].metadata)
        saver, config = LangGraphCheckpointer(facts), {"configurable": {"thread_id": "t"}}
        state = {"channel_values": {"it": sample()}, "channel_versions": {"it": "1"}}
        checkpoint = {**empty_checkpoint(), **state}
        stored = await awaits(saver.aput, copy.deepcopy(config), checkpoint, {}, {"it": "1"})
        await awaits(saver.aput_writes, stored, [("it", sample())], "task")
        yield lambda: part(saver.aget_tuple(config), lambda it: it[1]["channel_values"]["it"])
        yield lambda: part(saver.aget_tuple(config), lambda it: it.pending_writes[0][2])
    finally:
        await asyncio.to_thread(facts.close)


@pytest.mark.parametrize(
    "scenario", [integration_if(it in (outbox, adapters), it, id=it.__name__) for it in CASES]
)
async def test_neither_an_argument_nor_a_result_shares_state_with_what_is_stored(
    scenario, tmp_path
):
    async for read in scenario(tmp_path):
        for _ in range(2):
            value = await read()
            assert value == sample()
            spoil(value)


def test_the_blocking_api_captures_too():
    keys = sync.MemoryStore()
    with sync.CoordinationService({"keys": keys}, journal="memory:") as service:
        with service.transaction() as tx:
            calls(tx.on(keys).put, "a", sample())
            calls(tx.add, "keys", "put", key="b", value=sample())
        saga = sync.Saga()
        calls(saga.on(keys, is_pivot=True).put, "c", sample())
        saga.run(service, check=True)
        assert [keys.get(key) for key in "abc"] == [sample()] * 3


async def test_a_function_receives_the_callers_own_object_unless_that_has_changed(tmp_path):
    async with unstarted(tmp_path) as service:
        collected = []
        await service.draft("title").add(lambda tx, keys: keys.append("a"), collected)
        assert collected == ["a"]


# ---- the kinds of values -------------------------------------------------------------------------


@dataclass(slots=True)
class Order:
    items_: list = field(default_factory=lambda: [1])


class Model(pydantic.BaseModel):
    items_: list[int] = [1]


class Money:
    def __init__(self, items=(1,)):
        self.items_ = list(items)


unanimity.register_type(Money, lambda it: it.items_, Money)
Pair = namedtuple("Pair", "left right")
MUTABLE = st.sampled_from(
    [
        *(Order, Model, Money, lambda: bytearray(b"a"), lambda: numpy.zeros((2, 2)), lambda: {1}),
        *(lambda: Pair([1], 2), lambda: OrderedDict(a=[1]), lambda: defaultdict(list, a=[1])),
    ]
).map(lambda make: make())
NESTED = st.recursive(
    MUTABLE | st.integers() | st.text("ab") | st.dates(),
    lambda inner: (
        st.lists(inner, max_size=20)
        | st.tuples(inner, inner)
        | st.dictionaries(st.text("ab"), inner)
    ),
    max_leaves=30,
)


def classes_in(value):
    parts = value.values() if isinstance(value, dict) else value
    return type(value), isinstance(value, (dict, list, tuple)) and [classes_in(it) for it in parts]


@settings(max_examples=sized(gate=40, long=100), deadline=None)
@given(NESTED)
def test_a_snapshot_has_the_classes_and_the_encoding_that_the_value_had(value):
    expected = values_to_json(value, "value"), classes_in(value)
    taken = snapshot(value)
    spoil(value)
    assert (values_to_json(taken, "value"), classes_in(taken)) == expected


@attrs.define
class Slotted:
    items_: list


@dataclass
class Keyed:
    items_: list = field(compare=False)


@dataclass
class Undeclared: ...


class Page(list): ...


def with_items(kind, items):
    value = kind()
    value.items_ = items
    return value


# How to put a list into a value of each class, and how to get it back.
HOLDERS = [
    *((it, lambda it: it.items_) for it in (Slotted, Keyed, Order)),
    *((partial(with_items, it), lambda it: it.items_) for it in (Undeclared, Page)),
    (lambda it: Model.model_construct(items_=it), lambda it: it.items_),
    (lambda it: SimpleNamespace(items_=it), lambda it: it.items_),
    (lambda it: deque([it], 3), lambda it: it[it.maxlen - 3]),
    (lambda it: Pair(it, 0), lambda it: it.left),
    *(
        (lambda it, kind=kind: kind({"a": it}), lambda it: it["a"])
        for kind in (ChainMap, MappingProxyType, OrderedDict, UserDict)
    ),
]


async def test_children_and_maps_capture_every_supported_class(tmp_path):
    def batches(hold):
        value = hold(batch := [])
        for number in range(2):
            batch[:] = [number]
            yield value
        batch.clear()

    async def plain(value):
        return value

    @durable.workflow
    async def job():
        for hold, get in HOLDERS:
            starts = [durable.start_child(echo, it) for it in batches(hold)]
            results = [await (await start).result() for start in starts]
            for function in (echo, plain):
                results += await durable.map(function, batches(hold))
            assert [get(it) for it in results] == [[0], [1]] * 3, results

    async with unstarted(tmp_path, job) as service:
        await (await service.start_workflow(job)).result(60)


async def test_the_calls_of_a_plain_function_in_a_map_may_share_state(tmp_path):
    async def one(pair):
        pair[0].append(await echo(pair[1]))

    @durable.workflow
    async def job():
        out = []
        await durable.map(one, [(out, number) for number in range(2)], window=1)
        await durable.map(one, ((out, number) for number in range(2, 4)), window=1)
        return out

    async with unstarted(tmp_path, job) as service:
        assert await (await service.start_workflow(job)).result(30) == [0, 1, 2, 3]


@dataclass(frozen=True)
class Work:
    out: list
    buffer: list

    def __getitem__(self, index):
        return (self.out, self.buffer)[index]


@pytest.mark.parametrize(
    "hold", [lambda *parts: parts, Pair, Work], ids=["tuple", "named", "class"]
)
async def test_an_item_of_a_map_may_hold_both_shared_state_and_a_reused_buffer(tmp_path, hold):
    async def one(pair):
        pair[0].extend(await echo(pair[1]))

    def pairs(out):
        buffer = []
        for number in range(3):
            buffer[:] = [number]
            yield hold(out, buffer)

    @durable.workflow
    async def job():
        await durable.map(one, pairs(out := []), window=3)
        return sorted(out)

    async with unstarted(tmp_path, job) as service:
        assert await (await service.start_workflow(job)).result(30) == [0, 1, 2]


async def test_an_encoder_may_consume_its_object(tmp_path):
    class Upload:
        def __init__(self, content):
            self.file = io.BytesIO(content)

    unanimity.register_type(Upload, lambda it: it.file.read(), Upload)
    async with unstarted(tmp_path) as service:
        async with service.transaction() as tx:
            tx.on("keys").put("a", Upload(b"hello"))
        assert (await service.stores["keys"].get("a")).file.read() == b"hello"


def test_a_model_keeps_its_class_even_if_a_part_cannot_be_copied():
    class Locked(Model):
        _lock: object = pydantic.PrivateAttr(default_factory=threading.Lock)

    taken = calls(snapshot, Locked())
    assert (type(taken), taken.items_) == (Locked, [1])


async def test_views_and_large_values_are_captured(tmp_path):
    buffer, large, content = bytearray(b"abc"), [[0] for _ in range(50_000)], {"a": [1]}
    async with unstarted(tmp_path) as service:
        async with service.transaction() as tx:
            with memoryview(buffer) as view, memoryview(b"abc") as other:
                tx.on("keys").put("views", [view[:2].toreadonly(), other])
            tx.on("keys").put("large", large)
            tx.on("keys").put("proxy", MappingProxyType(content))
            buffer[0] = large[-1][0] = content["a"][0] = 7
        keys = service.stores["keys"]
        assert await keys.get("views") == [b"ab", b"abc"]
        assert (await keys.get("large"))[-1] == [0]
        assert await keys.get("proxy") == {"a": [1]}


async def test_a_python_store_receives_the_classes_of_the_caller(tmp_path):
    store, received = Participant("own"), []
    store.operation("note")(lambda request: received.append(request.operation["value"]))
    async with unstarted(tmp_path, own=store) as service:
        built = Saga()
        calls(built.pivot, "own", "note", {"value": [Order(), Model()]})
        await built.run(service, check=True)
    assert received == [[Order(), Model()]]


async def test_a_circular_or_explosive_value_is_rejected_without_being_expanded(tmp_path):
    circular, shared = [], [0]
    circular += [circular, circular, Order(circular)]
    for _ in range(100):
        shared = [shared, shared]
    taken = snapshot(shared)
    assert taken is not shared
    async with unstarted(tmp_path) as service:
        with pytest.raises(InvalidRequest, match="nested deeper"):
            async with service.transaction() as tx:
                tx.on("keys").put("a", circular)


async def test_an_operation_may_be_awaited_and_its_id_is_recorded_as_a_string(tmp_path):
    @durable.transaction
    async def put(tx):
        return [await tx.on("keys").put("a", 1), tx.on("keys").put("b", 2)]

    @durable.workflow
    async def job():
        async with durable.transaction() as tx:
            tx.on("keys").put("c", tx.on("keys").delete("d"))
            await tx.on("keys").put("d", 3)
            await tx.start_workflow(receiver, id="other")
            await tx.send("other", "topic", 1)
        return await put()

    async with unstarted(tmp_path, job) as service:
        ids = await (await service.start_workflow(job)).result(30)
        assert list(map(type, ids)) == [str, str]
        async with service.transaction("t") as tx:
            id = tx.on("rows").execute("SELECT 1")
        assert type(pickle.loads(pickle.dumps(id))) is str
        async with service.transaction() as tx:
            await tx.start_workflow(receiver, id="receiver")
            await tx.send("receiver", "topic", 1)
        with pytest.raises(AttributeError, match=r"fetch\(\)"):
            id.fetchall()
        blocking = service.blocking
        put_now = lambda tx: tx.on("keys").put("e", 4)  # noqa: E731
        assert await asyncio.to_thread(blocking.retry, "r", put_now) == "r:0"
