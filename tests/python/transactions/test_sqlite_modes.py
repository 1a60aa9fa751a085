"""`enlist` and the outbox work with every SQLite driver, in every transaction mode."""

from __future__ import annotations

import inspect
import sqlite3
import sys
from contextlib import asynccontextmanager, closing

import aiosqlite
import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from unanimity import InvalidUse, MemoryStore, SqliteStore, sync
from waiting import until


class Legacy(sqlite3.Connection):
    """Has the `autocommit` of Python 3.12, which only the connection's thread may read."""

    mode = -1

    @property
    def autocommit(self):
        self.cursor().close()
        return self.mode


class Autocommit(Legacy):
    """Behaves like `autocommit=True` in Python 3.12."""

    mode = True

    def commit(self):
        pass

    rollback = commit


if sys.version_info >= (3, 12):
    MODES = {"legacy": {}, "autocommit": {"autocommit": True}, "pep 249": {"autocommit": False}}
else:
    MODES = {
        "legacy": {"factory": Legacy},
        "autocommit": {"factory": Autocommit, "isolation_level": None},
    }
DRIVERS = ["sqlite3", "aiosqlite", "session", "async session"]

pytestmark = pytest.mark.parametrize("mode", MODES)


@pytest.fixture
def path(tmp_path):
    with closing(sqlite3.connect(tmp_path / "rows.db")) as connection:
        connection.execute("CREATE TABLE t (n INTEGER)")
    return tmp_path / "rows.db"


async def result_of(call):
    return await call if inspect.isawaitable(call) else call


@asynccontextmanager
async def connected(path, driver, mode):
    options, engine = MODES[mode], None
    if driver == "session":
        engine = create_engine(f"sqlite:///{path}", connect_args=options)
        connection = Session(engine)
    elif driver == "async session":
        engine = create_async_engine(f"sqlite+aiosqlite:///{path}", connect_args=options)
        connection = AsyncSession(engine)
    else:
        module = sqlite3 if driver == "sqlite3" else aiosqlite
        connection = await result_of(module.connect(path, **options))
    try:
        yield connection
    finally:
        await result_of(connection.close())
        if engine is not None:
            await result_of(engine.dispose())


@pytest.mark.parametrize("driver", DRIVERS)
async def test_an_enlisted_connection_commits_and_rolls_back(make_service, path, driver, mode):
    rows, cache = SqliteStore(path, last_resource="auto"), MemoryStore("cache")
    statement = text if "session" in driver else str

    async def insert(number):
        async with service.transaction() as tx:
            await tx.enlist(connection)
            await result_of(connection.execute(statement(f"INSERT INTO t VALUES ({number})")))
            tx.add("cache", "put", key="inverse", value=1 / number)

    async with (
        make_service({"rows": rows, "cache": cache}) as service,
        connected(path, driver, mode) as connection,
    ):
        if "session" in driver and mode == "autocommit":
            with pytest.raises(InvalidUse, match="autocommit=True"):
                await insert(1)
            assert await rows.fetch("SELECT n FROM t") == []
        else:
            with pytest.raises(ZeroDivisionError):
                await insert(0)
            await insert(1)
            assert await rows.fetch("SELECT n FROM t") == [{"n": 1}]


@pytest.mark.parametrize("driver", DRIVERS)
async def test_the_outbox_can_be_the_first_write(make_service, path, driver, mode):
    rows, cache = SqliteStore(path, serves_outbox=True), MemoryStore("cache")

    async def write():
        async with rows.after_commit(connection, "first") as tx:
            tx.add("cache", "put", key="key", value=1)

    async with (
        make_service({"rows": rows, "cache": cache}),
        connected(path, driver, mode) as connection,
    ):
        if mode == "autocommit":
            with pytest.raises(InvalidUse, match="no transaction is open"):
                await write()
        else:
            await write()
            await result_of(connection.commit())
            await until(lambda: cache.get("key"))


def test_the_blocking_api_uses_a_connection_only_in_its_thread(tmp_path, path, mode):
    rows = sync.SqliteStore(path, last_resource="auto")
    with (
        sync.CoordinationService({"rows": rows}, journal=tmp_path / "journal.db") as service,
        closing(sqlite3.connect(path, **MODES[mode])) as connection,
    ):
        with service.transaction() as tx:
            tx.enlist(connection)
            connection.execute("INSERT INTO t VALUES (1)")
        assert rows.fetch("SELECT n FROM t") == [{"n": 1}]


async def test_an_open_transaction_waits_for_another_writer(make_service, path, mode):
    rows = SqliteStore(path, last_resource="auto")
    async with (
        make_service({"rows": rows}) as service,
        connected(path, "sqlite3", mode) as connection,
        connected(path, "sqlite3", "legacy") as other,
    ):
        statements = []

        def commit_the_other_at_a_retry(statement):
            if statement in statements:
                other.commit()
            statements.append(statement)

        if not connection.in_transaction:
            connection.execute("BEGIN")
        other.execute("INSERT INTO t VALUES (1)")
        connection.execute("PRAGMA busy_timeout = 30000")
        connection.set_trace_callback(commit_the_other_at_a_retry)
        async with service.transaction() as tx:
            await tx.enlist(connection)
            connection.execute("INSERT INTO t VALUES (2)")
        assert await rows.fetch("SELECT n FROM t") == [{"n": 1}, {"n": 2}]
