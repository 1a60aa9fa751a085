"""`enlist`, the outbox and `barrier` work with a driver's unusual settings, or reject them."""

from __future__ import annotations

import sqlite3
from contextlib import closing, nullcontext

import psycopg
import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Session

from unanimity import InvalidUse, OperationRequest, PostgresStore, TransactionAborted, sync
from unanimity.barrier import AlreadyCompensated, barrier

TABLE = "CREATE TABLE t (n INT)"
INSERT = "INSERT INTO t VALUES (1)"


def step(name="order"):
    return OperationRequest(name, "charge", {}, 1, {}, 30)


def check_barrier(connection):
    for work in ("execute", "compensate"):
        for is_first in (True, False):
            with barrier(connection, step(), work) as first:
                assert bool(first) is is_first
                if first:
                    first.result = ["é", b"\xff"]
            assert first.result == ["é", b"\xff"]
    with barrier(connection, step("late"), "compensate") as first:
        assert not first
    with pytest.raises(AlreadyCompensated), barrier(connection, step("late")):
        pass


def service_of(rows):
    return sync.CoordinationService({"rows": rows, "cache": sync.MemoryStore()}, journal="memory:")


def write_to_outbox(rows, connection):
    with rows.after_commit(connection) as later:
        later.add("cache", "put", key="key", value=1)


@pytest.fixture
def path(tmp_path):
    with closing(sqlite3.connect(tmp_path / "rows.db")) as connection:
        connection.execute(TABLE)
    return tmp_path / "rows.db"


@pytest.fixture
def rows(path):
    return sync.SqliteStore(path, "rows", last_resource="auto", serves_outbox=True)


@pytest.fixture
def service(rows):
    with service_of(rows) as service:
        yield service


@pytest.fixture
def engine_with(path):
    engines = []

    def create(**options):
        engines.append(create_engine(f"sqlite:///{path}", **options))
        return engines[-1]

    yield create
    for engine in engines:
        engine.dispose()


@pytest.mark.parametrize("setting", ["pipeline", "raw cursor", "sql_ascii"])
def test_psycopg_settings_are_supported(unprepared, setting):
    dsn = unprepared.database_with(TABLE)
    options = {
        "raw cursor": {"cursor_factory": psycopg.RawCursor},
        # The default in a SQL_ASCII database.
        "sql_ascii": {"client_encoding": "sql_ascii"},
    }
    rows = sync.PostgresStore(dsn, "rows", serves_outbox=True)
    with (
        service_of(rows) as service,
        psycopg.connect(dsn, **options.get(setting, {})) as connection,
        connection.pipeline() if setting == "pipeline" else nullcontext(),
    ):
        with service.transaction() as tx:
            tx.enlist(connection)
            connection.execute(INSERT)
        assert rows.fetch("SELECT n FROM t") == [{"n": 1}]
        write_to_outbox(rows, connection)
        check_barrier(connection)


async def test_the_barrier_detects_a_duplicate_in_an_async_pipeline(unprepared):
    dsn = unprepared.database_with(TABLE)
    async with await psycopg.AsyncConnection.connect(dsn) as connection, connection.pipeline():
        for is_first in (True, False):
            async with barrier(connection, step()) as first:
                assert bool(first) is is_first


async def test_an_async_pipeline_in_autocommit_mode_needs_a_transaction(unprepared):
    dsn = unprepared.database_with(TABLE)
    async with (
        await psycopg.AsyncConnection.connect(dsn, autocommit=True) as connection,
        connection.pipeline(),
    ):
        await connection.execute("SELECT pg_sleep(0.05)")
        with pytest.raises(InvalidUse, match="no transaction is open"):
            async with PostgresStore(dsn).after_commit(connection) as later:
                later.add("cache", "put", key="key", value=1)
        await connection.execute("SELECT pg_sleep(0.05)")
        with pytest.raises(InvalidUse, match="no transaction is open"):
            async with barrier(connection, step()):
                pass


@pytest.mark.parametrize("use", ["barrier", "outbox"])
def test_a_pipeline_in_autocommit_mode_needs_a_transaction(unprepared, use):
    dsn = unprepared.database_with(TABLE)
    rows = sync.PostgresStore(dsn, "rows", serves_outbox=True)

    def write():
        # The connection is busy while this statement is pending.
        connection.execute("SELECT pg_sleep(0.05)")
        if use == "barrier":
            check_barrier(connection)
        else:
            write_to_outbox(rows, connection)

    with (
        service_of(rows),
        psycopg.connect(dsn, autocommit=True) as connection,
        connection.pipeline(),
    ):
        with pytest.raises(InvalidUse, match="no transaction is open"):
            write()
        with connection.transaction():
            write()


def test_the_barrier_supports_a_sqlite_text_factory(path):
    with closing(sqlite3.connect(path)) as connection:
        connection.text_factory = bytes
        check_barrier(connection)


async def test_the_barrier_rejects_sqlite_engines_in_autocommit_mode(path, engine_with):
    with (
        Session(engine_with(isolation_level="AUTOCOMMIT")) as session,
        pytest.raises(InvalidUse, match="no transaction is open"),
    ):
        check_barrier(session)
    engine = create_async_engine(f"sqlite+aiosqlite:///{path}", paramstyle="named")
    autocommit = engine.execution_options(isolation_level="AUTOCOMMIT")
    try:
        async with AsyncSession(autocommit) as session, autocommit.begin() as connection:
            for one in (session, connection):
                with pytest.raises(InvalidUse, match="no transaction is open"):
                    async with barrier(one, step()):
                        pass
        async with AsyncSession(engine) as session, barrier(session, step()) as first:
            assert first
    finally:
        await engine.dispose()


@pytest.mark.parametrize(
    ("of_engine", "of_session"),
    [
        ({"paramstyle": "named"}, {}),
        ({"isolation_level": "AUTOCOMMIT"}, {}),
        ({}, {"autobegin": False}),
    ],
    ids=str,
)
def test_sqlalchemy_settings_are_supported(service, rows, engine_with, of_engine, of_session):
    def insert(then):
        with service.transaction() as tx:
            tx.enlist(session)
            session.execute(text(INSERT))
            then()

    with Session(engine_with(**of_engine), **of_session) as session:
        with pytest.raises(ZeroDivisionError):
            insert(lambda: 1 / 0)
        insert(lambda: None)
        assert rows.fetch("SELECT n FROM t") == [{"n": 1}]
        with pytest.raises(TransactionAborted, match="already been committed") as raised:
            insert(session.commit)
        assert not raised.value.retryable


def test_an_engine_that_skips_rollbacks_cannot_be_enlisted(service, engine_with):
    engine = engine_with(isolation_level="AUTOCOMMIT", skip_autocommit_rollback=True)
    with (
        Session(engine) as session,
        service.transaction() as tx,
        pytest.raises(InvalidUse, match="skip_autocommit_rollback"),
    ):
        tx.enlist(session)


def test_a_session_without_a_default_engine_is_rejected_with_a_hint(service, rows, engine_with):
    class Base(DeclarativeBase):
        pass

    with Session(binds={Base: engine_with()}) as session, service.transaction() as tx:
        for use in (tx.enlist, check_barrier, lambda one: write_to_outbox(rows, one)):
            with pytest.raises(InvalidUse, match="bind=engine"):
                use(session)
