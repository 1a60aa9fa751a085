"""The work that a PostgreSQL server does for the views of a journal."""

import psycopg
import pytest

from faulty.commit_counts import counting_server
from servers.journal_databases import journal_dsn
from servers.postgres_cluster import PostgresCluster
from unanimity import CoordinationService, Inspector, durable
from waiting import until

SCHEDULES = 12
# The two statements that read the records of runs for a view: those of many, and those of one.
READS = """SELECT coalesce(sum(calls) FILTER (WHERE query ~ 'AS wanted[(]id, rank[)]'), 0),
    coalesce(sum(calls) FILTER (WHERE query ~ 'AS wanted[(]kind, first[)]'), 0)
    FROM pg_stat_statements"""
OTHER_CLIENTS = """SELECT pid FROM pg_stat_activity
    WHERE backend_type = 'client backend' AND datname <> current_database()"""


@durable.workflow
async def tidy() -> None:
    pass


@pytest.fixture(scope="module")
def server():
    with counting_server() as it:
        yield it


@pytest.fixture
def admin(server):
    with psycopg.connect(server.dsn(), autocommit=True) as connection:
        connection.execute("CREATE EXTENSION IF NOT EXISTS pg_stat_statements")
        yield connection


async def test_schedules_are_read_together(server, admin):
    journal, periods = journal_dsn(server), [86_400 + it for it in range(SCHEDULES)]
    async with CoordinationService({}, journal=journal, workflows=[tidy]) as service:
        schedules = [await service.schedule(tidy, id=f"s{it}", every_seconds=it) for it in periods]
        await schedules[0].pause()
        await schedules.pop().delete()
        expected = [await it.describe() for it in schedules]
        assert await service.schedules() == expected
        assert await service.stuck() == []
    # A service also reads schedules in the background.
    await until(lambda: not admin.execute(OTHER_CLIENTS).fetchall())
    [[many, single]] = admin.execute(READS)
    assert await Inspector(journal).schedules() == expected
    assert admin.execute(READS).fetchone() == (many + 1, single)
    assert many >= 2, "the service reads them together too"


async def test_open_work_is_not_found_through_the_index_of_states():
    """Until a vacuum, that index has each earlier state of every finished coordination."""
    settings = {"auto_explain.log_min_duration": "0", "autovacuum": "off"}
    with PostgresCluster(shared_preload_libraries="auto_explain", **settings) as server:
        journal = journal_dsn(server)
        async with CoordinationService({}, journal=journal):
            pass
        start = len(server.log())
        assert await Inspector(journal).list_active_coordinations() == []
        plans = server.log()[start:]
    assert "idx_coordination_transactions_open" in plans
    assert "idx_coordination_transactions_state" not in plans
