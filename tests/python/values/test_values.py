"""Python values keep their types in requests, journals, stores, results and events."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import datetime
import enum
import json
import pickle
import sqlite3
import sys
import threading
import types
from collections.abc import Callable
from decimal import Decimal
from ipaddress import IPv4Address
from pathlib import Path
from typing import Any
from uuid import UUID

import numpy
import pytest
from hypothesis import given, settings

import forked
from any_values import BERLIN, EXAMPLES, VALUES, Colour, draw_operation_values, draw_values, is_same
from ledger import Ledger, request
from servers.event_bus_backends import KINDS, Inbox, bus_source, make_bus
from servers.postgres_cluster import PostgresCluster
from servers.server_places import free_ports
from suite import SUPPORT, sized
from unanimity import (
    ConfigError,
    CoordinationRequest,
    CoordinationResult,
    CoordinationService,
    CoordinationType,
    Event,
    InProcessEventBus,
    InvalidRequest,
    IStorageStore,
    Outcome,
    _values,
    register_type,
)
from unanimity._engine import values_from_json, values_to_json
from unanimity._views.data import as_json
from unanimity._views.shortened import shortened
from unanimity.cli import main
from unanimity.stores import MemoryStore, SqliteStore

Make = Callable[..., CoordinationService]


@settings(max_examples=sized(gate=25, long=150), deadline=None, print_blob=True)
@given(VALUES)
def test_every_value_comes_out_as_it_went_in(value: Any) -> None:
    text = values_to_json(value, "it")
    back = values_from_json(text)
    assert is_same(back, value), (back, text)
    # JSONB has no negative zero, and writes large floats as integers.
    try:
        text = values_to_json(value, "it", for_jsonb=True)
    except ValueError as error:
        assert "NUL character that jsonb cannot store" in str(error)
    else:
        assert is_same(values_from_json(text), value)


# The format in journals. Later releases must read it, so it must never change.
STORED: list[tuple[str, Any]] = [
    (
        '{"datetime:Europe/Berlin#1":"2030-10-27T02:30:00+01:00"}',
        datetime.datetime(2030, 10, 27, 2, 30, tzinfo=BERLIN, fold=1),
    ),
    ('{"datetime":"2030-01-02T03:04:05.000006"}', datetime.datetime(2030, 1, 2, 3, 4, 5, 6)),
    (
        '{"datetime:Europe/Berlin":"2030-01-02T00:00:00+01:00"}',
        datetime.datetime(2030, 1, 2, tzinfo=BERLIN),
    ),
    (
        '{"datetime":"2030-01-02T00:00:00+00:00"}',
        datetime.datetime(2030, 1, 2, tzinfo=datetime.timezone.utc),
    ),
    ('{"date":"2030-01-02"}', datetime.date(2030, 1, 2)),
    ('{"time":"01:02:00"}', datetime.time(1, 2)),
    ('{"timedelta":"P-1DT0.000007S"}', datetime.timedelta(days=-1, microseconds=7)),
    ('{"decimal":"1.10"}', Decimal("1.10")),
    ('{"uuid":"00000000-0000-0000-0000-000000000007"}', UUID(int=7)),
    ('{"ipv4address":"10.0.0.1"}', IPv4Address("10.0.0.1")),
    ('{"enum:any_values:Colour":"red"}', Colour.RED),
    ('{"path:Path":"/a"}', Path("/a")),
    ('{"int":"18446744073709551616"}', 1 << 64),
    ('{"float":"inf"}', float("inf")),
    ('{"tuple":[1]}', (1,)),
    ('{"set":[1]}', {1}),
    ('{"frozenset":[1]}', frozenset({1})),
    ('{"ndarray:<f4":{"shape":[1],"data":{"$bytes":"AAAAPw=="}}}', numpy.float32([0.5])),
    ('{"numpy:<i8":7}', numpy.int64(7)),
    ('{"$map":{"date":"2030-01-02"}}', {"$bytes": {"date": "2030-01-02"}}),
]


@pytest.mark.parametrize(("stored", "value"), STORED)
def test_the_stored_form_stays(stored: str, value: Any) -> None:
    text = f'{{"$bytes":{stored}}}'
    assert values_to_json(value, "it") == text
    assert is_same(values_from_json(text), value)


@pytest.fixture(params=["sqlite", "postgres", "raft"])
def journal(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    """The address of a journal of each kind, for child processes."""
    if request.param == "sqlite":
        return str(tmp_path / "journal.db")
    if request.param == "raft":
        return f"127.0.0.1:{free_ports(1)[0]}"
    cluster: PostgresCluster = request.getfixturevalue("postgres")
    return cluster.dsn(cluster.create_database())


@pytest.mark.sampled(every=3)
def test_values_are_the_same_after_a_crash(
    journal: str, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    values = draw_operation_values()
    (tmp_path / "given").write_bytes(pickle.dumps(values))
    child = [sys.executable, SUPPORT / "programs/values_child.py"]
    kind = request.node.callspec.params["journal"]
    for code in (9, 0):
        command = [*child, journal, tmp_path, kind]
        life = forked.run(command, preload=["any_values"], capture_output=True, text=True)
        assert life.returncode == code, life.stderr
    taken = pickle.loads((tmp_path / "taken").read_bytes())
    for kept in (taken, *pickle.loads((tmp_path / "kept").read_bytes())):
        assert len(kept) == len(values)
        for one, other in zip(kept, values, strict=True):
            assert is_same(one, other), (one, other)


def test_a_store_is_given_the_objects_of_the_caller(make_service: Make) -> None:
    ledgers = {"left": Ledger("left"), "right": Ledger("right")}
    value = [threading.Lock, numpy.zeros(2), {Decimal("1.10")}]
    value.pop(0)
    asked = request("t1")
    asked.operations[0]["value"] = value

    async def scenario() -> None:
        async with make_service(ledgers) as service:
            assert (await service.coordinate_transaction(asked)).success

    asyncio.run(scenario())
    assert ledgers["left"].values[asked.operations[0]["key"]] is value


def test_the_same_work_is_known_again(make_service: Make, ledgers: dict[str, Ledger]) -> None:
    def asked(words: list[str]) -> CoordinationRequest:
        made = request("t1")
        made.operations[0]["value"] = {*words}
        made.metadata = {"at": datetime.datetime(2030, 1, 2, tzinfo=BERLIN), "n": float("nan")}
        return made

    words = [str(number) for number in range(50)]

    async def scenario() -> None:
        async with make_service(ledgers) as service:
            assert (await service.coordinate_transaction(asked(words))).success
            again = await service.coordinate_transaction(asked(words[::-1]))
            assert again.success, again
            other = await service.coordinate_transaction(asked(words[1:]))
            assert not other.success

    asyncio.run(scenario())


@dataclasses.dataclass
class Order:
    """Is serialized as a dict."""

    price: Decimal
    lines: list[tuple[UUID, int]]


class Money:
    """Has to be registered."""

    def __init__(self, amount: Decimal, currency: str) -> None:
        self.amount, self.currency = amount, currency

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Money) and vars(self) == vars(other)

    __hash__ = None


def test_classes_travel_as_their_dicts_or_as_they_are_registered() -> None:
    order = Order(Decimal("1.50"), [(UUID(int=1), 2)])
    assert values_from_json(values_to_json(order, "it")) == vars(order)

    with pytest.raises(
        ValueError, match=r"it\['price'\] has unsupported type Money; .*register_type"
    ):
        values_to_json({"price": Money(Decimal(1), "EUR")}, "it")
    register_type(Money, lambda money: vars(money), lambda parts: Money(**parts), name="money")
    price = Money(Decimal("9.90"), "EUR")
    text = values_to_json({"price": price}, "it")
    assert values_from_json(text) == {"price": price}
    with pytest.raises(LookupError, match="'coin' is not registered in this process"):
        values_from_json(text.replace("money", "coin"))
    for wrong in (5, str, object):
        with pytest.raises(ConfigError):
            register_type(wrong, vars, vars)  # type: ignore[arg-type]


def test_a_standard_type_that_is_registered_travels_by_its_functions(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for kind in (datetime.date, datetime.datetime):
        monkeypatch.setitem(_values.common_types, kind, _values.common_types[kind])
    monkeypatch.setitem(_values._registered, datetime.date, None)
    register_type(datetime.date, lambda day: day.year, lambda year: year, name="year")
    for day in (datetime.date(2030, 1, 2), datetime.datetime(2030, 1, 2)):
        assert values_to_json(day, "it") == '{"$bytes":{"type:year":2030}}'


class Slow:
    """Records the thread on which it is serialized."""

    threads: list[threading.Thread]

    def form(self) -> list[int]:
        self.threads.append(threading.current_thread())
        return []


@pytest.mark.long
def test_a_large_request_is_serialized_off_the_event_loop(make_service: Make) -> None:
    Slow.threads = []
    register_type(Slow, Slow.form, lambda _: Slow(), name="slow")
    rows = [[number, str(number), {"a": [None]}] for number in range(10_000)]
    memory = MemoryStore()

    async def put(service: CoordinationService, name: str, value: Any) -> CoordinationResult:
        operation = {"store": "memory", "type": "put", "key": name, "value": value}
        kind = CoordinationType.TWO_PHASE_COMMIT
        return await service.coordinate_transaction(
            CoordinationRequest(name, kind, ["memory"], [operation], 30)
        )

    async def scenario() -> None:
        async with make_service({"memory": memory}) as service:
            assert (await put(service, "small", [rows[0], Slow()])).success
            assert (await put(service, "large", [rows, Slow()])).success
            assert (await memory.get("large"))[0] == rows
            bad = await put(service, "bad", [rows, object()])
            assert "operations[0]['value'][1] has unsupported type object" in str(bad.error_message)
            too_large = await put(service, "too large", "x" * (401 << 20))
            assert too_large.code == "request.invalid"
            assert "limit of 400 MiB" in str(too_large.error_message)

    asyncio.run(scenario())
    here = threading.current_thread()
    assert [thread is here for thread in Slow.threads] == [True, False]


def test_an_enum_that_cannot_be_imported_is_stored_as_its_value() -> None:
    local = enum.Enum("Local", {"A": "a"})
    assert values_from_json(values_to_json([local.A], "it")) == ["a"]
    text = values_to_json(Colour.RED, "it").replace("Colour", "Color")
    with pytest.raises(LookupError, match=r"Color was not found; import the module any_values"):
        values_from_json(text)


def test_a_class_of_the_program_itself_is_found_by_others(monkeypatch: pytest.MonkeyPatch) -> None:
    """`python shop.py` writes it, and `python worker.py` imports `shop`."""

    def run(file: str, **modules: types.ModuleType) -> types.ModuleType:
        main = types.ModuleType("__main__")
        main.__file__ = f"/srv/{file}"
        monkeypatch.setitem(sys.modules, "__main__", main)
        for name, module in modules.items():
            monkeypatch.setitem(sys.modules, name, module)
        return main

    def status_in(module: types.ModuleType) -> Any:
        module.Status = enum.Enum("Status", {"PAID": "paid"}, module=module.__name__)  # type: ignore[attr-defined]
        return module.Status

    own = status_in(run("shop.py"))
    text = values_to_json(own.PAID, "it")
    assert values_from_json(text) is own.PAID
    imported = types.ModuleType("shop")
    status = status_in(imported)
    # A program that imports itself has two copies of the class.
    monkeypatch.setitem(sys.modules, "shop", imported)
    assert values_from_json(text) is own.PAID
    assert values_from_json(values_to_json(status.PAID, "it")) is status.PAID
    run("worker.py")
    assert values_from_json(text) is status.PAID

    # Nothing shows that the script `shop` was `app/shop.py`. The reverse can be checked.
    monkeypatch.delitem(sys.modules, "shop")
    packaged = types.ModuleType("app.shop")
    status = status_in(packaged)
    run("worker.py", **{"app.shop": packaged})
    with pytest.raises(LookupError, match="python -m"):
        values_from_json(text)
    of_package = values_to_json(status.PAID, "it")
    monkeypatch.delitem(sys.modules, "app.shop")
    own = status_in(run("app/shop.py"))
    assert values_from_json(of_package) is own.PAID
    status_in(run("third/shop.py"))
    with pytest.raises(LookupError):
        values_from_json(of_package)


@pytest.mark.parametrize(
    ("value", "words"),
    [
        (object(), "has unsupported type object"),
        (numpy.array([object()]), "is a numpy array of objects"),
        (numpy.ma.array([1], mask=[True]), "is a masked array"),
        ("\ud800", "lone surrogates"),
        ({1: 2}, "has a key of type int"),
    ],
)
def test_an_unsupported_value_is_rejected_with_its_path(value: Any, words: str) -> None:
    with pytest.raises(ValueError, match=words) as caught:
        values_to_json({"a": [(0, value)]}, "it")
    assert str(caught.value).startswith("it['a'][0][1] ")


def test_a_memory_store_and_events_keep_the_types(make_service: Make) -> None:
    value = {"at": datetime.datetime(2030, 1, 2, tzinfo=BERLIN), "price": Decimal("1.10")}
    told: list[dict[str, Any]] = []
    memory, bus = MemoryStore(), InProcessEventBus()

    async def scenario() -> None:
        heard = asyncio.Event()

        async def handler(event: dict[str, Any]) -> None:
            told.append(event)
            heard.set()

        async with make_service({"memory": memory}) as service:
            operation = {"store": "memory", "type": "put", "key": "k", "value": value}
            kind = CoordinationType.TWO_PHASE_COMMIT
            asked = CoordinationRequest("t1", kind, ["memory"], [operation], 30)
            assert (await service.coordinate_transaction(asked)).outcome is Outcome.COMMITTED
            assert is_same(await memory.get("k"), value)
            record = await service.describe("t1")
            assert record is not None and is_same(record.operations[0]["value"], value)
            shown = json.loads(record.to_json())
            assert shown["operations"][0]["value"]["price"] == "1.10"
        async with bus:
            await bus.subscribe("priced", handler)
            await bus.publish_event({"type": "priced", **value})
            await asyncio.wait_for(heard.wait(), 30)

    asyncio.run(scenario())
    assert is_same({key: told[0][key] for key in value}, value)


class Shown(IStorageStore):
    """Records the events that it receives."""

    store_name = "shown"

    def __init__(self) -> None:
        self.events: list[Event] = []

    async def apply_event(self, event: Event) -> None:
        self.events.append(event)


def test_streams_and_snapshots_have_every_type_in_the_next_process_too(
    make_service: Make, tmp_path: Path
) -> None:
    values, shown = draw_operation_values(), Shown()
    operation = {"store": "shown", "type": "priced", "stream": "s", "data": {"values": values}}
    appended = [{**operation, "metadata": {"values": values}}]
    asked = CoordinationRequest("t1", CoordinationType.EVENT_SOURCING, ["shown"], appended, 30)

    async def scenario() -> None:
        for is_first in (True, False):
            async with make_service({"shown": shown}, journal=tmp_path / "events.db") as service:
                if is_first:
                    assert (await service.coordinate_transaction(asked)).success
                    assert await service.save_snapshot("s", 1, values)
                snapshot = await service.load_snapshot("s")
                assert snapshot is not None and is_same(snapshot.state, values)
                for event in [*shown.events, *await service.read_stream("s")]:
                    assert is_same(event.data["values"], values)
                    assert is_same(event.metadata["values"], values)

    asyncio.run(scenario())
    assert len(shown.events) == 1


@pytest.mark.parametrize("kind", KINDS)
def test_each_bus_carries_every_type(kind: str, request: pytest.FixtureRequest) -> None:
    source, values = bus_source(kind, request), draw_values()

    async def scenario() -> Any:
        inbox = Inbox()
        async with make_bus(source) as bus:
            await bus.subscribe("told", inbox)
            await bus.publish_event({"type": "told", "name": "all", "values": values})
            await inbox.until(1)
        return inbox.seen[0]["values"]

    assert is_same(asyncio.run(scenario()), values)


def test_an_array_takes_its_own_bytes_in_the_journal(make_service: Make, tmp_path: Path) -> None:
    vector = numpy.arange(1536, dtype="float32")
    asked = request("t1")
    asked.operations[0]["value"] = vector
    journal = str(tmp_path / "array.db")

    async def scenario() -> None:
        ledgers = {"left": Ledger("left"), "right": Ledger("right")}
        async with make_service(ledgers, journal=journal) as service:
            assert (await service.coordinate_transaction(asked)).success
            record = await service.describe("t1")
            assert record is not None and is_same(record.operations[0]["value"], vector)

    asyncio.run(scenario())
    text = "SELECT length(operations), length(bytes), sum(length(operation_data)) FROM"
    tables = "coordination_transactions JOIN coordination_operations USING (coordination_id)"
    with contextlib.closing(sqlite3.connect(journal)) as connection:
        [(operations, array, data)] = connection.execute(f"{text} {tables}").fetchall()
    assert array == vector.nbytes
    assert operations + data < 1_500


def strict_json(text: str) -> Any:
    """Parse JSON, rejecting Python's extensions such as NaN."""

    def refuse(word: str) -> None:
        raise ValueError(f"{word} is no JSON")

    return json.loads(text, parse_constant=refuse)


