"""Each store accepts Python values without casts, and returns them unchanged."""

from __future__ import annotations

import asyncio
import datetime
import threading
import time
from collections.abc import Callable, Iterator
from decimal import Decimal
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path
from typing import Any
from uuid import UUID

import asyncpg
import numpy
import pytest
import uvicorn
from psycopg.types.range import Range

from any_values import BERLIN, EXAMPLES, Colour, draw_operation_values, is_same
from ledger import Ledger
from servers.mariadb_server import MariaDbServer
from servers.postgres_cluster import PostgresCluster
from servers.redis_server import RedisServer
from servers.server_places import free_ports
from unanimity import (
    CoordinationRequest,
    CoordinationService,
    CoordinationType,
    OperationRequest,
    OperationResult,
    Outcome,
    StoreError,
)
from unanimity.http_store import HttpStore, store_app
from unanimity.staged import StagedStore
from unanimity.stores import FileStore, MySqlStore, PostgresStore, RedisStore

Make = Callable[..., CoordinationService]

AT = datetime.datetime(2030, 1, 2, 3, 4, 5, 600, tzinfo=BERLIN)
NAIVE = AT.replace(tzinfo=None)
LENGTH = datetime.timedelta(days=-1, hours=2, microseconds=7)


def asked(name: str, kind: CoordinationType, *operations: dict[str, Any]) -> CoordinationRequest:
    return CoordinationRequest(name, kind, ["rows"], list(operations), 30, "session")


def execute(statement: str, parameters: Any, **more: Any) -> dict[str, Any]:
    part = {"store": "rows", "type": "execute", "statement": statement, "parameters": parameters}
    return {**part, "compensation": None, **more}


# The column type, the written value, and the value that is read back if it differs.
POSTGRES: list[tuple[Any, ...]] = [
    ("timestamptz", AT),
    ("timestamp", NAIVE),
    ("date", AT.date()),
    ("time", AT.time()),
    ("interval", LENGTH),
    ("numeric", Decimal("1.10")),
    ("numeric", 1 << 80, Decimal(1 << 80)),
    ("uuid", UUID(int=7)),
    ("colour", Colour.RED, "red"),
    ("interval", numpy.timedelta64(90, "m"), datetime.timedelta(minutes=90)),
    ("text", Path("/tmp/x"), "/tmp/x"),
    ("inet", IPv4Address("10.0.0.1")),
    ("cidr", IPv4Network("10.0.0.0/8")),
    ("int8", numpy.int64(7), 7),
    ("float8", float("inf")),
    ("jsonb", {"at": AT, "price": Decimal("1.10")}, {"at": AT.isoformat(), "price": "1.10"}),
    ("jsonb", {"id": (1 << 64) + 1, "list": [-(1 << 70), 1.5]}),
    ("jsonb", Decimal("1.10"), "1.10"),
    ("jsonb", numpy.array([1, 2]), [1, 2]),
    ("int4[]", (1, 2), [1, 2]),
    ("numeric[]", [Decimal("1.10"), None]),
    ("timestamptz[]", [AT]),
    ("float4[]", numpy.float32([0.1, 2]), [0.1, 2.0]),
    ("float8[]", numpy.float16([0.5, 2]), [0.5, 2.0]),
    ("int4[]", [[1, 2], [3, None]]),
    ("numeric[]", [[Decimal("1.10")], [Decimal(2)]]),
    ("colour[]", [Colour.RED], ["red"]),
    ("bytea", numpy.float32([0.5]), numpy.float32([0.5]).tobytes()),
    ("int4range", "[1,5)"),
    ("int4range", asyncpg.Range(1, 4, upper_inc=True), "[1,5)"),
    ("daterange", Range(AT.date(), None), "[2030-01-02,)"),
    ("numrange[]", [Range(None, Decimal("1.10"), "(]"), Range(empty=True)], ["(,1.10]", "empty"]),
]


