"""Work waits out the outages of real servers, and does not wait silently."""

import asyncio
import shutil
import subprocess
import sys

import pytest

from outbox_databases import make_database
from pgbouncer_server import PgBouncer, find_pgbouncer
from unanimity import CoordinationService, JournalEventBus, PostgresEventBus, durable
from unanimity.stores import MemoryStore, PostgresStore
from waiting import PATIENCE, until


async def until_listed(service, text):
    async def is_listed():
        return any(text in it.why for it in await service.stuck(after_seconds=0))

    await until(is_listed, f"that stuck lists {text!r}")


@pytest.mark.parametrize("key", [{}, {"key": "lamp"}])
async def test_a_workflow_waits_for_a_read_only_database(postgres, tmp_path, key):
    name = postgres.create_database()
    postgres.query(name, "CREATE TABLE orders (id int)")

    def set_read_only(value):
        postgres.query(
            "postgres", f"ALTER DATABASE {name} SET default_transaction_read_only={value}"
        )
        sessions = f"pg_stat_activity WHERE datname = '{name}'"
        postgres.query("postgres", f"SELECT pg_terminate_backend(pid) FROM {sessions}")

    @durable.workflow
    async def buy():
        async with durable.transaction() as tx:
            tx.on("rows").execute("INSERT INTO orders VALUES (1)", **key)

    stores = {"rows": PostgresStore(postgres.dsn(name))}
    async with CoordinationService(stores, journal=tmp_path / "j.db", workflows=[buy]) as service:
        set_read_only("on")
        run = await service.start_workflow(buy)
        await until_listed(service, "read-only")
        set_read_only("off")
        await run.result(timeout=PATIENCE)
        assert not await service.stuck(after_seconds=0)
    assert postgres.query(name, "SELECT id FROM orders") == [["1"]]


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
        await bus.subscribe("order.*", handled.put)
    assert "patterns are not supported" in caplog.text


CLOCK_PROGRAM = """
import asyncio, sys
from unanimity import CoordinationService, PrometheusMetrics, durable

@durable.workflow(queue=durable.Queue("slow", max_starts=1, per_seconds=0.1))
async def tidy(): ...

async def main():
    metrics = PrometheusMetrics()
    options = {"journal": "j.db", "workflows": [tidy], "metrics_collector": metrics}
    async with CoordinationService({}, **options) as service:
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
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr
    assert done.stdout.count("s ahead") == done.stderr.count("s ahead") == 1
    assert "coordination_stalled_waits 1" in done.stdout
