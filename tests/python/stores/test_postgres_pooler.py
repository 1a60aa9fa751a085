"""PostgreSQL behind a pooler in transaction mode.

Each transaction may run on a different connection, which other programs use in between, so the
store must neither rely on session state nor leave any behind.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest

from servers.pgbouncer_server import PgBouncer, find_pgbouncer
from servers.postgres_cluster import PostgresCluster
from suite import sized
from unanimity import CoordinationService, PrepareRequest, TransactionAborted
from unanimity.stores import MemoryStore, PostgresStore

Make = Callable[..., CoordinationService]
pytestmark = pytest.mark.skipif(find_pgbouncer() is None, reason="pgbouncer is not installed")
SCHEMA = """
CREATE TYPE mood AS ENUM ('calm', 'glad');
CREATE DOMAIN pieces AS int CHECK (value >= 0);
CREATE TABLE orders (number int PRIMARY KEY, how mood, amount pieces, tags text[]);
CREATE FUNCTION move_away() RETURNS text LANGUAGE sql AS
    $$ SELECT set_config('search_path', 'pg_catalog', false) $$;
"""
# The session state that the next client of a connection would see.
LEFT = """
SELECT current_setting('statement_timeout'), current_setting('lock_timeout'),
    current_setting('search_path'), current_setting('role'),
    (SELECT count(*) FROM pg_prepared_statements),
    (SELECT count(*) FROM pg_locks WHERE locktype = 'advisory')
"""


def test_a_commit_gets_the_only_connection_while_others_wait_for_its_row(
    make_service: Make, postgres: PostgresCluster
) -> None:
    database = postgres.create_database()
    postgres.query(database, "CREATE TABLE stock (pieces int); INSERT INTO stock VALUES (4)")

    async def take(service: CoordinationService, number: int) -> None:
        async with service.transaction(timeout_seconds=100) as tx:
            tx.add("rows", "execute", statement="UPDATE stock SET pieces = pieces - 1")
            tx.add("cache", "put", key=str(number), value=number)

    async def scenario(pooler: PgBouncer) -> None:
        stores = {"rows": PostgresStore(pooler.dsn(database)), "cache": MemoryStore("cache")}
        # A waiter that held the connection until its timeout would block the commit for that long.
        config = {"timeouts": {"prepare_phase_timeout_seconds": 60}}
        async with make_service(stores, config=config) as service:
            await asyncio.gather(*(take(service, number) for number in range(4)))

    with PgBouncer(postgres.port, connections=1) as pooler:
        asyncio.run(asyncio.wait_for(scenario(pooler), 30))
    assert postgres.query(database, "SELECT pieces FROM stock") == [["0"]]


def test_a_late_token_is_refused_with_and_without_the_pooler(postgres: PostgresCluster) -> None:
    database = postgres.create_database()
    postgres.query(database, "CREATE TABLE stock (pieces int)")
    insert = {"type": "execute", "statement": "INSERT INTO stock VALUES (1)"}

    async def vote(store: PostgresStore, name: str, token: int) -> str:
        tokens = {'rows/it\'s "$2", {a}\\': token}
        answer = await store.prepare_transaction(PrepareRequest(name, [insert], 30, tokens))
        await store.abort_transaction(name)
        return answer.vote

    async def scenario(pooler: PgBouncer) -> None:
        pooled, direct = PostgresStore(pooler.dsn(database)), PostgresStore(postgres.dsn(database))
        assert [await vote(pooled, "a", 7), await vote(direct, "b", 6)] == ["COMMIT", "ABORT"]
        assert [await vote(direct, "c", 9), await vote(pooled, "d", 8)] == ["COMMIT", "ABORT"]
        await pooled.close()
        await direct.close()

    with PgBouncer(postgres.port, connections=1) as pooler:
        asyncio.run(scenario(pooler))


@pytest.mark.parametrize("last_resource", [False, True])
def test_concurrent_transactions_share_connections_and_leave_no_state(
    make_service: Make, postgres: PostgresCluster, last_resource: bool
) -> None:
    database = postgres.create_database()
    postgres.query(database, SCHEMA + "INSERT INTO orders VALUES (0, 'calm', 1, '{}')")

    numbers = range(1, sized(gate=22, long=61))

    async def order(service: CoordinationService, number: int) -> bool:
        insert = "INSERT INTO orders VALUES ($1, $2, $3, $4)"
        # Every fifth order has a negative amount, and every seventh a duplicate number.
        amount, taken = (-1 if number % 5 == 0 else 1), (0 if number % 7 == 0 else number)
        try:
            async with service.transaction(timeout_seconds=300) as tx:
                if number % 3 == 0:
                    tx.add("rows", "execute", statement="SELECT move_away()")
                values = [taken, "glad", amount, ["a", "b"]]
                table = insert.replace("orders", "public.orders") if number % 3 == 0 else insert
                tx.add("rows", "execute", statement=table, parameters=values)
                tx.add("cache", "put", key=str(number), value=number)
        except TransactionAborted:
            return False
        return True

    async def scenario(pooler: PgBouncer) -> None:
        rows = PostgresStore(pooler.dsn(database), last_resource=last_resource)
        cache = MemoryStore("cache")
        # PgBouncer 1.18 may crash on a cancel request, which we send at a deadline.
        patient = {"prepare_phase_timeout_seconds": 300}
        async with make_service(
            {"rows": rows, "cache": cache}, config={"timeouts": patient}
        ) as service:
            done = await asyncio.gather(*(order(service, number) for number in numbers))
            kept = [number for number in numbers if await cache.get(str(number)) is not None]
            assert kept == [number for number, is_done in enumerate(done, 1) if is_done]
            assert kept == [number for number in numbers if number % 5 and number % 7]
            there = await rows.fetch("SELECT number FROM orders ORDER BY number")
            assert [int(row["number"]) for row in there] == [0, *kept]

    with PgBouncer(postgres.port, connections=3) as pooler:
        before = pooler.query(database, LEFT)
        asyncio.run(scenario(pooler))
        for _ in range(6):
            assert pooler.query(database, LEFT) == before
    prepared = "SELECT gid FROM pg_prepared_xacts WHERE database = current_database()"
    assert postgres.query(database, prepared) == []


def test_a_snapshot_keeps_its_connection_and_leaves_no_session_state(
    make_service: Make, postgres: PostgresCluster
) -> None:
    database = postgres.create_database()
    postgres.query(database, SCHEMA + "INSERT INTO orders VALUES (1, 'glad', 2, '{a}')")

    async def scenario(pooler: PgBouncer) -> None:
        rows = PostgresStore(pooler.dsn(database))
        async with make_service({"rows": rows}) as service:
            async with service.snapshots("rows") as at:
                async with service.transaction() as tx:
                    tx.add(
                        "rows", "execute", statement="UPDATE orders SET amount = 3, how = 'calm'"
                    )
                for _ in range(2):
                    # Both queries return a user-defined type.
                    assert await at["rows"].fetch("SELECT how FROM orders") == [{"how": "glad"}]
                    assert await at["rows"].fetch("SELECT amount FROM orders") == [{"amount": 2}]
            assert await rows.fetch("SELECT how, amount FROM orders") == [
                {"how": "calm", "amount": 3}
            ]

    with PgBouncer(postgres.port, connections=3) as pooler:
        before = pooler.query(database, LEFT)
        asyncio.run(asyncio.wait_for(scenario(pooler), 60))
        for _ in range(6):
            assert pooler.query(database, LEFT) == before
