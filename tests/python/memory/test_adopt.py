"""`unanimity adopt` migrates a table, a collection and a graph, and resumes after a kill."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import sqlite3
import sys
from contextlib import closing
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

import forked

pytest.importorskip("numpy")

from unanimity import CoordinationService, InvalidRequest, MemoryStore, PostgresStore, SqliteStore
from unanimity._memory import adoption
from unanimity.memory import Memory

ROWS = 120
# The module that defines the memory for an existing application.
APP = """
import os
from unanimity.memory import Memory
from unanimity.stores import QdrantStore, SqliteStore
from unanimity.testing._faults import allow_killing

allow_killing()
calls = 0

def embed(texts):
    global calls
    calls += 1
    if calls == int(os.environ.get("KILLED_AT_CALL", 0)):
        os.kill(os.getpid(), 9)
    return [[len(text), 1.0] for text in texts]

def memory():
    return Memory(
        SqliteStore("notes.db"),
        QdrantStore("qdrant", "notes", staging="staging.db"),
        journal="journal.db",
        keys={"rows": "notes.name", "vectors": "{}"},
        columns={"text": "body", "metadata": "extra"},
        embed=embed,
    )
"""


def old_application(folder: Path) -> None:
    """Write notes, most of which have a point with an unrelated id."""
    (folder / "app.py").write_text(APP)
    with closing(sqlite3.connect(folder / "notes.db")) as connection, connection:
        connection.execute("CREATE TABLE notes (name TEXT PRIMARY KEY, body TEXT, extra TEXT)")
        rows = [(f"note {n}", "x" * n, json.dumps({"n": n})) for n in range(ROWS)]
        connection.executemany("INSERT INTO notes VALUES (?, ?, ?)", rows)
    # The import takes seconds, which every test process would spend while it collects this file.
    from qdrant_client import QdrantClient, models

    with closing(QdrantClient(path=str(folder / "qdrant"))) as client:
        size = models.VectorParams(size=2, distance=models.Distance.COSINE)
        client.create_collection("notes", vectors_config=size)
        names = [*(f"note {n}" for n in range(100)), "note 7", "gone"]
        points = [
            models.PointStruct(
                id=str(uuid4()),
                vector=[float(at), 1.0],
                payload={"metadata": {"name": name}, "page_content": "x"},
            )
            for at, name in enumerate(names)
        ]
        client.upsert("notes", points)


def adopt(folder: Path, *arguments: str, **environment: str) -> Any:
    command = [sys.executable, "-m", "unanimity", "adopt", "app:memory", *arguments]
    return forked.run(
        command,
        cwd=folder,
        env={**os.environ, **environment},
        capture_output=True,
        text=True,
        preload=["qdrant_client"],
    )


def numbers(folder: Path, *arguments: str) -> dict[str, Any]:
    ended = adopt(folder, "--json", "--id-field", "metadata.name", *arguments)
    assert ended.returncode in (0, 1), ended.stderr
    found: dict[str, Any] = json.loads(ended.stdout)
    return found


@pytest.mark.long
def test_an_application_is_taken_over_in_place_though_it_is_killed(tmp_path: Path) -> None:
    old_application(tmp_path)
    first = numbers(tmp_path)
    assert (first["to_move"], first["to_embed"], first["surplus"]) == (100, 20, 2)
    assert numbers(tmp_path) == first, "it only shows"
    field = ("--id-field", "metadata.name", "--apply")
    killed = adopt(tmp_path, *field, UNANIMITY_CRASH_AT="after_record:decision#2")
    assert killed.returncode == -signal.SIGKILL
    second = numbers(tmp_path)
    assert second["to_move"] < 100 and second["to_embed"] == 20
    assert second["embeddings"] == 102, "none was lost or doubled"
    killed = adopt(tmp_path, *field, KILLED_AT_CALL="1")
    assert killed.returncode == -signal.SIGKILL
    third = numbers(tmp_path)
    assert (third["to_move"], third["to_embed"]) == (0, 20)
    ended = adopt(tmp_path, *field)
    assert ended.returncode == 0, ended.stdout + ended.stderr
    last = numbers(tmp_path, "--apply")
    assert last["is_complete"] and last["done"] == 0
    assert (last["rows"], last["embeddings"], last["surplus"]) == (120, 122, 2)
    # The memory finds everything, and preserves the payload that other programs wrote.
    program = """
import asyncio, app
async def main():
    async with app.memory() as memory:
        found = await memory.recall([3.0, 1.0], limit=200, where={"n": {"$lt": 110}})
        point = await memory.service.stores["vectors"].get("note 7")
        print(len(found), found[0].text, point["payload"])
