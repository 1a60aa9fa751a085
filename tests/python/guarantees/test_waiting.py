"""Work waits out the outages of real servers, and does not wait silently."""

import asyncio
import shutil
import sys
from functools import partial

import psycopg
import pymysql
import pytest

import forked
from servers.outbox_databases import make_database
from servers.pgbouncer_server import PgBouncer, find_pgbouncer
from unanimity import (
    CoordinationService,
    CoordinationType,
    JournalEventBus,
    PostgresEventBus,
    durable,
)
from unanimity._base.outages import is_outage
from unanimity._coordination.internals import Internals
from unanimity.stores import MemoryStore, MySqlStore, PostgresStore
from waiting import PATIENCE, until


async def until_listed(service, text):
    async def is_listed():
        return any(text in it.why for it in await service.stuck(after_seconds=0))

    await until(is_listed, f"that stuck lists {text!r}")


@pytest.fixture(params=["postgres", "mariadb"])
def failing_over(request):
    """A store, a driver's `connect`, and a function that makes their database read-only."""
    server = request.getfixturevalue(request.param)
    name = server.create_database()
    server.query(name, "CREATE TABLE orders (id int)")

    def set_read_only(value):
        if request.param == "mariadb":
            server.query(name, f"SET GLOBAL read_only = {value}")
            return
        server.query("postgres", f"ALTER DATABASE {name} SET default_transaction_read_only={value}")
        sessions = f"pg_stat_activity WHERE datname = '{name}'"
        server.query("postgres", f"SELECT pg_terminate_backend(pid) FROM {sessions}")

    if request.param == "mariadb":
        # The setting does not apply to root.
        user = f"{name}@'127.0.0.1'"
        server.query(name, f"CREATE USER {user}; GRANT ALL ON {name}.* TO {user}")
        store = MySqlStore(server.url(name).replace("root", name))
        connect = partial(
            pymysql.connect,
            host="127.0.0.1",
            port=server.port,
            user=name,
            database=name,
            ssl_disabled=True,
        )
    else:
        store, connect = PostgresStore(server.dsn(name)), partial(psycopg.connect, server.dsn(name))
    yield store, connect, set_read_only
    set_read_only("off")


@pytest.mark.parametrize("work", ["one store", "key", "two stores", "driver", "eventual"])
async def test_work_waits_for_a_read_only_database(failing_over, tmp_path, work):
    (store, connect, set_read_only), insert = failing_over, "INSERT INTO orders VALUES (1)"
    errors = []

    @durable.step
    def write():
        try:
            with connect(autocommit=True) as connection:
                connection.cursor().execute(insert)
        except Exception as error:
            errors.append(error)
            raise

    @durable.workflow
    async def buy():
        if work == "driver":
            return await write()
        async with durable.transaction() as tx:
            tx.on("rows").execute(insert, **({"key": "lamp"} if work == "key" else {}))
            if work == "two stores":
                tx.on("cache").put("lamp", 1)

    stores = {"rows": store, "cache": MemoryStore()}
    async with CoordinationService(stores, journal=tmp_path / "j.db", workflows=[buy]) as service:
        set_read_only("on")
        if work == "eventual":
            kind = CoordinationType.EVENTUAL_CONSISTENCY
            async with service.transaction(
                "buy", coordination_type=kind, consistency_level="eventual"
            ) as tx:
                tx.on("rows").execute(insert)
        else:
            await service.start_workflow(buy, id="buy")
        await until_listed(service, "read-only")
        assert all(map(is_outage, errors))
        assert work != "eventual" or Internals(service).coordinator.outages()
        set_read_only("off")
        assert (await service.wait_for("buy", PATIENCE)).success
        assert not await service.stuck(after_seconds=0)
    with connect() as connection, connection.cursor() as cursor:
        cursor.execute("SELECT id FROM orders")
        assert list(cursor) == [(1,)]


@pytest.mark.long
@pytest.mark.skipif(find_pgbouncer() is None, reason="pgbouncer is not installed")
async def test_a_store_leaves_a_session_pooler_to_the_journal_and_the_locks(postgres):
    name = postgres.create_database()
    postgres.query(name, "CREATE TABLE orders (id int)")

    async def order(number):
        async with service.transaction() as tx:
            tx.on("rows").execute("INSERT INTO orders SELECT $1 FROM pg_sleep(0.05)", [number])
            tx.on("cache").put(f"order-{number}", 1)

    with PgBouncer(postgres.port, connections=15, mode="session") as pooler:
        stores = {"rows": PostgresStore(pooler.dsn(name)), "cache": MemoryStore()}
        async with CoordinationService(stores, journal=pooler.dsn(name)) as service:
            await asyncio.gather(*map(order, range(40)))
    assert postgres.query(name, "SELECT count(*) FROM orders") == [["40"]]


@pytest.mark.parametrize("kind", ["file", pytest.param("postgres", marks=pytest.mark.long)])
async def test_a_type_without_a_handler_is_listed(request, tmp_path, kind, caplog):
    journal, handled = tmp_path / "j.db", asyncio.Queue()
    if kind == "file":
        bus = JournalEventBus(journal)
    else:
        bus = PostgresEventBus(make_database(kind, request, tmp_path).place)
    async with bus, CoordinationService({}, event_bus=bus, journal=journal) as service:
        await (await bus.subscribe("VIEWED", handled.put, group="shop")).unsubscribe()
        await bus.subscribe("PAID", handled.put, group="shop")
        for type in ("VIEWED", "PAID"):
            await bus.publish_event({"type": type, "stream": "lamp"})
        await until_listed(service, "the type VIEWED")
        if kind == "postgres":
            await until(lambda: "the type VIEWED" in caplog.text)
        await bus.subscribe("VIEWED", handled.put, group="shop")
        await until(lambda: handled.qsize() == 2)


CLOCK_PROGRAM = """
import asyncio, sys
from unanimity import CoordinationService, PrometheusMetrics, durable

@durable.workflow(queue=durable.Queue("slow", max_starts=1, per_seconds=0.1))
async def tidy(): ...

async def main():
    metrics = PrometheusMetrics()
    options = {"journal": "j.db", "workflows": [tidy], "metrics_collector": metrics}
    alerts = {"evaluation_interval_seconds": 0.1}
    options["config"] = {"monitoring": {"alerts": alerts}}
    async with CoordinationService({}, **options) as service:
        while await service.schedules():
            if "stalled_waits 1" in await asyncio.to_thread(metrics.render):
                break
            await asyncio.sleep(0.05)
        await (await service.start_workflow(tidy)).result(timeout=30)
        for _ in range(2):
            schedule = await service.schedule(tidy, id="often", every_seconds=3600)
        print([it.why for it in await service.stuck()], await asyncio.to_thread(metrics.render))
        await schedule.delete()
        await service.schedule(tidy, id="often", every_seconds=3600)
        assert not await service.stuck()

asyncio.run(main())
"""


@pytest.mark.skipif(shutil.which("faketime") is None, reason="faketime is not installed")
def test_after_a_clock_was_ahead_a_rate_limit_continues_and_a_schedule_is_reported(tmp_path):
    for clock in (["faketime", "--exclude-monotonic", "-f", "+8h"], []):
        command = [*clock, sys.executable, "-c", CLOCK_PROGRAM]
        done = forked.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr
    assert done.stdout.count("s ahead") == done.stderr.count("s ahead") == 1
    assert "coordination_stalled_waits 1" in done.stdout
