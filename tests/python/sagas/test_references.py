"""A reference to a result is resolved for every kind of step, or its request is rejected."""

import asyncio
import itertools
import socket
import sqlite3
from contextlib import asynccontextmanager, closing, nullcontext
from dataclasses import dataclass, replace
from decimal import Decimal

import pytest
import uvicorn

from unanimity import (
    CoordinationRequest,
    CoordinationType,
    OperationResult,
    Participant,
    Permanent,
    durable,
    register_type,
)
from unanimity.http_store import HttpStore, store_app
from unanimity.stores import MemoryStore, SqliteStore
from user_code.dict_store import DictStore

TWO_PHASE, SAGA, CHOREOGRAPHY, EVENTS, EVENTUAL = CoordinationType
ID = {"$result": "first", "path": ["ids", 0]}
FIRST = {"store": "source", "type": "make", "operation_id": "first", "compensation": None}
FAIL = {"store": "source", "type": "fail", "compensation": None}
numbers = itertools.count()


class Own:
    def __init__(self):
        self.values = {}

    async def get(self, key):
        return self.values.get(key)

    async def execute_operation(self, request):
        self.values[request.operation["key"]] = request.operation["value"]
        return OperationResult("own", "SUCCESS")

    async def compensate_operation(self, request):
        undoing = request.operation["compensation"]
        self.values[undoing["key"]] = undoing["value"]


class Subclass(MemoryStore):
    async def compensate_operation(self, request):
        return await super().compensate_operation(request)


def functions(is_typed):
    made, own = Participant("functions"), Own()
    made.get = own.get

    def put(key: str, value: dict[str, list[int]]) -> None:
        own.values[key] = value

    made.step(put) if is_typed else made.operation("put")(own.execute_operation)
    return made


STORES = {
    "memory": lambda _: MemoryStore(),
    "subclass": lambda _: Subclass(),
    "staged": lambda folder: DictStore(folder / "staging.db"),
    "own": lambda _: Own(),
    "operation": lambda _: functions(is_typed=False),
    "step": lambda _: functions(is_typed=True),
}


@pytest.fixture
def source():
    made = Participant("source")
    made.operation("make")(lambda _: {"ids": [7], "name": "k"})

    @made.operation("fail")
    def fail(_):
        raise Permanent("sold out")

    return made


def put(value, **fields):
    return {"store": "to", "type": "put", "key": "k", "value": value, "compensation": None} | fields


def request_of(kind, *operations):
    stores = list(dict.fromkeys(it["store"] for it in operations))
    return CoordinationRequest(f"r{next(numbers)}", kind, stores, list(operations), 60)


@pytest.mark.parametrize("kind", [SAGA, CHOREOGRAPHY])
@pytest.mark.parametrize("name", STORES)
async def test_every_step_and_compensation_gets_the_result(
    make_service, tmp_path, source, name, kind
):
    store = STORES[name](tmp_path)
    undoing = {"type": "put", "key": "undone", "value": {"ids": [ID, 8]}}
    step = put({"ids": [ID]}, key={"$result": "first", "path": ["name"]}, compensation=undoing)
    async with make_service({"source": source, "to": store}) as service:
        result = await service.coordinate_transaction(request_of(kind, FIRST, step, FAIL))
        assert "sold out" in result.error_message and result.final_state.value == "aborted"
        assert [await store.get(it) for it in ("k", "undone")] == [{"ids": [7]}, {"ids": [7, 8]}]
        lost = put({"ids": [{**ID, "path": ["id"]}]}, key="lost")
        result = await service.coordinate_transaction(request_of(kind, FIRST, lost))
        assert "has no 'id'" in result.error_message and await store.get("lost") is None


