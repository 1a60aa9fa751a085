"""A query ends with its caller, or with its service."""

import asyncio
from contextlib import nullcontext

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
