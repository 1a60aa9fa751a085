"""A memory never duplicates an id in a table that has no unique index."""

import asyncio

import pytest

from unanimity import CoordinationService, PostgresStore, SqliteStore, TransactionAborted
from unanimity._tables import Table
from unanimity.memory import Memory


@pytest.mark.parametrize("kind", ["sqlite", "postgres"])
async def test_an_id_is_remembered_once(kind, request, tmp_path):
    async def remember_in(id, text):
        async with service.transaction(id) as tx:
            await memory.remember("b", text, tx=tx)

    rows = SqliteStore(tmp_path / "rows.db")
    if kind == "postgres":
        rows = PostgresStore(request.getfixturevalue("postgres").database_with("SELECT 1"))
    async with CoordinationService({"rows": rows}, journal="memory:") as service:
        async with service.transaction() as tx:
            tx.on(rows).execute("CREATE TABLE notes (id TEXT, body TEXT)")
        memory = Memory(rows, service=service, keys={"rows": "notes.id"}, columns={"text": "body"})
        calls = (memory.remember("a", it) for it in ("first", "second", "third"))
        first, *others = await asyncio.gather(*calls, return_exceptions=True)
        assert (first, [it.code for it in others]) == (None, ["memory.exists"] * 2)
        for _ in range(2):
            await remember_in("one", "first")
        for id in ("two", None):
            with pytest.raises(TransactionAborted):
                await remember_in(id, "second")
        await memory.put("c", "first")
        await memory.put("c", "replaced")
        found = await rows.fetch("SELECT body FROM notes ORDER BY id")
        assert [it["body"] for it in found] == ["first", "first", "replaced"]


@pytest.mark.parametrize("has_graph", [False, True])
async def test_a_new_id_costs_one_scan(has_graph, tmp_path, monkeypatch):
    rows, scans = SqliteStore(tmp_path / "rows.db"), []
    async with CoordinationService({"rows": rows}, journal="memory:") as service:
        async with service.transaction() as tx:
            tx.on(rows).execute("CREATE TABLE notes (id TEXT, body TEXT)")
        options = {"keys": {"rows": "notes.id"}, "columns": {"text": "body"}, "graph": has_graph}
        memory = Memory(rows, service=service, **options)
        await memory.remember("a", "text")
        execute = Table.execute

        def spy(table, statement, *values):
            if statement.startswith("SELECT") and table.bare_name == "notes":
                scans.append(statement)
            return execute(table, statement, *values)

        monkeypatch.setattr(Table, "execute", spy)
        await memory.remember("b", "text")
        assert len(scans) == 1, scans
        with pytest.raises(TransactionAborted) as caught:
            await memory.remember("b", "again")
        assert caught.value.code == "memory.exists"