@pytest.mark.parametrize(
    ("kind", "operations"),
    [
        *((it, [FIRST, put([(ID,)])]) for it in (TWO_PHASE, EVENTUAL)),
        (EVENTS, [{"store": "to", "type": "made", "stream": "s", "data": {"id": ID}}]),
        (SAGA, [put(1, compensation={"type": "put", "key": "k", "value": ID}), FIRST]),
        *(
            (kind, operations)
            for kind in (SAGA, CHOREOGRAPHY)
            for operations in (
                [put(ID), FIRST],
                [put(ID, operation_id="first")],
                [FIRST, put({"$result": "frist"})],
                [FIRST, put({"$result": 0})],
                [FIRST, put({"$result": "won", "prize": {"$result": "frist"}})],
                [FIRST, put({"$result": "first", "pth": ["ids"]})],
                [put(1, compensation={"type": "put", "key": "k", "value": ID})],
            )
        ),
    ],
)
async def test_a_reference_to_a_result_that_cannot_exist_is_rejected(
    make_service, source, kind, operations
):
    async with make_service({"source": source, "to": (store := Own())}) as service:
        result = await service.coordinate_transaction(request_of(kind, *operations))
    assert (result.code, store.values) == ("request.invalid", {})
    assert "$result" in result.error_message


async def test_an_annotation_is_no_reference(make_service):
    async with make_service({"to": (store := MemoryStore())}) as service:
        assert await service.coordinate_transaction(request_of(TWO_PHASE, put(1, metadata=ID)))
        assert await store.get("k") == 1


@pytest.mark.parametrize("kind", CoordinationType)
@pytest.mark.parametrize("name", ["memory", "subclass", "staged"])
async def test_other_data_with_that_key_is_stored_as_it_is(make_service, tmp_path, name, kind):
    value = [{"$result": "won", "score": 3}]
    if kind not in (SAGA, CHOREOGRAPHY):
        value += [{"$result": it} for it in ([], None, 7, 2**70, Decimal(1), {"path": "a"})]
    store, operation = STORES[name](tmp_path), put(value)
    if kind is EVENTS:
        store = Own()
        store.apply_event = lambda event: store.values.update(event.data)
        operation = {"store": "to", "type": "made", "stream": "s", "data": {"k": value}}
    async with make_service({"to": store}) as service:
        (await service.coordinate_transaction(request_of(kind, operation))).raise_for_state()
        assert await store.get("k") == value


@pytest.mark.parametrize("kind", [SAGA, CHOREOGRAPHY])
@pytest.mark.parametrize("name", ["memory", "subclass", "staged", "own"])
async def test_a_reference_inside_such_data_is_resolved(make_service, tmp_path, source, name, kind):
    store, step = STORES[name](tmp_path), put({"$result": "won", "id": ID})
    async with make_service({"source": source, "to": store}) as service:
        (await service.coordinate_transaction(request_of(kind, FIRST, step))).raise_for_state()
        assert await store.get("k") == {"$result": "won", "id": 7}


class Forwarding(Subclass):
    async def execute_operation(self, request):
        return await super().execute_operation(replace(request, timeout_seconds=30))


@dataclass
class Box:
    content: dict


register_type(Box, lambda it: it.content, Box)


@asynccontextmanager
async def over_http(store):
    server = uvicorn.Server(uvicorn.Config(store_app(store, insecure=True), log_config=None))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        serving = asyncio.create_task(server.serve([listener]))
        try:
            yield HttpStore(f"http://127.0.0.1:{listener.getsockname()[1]}")
        finally:
            server.should_exit = True
            await serving


@pytest.mark.parametrize("kind", [SAGA, CHOREOGRAPHY])
@pytest.mark.parametrize("route", ["direct", "subclass", "staged", "http"])
@pytest.mark.parametrize("data", [ID, Box(ID)])
async def test_a_result_that_resembles_a_reference_is_data(
    make_service, tmp_path, source, data, route, kind
):
    source.operation("quote")(lambda _: {"ids": [7], "quoted": data})
    quoted = {"$result": "first", "path": ["quoted"]}
    step = put(quoted, compensation={"type": "put", "key": "undone", "value": quoted})
    store = Forwarding() if route == "subclass" else STORES.get(route, STORES["memory"])(tmp_path)
    reached = over_http(store) if route == "http" else nullcontext(store)
    async with reached as to, make_service({"source": source, "to": to}) as service:
        request = request_of(kind, {**FIRST, "type": "quote"}, step, FAIL)
        assert "sold out" in (await service.coordinate_transaction(request)).error_message
        assert [await store.get(it) for it in ("k", "undone")] == [data, data]