@pytest.mark.parametrize("kind", ["TWO_PHASE_COMMIT", "SAGA_ORCHESTRATION"])
def test_postgres_takes_each_value_by_the_type_of_its_column(
    make_service: Make, postgres: PostgresCluster, kind: str
) -> None:
    columns = ", ".join(f"c{index} {case[0]}" for index, case in enumerate(POSTGRES))
    create = f"CREATE TYPE colour AS ENUM ('red'); CREATE TABLE t ({columns})"
    rows = PostgresStore(postgres.database_with(create), "rows")
    places = ", ".join(f"${index + 1}" for index in range(len(POSTGRES)))
    insert = execute(f"INSERT INTO t VALUES ({places})", [case[1] for case in POSTGRES])

    async def scenario() -> None:
        async with make_service({"rows": rows}) as service:
            done = await service.coordinate_transaction(asked("t", CoordinationType[kind], insert))
            assert done.success, done
            [row] = await rows.fetch_typed("SELECT * FROM t")
            [texts] = await rows.fetch("SELECT c0, c5, c7 FROM t")
            assert texts["c5"] == "1.10" and texts["c7"] == str(UUID(int=7))
        for (of, given, *other), found in zip(POSTGRES, row.values(), strict=True):
            assert found == (other or [given])[0], of

    asyncio.run(scenario())


def test_postgres_refuses_a_time_zone_that_it_would_drop(
    make_service: Make, postgres: PostgresCluster
) -> None:
    rows = PostgresStore(postgres.database_with("CREATE TABLE t (at timestamp)"), "rows")
    insert = execute("INSERT INTO t VALUES ($1)", [AT])

    async def scenario() -> None:
        async with make_service({"rows": rows}) as service:
            kind = CoordinationType.TWO_PHASE_COMMIT
            refused = await service.coordinate_transaction(asked("t", kind, insert))
            assert "parameter $1, which is a timezone-aware datetime" in str(refused.error_message)

    asyncio.run(scenario())


def test_an_array_keeps_its_digits_when_its_column_gets_another_type(
    make_service: Make, postgres: PostgresCluster
) -> None:
    rows = PostgresStore(postgres.database_with("CREATE TABLE t (a real[])"), "rows")
    insert, exact = "INSERT INTO t VALUES ($1)", [Decimal("1234567.89")]

    async def scenario() -> None:
        async with make_service({"rows": rows}) as service:

            async def put(name: str, statement: str, *parameters: Any, **more: Any) -> None:
                kind = CoordinationType.TWO_PHASE_COMMIT
                operation = execute(statement, [*parameters], **more)
                done = await service.coordinate_transaction(asked(name, kind, operation))
                assert done.success, done

            await put("real", insert, [1.5])
            await put("numeric", "ALTER TABLE t ALTER a TYPE numeric[]")
            await put("one", insert, exact)
            await put("many", insert, *[[[]], [exact]] * 10, many=True)
            found = await rows.fetch_typed("SELECT a FROM t WHERE a <> '{}' AND a <> '{1.5}'")
            assert [row["a"] for row in found] == [exact] * 11
            await put("jsonb", "ALTER TABLE t ALTER a TYPE jsonb USING to_jsonb(a)")
            await put("none", insert, [])
            assert {"a": []} in await rows.fetch("SELECT a FROM t")

    asyncio.run(scenario())


