"""The transactional outbox: requests written in a user's transaction are executed."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import json
import sqlite3
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, ClassVar

import aiomysql
import aiosqlite
import asyncpg
import psycopg
import pymysql
import pytest
from sqlalchemy import create_engine
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import scoped_session, sessionmaker

from any_values import EXAMPLES, is_same
from servers.outbox_databases import NAMES, OutboxDatabase, make_database
from unanimity import (
    ConfigError,
    CoordinationRequest,
    CoordinationService,
    CoordinationType,
    Event,
    InvalidRequest,
    IStorageStore,
    OperationRequest,
    Participant,
    Permanent,
    sync,
)
from unanimity.stores import FileStore, MemoryStore, PostgresStore, RedisStore, SqliteStore
from waiting import until

Make = Callable[..., CoordinationService]

# `jsonb` rejects NUL characters, and changes some numbers.
GIVEN = [*EXAMPLES, "a\0b"]


def intent(name: str) -> CoordinationRequest:
    operation = {"store": "index", "type": "put", "key": name, "value": GIVEN}
    kind = CoordinationType.EVENTUAL_CONSISTENCY
    return CoordinationRequest(name, kind, ["index"], [operation], 60, "eventual", {"by": "ann"})


@pytest.fixture(params=NAMES)
def database(request: pytest.FixtureRequest, tmp_path: Path) -> OutboxDatabase:
    return make_database(request.param, request, tmp_path)


# Each driver autocommits, except between BEGIN and COMMIT.
DRIVERS = {
    "asyncpg": "postgres",
    "psycopg": "postgres",
    "sqlite3": "sqlite",
    "aiosqlite": "sqlite",
    "pymysql": "mariadb",
    "aiomysql": "mariadb",
}


@asynccontextmanager
async def connected(place: str, driver: str) -> AsyncIterator[Any]:
    if driver == "asyncpg":
        connection: Any = await asyncpg.connect(place)
    elif driver == "psycopg":
        connection = await psycopg.AsyncConnection.connect(place, autocommit=True)
    elif driver == "sqlite3":
        connection = sqlite3.connect(place, isolation_level=None)
    elif driver == "aiosqlite":
        connection = await aiosqlite.connect(place, isolation_level=None)
    else:
        server, _, name = place.rpartition("/")
        where = {"host": "127.0.0.1", "port": int(server.rpartition(":")[2]), "user": "root"}
        if driver == "pymysql":
            connection = pymysql.connect(**where, database=name, autocommit=True, ssl_disabled=True)
        else:
            connection = await aiomysql.connect(**where, db=name, autocommit=True)
    try:
        yield connection
    finally:
        closed = connection.close()
        if inspect.isawaitable(closed):
            await closed


async def run(connection: Any, statement: str) -> None:
    if hasattr(connection, "execute"):
        done = connection.execute(statement)
    else:
        cursor = connection.cursor()
        cursor = await cursor if inspect.isawaitable(cursor) else cursor
        done = cursor.execute(statement)
    if inspect.isawaitable(done):
        await done


@pytest.mark.parametrize("driver", DRIVERS)
def test_what_was_committed_is_carried_out_and_what_was_rolled_back_is_not(
    make_service: Make, request: pytest.FixtureRequest, tmp_path: Path, driver: str
) -> None:
    database = make_database(DRIVERS[driver], request, tmp_path)

    async def scenario() -> None:
        index, rows = MemoryStore("index"), database.store()
        async with (
            make_service({"index": index, "rows": rows}) as service,
            connected(database.place, driver) as connection,
        ):
            with pytest.raises(RuntimeError, match="no transaction is open"):
                await rows.outbox(connection, intent("early"))
            await run(connection, "CREATE TABLE person (name VARCHAR(9))")
            await run(connection, "BEGIN")
            await run(connection, "INSERT INTO person VALUES ('ann')")
            await rows.outbox(connection, intent("done"))
            await run(connection, "COMMIT")
            await run(connection, "BEGIN")
            await rows.outbox(connection, intent("undone"))
            await run(connection, "ROLLBACK")

            async def is_done() -> bool:
                return await index.get("done") is not None

            await until(is_done)
            assert is_same(await index.get("done"), GIVEN)
            result = await service.wait_for("done", timeout=30)
            assert result.success
            await until(lambda: database.left() == 0)
            assert await service.get_coordination_status("undone") is None
            assert await index.get("undone") is None

    asyncio.run(scenario())


# SQLAlchemy's names for the async and the sync driver of each database.
ENGINES = {
    "postgres": ("postgresql+asyncpg", "postgresql+psycopg2"),
    "sqlite": ("sqlite+aiosqlite", "sqlite"),
    "mariadb": ("mysql+aiomysql", "mariadb+pymysql"),
}


@pytest.mark.parametrize("name", NAMES)
def test_sessions_and_sync_connections_write_to_the_outbox(
    make_service: Make, request: pytest.FixtureRequest, tmp_path: Path, name: str
) -> None:
    database = make_database(name, request, tmp_path)
    place = f"/{database.place}" if name == "sqlite" else database.place.partition("://")[2]
    waiting, plain = (f"{engine}://{place}" for engine in ENGINES[name])

    async def scenario() -> None:
        index, rows = MemoryStore("index"), database.store()
        async with make_service({"index": index, "rows": rows}) as service:
            waits = create_async_engine(waiting)
            async with AsyncSession(waits) as session, session.begin():
                await rows.outbox(session, intent("async session"))
            async with waits.execution_options(isolation_level="AUTOCOMMIT").connect() as one:
                with pytest.raises(RuntimeError, match="no transaction is open"):
                    await rows.outbox(one, intent("autocommit"))
            await waits.dispose()
            engine = create_engine(plain)
            scoped = scoped_session(sessionmaker(engine))
            await rows.outbox(scoped, intent("scoped session"))
            scoped.commit()
            await rows.outbox(scoped, intent("undone"))
            scoped.remove()
            engine.dispose()
            # This connection begins a transaction on its first write.
            with contextlib.closing(database.connect()) as raw:
                await rows.outbox(raw, intent("plain"))
                raw.commit()
            with pytest.raises(TypeError, match=r"outbox\(\) does not support builtins.str"):
                await rows.outbox(database.place, intent("x"))
            for done in ("async session", "scoped session", "plain"):

                async def is_done(done: str = done) -> bool:
                    return await index.get(done) is not None

                await until(is_done)
            for undone in ("autocommit", "undone"):
                assert await service.get_coordination_status(undone) is None

    asyncio.run(scenario())


def test_a_missing_table_and_a_connection_of_the_wrong_kind_are_rejected(
    database: OutboxDatabase, tmp_path: Path
) -> None:
    other: Any = PostgresStore if database.kind is SqliteStore else SqliteStore
    with contextlib.closing(database.connect()) as raw:
        with pytest.raises(TypeError, match=r"is in a \w+ database, but this connection is to a"):
            asyncio.run(
                other(
                    "postgresql://localhost/none"
                    if other is PostgresStore
                    else str(tmp_path / "rows.db")
                ).outbox(raw, intent("x"))
            )
        with pytest.raises(ConfigError, match=f"{database.kind.__name__} has serves_outbox=True"):
            asyncio.run(database.store().outbox(raw, intent("x")))


@pytest.mark.sampled(every=3)
def test_rows_written_while_no_service_ran_are_executed_by_the_next(
    make_service: Make, database: OutboxDatabase
) -> None:
    async def scenario() -> None:
        first = database.store()
        async with make_service({"index": MemoryStore("index"), "rows": first}):
            pass
        with contextlib.closing(database.connect()) as connection:
            await first.outbox(connection, intent("later"))
            connection.commit()
        assert database.left() == 1
        index = MemoryStore("index")
        async with make_service({"index": index, "rows": database.store()}):

            async def is_done() -> bool:
                return await index.get("later") is not None

            await until(is_done)

    asyncio.run(scenario())


def refusal_of(database: OutboxDatabase, name: str) -> str:
    ((reason,),) = database.query(f"SELECT refused FROM unanimity_outbox WHERE id = '{name}'")
    return str(reason)


@pytest.mark.sampled(every=3)
def test_an_event_with_a_stale_version_is_rejected_and_blocks_no_others(
    make_service: Make, database: OutboxDatabase
) -> None:
    class Index(IStorageStore):
        store_name = "index"
        streams: ClassVar[list[str]] = []

        async def apply_event(self, event: Event) -> None:
            self.streams.append(event.stream_id)

    def opened(name: str, stream: str, version: int) -> CoordinationRequest:
        operation = {"store": "index", "type": "opened", "stream": stream}
        kind = CoordinationType.EVENT_SOURCING
        operations = [{**operation, "expected_version": version}]
        return CoordinationRequest(name, kind, ["index"], operations, 60, "eventual")

    async def scenario() -> None:
        rows = database.store()
        async with make_service({"rows": rows, "index": Index()}):
            with contextlib.closing(database.connect()) as connection:
                await rows.outbox(connection, opened("old", "ann", 7))
                await rows.outbox(connection, opened("new", "bob", 0))
                connection.commit()

            def is_refused() -> bool:
                reason = refusal_of(database, "old")
                return "expected version 7" in reason and not reason.startswith("waits")

            await until(lambda: Index.streams == ["bob"])
            await until(is_refused)

    asyncio.run(scenario())


def write(name: str, store: str, type: str) -> str:
    """Return an INSERT that omits every column with a default."""
    operation = json.dumps([{"store": store, "type": type}])
    return (
        "INSERT INTO unanimity_outbox (id, participating_stores, operations) "
        f"VALUES ('{name}', '[\"{store}\"]', '{operation}')"
    )


def test_a_row_from_plain_sql_is_rejected_for_a_field_that_its_store_would_ignore(
    make_service: Make, database: OutboxDatabase
) -> None:
    async def scenario() -> None:
        seats = MemoryStore()
        async with make_service({"rows": database.store(), "seats": seats}):
            database.wait_for_outbox()
            row = write("booking", "seats", "put")
            database.run(row.replace('"put"', '"put", "key": "k", "value": 1, "exists": false'))
            await until(lambda: "'exists'" in refusal_of(database, "booking"))
            assert await seats.get("k") is None

    asyncio.run(scenario())


@pytest.mark.sampled(every=3)
def test_failing_and_slow_rows_block_no_others(
    make_service: Make, database: OutboxDatabase
) -> None:
    target, done, is_over = Participant("target"), [], asyncio.Event()

    @target.operation("fail")
    async def fail(request: OperationRequest) -> None:
        raise Permanent("it never works")

    @target.operation("wait")
    async def wait(request: OperationRequest) -> None:
        await is_over.wait()

    @target.operation("count")
    async def count(request: OperationRequest) -> None:
        done.append(request.transaction_id)

    async def scenario() -> None:
        async with make_service({"rows": database.store(), "target": target}) as service:
            others = [write(f"r{number}", "target", "count") for number in range(20)]
            slow = write("slow", "target", "wait"), write("slip", "target", "fail")
            database.run(*slow, *others)
            await until(lambda: len(done) == 20)
            await until(service.dead_letters)
            (letter,) = await service.dead_letters()
            assert letter.coordination_id == "slip"
            assert sorted(done) == sorted(f"r{number}" for number in range(20))
            is_over.set()

    asyncio.run(scenario())


@pytest.mark.sampled(every=3)
def test_a_row_for_an_unknown_store_reports_it_and_waits_for_the_store(
    make_service: Make, database: OutboxDatabase
) -> None:
    async def scenario() -> None:
        async with make_service({"rows": database.store()}):
            database.run(write("later", "target", "count"))
            await until(lambda: "'target' is unknown" in refusal_of(database, "later"))
        target, done = Participant("target"), []
        target.operation("count")(lambda request: done.append(request.transaction_id))
        async with make_service({"rows": database.store(), "target": target}):
            await until(lambda: done == ["later"])
            await until(lambda: database.left() == 0)

    asyncio.run(scenario())


@pytest.mark.sampled(every=2)
def test_a_rejected_request_is_reported_to_waiters_and_erased_with_its_subject(
    make_service: Make, database: OutboxDatabase
) -> None:
    async def scenario() -> None:
        async with make_service({"rows": database.store()}) as service:
            row = write("broken", "rows", "execute").replace('"type"', '"for": "ann", "typo"')
            database.run("CREATE TABLE fact (id VARCHAR(9) PRIMARY KEY, subject VARCHAR(9))", row)
            await until(lambda: "has no 'type'" in refusal_of(database, "broken"))
            with pytest.raises(InvalidRequest, match="is in the outbox, but was rejected"):
                await service.wait_for("broken", timeout=30)
            receipt = await service.erase("ann", {"rows": "fact.id"})
            assert not [left for left in receipt.left if "outbox of" in left]
            assert database.left() == 0

    asyncio.run(scenario())


@pytest.mark.sampled(every=3)
def test_the_database_rejects_invalid_json(make_service: Make, database: OutboxDatabase) -> None:
    async def scenario() -> None:
        async with make_service({"rows": database.store()}):
            for broken in ("[1", "", "no"):
                with pytest.raises(Exception, match=r"(?i)json|constraint"):
                    database.run(
                        "INSERT INTO unanimity_outbox (participating_stores, operations) "
                        f"VALUES ('[]', '{broken}')"
                    )
        assert database.left() == 0

    asyncio.run(scenario())


@pytest.mark.sampled(every=3)
def test_a_blocking_program_writes_to_the_outbox(database: OutboxDatabase, tmp_path: Path) -> None:
    index = sync.MemoryStore("index")
    kind = getattr(sync, type(database.store()).__name__)
    rows = kind(database.place, "rows", serves_outbox=True)
    with sync.CoordinationService({"index": index, "rows": rows}, journal=tmp_path / "journal.db"):
        with contextlib.closing(database.connect()) as connection:
            with rows.after_commit(connection, "lamp-1") as later:
                later.on(index).put("lamp", 2)
            with pytest.raises(ZeroDivisionError), rows.after_commit(connection) as later:
                later.on(index).put("lamp", 3)
                raise ZeroDivisionError
            connection.commit()
        deadline = time.monotonic() + 60
        while index.get("lamp") != 2:
            assert time.monotonic() < deadline
            time.sleep(0.01)


def charge(guest: str, amount: int) -> None: ...


MISTAKES: list[tuple[Any, dict[str, Any], str]] = [
    (MemoryStore(), {"type": "put", "value": 1}, "has no 'key'"),
    (MemoryStore(), {"type": "push", "key": "a"}, "has no operation 'push'; it has check, delete"),
    (
        FileStore("files"),
        {"type": "put", "key": "a", "value": 7},
        "the value of a file must be str or bytes",
    ),
    (
        FileStore("files"),
        {"type": "put", "key": "../a", "value": ""},
        "the path component '..' is not allowed",
    ),
    (
        RedisStore("redis://localhost"),
        {"type": "put", "key": "a", "value": 0.5},
        "a Redis value must be str, bytes or int, got float",
    ),
    (
        SqliteStore("rows.db"),
        {"type": "execute", "statement": "INSERT INTO t VALUES (?)", "parameters": [float("nan")]},
        r"has parameters\[0\]",
    ),
    (
        SqliteStore("rows.db"),
        {"type": "execute", "statement": "COMMIT"},
        "begins with 'COMMIT'",
    ),
    (
        Participant("p").step(charge).participant,
        {"type": "charge", "guest": "ann"},
        "is missing 'amount'",
    ),
    (MemoryStore(), {"type": "delete", "key": "a", "pivot": True}, "pivot"),
    (
        MemoryStore(),
        {"type": "delete", "key": "a", "store": "other"},
        "not in participating_stores",
    ),
]


@pytest.mark.parametrize(("store", "operation", "message"), MISTAKES, ids=lambda one: str(one)[:40])
def test_an_invalid_operation_is_rejected_before_the_commit(
    make_service: Make, tmp_path: Path, store: Any, operation: dict[str, Any], message: str
) -> None:
    database = make_database("sqlite", None, tmp_path)
    kind = CoordinationType.EVENTUAL_CONSISTENCY
    request = CoordinationRequest(
        "x", kind, ["one"], [{"store": "one", **operation}], 60, "eventual"
    )

    async def scenario() -> None:
        rows = database.store()
        with contextlib.closing(database.connect()) as connection:
            async with make_service({"rows": rows}):
                pass
            # The store is known either as an object or through the service.
            with pytest.raises(InvalidRequest, match=message):
                async with rows.after_commit(connection, "x") as later:
                    later._known["one"] = store
                    later._request = request
        assert database.left() == 0

    asyncio.run(scenario())


@pytest.mark.sampled(every=3)
def test_an_invalid_request_is_rejected(database: OutboxDatabase) -> None:
    request = intent("x")
    request.timeout_seconds = 0
    with contextlib.closing(database.connect()) as connection:
        with pytest.raises(TypeError, match="must be a CoordinationRequest"):
            asyncio.run(database.store().outbox(connection, {"id": "x"}))
        with pytest.raises(
            InvalidRequest, match="timeout_seconds must be a finite number greater than 0, got 0"
        ):
            asyncio.run(database.store().outbox(connection, request))


async def test_a_cancelled_write_on_a_default_sqlite3_connection_logs_no_warning(
    make_service: Make, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """The first call fails on purpose, to find out whether other threads may use the connection."""
    store = SqliteStore(tmp_path / "rows.db", serves_outbox=True)
    async with make_service({"rows": store}):
        with contextlib.closing(sqlite3.connect(tmp_path / "rows.db")) as connection:
            writing = asyncio.create_task(store.outbox(connection, intent("ann")))
            await asyncio.sleep(0)
            writing.cancel()
            with pytest.raises(asyncio.CancelledError):
                await writing
    assert "cleanup" not in caplog.text
