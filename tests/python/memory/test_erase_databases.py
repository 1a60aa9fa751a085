"""A receipt is true for tables, indexes and settings that the application has chosen."""

from __future__ import annotations

import asyncio
import sqlite3
import threading
from contextlib import closing

import pytest

from unanimity import CoordinationService, InvalidRequest, MySqlStore, PostgresStore, SqliteStore
from unanimity._governance.erasure import free_space
from unanimity.memory import Memory
from unanimity.stores import QdrantStore

NOTES = """CREATE TABLE notes (id int, subject varchar(9), body text, UNIQUE (subject, id));
    INSERT INTO notes VALUES (1, 'ann', 'zsecret'), (2, 'bob', 'boat');"""
VISITS = "CREATE TABLE visits AS SELECT 'ann' AS subject;"
ENCODINGS = ["UTF-8", "UTF-16le", "UTF-16be"]
KEYS = {"rows": "notes.id"}


def sqlite_with(folder, script):
    with closing(sqlite3.connect(folder / "rows.db")) as connection:
        connection.executescript(script)
    return SqliteStore(folder / "rows.db")


def service_of(rows):
    return CoordinationService({"rows": rows}, journal="memory:")


@pytest.mark.parametrize(
    "kind",
    ["sqlite", *(pytest.param(it, marks=pytest.mark.long) for it in ("postgres", "mariadb"))],
)
async def test_an_id_that_another_subject_shares_stops_the_erasure(request, tmp_path, kind):
    script = f"{NOTES} INSERT INTO notes VALUES (1, 'carl', 'car')"
    if kind == "sqlite":
        rows = sqlite_with(tmp_path, script)
    else:
        address = request.getfixturevalue(kind).database_with(script)
        rows = (PostgresStore if kind == "postgres" else MySqlStore)(address)
    async with service_of(rows) as service:
        with pytest.raises(InvalidRequest, match=r"nothing was deleted.*another subject"):
            await service.erase("ann", KEYS)
        assert (await service.erase("bob", KEYS)).is_complete
        left = await rows.fetch("SELECT subject FROM notes ORDER BY 1")
        assert [it["subject"] for it in left] == ["ann", "carl"]


@pytest.mark.parametrize(
    ("script", "tables"),
    [
        pytest.param(f"{NOTES} UPDATE notes SET id = NULL", ["notes"], id="no id"),
        pytest.param(f"{NOTES} UPDATE notes SET id = nullif(id, 2)", [], id="another's has no id"),
        pytest.param(f"PRAGMA encoding = 'UTF-16'; {NOTES} {VISITS}", ["visits"], id="UTF-16"),
    ],
)
async def test_remaining_rows_are_listed(tmp_path, script, tables):
    async with service_of(sqlite_with(tmp_path, script)) as service:
        assert (await service.erase("ann", KEYS)).locations == [f"store/rows/{it}" for it in tables]


@pytest.mark.parametrize("encoding", ENCODINGS)
@pytest.mark.parametrize("subject", ["zoë𠮷", "42"])
async def test_text_and_blobs_are_searched_in_every_encoding(tmp_path, encoding, subject):
    script = f"PRAGMA encoding = '{encoding}'; {NOTES}"
    for owner, text in {"own": subject, "other": f"7{subject}7"}.items():
        script += f"""
            CREATE TABLE {owner}_bytes AS SELECT x'{text.encode().hex()}' AS subject;
            CREATE TABLE {owner}_cast AS SELECT CAST('{text}' AS BLOB) AS subject;
            CREATE TABLE {owner}_text AS SELECT '{text}' AS subject, x'd8d8ff' AS picture;"""
    async with service_of(sqlite_with(tmp_path, script)) as service:
        found = (await service.erase(subject, KEYS)).locations
    assert found == [f"store/rows/own_{it}" for it in ("bytes", "cast", "text")]


@pytest.mark.parametrize("encoding", ENCODINGS)
@pytest.mark.long
async def test_clearing_the_subject_does_not_hide_a_row_in_any_encoding(tmp_path, encoding):
    script = f"""PRAGMA encoding = '{encoding}'; {NOTES}
        CREATE TABLE visits AS SELECT 'bob' AS subject, 'Oslo' AS city"""
    async with service_of(sqlite_with(tmp_path, script)) as service:
        async with service.transaction() as tx:
            tx.on("rows").execute("INSERT INTO visits (subject, city) VALUES ('ann', 'Oslo')")
        assert (await service.erase("ann", KEYS)).locations == ["store/rows/visits"]
        sqlite_with(tmp_path, "UPDATE visits SET subject = nullif(subject, 'ann')")
        assert (await service.erase("ann", KEYS)).locations == ["store/rows/visits"]
        sqlite_with(tmp_path, "DELETE FROM visits WHERE subject IS NULL")
        assert (await service.erase("ann", KEYS)).is_complete