@pytest.mark.parametrize("kind", ["TWO_PHASE_COMMIT", "SAGA_ORCHESTRATION"])
def test_one_operation_has_many_rows(
    make_service: Make, postgres: PostgresCluster, kind: str
) -> None:
    create = "CREATE TABLE t (n int, price numeric); CREATE TABLE tags (names text[])"
    rows = PostgresStore(postgres.database_with(create), "rows")
    many = [(number, Decimal(number)) for number in range(2_000)]
    insert = "INSERT INTO t VALUES ($1, $2)"

    async def scenario() -> None:
        async with make_service({"rows": rows}) as service:
            operations = [
                execute(insert, many, expect_rows=2_000),
                # As many rows as the statement has parameters, and a single one.
                execute(insert, many[:2], expect_rows=2),
                execute(insert, many[:1], expect_rows=1),
                # One array, and two rows with an array each.
                execute("INSERT INTO tags VALUES ($1)", [["a", "b"]]),
                execute("INSERT INTO tags VALUES ($1)", [[["c"]], [["d"]]], many=True),
            ]
            done = await service.coordinate_transaction(
                asked("t", CoordinationType[kind], *operations)
            )
            assert done.success, done
            one = execute("INSERT INTO t (n) VALUES ($1)", [[5]])
            refused = await service.coordinate_transaction(
                asked("one", CoordinationType[kind], one)
            )
            assert "many=True" in str(refused.error_message)
            bad = execute(insert, [(1, 2), (1,)])
            refused = await service.coordinate_transaction(
                asked("bad", CoordinationType[kind], bad)
            )
            assert "parameters[1]: it has 1 parameters" in str(refused.error_message)
            [counted] = await rows.fetch("SELECT count(*), sum(price)::int AS sum FROM t")
            assert counted == {"count": 2_003, "sum": sum(range(2_000)) + 1}
            tags = await rows.fetch("SELECT names FROM tags ORDER BY names")
            assert [row["names"] for row in tags] == [["a", "b"], ["c"], ["d"]]

    asyncio.run(scenario())


MARIADB: list[tuple[Any, ...]] = [
    ("datetime(6)", AT, AT.astimezone(datetime.timezone.utc).replace(tzinfo=None)),
    ("datetime(6)", NAIVE),
    # The server's time zone is Berlin.
    ("timestamp(6)", AT, NAIVE),
    ("timestamp(6)", NAIVE),
    ("date", AT.date()),
    ("time(6)", LENGTH),
    ("time(6)", numpy.timedelta64(90, "m"), datetime.timedelta(minutes=90)),
    ("decimal(9, 2)", Decimal("1.10")),
    ("decimal(40)", 1 << 80, Decimal(1 << 80)),
    ("varchar(36)", UUID(int=7), str(UUID(int=7))),
    ("enum('red')", Colour.RED, "red"),
    ("blob", numpy.float32([0.5]), numpy.float32([0.5]).tobytes()),
    ("json", {"at": AT}, None),
]


def test_mariadb_takes_each_value_by_the_type_of_its_column(
    make_service: Make, mariadb: MariaDbServer
) -> None:
    columns = ", ".join(f"c{index} {case[0]}" for index, case in enumerate(MARIADB))
    tables = (
        f"CREATE TABLE t ({columns}); CREATE TABLE two (a JSON, b JSON); CREATE TABLE x (a TEXT)"
    )
    rows = MySqlStore(mariadb.database_with(tables), "rows")
    insert = f"INSERT INTO t VALUES ({', '.join('?' * len(MARIADB))})"
    values = [case[1] for case in MARIADB]
    kind = CoordinationType.TWO_PHASE_COMMIT

    async def scenario() -> None:
        async with make_service({"rows": rows}) as service:
            operation = execute(insert, [values, values], many=True, expect_rows=2)
            done = await service.coordinate_transaction(asked("t", kind, operation))
            assert done.success, done
            stored = await rows.fetch_typed("SELECT * FROM t WHERE c2 = ?", [AT])
            assert len(stored) == 2
            for row in stored:
                for (of, given, *other), found in zip(MARIADB[:-1], row.values(), strict=False):
                    assert found == (other or [given])[0], of
            assert await rows.fetch("SELECT count(*) AS n FROM t WHERE c2 < ?", [AT]) == [{"n": 0}]
            lists = [["a", "b"], ["c", "d"]]
            json = execute("INSERT INTO two VALUES (?, ?)", lists, expect_rows=1)
            done = await service.coordinate_transaction(asked("json", kind, json))
            assert done.success, done
            hour = datetime.datetime(2030, 10, 27, 0, 30, tzinfo=datetime.timezone.utc)
            later = hour + datetime.timedelta(hours=1)
            for moment in (hour, later):
                with pytest.raises(StoreError, match="that time is ambiguous"):
                    await rows.fetch("SELECT c2 FROM t WHERE c2 = ?", [moment])
            by_seconds = "SELECT c2 FROM t WHERE UNIX_TIMESTAMP(c2) = ?"
            assert await rows.fetch(by_seconds, [int(hour.timestamp())]) == []
            for statement, parameters, words in (
                # Clocks are set back, so 02:30 occurs twice.
                ("DELETE FROM t WHERE c2 = ?", [later], "that time is ambiguous"),
                ("UPDATE t SET c2 = ?", [hour], "that time is ambiguous"),
                ("INSERT INTO x VALUES (?)", [["tea"]], "many=True"),
                ("INSERT INTO x VALUES (?)", lists, "many=True"),
            ):
                operation = execute(statement, parameters)
                refused = await service.coordinate_transaction(
                    asked(f"refused {parameters}", kind, operation)
                )
                assert words in str(refused.error_message)
                assert await rows.fetch("SELECT * FROM x") == []

    asyncio.run(scenario())


