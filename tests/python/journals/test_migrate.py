"""Migrating the tables of an older version waits for no other client, and respects privileges.

The old tables are created by the released statements of version 1.
"""

from __future__ import annotations

import asyncio
import json
from typing import Any

import psycopg
import pytest

from operating.cli_journals import run_forked
from servers.postgres_cluster import PostgresCluster
from suite import ROOT
from unanimity import (
    CoordinationRequest,
    CoordinationResult,
    CoordinationService,
    CoordinationType,
    Event,
    Outcome,
    PostgresEventBus,
    UnanimityError,
    durable,
)
from unanimity.stores import PostgresStore

# The released statements, by the name of their version table.
RELEASED = {
    "unanimity_schema": "tests/python/support/samples/locks-1.sql",
    "unanimity_journal_schema": "tests/python/support/samples/postgres-journal-1.sql",
    "unanimity_bus_schema": "tests/python/support/samples/postgres-bus-1.sql",
}
# The change of the bus does not wait for a reader.
CHANGED = {"distributed_locks", "journal_instances"}


def cli(*arguments: str) -> tuple[int, str, str]:
    done = run_forked(*arguments)
    return done.returncode, done.stdout, done.stderr


@pytest.fixture
def database(postgres: PostgresCluster) -> str:
    """A database with the tables that version 0.1.0 makes."""
    name = postgres.create_database()
    for table, file in RELEASED.items():
        version = f"CREATE TABLE {table} (version integer); INSERT INTO {table} VALUES (1);"
        postgres.query(name, version + (ROOT / file).read_text(encoding="utf-8"))
    postgres.query(name, "INSERT INTO journal_meta VALUES ('cluster', 'old')")
    postgres.query(name, "CREATE TABLE work (id text)")
    return name


async def commit(service: CoordinationService, id: str) -> None:
    operation: dict[str, Any] = {
        "store": "shop",
        "type": "execute",
        "statement": "INSERT INTO work VALUES ($1)",
        "parameters": [id],
    }
    kind = CoordinationType.TWO_PHASE_COMMIT
    result = await service.coordinate_transaction(
        CoordinationRequest(id, kind, ["shop"], [operation], 30, "strong", {})
    )
    assert result.outcome.value == "committed", result


async def hear(bus: PostgresEventBus, event_id: str) -> None:
    """Publish an event, and wait until a new group has handled it."""
    heard = asyncio.Event()

    async def handle(event: dict[str, Any]) -> None:
        if event["event_id"] == event_id:
            heard.set()

    await bus.subscribe("made", handle, group=f"group of {event_id}")
    await bus.publish_event({"type": "made", "event_id": event_id, "stream": "s"})
    await asyncio.wait_for(heard.wait(), 30)


async def serve(dsn: str, id: str) -> None:
    """Start a service that uses everything in the database, and let it work."""
    bus = PostgresEventBus(dsn)
    stores = {"shop": PostgresStore(dsn, "shop")}
    service = CoordinationService(stores, journal=dsn, event_bus=bus)
    try:
        await service.start()
        await commit(service, id)
        await hear(bus, f"event of {id}")
    finally:
        # Also after a failed start, because its lock manager would go on to migrate its tables.
        await service.close()
        await bus.close()


class View:
    """A store that applies events."""

    def __init__(self) -> None:
        self.types: list[str] = []

    def apply_event(self, event: Event) -> None:
        self.types.append(event.event_type)


async def append(dsn: str, event_type: str) -> CoordinationResult:
    """Append an event with a separate service, and wait until its store has applied it."""
    view = View()
    async with CoordinationService({"view": view}, journal=dsn) as service:
        operation = {"store": "view", "type": event_type, "stream": "s"}
        kind = CoordinationType.EVENT_SOURCING
        result = await service.coordinate_transaction(
            CoordinationRequest(event_type, kind, ["view"], [operation], 30, "session", {})
        )
    assert view.types == ([event_type] if result.success else [])
    return result


def tables(dsn: str, *arguments: str) -> dict[str, str]:
    code, out, err = cli("migrate", "--json", "--journal", dsn, *arguments)
    assert code == 0, err
    return {row["table"]: row["state"] for row in json.loads(out)["tables"]}


@pytest.mark.long
def test_a_migration_gives_up_while_somebody_reads_all_tables(
    postgres: PostgresCluster, database: str
) -> None:
    dsn = postgres.dsn(database)
    names = "coordination_transactions, distributed_locks, lock_wait_queue, bus_lines, bus_events"
    with psycopg.connect(dsn) as reader:
        # As pg_dump does.
        reader.execute(f"LOCK TABLE {names} IN ACCESS SHARE MODE")
        with pytest.raises(UnanimityError, match=r"long-running transaction.*--print-sql"):
            asyncio.run(serve(dsn, "while-it-reads"))
        code, _, err = cli("migrate", "--journal", dsn, "--wait", "0.5")
        assert code == 1 and "is in use by a long-running transaction" in err
        code, out, _ = cli("doctor", "--before-upgrade", "--journal", dsn)
        assert code == 0 and "schema version 1" in out, out
    states = tables(dsn)
    assert {table for table, state in states.items() if state == "changed"} >= CHANGED
    assert states["bus_lines"] == "up to date"
    store = ("--store", f"shop=postgres:{dsn}")
    assert tables(dsn, *store)["unanimity_outbox"] == "changed"
    assert set(tables(dsn, *store).values()) == {"up to date"}
    asyncio.run(serve(dsn, "afterwards"))


