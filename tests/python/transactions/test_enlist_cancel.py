"""Cancellation of a transaction with an enlisted connection, as observed by a user.

Each request writes a row on an enlisted connection, writes a file, and is cancelled at some point.
Afterwards both or neither exist, consistent with the caller's result, and the pool is still usable.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import sys
from collections.abc import AsyncIterator, Callable, Coroutine
from pathlib import Path
from typing import Any

import asyncpg
import psycopg
import pytest
import uvloop
from sqlalchemy import create_engine, text
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from faulty.cancelling import WAYS, cancelled, moments
from servers.postgres_cluster import PostgresCluster
from unanimity import CoordinationService
from unanimity._coordination.transactions import enlist
from unanimity.stores import FileStore, PostgresStore

Make = Callable[..., CoordinationService]
Use = Callable[[], contextlib.AbstractAsyncContextManager[tuple[Any, Callable[[int], Any]]]]


@pytest.fixture
def dsn(unprepared: PostgresCluster) -> str:
    """A new database with an empty table."""
    return unprepared.database_with("CREATE TABLE t (n INT PRIMARY KEY)")


@contextlib.asynccontextmanager
async def pool_of_one(driver: str, dsn: str) -> AsyncIterator[Use]:
    """Yield a function that borrows the pool's only connection, along with an insert function."""
    if driver == "asyncpg":
        async with asyncpg.create_pool(dsn, min_size=1, max_size=1) as pool:

            @contextlib.asynccontextmanager
            async def borrow() -> AsyncIterator[Any]:
                async with pool.acquire(timeout=30) as one:
                    yield one, lambda n: one.execute("INSERT INTO t VALUES ($1)", n)

            yield borrow
    elif driver == "psycopg":
        kept: list[Any] = []

        @contextlib.asynccontextmanager
        async def borrow() -> AsyncIterator[Any]:
            if not kept or kept[0].closed:
                kept[:] = [await psycopg.AsyncConnection.connect(dsn)]
            yield kept[0], lambda n: kept[0].execute("INSERT INTO t VALUES (%s)", (n,))

        yield borrow
        await kept[0].close()
    else:
        url = dsn.replace("postgresql:", "postgresql+asyncpg:")
        engine = create_async_engine(url, pool_size=1, max_overflow=0, pool_timeout=30)

        @contextlib.asynccontextmanager
        async def borrow() -> AsyncIterator[Any]:
            async with AsyncSession(engine) if driver == "session" else engine.connect() as one:
                yield one, lambda n: one.execute(text("INSERT INTO t VALUES (:n)"), {"n": n})

        yield borrow
        await engine.dispose()


class World:
    """A service with a table and a file store, and the results that its callers received."""

    def __init__(self, service: CoordinationService, borrow: Use) -> None:
        self.service, self.borrow = service, borrow
        self.told: dict[int, BaseException | None] = {}

    async def request(self, number: int) -> None:
        async with (
            self.borrow() as (connection, insert),
            self.service.transaction(coordination_id=f"r{number}") as tx,
        ):
            await tx.enlist(connection)
            await insert(number)
            tx.add("files", "put", key=str(number), value="x")

    async def is_served(self) -> None:
        """Check that the pool's next user gets an idle, working connection."""
        async with self.borrow() as (connection, _):
            if hasattr(connection, "fetchval"):
                assert not connection.is_in_transaction()
                assert await connection.fetchval("SELECT 1") == 1
            elif hasattr(connection, "info") and hasattr(connection.info, "transaction_status"):
                assert connection.info.transaction_status == 0
                await connection.execute("SELECT 1")
                await connection.rollback()
            else:
                assert not connection.in_transaction()
                assert (await connection.execute(text("SELECT 1"))).scalar() == 1


def run_world(
    make_service: Make,
    dsn: str,
    folder: Path,
    driver: str,
    scenario: Callable[[World], Coroutine[Any, Any, None]],
    new_loop: Callable[[], asyncio.AbstractEventLoop] = asyncio.new_event_loop,
) -> None:
    """Run a scenario, then check the stores through new connections."""

    async def whole() -> World:
        rows = PostgresStore(dsn, "rows", last_resource=True)
        stores = {"rows": rows, "files": FileStore(folder / "files", "files")}
        async with make_service(stores) as service, pool_of_one(driver, dsn) as borrow:
            world = World(service, borrow)
            await scenario(world)
        return world

    with contextlib.closing(new_loop()) as loop:
        world = loop.run_until_complete(whole())
        loop.run_until_complete(loop.shutdown_asyncgens())

    async def rows() -> set[int]:
        connection = await asyncpg.connect(dsn)
        found = {row["n"] for row in await connection.fetch("SELECT n FROM t")}
        await connection.close()
        return found

    written = {int(path.name) for path in (folder / "files").iterdir() if path.name.isdigit()}
    assert asyncio.run(rows()) == written
    done = {number for number, error in world.told.items() if error is None}
    assert done <= written, "told that it is committed, and it is not there"
    assert {type(error) for error in world.told.values()} <= {type(None), asyncio.CancelledError}


