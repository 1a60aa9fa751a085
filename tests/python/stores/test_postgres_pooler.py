"""PostgreSQL behind a pooler in transaction mode.

Each transaction may run on a different connection, which other programs use in between, so the
store must neither rely on session state nor leave any behind.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import psycopg
import pytest

from operating.cli_journals import run_forked
from servers.pgbouncer_server import PgBouncer, find_pgbouncer
from servers.postgres_cluster import PostgresCluster
from servers.sql_databases import ROUTES, Database
from suite import sized
from unanimity import CoordinationService, PrepareRequest, Saga, TransactionAborted, UnanimityError
from unanimity.stores import MemoryStore, PostgresStore
from waiting import until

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


@pytest.mark.parametrize("route", ROUTES)
async def test_a_pooler_that_shares_statements_gets_none_to_keep_across_a_migration(
    route: str, request: pytest.FixtureRequest
) -> None:
    database = Database("postgres", request, is_pooled=True)
    database.sql(f"{SCHEMA} CREATE TABLE parcels (code int, latitude real, how mood)")
    insert = "INSERT INTO parcels VALUES (?, ?, ?)"
    async with database.served() as served:
        for row in (
            {"code": 10115, "latitude": 52.5, "how": "calm"},
            {"code": "00731", "latitude": 52.520008123456, "how": "glad"},
        ):
            for count in (1, 3, 20):
                rows = [list(row.values())] * count
                with pytest.raises(TransactionAborted, match="invalid input value for enum"):
                    await served.execute(route, insert, [*rows, [1, 1, "sad"], *rows], many=True)
                await served.execute(route, insert, rows, many=True)
                assert database.sql("SELECT * FROM parcels") == [row] * count
                assert await served.fetch("SELECT * FROM parcels") == [row] * count
                returned = await served.execute(route, f"{insert} RETURNING *", rows, many=True)
                assert returned == [row] * count
                database.sql("DELETE FROM parcels")
            database.sql("ALTER TABLE parcels ALTER code TYPE text, ALTER latitude TYPE float8")
        assert await served.fetch("SELECT statement FROM pg_prepared_statements") == []


async def test_custom_types_need_no_new_connection(postgres: PostgresCluster) -> None:
    database = postgres.create_database()
    postgres.query(database, SCHEMA + "INSERT INTO orders VALUES (1, 'glad', 2, '{a}')")
    with PgBouncer(postgres.port, connections=2) as pooler:
        store = PostgresStore(pooler.dsn(database))
        await store.fetch("SELECT 1")
        before = pooler.logins()
        for _ in range(5):
            found = await store.fetch("SELECT how, ARRAY[how] AS hows, orders FROM orders")
            assert found[0]["how"] == "glad"
        await store.close()
        assert pooler.logins() == before > 0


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


@pytest.mark.parametrize("current", [False, pytest.param(True, marks=pytest.mark.long)])
@pytest.mark.parametrize("last_resource", [False, True])
def test_concurrent_transactions_share_connections_and_leave_no_state(
    make_service: Make, postgres: PostgresCluster, last_resource: bool, current: bool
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

    with PgBouncer(postgres.port, connections=3, current=current) as pooler:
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


def leave_in_session(dsn: str, statement: str) -> None:
    with psycopg.connect(dsn, autocommit=True) as other_client:
        other_client.execute(statement)


@pytest.mark.parametrize("is_first", [False, True])
async def test_a_path_that_another_client_has_left_chooses_no_schema(postgres, is_first, caplog):
    async def work(id):
        insert = {"statement": "INSERT INTO orders VALUES (1)"}
        stores = {"rows": PostgresStore(dsn), "cache": MemoryStore("cache")}
        async with CoordinationService(stores, journal=dsn) as service:
            async with service.transaction(id) as tx:
                tx.add("rows", "execute", key="order", **insert)
                tx.add("cache", "put", key="order", value=1)
            saga = Saga(f"{id} saga")
            saga.step("rows", "execute", insert, compensation=None)
            assert (await saga.run(service)).success
            return len(await stores["rows"].fetch("SELECT * FROM orders"))

    database = postgres.create_database()
    table = "CREATE TABLE orders (id int)"
    postgres.query(database, f"{table}; CREATE SCHEMA acme {table}")
    with PgBouncer(postgres.port, connections=1) as pooler:
        dsn = pooler.dsn(database)
        if not is_first:
            await work("one")
        leave_in_session(dsn, "SET search_path = acme")
        assert [await work("one"), await work("two")] == [2, 4]
    tables = "SELECT tablename FROM pg_tables WHERE schemaname = 'acme'"
    assert postgres.query(database, tables) == [["orders"]]
    await until(lambda: "finds the table acme.orders" in caplog.text)


async def test_a_role_that_another_client_has_left_chooses_no_journal(postgres):
    database = postgres.create_database()
    postgres.query(database, f"CREATE ROLE {database}; CREATE SCHEMA AUTHORIZATION {database}")
    with PgBouncer(postgres.port, connections=1) as pooler:
        leave_in_session(dsn := pooler.dsn(database), f"SET ROLE {database}")
        async with CoordinationService({}, journal=dsn):
            pass
    assert not postgres.query(database, f"SELECT 1 FROM pg_tables WHERE schemaname = '{database}'")


@pytest.mark.parametrize("what", ["journal", "store"])
async def test_tables_that_only_a_poolers_path_finds_are_not_created_again(
    postgres, what, tmp_path
):
    async def start(dsn):
        stores = {"rows": PostgresStore(dsn)} if what == "store" else {}
        async with CoordinationService(stores, journal=tmp_path / "j.db" if stores else dsn):
            pass

    database = postgres.create_database()
    postgres.query(database, "CREATE SCHEMA shop")
    await start(f"{postgres.dsn(database)}?options=-csearch_path%3Dshop")
    with PgBouncer(postgres.port, connections=1) as pooler:
        leave_in_session(pooler.dsn(database), "SET search_path = shop")
        with pytest.raises(UnanimityError, match="ALTER ROLE"):
            await start(pooler.dsn(database))
    assert not postgres.query(database, "SELECT 1 FROM pg_tables WHERE schemaname = 'public'")


@pytest.mark.parametrize("what", ["journal", "store"])
async def test_a_second_set_of_tables_in_a_poolers_path_requires_a_choice(
    postgres, what, tmp_path, caplog
):
    async def start(dsn):
        stores = {"rows": PostgresStore(dsn)} if what == "store" else {}
        async with CoordinationService(stores, journal=tmp_path / "j.db" if stores else dsn):
            pass

    async def start_behind_pooler():
        with PgBouncer(postgres.port, connections=1) as pooler:
            leave_in_session(pooler.dsn(database), "SET search_path = shop")
            await start(pooler.dsn(database))

    database = postgres.create_database()
    postgres.query(database, "CREATE SCHEMA shop")
    await start(f"{postgres.dsn(database)}?options=-csearch_path%3Dshop")
    await start(postgres.dsn(database))
    with pytest.raises(UnanimityError, match="ALTER ROLE"):
        await start_behind_pooler()
    postgres.query(database, f"ALTER ROLE postgres IN DATABASE {database} SET search_path = public")
    await start_behind_pooler()
    await until(lambda: "search_path shop, which unanimity ignores" in caplog.text)


def test_doctor_fails_before_an_upgrade_if_a_poolers_path_finds_other_tables(postgres):
    def doctor():
        with PgBouncer(postgres.port, connections=1) as pooler:
            leave_in_session(dsn := pooler.dsn(database), "SET search_path = shop, public")
            return run_forked("doctor", "--before-upgrade", "--journal", dsn)

    database = postgres.create_database()
    postgres.query(database, "CREATE SCHEMA shop; CREATE TABLE orders (id int)")
    assert doctor().returncode == 0
    postgres.query(database, "CREATE TABLE shop.orders (id int)")
    done = doctor()
    assert done.returncode == 1
    assert "shop.orders" in done.stdout
    assert "ALTER ROLE ... SET search_path = shop, public" in done.stdout
    role = f"ALTER ROLE postgres IN DATABASE {database}"
    postgres.query(database, f"{role} SET search_path = shop, public")
    assert doctor().returncode == 0
