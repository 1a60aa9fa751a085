"""The schema that an address names is the one that is used."""

from urllib.parse import quote

import psycopg
import pytest

from servers.pgbouncer_server import PgBouncer
from unanimity import ConfigError, CoordinationService, Saga, UnanimityError
from unanimity.stores import MemoryStore, PostgresStore
from waiting import until

SHOP = (
    "CREATE SCHEMA shop; CREATE TABLE public.orders (id text); CREATE TABLE shop.orders (id text)"
)
OWN_TABLES = "SELECT DISTINCT schemaname FROM pg_tables WHERE tablename ~ '^(unanimity|coordin)'"
# The pooler accepts the option, and no session gets it.
ACCEPTS = ["ignore_startup_parameters = options"]


def in_schema(address, path="shop"):
    return f"{address}?options={quote(f'-csearch_path={path}')}"


@pytest.mark.parametrize("mode", ["transaction", "session"])
async def test_everything_uses_the_schema_of_the_address_behind_a_pooler(postgres, mode):
    postgres.query(database := postgres.create_database(), SHOP)
    with PgBouncer(postgres.port, 30, mode, settings=ACCEPTS) as pooler:
        address = in_schema(pooler.dsn(database))
        rows = PostgresStore(address, serves_outbox=mode == "session")
        last = PostgresStore(address, last_resource=True)
        stores = {"rows": rows, "last": last, "keys": MemoryStore()}
        async with CoordinationService(stores, journal=address) as service:
            for name in ("rows", "last"):
                async with service.transaction(consistency_level="strong") as tx:
                    tx.add(name, "execute", statement="INSERT INTO orders VALUES ('a')", key="a")
                    tx.add("keys", "put", key="a", value=1)
            saga, insert = Saga("b"), {"statement": "INSERT INTO orders VALUES ('b')"}
            saga.step("rows", "execute", insert, compensation=None)
            await saga.run(service, check=True)
            assert len(await rows.fetch("SELECT id FROM orders")) == 3
            async with service.snapshots("rows") as snapshots:
                assert len(await snapshots["rows"].fetch("SELECT id FROM orders")) == 3
    assert postgres.query(database, "SELECT id FROM public.orders") == []
    assert postgres.query(database, OWN_TABLES) == [["shop"]]


@pytest.mark.parametrize("part", ["journal", "outbox"])
async def test_a_pooler_address_does_not_abandon_the_tables_of_the_default_schema(postgres, part):
    async def start(address):
        stores = {"rows": PostgresStore(address, serves_outbox=True)} if part == "outbox" else {}
        async with CoordinationService(stores, journal="memory:" if stores else address):
            pass

    postgres.query(database := postgres.create_database(), SHOP)
    await start(postgres.dsn(database))
    with PgBouncer(postgres.port, 30, "session", settings=ACCEPTS) as pooler:
        with pytest.raises(UnanimityError, match=r"remove the schema from.*start the service once"):
            await start(in_schema(pooler.dsn(database)))
        assert postgres.query(database, OWN_TABLES) == [["public"]]
        # Both remedies work.
        await start(pooler.dsn(database))
        await start(in_schema(postgres.dsn(database)))
        await start(in_schema(pooler.dsn(database)))


async def write(store, address, index, key):
    with psycopg.connect(address) as connection:
        connection.execute("SELECT 1")
        async with store.after_commit(connection) as later:
            later.on(index).put(key, 1)


@pytest.mark.parametrize("path", ["shop", "missing,shop,public", '"Sh?p%s:x"'])
async def test_a_request_goes_to_the_outbox_that_the_stores_address_names(postgres, path):
    postgres.query(database := postgres.create_database(), f'{SHOP}; CREATE SCHEMA "Sh?p%s:x"')
    plain, index = postgres.dsn(database), MemoryStore()
    rows = PostgresStore(in_schema(plain, path), serves_outbox=True)
    async with CoordinationService({"rows": rows, "index": index}, journal="memory:"):
        with pytest.raises(ConfigError, match="no table unanimity_outbox in the schema other"):
            await write(
                PostgresStore(in_schema(plain, "other")), in_schema(plain, path), index, "no"
            )
        await write(rows, plain, index, "by the address")
        # Without a schema in the store's address, the connection's path decides.
        await write(PostgresStore(plain), in_schema(plain, path), index, "by the connection")
        await until(lambda: index.get("by the address"))
        await until(lambda: index.get("by the connection"))