def test_every_type_is_shown_as_json(
    make_service: Make, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    journal = str(tmp_path / "shown.db")
    asked = request("t1")
    asked.operations[0]["value"] = EXAMPLES

    async def scenario() -> None:
        ledgers = {"left": Ledger("left"), "right": Ledger("right")}
        async with make_service(ledgers, journal=journal) as service:
            assert (await service.coordinate_transaction(asked)).success
            record = await service.describe("t1")
            assert record is not None
            views = [record, await service.history(), await service.explain(asked)]
            for view in views:
                assert "t1" in view.to_html() and "t1" in view.to_text()
                assert strict_json(view.to_json())

    asyncio.run(scenario())
    vector = {"at": [0.5] * 100_000, "text": "x" * 1_000}
    assert json.loads(as_json(vector, 2)) == vector
    assert main(["show", "t1", "--json", "--short", "--journal", journal]) == 0
    [*first, last] = json.loads(capsys.readouterr().out)["operations"][0]["value"]
    assert (len(first), last) == (20, f"… and {len(EXAMPLES) - 20} more")
    assert len(as_json(shortened(vector))) < 500
    for arguments in (["export"], ["show", "t1", "--json"]):
        assert main([*arguments, "--journal", journal]) == 0
        shown = strict_json(capsys.readouterr().out)["operations"][0]["value"]
        assert len(shown) == len(EXAMPLES)
        texts = {one for one in shown if isinstance(one, str)}
        assert {"1.10", "2030-01-02T03:04:00+02:00", str(UUID(int=7)), "yes"} <= texts
        assert {"lower": 1, "upper": 5, "bounds": "[]"} in shown
    assert main(["show", "t1", "--journal", journal]) == 0
    assert "t1" in capsys.readouterr().out


def test_sqlite_stores_them_as_pythons_own_module_does(make_service: Make, tmp_path: Path) -> None:
    at, vector = datetime.datetime(2030, 1, 2, 3, 4, 5, tzinfo=BERLIN), numpy.float32([0.5, 2])
    pairs = [
        (at, at.isoformat(" ")),
        (at.date(), "2030-01-02"),
        (Decimal("12.50"), "12.50"),
        (UUID(int=7), str(UUID(int=7))),
        (Colour.RED, "red"),
        (tmp_path, str(tmp_path)),
        (numpy.int64(7), 7),
        (vector, vector.tobytes()),
        (float("inf"), float("inf")),
        # These sort correctly with other timestamps, regardless of their unit.
        (numpy.datetime64("2030-01-02T03:04"), "2030-01-02 03:04:00"),
        (numpy.datetime64("2030-01-02T03:04:05.250"), "2030-01-02 03:04:05.250000"),
        (numpy.datetime64("2030-01-02"), "2030-01-02"),
    ]
    rows = SqliteStore(tmp_path / "rows.db", "rows")

    def execute(statement: str, parameters: Any = ()) -> dict[str, Any]:
        part = {"store": "rows", "type": "execute", "parameters": parameters}
        return {**part, "statement": statement}

    def asked(name: str, *operations: dict[str, Any]) -> CoordinationRequest:
        kind = CoordinationType.TWO_PHASE_COMMIT
        return CoordinationRequest(name, kind, ["rows"], list(operations), 30)

    async def scenario() -> None:
        async with make_service({"rows": rows}) as service:
            create = execute("CREATE TABLE t (a, at TIMESTAMP, price DECIMAL(9, 2))")
            insert = execute("INSERT INTO t (a) VALUES (?)", [(given,) for given, _ in pairs])
            done = await service.coordinate_transaction(asked("t1", create, insert))
            assert done.success, done
            typed = execute("UPDATE t SET at = ?, price = ? WHERE a = 7", (at, Decimal("1.5")))
            assert (await service.coordinate_transaction(asked("t2", typed))).success
            for parameters, words in (
                ([float("nan")], "parameters[0] set to NaN"),
                ([numpy.datetime64("NaT")], "parameters[0] set to NaT"),
                ([["tea"]], "many=True"),
                ([{"tea"}], "parameters[0] of type set"),
            ):
                refused = await service.coordinate_transaction(
                    asked(f"not {words}", execute("INSERT INTO t (a) VALUES (?)", parameters))
                )
                assert words in str(refused.error_message)
            in_no_order = execute("INSERT INTO t (a, at) VALUES (?, ?)", {"Zoe", "Aachen"})
            refused = await service.coordinate_transaction(asked("t4", in_no_order))
            assert "invalid 'parameters': expected list, got set" in str(refused.error_message)
            for no_list in ({7, 8}, {"a": 7}):
                with pytest.raises(InvalidRequest, match="must be a list in placeholder order"):
                    await rows.fetch("SELECT at FROM t WHERE a IN (?, ?)", no_list)
            [row] = await rows.fetch_typed("SELECT at, price FROM t WHERE a = ?", [7])
            assert row == {"at": at, "price": Decimal("1.5")}
            # A result this large is converted on another thread.
            numbers = "SELECT 1 AS n UNION ALL SELECT n + 1 FROM numbers WHERE n < 20000"
            many = f"WITH RECURSIVE numbers AS ({numbers}) SELECT n FROM numbers"
            for fetch in (rows.fetch, rows.fetch_typed):
                assert [row["n"] for row in await fetch(many)] == [*range(1, 20_001)]

    asyncio.run(scenario())
    with sqlite3.connect(tmp_path / "rows.db") as connection:
        found = connection.execute("SELECT a FROM t ORDER BY rowid").fetchall()
    connection.close()
    assert found == [(stored,) for _, stored in pairs]
