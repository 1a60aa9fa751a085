"""The requests sent to a server for one change, compared with its protocol's minimum.

`pytest -s` prints the table. Extra round trips add latency on any network, and extra statements
and parses cost server time.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable

import asyncpg
import psycopg
import pytest
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from faulty.wire_counts import Counter, Counts, MySqlReader, PostgresReader, RedisReader, counted
from servers.mariadb_server import MariaDbServer
from servers.postgres_cluster import PostgresCluster
from servers.redis_server import RedisServer
from unanimity import CoordinationService, LockType, PostgresLockManager
from unanimity.stores import MemoryStore, MySqlStore, PostgresStore, RedisStore

CREATE = "CREATE TABLE account (id INTEGER PRIMARY KEY, v INTEGER)"
READERS = {"postgres": PostgresReader, "redis": RedisReader, "mysql": MySqlReader}
MADE = {"postgres": PostgresStore, "redis": RedisStore, "mysql": MySqlStore}
FEWEST = {
    # BEGIN, the user's statement, the marker, PREPARE TRANSACTION, COMMIT PREPARED. The last two
    # cannot be prepared, because they take no parameters.
    "postgres": Counts(2, 5, 2),
    # A script each for prepare and commit.
    "redis": Counts(2, 2, 0),
    # XA START, the marker, the user's statement, XA END, XA PREPARE, XA COMMIT. Values are bound in
    # a separate message, so text statements precede and follow it.
    "mysql": Counts(4, 6, 5),
}
OURS = {
    # More: the time limits, and five statements that undo what the user's did to the session.
    # Servers from before November 2024 get a sixth.
    # The user's statement is parsed each time, because its table may have changed.
    "postgres": Counts(2, 12, 3),
    "redis": FEWEST["redis"],
    # The user's statement is prepared each time, so that no earlier value decides its types.
    # The connection is reset in the background, and one statement sets it up again.
    # Two statements set and lift the limit on its idle time.
    "mysql": Counts(6, 9, 9),
}


async def least(
    counter: Counter,
    act: Callable[[int], Awaitable[object]],
    numbers: range = range(15),
    outliers: int = 0,
) -> Counts:
    """Return an action's lowest counts, which exclude initial setup and background work."""
    found = []
    for number in numbers:
        before = counter.counts
        await act(number)
        found.append(counter.counts.since(before))
    return Counts(*(sorted(counts)[outliers] for counts in zip(*found, strict=True)))


def through(url: str, port: int, own_port: int) -> str:
    """The address with another port."""
    address = url.replace(f":{port}", f":{own_port}")
    assert address != url
    return address


@pytest.mark.parametrize("kind", FEWEST)
def test_a_transaction_asks_a_server_for_as_little_as_can_be(
    kind: str, postgres: PostgresCluster, mariadb: MariaDbServer, redis: RedisServer
) -> None:
    urls = {
        "postgres": lambda: postgres.database_with(CREATE),
        "mysql": lambda: mariadb.database_with(CREATE),
        "redis": redis.fresh_url,
    }
    port = {"postgres": postgres.port, "mysql": mariadb.port, "redis": redis.port}[kind]

    async def measure(counter: Counter, address: str) -> Counts:
        store = MADE[kind](address)
        async with CoordinationService({"data": store}, journal="memory:") as service:

            async def change(number: int) -> None:
                async with service.transaction() as tx:
                    if kind == "redis":
                        tx.on(store).put(str(number), b"1")
                    else:
                        mark = "$1" if kind == "postgres" else "?"
                        tx.on(store).execute(f"INSERT INTO account VALUES ({mark}, 1)", [number])

            return await least(counter, change)

    with counted(port, READERS[kind]) as (own_port, counter):
        found = asyncio.run(measure(counter, through(urls[kind](), port, own_port)))
    print(f"{kind}: {found}; the fewest are {FEWEST[kind]}")
    assert all(count <= most for count, most in zip(found, OURS[kind], strict=True))


def test_fencing_tokens_in_postgresql_take_one_more_round_trip_and_no_text_to_parse(
    postgres: PostgresCluster,
) -> None:
    url = postgres.database_with(CREATE)

    async def measure(counter: Counter, address: str) -> Counts:
        store = PostgresStore(address)
        # A journal in PostgreSQL has its locks there, and these have tokens.
        async with CoordinationService({"data": store}, journal=url) as service:

            async def change(number: int) -> None:
                async with service.transaction() as tx:
                    insert = "INSERT INTO account VALUES ($1, 1)"
                    key = str(number)
                    tx.add("data", "execute", statement=insert, parameters=[number], resource=key)

            return await least(counter, change)

    with counted(postgres.port, PostgresReader) as (own_port, counter):
        found = asyncio.run(measure(counter, through(url, postgres.port, own_port)))
    print(f"with fencing tokens: {found}")
    assert (found.round_trips, found.parses) == (3, 3)


def test_values_that_depend_on_their_types_take_one_more_round_trip_in_postgresql(
    postgres: PostgresCluster,
) -> None:
    url = postgres.database_with(CREATE)

    async def measure(counter: Counter, address: str) -> Counts:
        store = PostgresStore(address)
        async with CoordinationService({"data": store}, journal="memory:") as service:

            async def change(number: int) -> None:
                async with service.transaction() as tx:
                    tx.on(store).execute("INSERT INTO account VALUES ($1, 1)", [str(number)])
                    tx.on(store).execute("UPDATE account SET v = $1 WHERE id = 0", ["2"])

            return await least(counter, change)

    with counted(postgres.port, PostgresReader) as (own_port, counter):
        found = asyncio.run(measure(counter, through(url, postgres.port, own_port)))
    assert found.round_trips == OURS["postgres"].round_trips + 1