@pytest.mark.long
def test_a_service_works_with_tables_of_another_role_which_can_upgrade_them(
    postgres: PostgresCluster, database: str
) -> None:
    role = f"app_{database}"
    postgres.query(
        database,
        f"CREATE ROLE {role} LOGIN; GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA "
        f"public TO {role}; GRANT USAGE ON ALL SEQUENCES IN SCHEMA public TO {role}; "
        f"GRANT CREATE ON SCHEMA public TO {role}",
    )
    dsn = postgres.dsn(database).replace("postgres@", f"{role}@")
    with pytest.raises(UnanimityError, match="unanimity migrate --print-sql"):
        asyncio.run(serve(dsn, "before"))
    code, out, _ = cli("doctor", "--before-upgrade", "--journal", dsn)
    assert code == 0 and "belong to 'postgres'" in out and "--print-sql" in out, out
    code, _, err = cli("migrate", "--journal", dsn)
    assert code == 1 and "its owner is 'postgres'" in err, err
    for part in ("journal", "stores"):
        printed = cli("migrate", "--print-sql", "--tables", part)[1]
        for _ in range(2):
            postgres.query(database, printed)
    assert set(tables(dsn).values()) == {"up to date"}
    assert asyncio.run(append(dsn, "opened")).outcome is Outcome.REFUSED
    postgres.query(
        database, f"GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO {role}"
    )
    assert asyncio.run(append(dsn, "opened")).success
    asyncio.run(serve(dsn, "after"))


@durable.workflow
async def echo() -> str:
    return await durable.receive("text", str)


async def run_workflow(dsn: str, id: str) -> str:
    async with CoordinationService({}, journal=dsn, workflows=[echo]) as service:
        run = await service.start_workflow(echo, id=id)
        await run.send("text", id)
        return await run.result(60)


def test_a_role_that_cannot_create_the_tables_of_workflows_is_told_what_to_do(
    postgres: PostgresCluster, database: str
) -> None:
    role = f"app_{database}"
    grant = f"GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO {role}"
    postgres.query(
        database,
        f"CREATE ROLE {role} LOGIN; {grant}; "
        f"GRANT USAGE ON ALL SEQUENCES IN SCHEMA public TO {role}",
    )
    dsn = postgres.dsn(database).replace("postgres@", f"{role}@")
    with pytest.raises(UnanimityError, match="unanimity migrate --print-sql"):
        asyncio.run(run_workflow(dsn, "without-tables"))
    postgres.query(database, cli("migrate", "--print-sql")[1])
    with pytest.raises(UnanimityError, match="grant the privileges on the new tables"):
        asyncio.run(run_workflow(dsn, "without-privileges"))
    postgres.query(database, f"{grant}; REVOKE INSERT ON workflow_labels FROM {role}")
    code, out, _ = cli("doctor", "--before-upgrade", "--journal", dsn)
    assert code == 1 and "lacks privileges" in out, out
    postgres.query(database, grant)
    assert asyncio.run(run_workflow(dsn, "granted")) == "granted"
    runs = "SELECT run_id FROM workflow_runs WHERE run_id NOT LIKE 'unanimity.%'"
    assert postgres.query(database, runs) == [["granted"]]


def test_migrate_creates_the_tables_of_workflows_and_raises_the_version(
    postgres: PostgresCluster, database: str
) -> None:
    dsn, version = postgres.dsn(database), "SELECT version FROM unanimity_journal_schema"
    assert tables(dsn)["workflow_runs"] == "changed"
    assert postgres.query(database, version) == [["3"]]
    assert asyncio.run(run_workflow(dsn, "first")) == "first"
    postgres.query(database, cli("migrate", "--print-sql")[1])
    assert set(tables(dsn).values()) == {"up to date"}
    assert postgres.query(database, version) == [["3"]]
    code, out, _ = cli("doctor", "--journal", dsn)
    assert code == 0 and "schema version 3" in out, out
    assert postgres.query(database, "SELECT to_regclass('unanimity_prepared') IS NULL") == [["t"]]


async def test_a_new_database_works_with_a_publication_of_all_tables(postgres):
    dsn = postgres.dsn(postgres.create_database())
    with psycopg.connect(dsn, autocommit=True) as db:
        db.execute("CREATE PUBLICATION everything FOR ALL TABLES")

        @durable.workflow
        async def nothing() -> None: ...

        stores, bus = {"rows": PostgresStore(dsn)}, PostgresEventBus(dsn)
        async with CoordinationService(
            stores, journal=dsn, event_bus=bus, workflows=[nothing]
        ) as service:
            await (await service.start_workflow(nothing)).result(30)
            await service.read_stream("a")
            await hear(bus, "first")
        await bus.close()
        found = db.execute(
            "SELECT relname FROM pg_class c WHERE relkind = 'r' AND relreplident = 'd' "
            "AND relnamespace = 'public'::regnamespace "
            "AND NOT EXISTS (SELECT FROM pg_index WHERE indrelid = c.oid AND indisprimary)"
        )
        assert found.fetchall() == []
