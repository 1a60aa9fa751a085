"""Services that share a database or a journal, and use equal names, keep their work apart."""

import asyncio
import contextlib
import os
import signal
import sys
from urllib.parse import quote

import psycopg
import pytest

import forked
from servers.postgres_cluster import PostgresCluster
from unanimity import (
    CoordinationService,
    PostgresEventBus,
    PostgresLockManager,
    PostgresStore,
    RedisStore,
    SqliteStore,
    UnanimityError,
    durable,
)
from waiting import until

SESSION_LOCKS = (
    "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND granted AND database = "
    "(SELECT oid FROM pg_database WHERE datname = current_database()) "
    "AND pid IN (SELECT pid FROM pg_stat_activity WHERE state = 'idle')"
)


@pytest.fixture
def schemas(postgres):
    """A database, and the addresses of two of its schemas."""
    database = postgres.create_database()
    postgres.query(database, "CREATE SCHEMA north")
    option = quote("-csearch_path=")
    return database, [
        f"{postgres.dsn(database)}?options={option}{it}" for it in ("public", "north")
    ]


@durable.workflow
async def order():
    return await durable.receive("payment")


async def test_runs_with_one_id_in_two_schemas_get_their_own_messages(schemas):
    async with contextlib.AsyncExitStack() as stack:
        runs, senders = [], []
        for dsn in schemas[1]:
            worker, web = (
                CoordinationService({}, journal=dsn, workflows=it) for it in ([order], [])
            )
            await stack.enter_async_context(worker)
            senders.append(await stack.enter_async_context(web))
            runs.append(await worker.start_workflow(order, id="order-1"))
        for sender, run, messages in zip(senders, runs, (3, 1), strict=True):
            for _ in range(messages - 1):
                await sender.send("order-1", "other")
            await sender.send("order-1", "payment", messages)
            assert await run.result(timeout=30) == messages


@pytest.mark.parametrize("port", ["locks", "bus"])
async def test_the_sessions_of_two_schemas_hold_separate_locks(postgres, schemas, port):
    async def ignore(event):
        pass

    async with contextlib.AsyncExitStack() as stack:
        for dsn in schemas[1]:
            if port == "bus":
                bus = await stack.enter_async_context(PostgresEventBus(dsn))
                await stack.enter_async_context(await bus.subscribe("PAID", ignore))
                continue
            locks = PostgresLockManager(dsn)
            service = CoordinationService({}, journal="memory:", lock_manager=locks)
            await stack.enter_async_context(service)
            await stack.enter_async_context(service.lock("report"))
        await until(lambda: postgres.query(schemas[0], SESSION_LOCKS) == [["2"]])


async def test_a_claimed_outbox_row_does_not_hide_a_row_of_another_schema(schemas):
    north = schemas[1][1]
    rows = PostgresStore(north, serves_outbox=True)
    async with CoordinationService({"rows": rows}, journal="memory:") as service:
        with psycopg.connect(north, autocommit=True) as other:
            # The outbox of the schema "public" claims its first row like this.
            other.execute("SELECT pg_advisory_lock(hashtextextended('unanimity_outbox 1', 0))")
            other.execute(
                "INSERT INTO unanimity_outbox (id, participating_stores, operations) VALUES "
                """('one', '["rows"]', '[{"store": "rows", "type": "execute", """
                """"statement": "CREATE TABLE made ()"}]')"""
            )
            await until(lambda: service.get_coordination_status("one"))


