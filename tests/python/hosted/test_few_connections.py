"""A process does all of its work with three connections, and waits if the server has no more."""

import asyncio
import json

import psycopg
import pytest

from operating.cli_process import run as command
from servers.hosted_postgres import RentedDatabase
from unanimity import CoordinationConfig, CoordinationService, MemoryStore, PostgresStore, durable
from waiting import until


@durable.workflow
async def echo() -> int:
    return await durable.receive("number")


@pytest.fixture
def database(postgres):
    rented = RentedDatabase(postgres)
    rented.query("CREATE TABLE counter AS SELECT 0 AS value")
    return rented


def service_on(database, **stores):
    stores = {"rows": PostgresStore(database.dsn), "cache": MemoryStore(), **stores}
    return CoordinationService(stores, journal=database.dsn, workflows=[echo])


async def increment(service, number):
    async with service.transaction() as tx:
        tx.on("rows").execute("UPDATE counter SET value = value + 1")
        tx.on("cache").put(f"key{number}", number)


async def test_every_kind_of_work_continues_on_a_full_server(database):
    database.limit(3)
    async with service_on(database) as service, service.lock("report"):
        database.limit(0)
        heartbeat = "SELECT heartbeat_at FROM lock_sessions"
        before = database.query(heartbeat)
        run = await service.start_workflow(echo)
        await service.send(run.id, "number", 7)
        assert await run.result(timeout=30) == 7
        await increment(service, 0)
        assert all(await asyncio.gather(*(service.history() for _ in range(4))))
        await until(lambda: database.query(heartbeat) != before, "a heartbeat")


@pytest.mark.parametrize("suffix", ["", "?application_name=shop"])
async def test_a_commit_does_not_wait_behind_a_transaction_that_needs_its_row(database, suffix):
    database.limit(3)
    async with service_on(database, rows=PostgresStore(database.dsn + suffix)) as service:
        await asyncio.gather(*(increment(service, number) for number in range(4)))
    assert database.query("SELECT value FROM counter") == [["4"]]


@pytest.mark.long
async def test_a_service_waits_for_a_free_connection_at_startup(database):
    database.limit(0)
    service = service_on(database)
    starting = asyncio.create_task(service.start())
    rejection = f'too many connections for role "{database.name}"'
    await until(lambda: database.server.log().count(rejection) > 1 or starting.done())
    database.limit(3)
    await starting
    await service.close()


@pytest.mark.long
async def test_a_quiet_service_returns_its_surplus_and_then_opens_no_connection(database):
    async with service_on(database) as service:
        await asyncio.gather(*(increment(service, number) for number in range(8)))
        await until(lambda: len(database.backends()) == 3)
        idle = database.backends()
        for number in range(2):
            await asyncio.sleep(4.5)  # The subject of the test.
            await increment(service, number)
            await service.history()
            assert database.backends() == idle


async def test_a_blocked_query_leaves_the_connection_of_the_heartbeats(database):
    async with service_on(database) as service:
        with psycopg.connect(database.server.dsn(database.name)) as blocker:
            blocker.execute("LOCK TABLE coordination_event_snapshots")
            query = asyncio.create_task(service.load_snapshot("stream"))
            waiting = "wait_event_type = 'Lock' AND query_start < now() - interval '1.1 s'"
            await until(lambda: database.backends(waiting))
            async with service.lock("report"):
                assert not query.done()
        assert await query is None


async def test_a_closed_service_leaves_nothing_on_the_connection_that_it_shared(database):
    locks = "SELECT count(*) FROM pg_locks JOIN pg_stat_activity USING (pid) WHERE "
    locks += f"locktype = 'advisory' AND usename = '{database.name}'"
    async with service_on(database) as staying, staying.lock("one"):
        async with service_on(database) as leaving, leaving.lock("two"):
            await until(lambda: database.query(locks) == [["4"]])
        await until(lambda: database.query(locks) == [["2"]])
    await until(lambda: not database.backends())


async def test_a_configuration_without_a_pool_keeps_no_spare_connection(database):
    config = CoordinationConfig.from_mapping({"database": {"connection_string": database.dsn}})
    async with CoordinationService({}, config=config) as service:
        await service.history()
        await until(lambda: len(database.backends()) == 2)


def test_doctor_judges_an_address_that_has_no_journal_yet(unprepared):
    database = RentedDatabase(unprepared, connections=20)
    output = command("doctor", "--json", "--journal", database.dsn).stdout
    assert json.loads(output)
    for words in ("a direct connection", "no prepared transactions", "enough for 6 processes"):
        assert words in output
    assert database.query("SELECT tablename FROM pg_tables WHERE schemaname = 'public'") == []
