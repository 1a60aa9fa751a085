"""A query ends with its caller, or with its service."""

import asyncio
from contextlib import closing, nullcontext, suppress

import pytest

from servers.pgbouncer_server import PgBouncer
from servers.sql_databases import KINDS, Database
from unanimity import CoordinationService, StoreError
from unanimity.stores import MySqlStore, PostgresStore, SqliteStore
from waiting import until

ENDLESS = {
    "postgres": "SELECT pg_sleep(1000)::text",
    "mysql": "SELECT sleep(1000)",
    "sqlite": "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i FROM n) SELECT max(i) FROM n",
}
RUNNING = {
    "postgres": "SELECT 1 FROM pg_stat_activity WHERE wait_event = 'PgSleep' "
    "AND datname = current_database()",
    "mysql": "SELECT 1 FROM information_schema.processlist WHERE state = 'User sleep' "
    "AND db = database()",
}


class Reader:
    def __init__(self, kind, request):
        self.kind, self.database = kind, Database(kind, request)
        make = {"postgres": PostgresStore, "mysql": MySqlStore, "sqlite": SqliteStore}[kind]
        self.store = make(self.database.address)

    def service(self, drain_seconds=1000):
        config = {"timeouts": {"drain_seconds": drain_seconds}}
        return CoordinationService({"rows": self.store}, journal="memory:", config=config)

    def is_running(self):
        if self.kind != "sqlite":
            return bool(self.database.sql(RUNNING[self.kind]))
        queries = self.store._queries
        return any(it.is_running() for it in queries.awaited | queries.cancelled)

    async def begin(self, source):
        task = asyncio.ensure_future(source.fetch(ENDLESS[self.kind]))
        await until(self.is_running, "the query has begun")
        return task


@pytest.fixture(params=KINDS)
def reader(request):
    return Reader(request.param, request)


@pytest.mark.parametrize("in_snapshot", [False, True])
async def test_a_cancelled_fetch_stops_in_the_database(reader, in_snapshot):
    reader.database.sql("CREATE TABLE orders (id int)")
    async with reader.service() as service:
        opened = service.snapshots("rows") if in_snapshot else nullcontext({"rows": reader.store})
        async with opened as sources:
            reader.database.sql("INSERT INTO orders VALUES (1)")
            (await reader.begin(sources["rows"])).cancel()
            await until(lambda: not reader.is_running(), "the query has ended")
            rows = await sources["rows"].fetch("SELECT id FROM orders")
            assert rows == ([] if in_snapshot else [{"id": 1}])


async def test_pgbouncer_survives_cancellations(request, postgres):
    reader = Reader("postgres", request)
    with PgBouncer(postgres.port, 2) as pooler:
        reader.store = PostgresStore(pooler.dsn(reader.database.address.rpartition("/")[2]))
        async with reader.service():
            for _ in range(25):
                (await reader.begin(reader.store)).cancel()
                await until(lambda: not reader.is_running(), "the query has ended")
            assert await reader.store.fetch("SELECT 1 AS n") == [{"n": 1}]


async def test_closing_cancels_a_query_at_the_deadline_unless_another_service_has_the_store(reader):
    async with reader.service(0.1):
        async with reader.service(0.1):
            task = await reader.begin(reader.store)
        assert reader.is_running()
    with pytest.raises(StoreError, match="cancelled"):
        await task
    await until(lambda: not reader.is_running(), "the query has ended")


async def test_closing_lets_a_query_finish_before_the_deadline(request):
    reader = Reader("postgres", request)
    reader.database.sql("SELECT pg_advisory_lock(1)")
    async with reader.service() as service:
        task = asyncio.ensure_future(
            reader.store.fetch("SELECT 1 AS n FROM pg_advisory_xact_lock(1)")
        )
        await until(lambda: reader.database.sql("SELECT 1 FROM pg_locks WHERE NOT granted"))
        closing = asyncio.ensure_future(service.close())
        await until(lambda: service._shutdown and service._shutdown._journal_closed.done())
        assert not closing.done()
        reader.database.sql("SELECT pg_advisory_unlock(1)")
        assert await task == [{"n": 1}]
        await closing


async def test_a_cancellation_kills_nothing_on_a_mysql_server_that_lacks_its_session(mariadb):
    # As after a failover, where another client can have the session's number.
    sent, is_moved = bytearray(), asyncio.Event()

    async def relay(reader, writer):
        responses, requests = await asyncio.open_connection("127.0.0.1", mariadb.port)
        is_silent = False

        async def forward():
            nonlocal is_silent
            with suppress(OSError), closing(requests):
                while data := await reader.read(1 << 16):
                    is_silent |= ENDLESS["mysql"].encode() in data
                    sent.extend(data if is_moved.is_set() else b"")
                    requests.write(data)

        async def back():
            with suppress(OSError):
                while data := await responses.read(1 << 16):
                    writer.write(b"" if is_silent and is_moved.is_set() else data)

        with suppress(asyncio.CancelledError), closing(writer):
            await asyncio.gather(forward(), back())

    database = mariadb.create_database()
    running = RUNNING["mysql"].replace("SELECT 1", "SELECT id")
    with closing(await asyncio.start_server(relay, "127.0.0.1", 0)) as listener:
        port = listener.sockets[0].getsockname()[1]
        store = MySqlStore(f"mysql://root@127.0.0.1:{port}/{database}?ssl-mode=DISABLED")
        async with CoordinationService({"rows": store}, journal="memory:"):
            query = asyncio.ensure_future(store.fetch(ENDLESS["mysql"]))
            await until(lambda: mariadb.query(database, running))
            ((id,),) = mariadb.query(database, running)
            is_moved.set()
            mariadb.query("", f"KILL {id}")
            exists = f"SELECT 1 FROM information_schema.processlist WHERE id = {id}"
            await until(lambda: not mariadb.query("", exists))
            query.cancel()
            # One attempt is for the statement, and one for the connection.
            await until(lambda: b"KILL" in sent or sent.count(b"IS_USED_LOCK") == 2)
    assert b"KILL" not in sent