KILLED = """
import asyncio, os, sys
from unanimity import CoordinationService, SqliteStore

async def main(journal, path, kind):
    async with CoordinationService({"rows": SqliteStore(path)}, journal=journal) as service:
        async with service.transaction("write", coordination_type=kind) as tx:
            fields = {} if kind == "two_phase_commit" else {"compensation": None}
            tx.add("rows", "execute", statement="INSERT INTO notes VALUES ('tea')", **fields)

asyncio.run(main(*sys.argv[1:]))
"""


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize("on_postgres", [False, True], ids=["file", "postgres"])
@pytest.mark.parametrize(
    ("kind", "point"),
    [("two_phase_commit", "after_record:decision"), ("saga_orchestration", "after_record:begin")],
)
async def test_work_is_finished_only_in_the_store_that_it_began_with(
    postgres, tmp_path, on_postgres, kind, point
):
    journal = postgres.dsn(postgres.create_database()) if on_postgres else f"{tmp_path}/journal.db"

    def service_of(name):
        return CoordinationService({"rows": SqliteStore(tmp_path / name)}, journal=journal)

    for name in ("bob", "ann"):
        async with service_of(name) as service, service.transaction() as tx:
            tx.add("rows", "execute", statement="CREATE TABLE notes (text)")
    program = [sys.executable, "-c", KILLED, journal, tmp_path / "ann", kind]
    killed = forked.run(program, env={**os.environ, "UNANIMITY_CRASH_AT": point}, check=False)
    assert killed.returncode == -signal.SIGKILL
    async with service_of("bob") as bob, service_of("ann") as ann:
        assert (await ann.wait_for("write", 60)).success
        assert await ann.stores["rows"].fetch("SELECT text FROM notes") == [{"text": "tea"}]
        assert await bob.stores["rows"].fetch("SELECT text FROM notes") == []


async def test_a_message_waits_for_a_restart_of_the_journal():
    with PostgresCluster() as server:
        async with CoordinationService({}, journal=server.dsn(), workflows=[order]) as service:
            run = await service.start_workflow(order)
            await asyncio.to_thread(server.stop)
            await until(service._coordinator.journal_trouble)
            sending = asyncio.ensure_future(run.send("payment", 90))
            await asyncio.to_thread(server.start)
            assert await sending
            assert await run.result(timeout=30) == 90


async def test_services_that_create_a_store_together_record_one_identity(postgres):
    database = postgres.create_database()
    dsn = postgres.dsn(database)
    services = [CoordinationService({"rows": PostgresStore(dsn)}, journal=dsn) for _ in range(3)]
    with psycopg.connect(dsn) as other:
        # Every service finds no tables, and then waits for its turn to create them.
        other.execute("SELECT pg_advisory_xact_lock(hashtext('unanimity_prepared'))")
        started = asyncio.gather(*(service.start() for service in services))
        waiting = "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND NOT granted"
        await until(lambda: postgres.query(database, waiting) == [["3"]])
    await started
    for service in services:
        async with service, service.transaction() as tx:
            tx.add("rows", "execute", statement="SELECT 1")
    identities = (
        "SELECT DISTINCT lock_tokens[cardinality(lock_tokens)] FROM coordination_transactions"
    )
    assert len(postgres.query(database, identities)) == 1


async def test_a_store_that_was_emptied_gets_a_new_identity(postgres, redis):
    from redis import Redis

    database, url = postgres.create_database(), redis.fresh_url()
    service = CoordinationService({"cache": RedisStore(url)}, journal=postgres.dsn(database))
    latest = "SELECT lock_tokens[cardinality(lock_tokens)] FROM coordination_transactions"

    async def records_the_identity():
        async with service.transaction() as tx:
            tx.add("cache", "put", key="tea", value="x")
        ((token,),) = postgres.query(database, f"{latest} ORDER BY position DESC LIMIT 1")
        return -1 - int(token) == int(client.get("unanimity:created"))

    with Redis.from_url(url) as client:
        async with service:
            assert await records_the_identity()
            client.flushdb()
            client.client_kill_filter(_type="normal", skipme=True)
            with contextlib.suppress(UnanimityError):
                await service.stores["cache"].get("tea")
            await until(lambda: client.get("unanimity:created"))
            await until(records_the_identity)


async def test_a_journal_in_a_later_schema_of_the_search_path_is_rejected(schemas):
    public, north = schemas[1]
    async with CoordinationService({}, journal=public):
        pass
    problem = "in the schema public, although the search_path starts with north"
    with pytest.raises(UnanimityError, match=problem):
        await CoordinationService({}, journal=north + ",public").start()
    for dsn in (north, north + ",public"):
        async with CoordinationService({}, journal=dsn):
            pass