def cancel_everywhere(way: str, each: int = 8) -> Callable[[World], Coroutine[Any, Any, None]]:
    """Cancel a series of requests, each at a later point than the last."""

    async def scenario(world: World) -> None:
        await world.request(0)
        found = await moments(world.request(1), each)
        assert found[-1][0] > 2
        for number, (wait, turns) in enumerate(found, start=2):
            error = await cancelled(world.request(number), way, wait, turns)
            # SQLAlchemy raises its own error for a statement that was interrupted.
            is_cut_off = isinstance(error, SQLAlchemyError)
            world.told[number] = asyncio.CancelledError() if is_cut_off else error
            await world.is_served()

    return scenario


@pytest.mark.sampled(every=6)
@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("driver", ["asyncpg", "psycopg", "connection", "session"])
def test_a_request_that_is_cancelled_at_any_wait_is_whole_and_leaves_the_pool_as_it_was(
    make_service: Make, dsn: str, tmp_path: Path, driver: str, way: str
) -> None:
    run_world(make_service, dsn, tmp_path, driver, cancel_everywhere(way))


def eager_loop() -> asyncio.AbstractEventLoop:
    """Create a loop whose tasks start eagerly."""
    loop = asyncio.new_event_loop()
    loop.set_task_factory(asyncio.eager_task_factory)
    return loop


@pytest.mark.parametrize("way", ["always", "anyio"])
@pytest.mark.parametrize("new_loop", [uvloop.new_event_loop, eager_loop])
def test_cancellation_is_atomic_on_other_loops(
    make_service: Make,
    dsn: str,
    tmp_path: Path,
    way: str,
    new_loop: Callable[[], asyncio.AbstractEventLoop],
) -> None:
    if new_loop is eager_loop and sys.version_info < (3, 12):
        pytest.skip("platform: eager tasks came with Python 3.12")
    run_world(make_service, dsn, tmp_path, "session", cancel_everywhere(way), new_loop)


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize("moment", ["in enlist", "before the end"])
@pytest.mark.parametrize("driver", ["asyncpg", "psycopg", "session", "plain psycopg", "plain"])
def test_an_unresponsive_server_delays_a_cancelled_request_only_briefly(
    make_service: Make,
    dsn: str,
    tmp_path: Path,
    driver: str,
    moment: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(enlist, "_PATIENCE_SECONDS", 0.1)

    @contextlib.asynccontextmanager
    async def plain() -> AsyncIterator[Any]:
        if driver == "plain psycopg":
            with contextlib.closing(psycopg.connect(dsn)) as raw:
                yield raw, lambda n: asyncio.to_thread(raw.execute, f"INSERT INTO t VALUES ({n})")
        else:
            engine = create_engine(dsn.replace("postgresql:", "postgresql+psycopg2:"))
            with Session(engine) as session:
                insert = text("INSERT INTO t VALUES (:n)")
                yield session, lambda n: asyncio.to_thread(session.execute, insert, {"n": n})
            engine.dispose()

    async def scenario(world: World) -> None:
        borrow = plain if "plain" in driver else world.borrow
        async with borrow() as (connection, insert):
            server = await _server_process(connection)
            entered = asyncio.Event()

            async def ask() -> None:
                async with world.service.transaction(coordination_id="r1") as tx:
                    if moment == "in enlist":
                        os.kill(server, signal.SIGSTOP)
                        entered.set()
                    await tx.enlist(connection)
                    await insert(1)
                    tx.add("files", "put", key="1", value="x")
                    os.kill(server, signal.SIGSTOP)
                    entered.set()

            task = asyncio.ensure_future(ask())
            await entered.wait()
            for _ in range(20):
                await asyncio.sleep(0.001)
            task.cancel()
            try:
                (error,) = await asyncio.gather(task, return_exceptions=True)
            finally:
                os.kill(server, signal.SIGCONT)
            assert isinstance(error, asyncio.CancelledError)

    run_world(make_service, dsn, tmp_path, driver, scenario)


async def _server_process(connection: Any) -> int:
    """Return the pid of a connection's backend, leaving the connection idle."""
    if hasattr(connection, "get_server_pid"):
        return int(connection.get_server_pid())
    if hasattr(connection, "info") and hasattr(connection.info, "backend_pid"):
        return int(connection.info.backend_pid)
    found = connection.execute(text("SELECT pg_backend_pid()"))
    found = await found if asyncio.iscoroutine(found) else found
    ended = connection.rollback()
    if ended is not None:
        await ended
    return int(found.scalar())