def test_a_lock_in_postgresql_takes_one_prepared_statement_and_its_release_another(
    postgres: PostgresCluster,
) -> None:
    async def measure(counter: Counter, address: str) -> Counts:
        async with PostgresLockManager(address) as manager:

            async def hold(number: int) -> None:
                lock = await manager.acquire_lock("key", LockType.EXCLUSIVE, f"caller-{number}")
                assert await manager.release_lock(lock.lock_id, f"caller-{number}")

            # A statement that is sent while a heartbeat is in flight counts as no round trip.
            return await least(counter, hold, outliers=3)

    with counted(postgres.port, PostgresReader) as (own_port, counter):
        address = through(postgres.database_with(CREATE), postgres.port, own_port)
        found = asyncio.run(measure(counter, address))
    print(f"a lock: {found}")
    assert found == Counts(2, 2, 0)


def test_a_journal_in_postgresql_takes_one_prepared_statement_for_each_record(
    postgres: PostgresCluster,
) -> None:
    async def measure(counter: Counter, address: str) -> Counts:
        store = MemoryStore("data")
        async with CoordinationService({"data": store}, journal=address) as service:

            async def change(number: int) -> None:
                # Without locks, which are in the same database.
                async with service.transaction(consistency_level="session") as tx:
                    tx.on(store).put(str(number), 1)

            return await least(counter, change)

    with counted(postgres.port, PostgresReader) as (own_port, counter):
        address = through(postgres.database_with(CREATE), postgres.port, own_port)
        found = asyncio.run(measure(counter, address))
    print(f"a journal: {found}")
    # The begin is not waited for, so on a busy machine it may share a batch with the decision.
    expected = (Counts(2, 2, 0), Counts(1, 2, 0), Counts(1, 1, 0))
    assert found in expected, "begin and decision; the end goes with the next begin"


def test_an_outbox_in_postgresql_takes_two_round_trips_for_what_was_written(
    postgres: PostgresCluster,
) -> None:
    url = postgres.database_with(CREATE)
    write = "INSERT INTO unanimity_outbox (participating_stores, operations) VALUES ($1, $2)"

    async def measure(counter: Counter, address: str) -> Counts:
        store, outbox = MemoryStore("data"), PostgresStore(address, serves_outbox=True)
        stores = {"data": store, "outbox": outbox}
        writer = await asyncpg.connect(url)
        async with CoordinationService(stores, journal="memory:"):
            while await writer.fetchval("SELECT to_regclass('unanimity_outbox')") is None:
                await asyncio.sleep(0.01)

            async def deliver(number: int) -> None:
                operation = {"store": "data", "type": "put", "key": str(number), "value": 1}
                await writer.execute(write, '["data"]', json.dumps([operation]))
                while await writer.fetchval("SELECT count(*) FROM unanimity_outbox"):
                    await asyncio.sleep(0.01)
                # A row is deleted when its request is recorded, which may be before it is applied.
                while await store.get(str(number)) is None:
                    await asyncio.sleep(0.01)
                assert await store.get(str(number)) == 1

            found = await least(counter, deliver)
        await writer.close()
        return found

    with counted(postgres.port, PostgresReader) as (own_port, counter):
        found = asyncio.run(measure(counter, through(url, postgres.port, own_port)))
    print(f"an outbox: {found}")
    assert found == Counts(2, 4, 0)


@pytest.mark.parametrize("driver", ["session", "asyncpg", "psycopg"])
def test_an_enlisted_request_waits_once_more_than_one_without_us(
    driver: str, postgres: PostgresCluster
) -> None:
    url = postgres.database_with(CREATE)

    async def measure(counter: Counter, address: str) -> tuple[Counts, Counts]:
        engine = create_async_engine(address.replace("postgresql:", "postgresql+asyncpg:"))
        raw = await asyncpg.connect(address)
        other = await psycopg.AsyncConnection.connect(address)
        async with CoordinationService({"data": PostgresStore(url)}, journal="memory:") as service:

            async def alone(number: int) -> None:
                if driver == "asyncpg":
                    async with raw.transaction():
                        await raw.execute("INSERT INTO account VALUES ($1, 1)", number)
                elif driver == "psycopg":
                    await other.execute("INSERT INTO account VALUES (%s, 1)", [number])
                    await other.commit()
                else:
                    async with AsyncSession(engine) as session:
                        await session.execute(insert, {"number": number})
                        await session.commit()

            async def enlisted(number: int) -> None:
                if driver == "asyncpg":
                    async with service.transaction() as tx:
                        await tx.enlist(raw)
                        await raw.execute("INSERT INTO account VALUES ($1, 1)", number)
                elif driver == "psycopg":
                    async with service.transaction() as tx:
                        await tx.enlist(other)
                        await other.execute("INSERT INTO account VALUES (%s, 1)", [number])
                else:
                    async with AsyncSession(engine) as session, service.transaction() as tx:
                        await tx.enlist(session)
                        await session.execute(insert, {"number": number})

            insert = text("INSERT INTO account VALUES (:number, 1)")
            found = (
                await least(counter, alone, range(10)),
                await least(counter, enlisted, range(10, 20)),
            )
        await raw.close()
        await other.close()
        await engine.dispose()
        return found

    with counted(postgres.port, PostgresReader) as (own_port, counter):
        bare, ours = asyncio.run(measure(counter, through(url, postgres.port, own_port)))
    print(f"{driver}: {bare}, and {ours} when it is enlisted")
    assert ours.round_trips == bare.round_trips + 1