# How stores that hold only text and bytes encode each value.
TEXTS: list[tuple[Any, str | bytes]] = [
    ("text", "text"),
    (b"\0\xff", b"\0\xff"),
    (7, "7"),
    (1 << 80, str(1 << 80)),
    (AT, AT.isoformat()),
    (AT.date(), "2030-01-02"),
    (AT.time(), AT.time().isoformat()),
    (datetime.timedelta(hours=1), "P0DT3600S"),
    (Decimal("1.10"), "1.10"),
    (UUID(int=7), str(UUID(int=7))),
    (Colour.RED, "red"),
    (Path("/tmp/x"), "/tmp/x"),
    (IPv4Address("10.0.0.1"), "10.0.0.1"),
    (numpy.int64(7), "7"),
    (numpy.float32([0.5]), numpy.float32([0.5]).tobytes()),
]


def is_number(value: Any) -> bool:
    return isinstance(value, (int, numpy.integer)) and value < 1 << 63


def test_redis_and_files_have_texts_and_bytes(
    make_service: Make, redis: RedisServer, tmp_path: Path
) -> None:
    cache = RedisStore(redis.fresh_url(), "cache")
    stores = {"cache": cache, "files": FileStore(tmp_path / "files", "files")}

    def asked(name: str, kind: str, values: list[Any]) -> CoordinationRequest:
        operations = [
            {"store": store, "type": kind, "key": f"k{index}", "value": value}
            for store in stores
            for index, value in enumerate(values)
            # A file holds text or bytes.
            if store == "cache" or not is_number(value)
        ]
        all_or_none = CoordinationType.TWO_PHASE_COMMIT
        return CoordinationRequest(name, all_or_none, [*stores], operations, 30)

    async def scenario() -> None:
        async with make_service(stores) as service:
            for kind in ("put", "check"):
                done = await service.coordinate_transaction(
                    asked(kind, kind, [given for given, _ in TEXTS])
                )
                assert done.success, done
            for index, (given, kept) in enumerate(TEXTS):
                expected = kept.encode() if isinstance(kept, str) else kept
                assert await cache.get(f"k{index}") == expected, given
                if not is_number(given):
                    assert await stores["files"].get(f"k{index}") == expected, given
            # One store at a time, because only the first ABORT vote is reported.
            for store, types in (("cache", "str, bytes or int"), ("files", "str or bytes")):
                put = {"store": store, "type": "put", "key": "k", "value": {1, 2}}
                bad = CoordinationRequest(store, CoordinationType.TWO_PHASE_COMMIT, [store], [put])
                refused = await service.coordinate_transaction(bad)
                assert f"must be {types}, got" in str(refused.error_message)

    asyncio.run(scenario())


# ---- stores written in Python ---------------------------------------------------------------


class Shelf(StagedStore):
    """Stores objects, and rejects sets."""

    def __init__(self, staging: Path | str, is_broken: bool = False) -> None:
        super().__init__(staging, "rows")
        self.objects: dict[str, Any] = {}
        self.is_broken = is_broken

    def read(self, key: str) -> Any:
        return self.objects.get(key)

    def write(self, key: str, value: Any) -> None:
        if self.is_broken:
            raise OSError("the disk is away")
        self.objects[key] = value

    def delete(self, key: str) -> None:
        self.objects.pop(key, None)

    def check_value(self, key: str, value: Any) -> None:
        if isinstance(value, set):
            raise ValueError("a set has no place here")