class Prefixing(MemoryStore):
    """Changes the keys, and loses the response to each step."""

    async def execute_operation(self, request):
        await super().execute_operation(
            replace(request, operation={**request.operation, "key": "a/k"})
        )
        raise ConnectionResetError

    async def compensate_operation(self, request):
        undoing = {**request.operation["compensation"], "key": "a/k"}
        request.operation = {**request.operation, "compensation": undoing}
        return await super().compensate_operation(request)


class Losing(Own):
    async def execute_operation(self, request):
        raise ConnectionResetError


@pytest.mark.parametrize("kind", [SAGA, CHOREOGRAPHY])
@pytest.mark.parametrize("reach", [nullcontext, over_http])
@pytest.mark.parametrize(("make", "key", "own"), [(Prefixing, "a/k", False), (Losing, "k", None)])
async def test_the_compensation_of_a_lost_response_gets_the_results_that_are_known(
    make_service, source, make, key, own, reach, kind
):
    value = {"earlier": ID, "own": [{"$result": "second", "path": ["existed"]}]}
    undoing = {"type": "put", "key": "k", "value": value}
    step = put(ID, operation_id="second", max_retries=0, compensation=undoing)
    async with reach(store := make()) as to, make_service({"source": source, "to": to}) as service:
        result = await service.coordinate_transaction(request_of(kind, FIRST, step))
        assert result.final_state.value == "aborted"
        assert await store.get(key) == {"earlier": 7, "own": [own]}


@dataclass
class Unregistered:
    content: dict


@pytest.mark.parametrize("kind", [SAGA, CHOREOGRAPHY])
@pytest.mark.parametrize("reach", [nullcontext, over_http])
@pytest.mark.parametrize(
    ("wrap", "stored"),
    [(Box, Box), (Unregistered, lambda it: {"content": it}), (lambda it: (it,), lambda it: (it,))],
)
async def test_a_built_in_store_supplies_a_lost_result_inside_any_type(
    make_service, source, wrap, stored, reach, kind
):
    value = wrap({"earlier": ID, "own": {"$result": "second", "path": ["existed"]}})
    undoing = {"type": "put", "key": "k", "value": value}
    step = put(1, operation_id="second", max_retries=0, compensation=undoing)
    store = Prefixing()
    async with reach(store) as to, make_service({"source": source, "to": to}) as service:
        await service.coordinate_transaction(request_of(kind, FIRST, step))
        assert await store.get("a/k") == stored({"earlier": 7, "own": False})


@durable.workflow
async def echo(value):
    return value


async def test_the_argument_of_a_workflow_is_data_unless_it_names_a_step(make_service, source):
    async with make_service({"source": source, "to": MemoryStore()}, workflows=[echo]) as service:
        async with service.transaction(coordination_type=SAGA) as tx:
            tx.add("source", "make", operation_id="first", pivot=True)
            tx.add("to", "put", key="k", value=ID)
            tx.start_workflow(echo, {"$result": "won"}, id="echo")
        assert await service.get_workflow("echo").result() == {"$result": "won"}


@pytest.mark.parametrize("is_old", [False, True])
async def test_a_saga_in_an_outbox_runs_as_it_was_written(make_service, tmp_path, source, is_old):
    rows, store = SqliteStore(tmp_path / "rows.db", serves_outbox=True), Own()
    async with make_service({"rows": rows, "source": source, "to": store}) as service:
        with closing(sqlite3.connect(tmp_path / "rows.db", check_same_thread=False)) as connection:
            connection.execute("BEGIN IMMEDIATE")
            await rows.outbox(connection, request := request_of(SAGA, FIRST, put(ID)))
            if is_old:
                older = "metadata = '{}', written_at = '2020-01-01 00:00:00'"
                connection.execute(f"UPDATE unanimity_outbox SET {older}")
            connection.commit()
        assert await service.wait_for(request.coordination_id)
    assert store.values == {"k": ID if is_old else 7}