asyncio.run(main())
"""
    ended = forked.run(
        [sys.executable, "-c", program],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        preload=["qdrant_client"],
    )
    assert ended.stdout.startswith("110 xxx {'metadata': {'name': 'note 7'}"), ended.stderr


@pytest.mark.long
def test_unusable_data_is_reported_before_any_change(tmp_path: Path) -> None:
    old_application(tmp_path)
    with closing(sqlite3.connect(tmp_path / "notes.db")) as connection, connection:
        connection.execute("UPDATE notes SET extra = 'no JSON' WHERE name < 'note 11'")
        connection.execute("CREATE TABLE copies AS SELECT * FROM notes")
        connection.execute("INSERT INTO copies SELECT * FROM notes LIMIT 3")
    text = (tmp_path / "app.py").read_text()
    (tmp_path / "app.py").write_text(text.replace("notes.name", "copies.name"))
    ended = adopt(tmp_path, "--apply")
    assert ended.returncode == 1
    assert (
        "3 rows have a missing or duplicate id" in ended.stdout
        and "have invalid JSON" in ended.stdout
    )
    (tmp_path / "app.py").write_text(text.replace("embed=embed,", ""))
    assert "require an embedding function" in adopt(tmp_path).stdout


@pytest.mark.parametrize("constraint", ["", "UNIQUE", "PRIMARY KEY"])
@pytest.mark.parametrize("kind", ["sqlite", pytest.param("postgres", marks=pytest.mark.long)])
async def test_ids_without_a_unique_index_cause_a_warning(
    request, tmp_path, caplog, kind, constraint
):
    if kind == "postgres":
        server = request.getfixturevalue("postgres")
        rows = PostgresStore(server.dsn(server.create_database()))
    else:
        rows = SqliteStore(tmp_path / "rows.db")
    async with CoordinationService({"rows": rows}, journal=tmp_path / "journal.db") as service:
        async with service.transaction() as tx:
            tx.on(rows).execute(f"CREATE TABLE notes (name TEXT {constraint}, body TEXT)")
        memory = Memory(
            rows, service=service, keys={"rows": "notes.name"}, columns={"text": "body"}
        )
        assert (await adoption.adopt(memory._core, None, {}, is_applied=True)).is_complete
    assert caplog.text.count("CREATE UNIQUE INDEX") == (not constraint)


def test_other_stores_of_the_service_are_compared(tmp_path: Path) -> None:
    stores = {name: SqliteStore(tmp_path / f"{name}.db") for name in ("rows", "vectors", "graph")}

    async def main() -> None:
        async with CoordinationService(stores, journal="memory:") as service:
            memory = Memory(stores["rows"], stores["vectors"], service=service)
            async with service.transaction() as tx:
                tx.on(stores["graph"]).execute("CREATE TABLE edges (note TEXT)")
                tx.on(stores["graph"]).execute("INSERT INTO edges VALUES ('1'), ('3'), ('4')")
            for id in ("1", "2"):
                await memory.remember(id, "text", [1, 0])
            found = await adoption.adopt(
                memory._core, None, {"graph": "edges.note"}, is_applied=True
            )
            assert found.others == {"graph": (3, 1, 2)} and found.is_complete
            assert "graph" in str(found)
            with pytest.raises(InvalidRequest, match="only be used with a vector database"):
                await adoption.adopt(memory._core, "note_id", {}, is_applied=False)

    asyncio.run(main())


def test_a_table_can_have_the_embeddings_beside_the_texts(tmp_path: Path) -> None:
    with closing(sqlite3.connect(tmp_path / "notes.db")) as connection, connection:
        connection.execute(
            "CREATE TABLE notes (nr INTEGER PRIMARY KEY, body TEXT NOT NULL, embedding BLOB)"
        )
        connection.execute("INSERT INTO notes (body) VALUES ('tea'), ('the sea')")

    async def main() -> None:
        notes, columns = SqliteStore(tmp_path / "notes.db"), {"text": "body"}
        options: Any = {"journal": "memory:", "embed": lambda texts: [[len(t), 1.0] for t in texts]}
        memory = Memory(notes, notes, keys={"rows": "notes.nr"}, columns=columns, **options)
        async with memory:
            shown = await adoption.adopt(memory._core, None, {}, is_applied=False)
            assert (shown.to_embed, shown.embeddings) == (2, 0)
            assert (await adoption.adopt(memory._core, None, {}, is_applied=True)).is_complete
            await memory.remember("7", "a boat on the sea")
            await memory.put("1", "more tea")
            assert [fact.id for fact in await memory.recall("x" * 17)] == ["7", "1", "2"]
            await memory.forget("2")
            assert [fact.id for fact in await memory.recall("more tea", words=True)] == ["1", "7"]

    asyncio.run(main())


def test_an_erasure_reports_orphaned_embeddings(tmp_path: Path) -> None:
    async def main() -> None:
        rows, vectors = SqliteStore(tmp_path / "rows.db"), MemoryStore("vectors")
        async with Memory(rows, vectors, journal="memory:") as memory:
            await memory.remember("tea", "ann drinks tea", embedding=[1, 0], subject="ann")
            assert (await memory.erase("ann")).left == []
            async with memory.service.transaction() as tx:
                tx.on("vectors").put(memory.keys["vectors"].format("old"), [1.0, 0.0])
            [left] = (await memory.erase("ann")).left
            assert "1 embeddings in store 'vectors' have no row" in left

    asyncio.run(main())