def test_a_staged_store_writes_equal_values(make_service: Make, tmp_path: Path) -> None:
    shelf = Shelf(tmp_path / "staging.db")
    values = [one for one in EXAMPLES if not isinstance(one, set)]

    def put(value: Any, kind: str = "put") -> dict[str, Any]:
        return {"store": "rows", "type": kind, "key": "k", "value": value}

    async def scenario() -> None:
        async with make_service({"rows": shelf}) as service:
            kind = CoordinationType.TWO_PHASE_COMMIT
            done = await service.coordinate_transaction(asked("t1", kind, put(values)))
            assert done.success, done
            assert is_same(shelf.objects["k"], values)
            array = numpy.arange(3)
            for operation in (put(array), put(array, "check")):
                done = await service.coordinate_transaction(
                    asked(operation["type"], kind, operation)
                )
                assert done.success, done
            refused = await service.coordinate_transaction(asked("t2", kind, put({1})))
            assert "invalid value for k: a set has no place" in str(refused.error_message)

    asyncio.run(scenario())


@pytest.mark.parametrize("kind", ["file", "postgres"])
def test_staged_values_keep_their_types_in_another_process(
    make_service: Make, request: pytest.FixtureRequest, tmp_path: Path, kind: str
) -> None:
    staging: Path | str = tmp_path / "staging.db"
    if kind == "postgres":
        cluster: PostgresCluster = request.getfixturevalue("postgres")
        staging = cluster.dsn(cluster.create_database())
    values = [*draw_operation_values(), "<?php $result = 1;"]
    operation = {"store": "rows", "type": "put", "key": "k", "value": values}
    heir = Shelf(staging)

    async def scenario() -> None:
        put = asked("t1", CoordinationType.TWO_PHASE_COMMIT, operation)
        # Return as soon as the decision is made.
        put.consistency_level = "eventual"
        service = make_service({"rows": Shelf(staging, is_broken=True)})
        assert (await service.coordinate_transaction(put)).outcome is Outcome.COMMITTED
        await service.close(timeout=0)
        async with make_service({"rows": heir}) as service:
            await service.wait_for("t1", timeout=60)

    asyncio.run(scenario())
    assert is_same(heir.objects["k"], values)


class Echo(Ledger):
    """Returns the operation's value as its result."""

    async def execute_operation(self, request: OperationRequest) -> Any:
        return OperationResult("echo", "SUCCESS", request.operation["value"])


@pytest.fixture
def served() -> Iterator[tuple[Echo, str]]:
    """A store behind a web server, and its address."""
    echo, [port] = Echo("echo"), free_ports(1)
    config = uvicorn.Config(
        store_app(echo, insecure=True), port=port, log_level="error", lifespan="off"
    )
    server = uvicorn.Server(config)
    thread = threading.Thread(target=server.run, daemon=True)
    thread.start()
    deadline = time.monotonic() + 30
    while not server.started and time.monotonic() < deadline:
        time.sleep(0.01)
    yield echo, f"http://127.0.0.1:{port}"
    server.should_exit = True
    thread.join(30)


def test_a_store_behind_http_is_given_and_gives_equal_values(
    make_service: Make, served: tuple[Echo, str]
) -> None:
    echo, url = served
    operation = {"store": "rows", "type": "put", "key": "k", "value": EXAMPLES}

    async def scenario() -> None:
        async with make_service({"rows": HttpStore(url)}) as service:
            for kind in (CoordinationType.TWO_PHASE_COMMIT, CoordinationType.EVENTUAL_CONSISTENCY):
                done = await service.coordinate_transaction(asked(kind.value, kind, operation))
                assert done.success, done
            record = await service.describe("eventual_consistency")
            assert record is not None and is_same(record.steps[0].result, EXAMPLES)

    asyncio.run(scenario())
    assert is_same(echo.values["k"], EXAMPLES)
