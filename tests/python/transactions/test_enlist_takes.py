"""The kinds of connections and sessions that `enlist` accepts."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import asyncpg
import psycopg
import psycopg2
import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import (
    AsyncConnection,
    AsyncSession,
    async_scoped_session,
    async_sessionmaker,
    create_async_engine,
)
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, scoped_session
from sqlalchemy.orm import sessionmaker as plain_sessionmaker

from faulty.cancelling import cancelled
from servers.postgres_cluster import PostgresCluster
from unanimity import (
    ConfigError,
    CoordinationService,
    InvalidUse,
    TransactionAborted,
    TransactionError,
    sync,
)
from unanimity.stores import FileStore, PostgresStore, SqliteStore

Make = Callable[..., CoordinationService]
INSERT = text("INSERT INTO t VALUES (:n)")


class Base(DeclarativeBase):
    pass


class Row(Base):
    __tablename__ = "t"
    n: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)


class OwnSession(AsyncSession):
    """A subclass, like the one in SQLModel."""


class OwnConnection(psycopg.AsyncConnection[Any]):
    """A user-defined subclass."""


@pytest.fixture
def dsn(unprepared: PostgresCluster) -> str:
    """A new database with an empty table."""
    return unprepared.database_with("CREATE TABLE t (n INT PRIMARY KEY)")


class World:
    """A service with a table and a file store."""

    def __init__(self, service: CoordinationService, rows: PostgresStore, files: FileStore) -> None:
        self.service, self.rows, self.files = service, rows, files

    async def numbers(self) -> list[int]:
        return [row["n"] for row in await self.rows.fetch("SELECT n FROM t ORDER BY n")]


@contextlib.asynccontextmanager
async def world(make: Make, dsn: str, folder: Path) -> AsyncIterator[World]:
    rows = PostgresStore(dsn, "rows", last_resource=True)
    files = FileStore(folder / "files", "files")
    async with make({"rows": rows, "files": files}) as service:
        yield World(service, rows, files)


@contextlib.asynccontextmanager
async def engine_of(dsn: str, driver: str = "asyncpg", **more: Any) -> AsyncIterator[Any]:
    engine = create_async_engine(dsn.replace("postgresql:", f"postgresql+{driver}:"), **more)
    yield engine
    await engine.dispose()


@pytest.mark.sampled(every=5)
@pytest.mark.parametrize("driver", ["asyncpg", "psycopg"])
@pytest.mark.parametrize("kind", [AsyncSession, OwnSession, AsyncConnection])
def test_an_open_transaction_is_enlisted_with_its_earlier_writes(
    make_service: Make, dsn: str, tmp_path: Path, driver: str, kind: type
) -> None:
    async def scenario() -> None:
        async with (
            world(make_service, dsn, tmp_path) as here,
            engine_of(dsn, driver) as engine,
            engine.connect() if kind is AsyncConnection else kind(engine) as one,
        ):
            await one.execute(text("SELECT 1"))
            async with here.service.transaction() as tx:
                await tx.enlist(one)
                await one.execute(INSERT, {"n": 1})
                tx.add("files", "put", key="1", value="x")
            assert await here.numbers() == [1] and await here.files.get("1") == b"x"
            await one.execute(INSERT, {"n": 2})
            with pytest.raises(ZeroDivisionError):
                async with here.service.transaction() as tx:
                    await tx.enlist(one)
                    raise ZeroDivisionError
            assert await here.numbers() == [1]

    asyncio.run(scenario())


def test_a_psycopg_connection_keeps_its_modes_and_is_checked_at_every_use(
    make_service: Make, dsn: str, tmp_path: Path
) -> None:
    async def order(here: World, connection: Any, number: int, last: str) -> Any:
        async with here.service.transaction() as tx:
            await tx.enlist(connection)
            await connection.execute("INSERT INTO t VALUES (%s)", [number])
            tx.add("files", "put", key=str(number), value="x")
            cursor = await connection.execute(last)
            return await cursor.fetchone()

    async def scenario() -> None:
        async with (
            world(make_service, dsn, tmp_path) as here,
            await psycopg.AsyncConnection.connect(dsn) as connection,
        ):
            await connection.set_isolation_level(psycopg.IsolationLevel.SERIALIZABLE)
            for number in (1, 2):
                level = await order(here, connection, number, "SHOW transaction_isolation")
                assert level == ("serializable",) and not connection.autocommit
            with pytest.raises(TransactionAborted, match="already been committed or rolled back"):
                await order(here, connection, 3, "SELECT 1; ROLLBACK; BEGIN")
            await connection.execute("SET search_path = pg_catalog")
            await connection.commit()
            with pytest.raises(ConfigError, match="cannot see the table"):
                await order(here, connection, 4, "SELECT 1")
            assert await here.numbers() == [1, 2] and await here.files.get("3") is None

    asyncio.run(scenario())


def test_objects_that_were_only_added_to_a_session_are_written(
    make_service: Make, dsn: str, tmp_path: Path
) -> None:
    async def scenario() -> None:
        async with world(make_service, dsn, tmp_path) as here, engine_of(dsn) as engine:
            async with AsyncSession(engine) as session:
                session.add(Row(n=1))
                async with here.service.transaction() as tx:
                    await tx.enlist(session)
                    session.add(Row(n=2))
                    tx.add("files", "put", key="1", value="x")
            assert await here.numbers() == [1, 2]

    asyncio.run(scenario())


def test_savepoints_work_inside(make_service: Make, dsn: str, tmp_path: Path) -> None:
    async def scenario() -> None:
        async with world(make_service, dsn, tmp_path) as here, engine_of(dsn) as engine:
            async with AsyncSession(engine) as session, here.service.transaction() as tx:
                await tx.enlist(session)
                async with session.begin_nested():
                    await session.execute(INSERT, {"n": 1})
                with contextlib.suppress(ZeroDivisionError):
                    async with session.begin_nested():
                        await session.execute(INSERT, {"n": 2})
                        raise ZeroDivisionError
            raw = await asyncpg.connect(dsn)
            async with here.service.transaction() as tx:
                await tx.enlist(raw)
                async with raw.transaction():
                    await raw.execute("INSERT INTO t VALUES (3)")
                with contextlib.suppress(ZeroDivisionError):
                    async with raw.transaction():
                        await raw.execute("INSERT INTO t VALUES (4)")
                        raise ZeroDivisionError
            await raw.close()
            async with await OwnConnection.connect(dsn) as own, here.service.transaction() as tx:
                await tx.enlist(own)
                async with own.transaction():
                    await own.execute("INSERT INTO t VALUES (5)")
            assert await here.numbers() == [1, 3, 5]

    asyncio.run(scenario())


def test_sync_sessions_and_connections_are_accepted(
    make_service: Make, dsn: str, tmp_path: Path
) -> None:
    engine = create_engine(dsn.replace("postgresql:", "postgresql+psycopg2:"))
    scoped = scoped_session(plain_sessionmaker(engine))
    plain, raw = Session(engine), psycopg2.connect(dsn)

    async def scenario() -> None:
        async with world(make_service, dsn, tmp_path) as here:
            for number, one in enumerate((scoped, plain, engine.connect())):
                one.execute(text("SELECT 1"))
                async with here.service.transaction() as tx:
                    await tx.enlist(one)
                    one.execute(INSERT, {"n": number})
                one.close()
            async with here.service.transaction() as tx:
                await tx.enlist(raw)
                raw.cursor().execute("INSERT INTO t VALUES (3)")
            assert await here.numbers() == [0, 1, 2, 3]

    asyncio.run(scenario())
    raw.close()
    engine.dispose()


def test_a_blocking_program_enlists_its_thread_local_session(dsn: str, tmp_path: Path) -> None:
    engine = create_engine(dsn.replace("postgresql:", "postgresql+psycopg:"))
    scoped = scoped_session(plain_sessionmaker(engine))
    rows = sync.PostgresStore(dsn, "rows")
    kept = {"rows": rows, "files": sync.FileStore(tmp_path / "files")}
    with sync.CoordinationService(kept, journal="memory:") as service:

        def work(number: int) -> None:
            # The registry has a separate session for each thread.
            scoped.execute(text("SELECT 1"))
            with service.transaction() as tx:
                tx.enlist(scoped)
                scoped.add(Row(n=number))
                tx.add("files", "put", key=str(number), value="x")
            scoped.remove()

        with ThreadPoolExecutor(3) as threads:
            list(threads.map(work, range(6)))
        with psycopg.connect(dsn) as raw, service.transaction() as tx:
            tx.enlist(raw)
            raw.execute("INSERT INTO t VALUES (6)")
        assert [row["n"] for row in rows.fetch("SELECT n FROM t ORDER BY n")] == list(range(7))
        with pytest.raises(TransactionAborted) as told, service.transaction() as tx:
            tx.enlist(scoped)
            scoped.add(Row(n=0))
        assert isinstance(told.value.__cause__, IntegrityError)
        with pytest.raises(InvalidUse, match="inside the transaction's `with` block"):
            service.transaction().enlist(scoped)
        scoped.remove()
        waits = create_async_engine(dsn.replace("postgresql:", "postgresql+asyncpg:"))
        with service.transaction() as tx, pytest.raises(InvalidUse, match=r"AsyncSession is async"):
            tx.enlist(AsyncSession(waits))
    engine.dispose()


def test_a_scoped_async_session_resolves_to_the_current_task(
    make_service: Make, dsn: str, tmp_path: Path
) -> None:
    async def scenario() -> None:
        async with world(make_service, dsn, tmp_path) as here, engine_of(dsn) as engine:
            maker = async_sessionmaker(engine)
            scoped = async_scoped_session(maker, scopefunc=asyncio.current_task)
            async with here.service.transaction() as tx:
                await tx.enlist(scoped)
                await scoped.execute(INSERT, {"n": 1})
            await scoped.remove()
            assert await here.numbers() == [1]

    asyncio.run(scenario())


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize("driver", ["asyncpg", "psycopg"])
@pytest.mark.parametrize("kind", [AsyncSession, AsyncConnection])
def test_autocommit_is_refused(
    make_service: Make, dsn: str, tmp_path: Path, driver: str, kind: type
) -> None:
    async def scenario() -> None:
        async with (
            world(make_service, dsn, tmp_path) as here,
            engine_of(dsn, driver, isolation_level="AUTOCOMMIT") as engine,
            engine.connect() if kind is AsyncConnection else kind(engine) as one,
        ):
            with pytest.raises(RuntimeError, match="autocommit"):
                async with here.service.transaction() as tx:
                    tx.add("files", "put", key="1", value="x")
                    await tx.enlist(one)
                    await one.execute(INSERT, {"n": 1})
            assert await here.numbers() == [] and await here.files.get("1") is None

    asyncio.run(scenario())


def test_unsupported_objects_are_rejected_with_a_hint(
    make_service: Make, dsn: str, tmp_path: Path
) -> None:
    async def scenario() -> None:
        async with (
            world(make_service, dsn, tmp_path) as here,
            engine_of(dsn) as engine,
            asyncpg.create_pool(dsn, min_size=0) as pool,
            here.service.transaction() as tx,
        ):
            mysql = create_engine("mysql+pymysql://nobody@localhost/nowhere")
            for given, name in (
                (engine, "AsyncEngine"),
                (async_sessionmaker(engine), "async_sessionmaker"),
                (pool, "Pool"),
                (asyncpg, "module"),
                (dsn, "str"),
                (Session(mysql), "mysql"),
                (None, "NoneType"),
            ):
                with pytest.raises(TypeError, match=f"{name}.*pass (an asyncpg|the statements)"):
                    await tx.enlist(given)

    asyncio.run(scenario())


def test_a_transaction_owned_by_another_block_is_rejected_and_left_intact(
    make_service: Make, dsn: str, tmp_path: Path
) -> None:
    async def scenario() -> None:
        async with world(make_service, dsn, tmp_path) as here, engine_of(dsn) as engine:

            async def is_refused(one: Any) -> None:
                async with here.service.transaction() as tx:
                    with pytest.raises(RuntimeError, match="already open on this connection"):
                        await tx.enlist(one)

            async with engine.begin() as one:
                await is_refused(one)
                await one.execute(INSERT, {"n": 1})
            async with AsyncSession(engine) as session, session.begin():
                await is_refused(session)
                await session.execute(INSERT, {"n": 2})
            async with engine.connect() as one, AsyncSession(one) as session:
                await one.execute(INSERT, {"n": 3})
                await is_refused(session)
                await one.commit()
            async with await OwnConnection.connect(dsn) as own, own.transaction():
                await own.execute("INSERT INTO t VALUES (4)")
                await is_refused(own)
            assert await here.numbers() == [1, 2, 3, 4]

    asyncio.run(scenario())


def test_a_search_path_that_hides_the_decisions_table_is_reported(
    make_service: Make, dsn: str, tmp_path: Path
) -> None:
    async def scenario() -> None:
        async with world(make_service, dsn, tmp_path) as here:
            raw = await asyncpg.connect(dsn)

            async def insert(number: int) -> None:
                async with here.service.transaction() as tx:
                    await tx.enlist(raw)
                    await raw.execute("INSERT INTO public.t VALUES ($1)", number)
                    tx.add("files", "put", key=str(number), value="x")

            await insert(1)
            await raw.execute("CREATE SCHEMA tenant; SET search_path = tenant")
            with pytest.raises(TransactionAborted, match="with the same search_path"):
                await insert(2)
            await raw.close()
            assert await here.numbers() == [1] and await here.files.get("2") is None

    asyncio.run(scenario())


def test_two_blocks_cannot_share_a_transaction(
    make_service: Make, dsn: str, tmp_path: Path
) -> None:
    async def scenario() -> None:
        async with (
            world(make_service, dsn, tmp_path) as here,
            engine_of(dsn) as engine,
            AsyncSession(engine) as session,
        ):
            async with here.service.transaction() as outer:
                await outer.enlist(session)
                await session.execute(INSERT, {"n": 1})
                outer.add("files", "put", key="1", value="x")
                for one in (session, await session.connection()):
                    async with here.service.transaction() as inner:
                        with pytest.raises(
                            InvalidUse, match="already enlisted in another"
                        ) as caught:
                            await inner.enlist(one)
                        assert caught.value.code == "usage.invalid"
                with pytest.raises(InvalidUse, match="is already enlisted for the store"):
                    await outer.enlist(session)
            assert await here.numbers() == [1] and await here.files.get("1") == b"x"

    asyncio.run(scenario())


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize("driver", ["asyncpg", "psycopg", "psycopg2", "raw psycopg2"])
def test_a_failure_at_commit_aborts_with_its_reason(
    make_service: Make, dsn: str, tmp_path: Path, driver: str
) -> None:
    deferred = "ALTER TABLE t ADD u INT DEFAULT 1 UNIQUE DEFERRABLE INITIALLY DEFERRED"

    async def fails(here: World, one: Any) -> None:
        with pytest.raises(TransactionAborted, match="23505, constraint t_u_key"):
            async with here.service.transaction() as tx:
                await tx.enlist(one)
                for number in (1, 2):
                    insert = f"INSERT INTO t VALUES ({number})"
                    if driver == "raw psycopg2":
                        one.cursor().execute(insert)
                    elif driver == "psycopg2":
                        one.execute(text(insert))
                    else:
                        await one.execute(text(insert))
                tx.add("files", "put", key="1", value="x")

    async def scenario() -> None:
        async with world(make_service, dsn, tmp_path) as here:
            with contextlib.closing(psycopg2.connect(dsn)) as raw:
                raw.cursor().execute(deferred)
                raw.commit()
                if driver == "raw psycopg2":
                    await fails(here, raw)
            if driver == "psycopg2":
                plain = create_engine(dsn.replace("postgresql:", "postgresql+psycopg2:"))
                with plain.connect() as one:
                    await fails(here, one)
                plain.dispose()
            elif driver != "raw psycopg2":
                async with engine_of(dsn, driver) as engine, engine.connect() as waits:
                    await fails(here, waits)
            assert await here.numbers() == [] and await here.files.get("1") is None

    asyncio.run(scenario())


def test_the_users_transaction_survives_a_cancelled_enlist(
    make_service: Make, dsn: str, tmp_path: Path
) -> None:
    async def scenario() -> None:
        async with (
            world(make_service, dsn, tmp_path) as here,
            engine_of(dsn) as engine,
            AsyncSession(engine) as session,
        ):
            await session.execute(INSERT, {"n": 1})

            async def enlist() -> None:
                async with here.service.transaction() as tx:
                    await tx.enlist(session)

            async def resume_server(turns: int) -> None:
                for _ in range(turns):
                    await asyncio.sleep(0)
                os.kill(server, signal.SIGCONT)

            server = (await session.execute(text("SELECT pg_backend_pid()"))).scalar_one()
            for turns in (0, 1, 5, 20):
                # Otherwise a fast server could let `enlist` finish before the cancellation.
                os.kill(server, signal.SIGSTOP)
                error, _ = await asyncio.gather(
                    cancelled(enlist(), "anyio", 1, turns), resume_server(turns + 10)
                )
                assert isinstance(error, asyncio.CancelledError)
            async with here.service.transaction() as tx:
                await tx.enlist(session)
            assert await here.numbers() == [1]

    asyncio.run(scenario())


def test_a_repeated_run_has_the_standing_result(
    make_service: Make, dsn: str, tmp_path: Path
) -> None:
    async def scenario() -> None:
        async with world(make_service, dsn, tmp_path) as here, engine_of(dsn) as engine:

            async def order(number: int, *, writes_before: bool = False) -> Any:
                async with AsyncSession(engine) as session:
                    if writes_before:
                        await session.execute(INSERT, {"n": 100})
                    async with here.service.transaction(coordination_id="key") as tx:
                        await tx.enlist(session)
                        await session.execute(INSERT, {"n": number})
                        tx.add("files", "put", key="1", value="x")
                return tx.result

            first = await order(1)
            assert first.success and (await order(2)).final_state is first.final_state
            with pytest.raises(TransactionError, match="before enlist") as told:
                await order(3, writes_before=True)
            assert told.value.code == "transaction.repeated"
            assert await here.numbers() == [1]

    asyncio.run(scenario())


def test_a_deadline_inside_of_the_block_is_its_callers_own(
    make_service: Make, dsn: str, tmp_path: Path
) -> None:
    async def scenario() -> None:
        async with world(make_service, dsn, tmp_path) as here, engine_of(dsn) as engine:
            for seconds in (0.05, 0.2):
                async with AsyncSession(engine) as session:
                    with pytest.raises(asyncio.TimeoutError):
                        async with here.service.transaction() as tx:
                            await tx.enlist(session)
                            tx.add("files", "put", key="1", value="x")
                            slow = session.execute(text("SELECT pg_sleep(30)"))
                            await asyncio.wait_for(slow, seconds)
                    assert (await session.execute(text("SELECT 1"))).scalar() == 1
            assert await here.files.get("1") is None

    asyncio.run(scenario())


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2", "asyncpg", "sqlite"])
async def test_a_failed_flush_is_recorded_without_its_values(driver, dsn, tmp_path):
    number, file = 1_987_654_321, tmp_path / "rows.db"
    if driver == "sqlite":
        rows, engine = SqliteStore(file, last_resource=True), create_engine(f"sqlite:///{file}")
        Base.metadata.create_all(engine)
    else:
        rows = PostgresStore(dsn, last_resource=True)
        make = create_async_engine if driver == "asyncpg" else create_engine
        engine = make(dsn.replace("postgresql:", f"postgresql+{driver}:"))

    async def insert(service, id):
        session = (AsyncSession if driver == "asyncpg" else Session)(engine)
        async with service.transaction(id) as tx:
            await tx.enlist(session)
            session.add(Row(n=number))
            tx.add("files", "put", key=id, value="x")

    stores = {"rows": rows, "files": FileStore(tmp_path / "files")}
    async with CoordinationService(stores, journal=tmp_path / "journal.db") as service:
        await insert(service, "first")
        with pytest.raises(TransactionAborted) as told:
            await insert(service, "second")
        record = await service.describe("second")
    await (engine.dispose() if driver == "asyncpg" else asyncio.to_thread(engine.dispose))
    assert str(number) in str(told.value.__cause__) and str(number) not in record.to_json()
    cause = "failed: t.n" if driver == "sqlite" else "(SQLSTATE 23505, constraint t_pkey, table t)"
    assert "IntegrityError" in record.error_message and cause in record.error_message