@pytest.mark.long
@pytest.mark.parametrize("table", ["notes", "visits"])
async def test_a_table_with_row_level_security_is_listed(postgres, table):
    role = database = postgres.create_database()
    postgres.query(
        database,
        f"{NOTES} {VISITS * (table == 'visits')} ALTER TABLE {table} ENABLE ROW LEVEL SECURITY; "
        f"CREATE POLICY own ON {table} USING (subject = current_setting('app.user', true)); "
        f"CREATE ROLE {role} LOGIN; GRANT ALL ON SCHEMA public TO {role}; "
        f"GRANT ALL ON ALL TABLES IN SCHEMA public TO {role}",
    )
    rows = PostgresStore(f"host=127.0.0.1 port={postgres.port} dbname={database} user={role}")
    async with service_of(rows) as service:
        assert (await service.erase("ann", KEYS)).locations == [f"store/rows/{table}"]
        assert (await service.erase("ann", KEYS, checked=[f"store/rows/{table}"])).is_complete
        postgres.query(database, f"ALTER ROLE {role} BYPASSRLS")
        assert (await service.erase("bob", KEYS)).is_complete


@pytest.mark.parametrize(
    "index",
    [
        "fts4(body)",
        '"fts5"(body)',
        "fts5(body); CREATE VIRTUAL TABLE terms USING fts5vocab(words, row)",
        "fts5(body); CREATE VIRTUAL TABLE map USING rtree(id, x, y); CREATE TABLE map_idx (id)",
    ],
)
async def test_deleted_words_leave_a_full_text_index(tmp_path, index):
    script = f"""{NOTES} CREATE VIRTUAL TABLE words USING {index};
        INSERT INTO words (rowid, body) SELECT id, body FROM notes;
        CREATE TRIGGER sync AFTER DELETE ON notes BEGIN DELETE FROM words WHERE rowid = old.id; END
    """
    async with service_of(rows := sqlite_with(tmp_path, script)) as service:
        assert (await service.erase("ann", KEYS)).left == []
        assert await rows.fetch("SELECT 1 FROM words WHERE words MATCH 'boat'")
    assert b"zsecret" not in (tmp_path / "rows.db").read_bytes()


@pytest.mark.long
async def test_writers_proceed_while_an_erasure_waits_for_a_reader(tmp_path, monkeypatch):
    rows = sqlite_with(tmp_path, f"PRAGMA journal_mode = WAL; {NOTES}")
    paused, sleep, file = threading.Event(), free_space.sleep, tmp_path / "rows.db"
    monkeypatch.setattr(free_space, "sleep", lambda seconds: (paused.set(), sleep(seconds)))

    def write():
        with closing(sqlite3.connect(file, timeout=20, isolation_level=None)) as writer:
            while not paused.wait(0.1):
                writer.execute("UPDATE notes SET body = body || 's' WHERE id = 2")

    async with service_of(rows) as service:
        with closing(sqlite3.connect(file)) as reader:
            reader.executescript("BEGIN; SELECT * FROM notes")
            erasure = asyncio.create_task(service.erase("ann", KEYS))
            erasure.add_done_callback(lambda _: paused.set())
            await asyncio.to_thread(write)
            assert not erasure.done()
        assert (await erasure).is_complete


@pytest.mark.long
@pytest.mark.parametrize("name", ["texts", "alias"])
async def test_deleted_points_leave_the_file_of_a_local_qdrant(tmp_path, name):
    from qdrant_client import models

    vectors = QdrantStore(tmp_path / "qdrant", name, staging=tmp_path / "staging.db")
    vectors.client.create_collection("texts", models.VectorParams(size=384, distance="Dot"))
    alias = models.CreateAlias(collection_name="texts", alias_name="alias")
    vectors.client.update_collection_aliases([models.CreateAliasOperation(create_alias=alias)])
    storage = vectors.client._client.collections["texts"].storage
    # This is SQLite's default, which some distributions change.
    storage.storage.execute("PRAGMA secure_delete = OFF")
    options = {"embed": lambda texts: [[1.0] * 384 for _ in texts], "journal": "memory:"}
    async with Memory(SqliteStore(tmp_path / "rows.db"), vectors, **options) as memory:
        for id in "abcd":
            await memory.put(id, "tea", subject="ann", metadata={"city": "zsecret"})
        assert (await memory.erase("ann")).is_complete
        assert b"zsecret" not in storage.location.read_bytes()
        await memory.put("e", "boat", subject="bob")
        assert [it.id for it in await memory.recall("boat")] == ["e"]
