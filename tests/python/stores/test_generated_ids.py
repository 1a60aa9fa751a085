"""Functions that return the last generated id never return that of another transaction."""

from __future__ import annotations

import pytest

from servers.pgbouncer_server import PgBouncer, find_pgbouncer
from servers.sql_databases import KINDS, ROUTES, Database, Served
from unanimity import StoreError, TransactionAborted

KEYS = {
    "postgres": "serial PRIMARY KEY",
    "mysql": "int PRIMARY KEY AUTO_INCREMENT",
    "sqlite": "integer PRIMARY KEY",
}
CALLS = {
    "postgres": ["lastval()", "CURRVAL('orders_id_seq')"],
    "mysql": ["LAST_INSERT_ID()", "last_insert_id()"],
    "sqlite": ["last_insert_rowid()"],
}
ORDER = "INSERT INTO orders (n) VALUES (1)"


def with_tables(kind: str, request: pytest.FixtureRequest) -> Database:
    database = Database(kind, request)
    database.sql(f"CREATE TABLE orders (id {KEYS[kind]}, n int)")
    database.sql("CREATE TABLE items (order_id int)")
    return database


async def check_isolation(served: Served, route: str) -> None:
    database = served.database
    for call in CALLS[database.kind]:
        for _ in range(2):
            await served.execute(route, ORDER)
        item = f"INSERT INTO items VALUES ({call})"
        if database.kind == "postgres":
            with pytest.raises(TransactionAborted, match="not yet defined"):
                await served.execute(route, item)
        else:
            # A new connection of the usual driver returns 0, too.
            await served.execute(route, item)
        assert database.sql("SELECT * FROM items WHERE order_id > 0") == []
        async with served.service.transaction() as tx:
            if database.kind == "postgres":
                tx.add("rows", "execute", statement="SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")
            tx.add("rows", "execute", statement=ORDER)
            tx.add("rows", "execute", statement=item)
            tx.add("other", "put", key="key", value=1)
        assert database.sql("SELECT order_id FROM items WHERE order_id > 0") == database.sql(
            "SELECT max(id) AS order_id FROM orders"
        )
        database.sql("DELETE FROM items")


@pytest.mark.parametrize("kind", KINDS)
async def test_a_transaction_sees_only_its_own_id(kind: str, request: pytest.FixtureRequest):
    async with with_tables(kind, request).served() as served:
        for route in ROUTES:
            await check_isolation(served, route)
        for call in CALLS[kind]:
            with pytest.raises(StoreError, match="add RETURNING"):
                await served.fetch(f"SELECT {call}")
        assert await served.fetch("SELECT 'lastval()' AS lastval") == [{"lastval": "lastval()"}]


async def test_a_sequence_keeps_its_cached_values(request: pytest.FixtureRequest):
    database = with_tables("postgres", request)
    database.sql("ALTER SEQUENCE orders_id_seq CACHE 1000")
    async with database.served() as served:
        for route in ROUTES * 10:
            await served.execute(route, ORDER)
            await served.fetch("SELECT 1")
        # Each connection reserves one block.
        assert len(database.sql("SELECT DISTINCT (id - 1) / 1000 FROM orders")) < 10
        await check_isolation(served, ROUTES[0])


@pytest.mark.parametrize(("kind", "cache"), [("postgres", 1), ("postgres", 9), ("mysql", None)])
async def test_a_stored_function_sees_no_earlier_id(kind, cache, request: pytest.FixtureRequest):
    database = with_tables(kind, request)
    if cache:
        database.sql(f"ALTER SEQUENCE orders_id_seq CACHE {cache}")
    body = {
        "postgres": "LANGUAGE plpgsql AS 'BEGIN RETURN lastval(); EXCEPTION WHEN "
        "object_not_in_prerequisite_state THEN RETURN 0; END'",
        "mysql": "NO SQL RETURN LAST_INSERT_ID()",
    }
    database.sql(f"CREATE FUNCTION newest() RETURNS int {body[kind]}")
    async with database.served() as served:
        for route in ROUTES:
            for _ in range(2):
                await served.execute(route, ORDER)
            await served.execute(route, "INSERT INTO items VALUES (newest())")
            await served.execute(route, ORDER)
            assert await served.fetch("SELECT newest() AS id") == [{"id": 0}]
    assert database.sql("SELECT DISTINCT order_id FROM items") == [{"order_id": 0}]


@pytest.mark.skipif(find_pgbouncer() is None, reason="pgbouncer is not installed")
async def test_a_pooler_does_not_pass_on_ids(request: pytest.FixtureRequest, postgres):
    database = with_tables("postgres", request)
    with PgBouncer(postgres.port, connections=1) as pooler:
        async with database.served(pooler.dsn(database.driver.info.dbname)) as served:
            for route in ROUTES:
                await check_isolation(served, route)


async def test_mariadb_forgets_the_values_of_sequences(request: pytest.FixtureRequest):
    database = with_tables("mysql", request)
    if "MariaDB" not in database.driver.get_server_info():
        pytest.skip("MySQL has no sequences")
    database.sql("CREATE SEQUENCE numbers")
    async with database.served() as served:
        for route in ROUTES:
            for previous in ("LASTVAL(numbers)", "PREVIOUS VALUE FOR numbers"):
                await served.execute(route, "INSERT INTO orders VALUES (NEXTVAL(numbers), 1)")
                await served.execute(route, f"INSERT INTO items VALUES ({previous})")
            await served.execute(route, "INSERT INTO orders VALUES (NEXTVAL(numbers), 1)")
            assert await served.fetch("SELECT PREVIOUS VALUE FOR numbers AS id") == [{"id": None}]
    assert database.sql("SELECT DISTINCT order_id FROM items") == [{"order_id": None}]


@pytest.mark.parametrize("reader", ["function", "trigger", "default"])
async def test_stored_code_in_mariadb_sees_no_earlier_value_of_a_sequence(reader, request):
    database = with_tables("mysql", request)
    if "MariaDB" not in database.driver.get_server_info():
        pytest.skip("MySQL has no sequences")
    database.sql("CREATE SEQUENCE numbers")
    definition, value = {
        "function": (
            "CREATE FUNCTION newest() RETURNS int NO SQL RETURN LASTVAL(numbers)",
            "newest()",
        ),
        "trigger": (
            "CREATE TRIGGER newest BEFORE INSERT ON items FOR EACH ROW "
            "SET NEW.order_id = PREVIOUS VALUE FOR numbers",
            "0",
        ),
        "default": ("ALTER TABLE items ALTER order_id SET DEFAULT (LASTVAL(numbers))", "DEFAULT"),
    }[reader]
    database.sql(definition)
    async with database.served() as served:
        for route in ROUTES:
            await served.execute(route, "INSERT INTO orders VALUES (NEXTVAL(numbers), 1)")
            await served.execute(route, f"INSERT INTO items VALUES ({value})")
    assert database.sql("SELECT DISTINCT order_id FROM items") == [{"order_id": None}]
