"""A function that commits its enlisted connection is not retried, which would repeat its writes."""

from __future__ import annotations

import contextlib
import sqlite3

import psycopg
import psycopg2
import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.orm import Session

from unanimity import CoordinationService, TransactionAborted, durable, sync
from unanimity.stores import PostgresStore, SqliteStore
from waiting import until

TABLE = "CREATE TABLE t (n INT)"
INSERT = "INSERT INTO t VALUES (1)"


@pytest.fixture(params=["sqlite3", "psycopg", "psycopg2", "sqlite session", "postgres session"])
def database(request, tmp_path):
    """A store, and a connection to its database."""
    if "sqlite" in request.param:
        path = tmp_path / "rows.db"
        own, url = sqlite3.connect(path, check_same_thread=False), f"sqlite:///{path}"
        own.execute(TABLE)
        store = SqliteStore(path, "rows", last_resource=True)
    else:
        dsn = request.getfixturevalue("unprepared").database_with(TABLE)
        own = (psycopg2 if request.param == "psycopg2" else psycopg).connect(dsn)
        store, url = PostgresStore(dsn, "rows"), dsn.replace("postgresql:", "postgresql+psycopg:")
    engine = create_engine(url)
    with contextlib.closing(own), Session(engine) as session:
        yield store, session if "session" in request.param else own
    engine.dispose()


def execute(connection, statement):
    if isinstance(connection, Session):
        return connection.execute(text(statement))
    cursor = connection.cursor()
    cursor.execute(statement)
    return cursor


def insert_and_commit(connection):
    execute(connection, INSERT)
    connection.commit()


def count(connection):
    return len(execute(connection, "SELECT n FROM t").fetchall())


async def test_retry_makes_one_attempt(database):
    store, connection = database

    async def work(tx):
        await tx.enlist(connection)
        insert_and_commit(connection)

    async with CoordinationService({"rows": store}, journal="memory:") as service:
        with pytest.raises(TransactionAborted, match="already been committed") as raised:
            await service.retry("order", work)
    assert count(connection) == 1
    assert not raised.value.retryable and "try again" not in str(raised.value)
    assert "may have committed" not in str(raised.value)


def test_the_blocking_retry_makes_one_attempt(database):
    store, connection = database

    def work(tx):
        tx.enlist(connection)
        insert_and_commit(connection)

    with (
        sync.CoordinationService({"rows": store}, journal="memory:") as service,
        pytest.raises(TransactionAborted, match="already been committed"),
    ):
        service.retry("order", work)
    assert count(connection) == 1


async def test_a_workflow_is_parked_after_one_attempt(database):
    store, connection = database

    @durable.transaction()
    async def insert(tx) -> None:
        await tx.enlist(connection)
        insert_and_commit(connection)

    @durable.workflow
    async def order() -> None:
        await insert()

    async def has_stopped():
        return (await run.describe()).state in ("parked", "failed")

    service = CoordinationService({"rows": store}, journal="memory:", workflows=[order])
    async with service:
        run = await service.start_workflow(order)
        await until(has_stopped)
        assert (count(connection), (await run.describe()).state) == (1, "parked")
