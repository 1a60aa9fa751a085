"""An erasure skips only the package's own tables, and searches the rows of an outbox."""

import json
import sqlite3
from contextlib import closing

import pytest

from unanimity import (
    CoordinationService,
    FileStore,
    MySqlStore,
    PostgresStore,
    SqliteStore,
    durable,
)
from unanimity._governance.erasure.own_tables import to_search
from unanimity._governance.erasure.table_search import _COLUMNS
from unanimity._stores.sql.outbox import has_outbox
from unanimity.memory import Memory
from waiting import until

PERSON = "ann@example.com"
NAMES = [
    *("coordination_notes", "bus_events", "unanimity_notes", "unanimity_notes_links"),
    *("memory_vectors_notes", "memory_checkpoint_notes"),
    "unanimity_memory_changes",
]


def store_of(kind, request, tmp_path, **options):
    """Return a store, and a journal that is in the same database if that is possible."""
    if kind == "sqlite":
        return SqliteStore(tmp_path / "rows.db", **options), tmp_path / "journal.db"
    dsn = request.getfixturevalue("postgres").database_with("SELECT 1")
    return PostgresStore(dsn, **options), dsn


async def execute(service, *statements):
    async with service.transaction() as tx:
        for statement in statements:
            tx.on("rows").execute(statement)


@pytest.mark.parametrize("kind", ["sqlite", "postgres"])
async def test_a_table_with_a_name_like_ours_is_searched(kind, request, tmp_path):
    rows, journal = store_of(kind, request, tmp_path)
    names = [*NAMES]
    async with CoordinationService({"rows": rows}, journal=journal) as service:
        if kind == "postgres":
            names += ["sqlite_notes", "unanimity_app.notes", "unanimity_app.unanimity_outbox"]
            await execute(service, "CREATE SCHEMA unanimity_app")
        await execute(
            service,
            "CREATE TABLE memory (id TEXT PRIMARY KEY, subject TEXT)",
            *(f"CREATE TABLE {it} (patient TEXT)" for it in names),
        )
        # The journal must not lead to these rows.
        await execute(
            service, *(f"INSERT INTO {it} VALUES ('an' || 'n@example.com')" for it in names)
        )
        receipt = await service.erase(PERSON, {"rows": "memory.id"})
    assert sorted(receipt.locations) == sorted(f"store/rows/{it}" for it in names)


@pytest.mark.integration
@pytest.mark.parametrize("kind", ["sqlite", "postgres"])
async def test_the_tables_that_we_create_are_recognized(kind, request, tmp_path):
    from unanimity.contrib.langgraph import LangGraphCheckpointer

    @durable.workflow
    async def nothing() -> None: ...

    rows, journal = store_of(kind, request, tmp_path, serves_outbox=True)
    async with CoordinationService({"rows": rows}, journal=journal, workflows=[nothing]) as service:
        memory = Memory(rows, rows, service=service, graph=True, embedding_model="small")
        await memory.remember("tea", "tea", [1.0, 0.0], subject=PERSON)
        await memory.recall(words="tea")
        await LangGraphCheckpointer(memory).aget_tuple({"configurable": {"thread_id": "1"}})
        tables = {}
        for it in await rows.fetch(_COLUMNS[rows._dialects[0]]):
            tables.setdefault((it["t"],), []).append(it["c"])
    searched = [name for (name,) in to_search(tables, ["memory_vectors"], is_first=True)]
    ours = ("unanimity_", "memory_", "coordination_", "workflow_", "sqlite_")
    # These have only version numbers.
    assert [it for it in searched if it.startswith(ours) and tables[it,] != ["version"]] == []
    assert "memory" in searched


@durable.workflow
async def customer() -> None:
    await durable.receive("notes", str)


@pytest.mark.parametrize("trace", ["message", "id"])
async def test_every_receipt_lists_an_outbox_row_until_it_is_deleted(trace, make_service, tmp_path):
    def change(statement, *values):
        with closing(sqlite3.connect(tmp_path / "rows.db", 30)) as connection, connection:
            connection.execute(statement, values)

    rows = SqliteStore(tmp_path / "rows.db", serves_outbox=True)
    async with make_service({"rows": rows}, workflows=[customer]) as service:
        await execute(service, "CREATE TABLE users (id TEXT PRIMARY KEY, subject TEXT)")
        run = await service.start_workflow(customer.options(labels={"subject": PERSON}), id="c-7")
        async with service.transaction("first") as tx:
            tx.send("c-7", "notes", "closed")
        await run.result()
        message = (await service.describe("first")).operations[0]
        operations = json.dumps([message])
        for id, to in (("other", "c-8"), ("bill" if trace == "message" else f"to {PERSON}", "c-7")):
            change(
                "INSERT INTO unanimity_outbox (id, participating_stores, operations, refused) "
                "VALUES (?, ?, ?, 'invalid')",
                id,
                json.dumps([message["store"]]),
                operations.replace("c-7", to if trace == "message" else "c-8"),
            )
        for _ in range(2):
            receipt = await service.erase(PERSON, {"rows": "users.id"})
            assert receipt.locations == ["store/rows/unanimity_outbox"]
        change("DELETE FROM unanimity_outbox WHERE id <> 'other'")
        assert (await service.erase(PERSON, {"rows": "users.id"})).is_complete


@pytest.mark.parametrize("kind", ["sqlite", "postgres", "mariadb"])
async def test_stuck_lists_a_rejected_outbox_row(kind, request, make_service, tmp_path):
    def new_service():
        options = {"serves_outbox": True}
        rows = (
            SqliteStore(tmp_path / "rows.db", **options) if dsn is None else store(dsn, **options)
        )
        return make_service({"rows": rows, "index": FileStore(tmp_path / "index")})

    store, dsn = PostgresStore if kind == "postgres" else MySqlStore, None
    if kind != "sqlite":
        server = request.getfixturevalue(kind)
        database = server.create_database()
        dsn = server.dsn(database) if kind == "postgres" else server.url(database)
    async with new_service() as service:
        await until(lambda: has_outbox(service.stores["rows"]))
        insert = (
            "INSERT INTO unanimity_outbox (id, participating_stores, operations, consistency_level)"
            """ VALUES ('late', '["index"]', '[]', 'sometimes')"""
        )
        if dsn is None:
            await execute(service, insert)
        else:
            server.query(database, insert)
        select = "SELECT 1 FROM unanimity_outbox WHERE refused IS NOT NULL"
        await until(lambda: service.stores["rows"].fetch(select))
    async with new_service() as service:
        await until(lambda: service.stuck(after_seconds=0))
        assert [it.coordination_id for it in await service.stuck(after_seconds=0)] == ["late"]
