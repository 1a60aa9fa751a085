"""Every kind of part comes back as it was, or is rejected before its block runs."""

import os
import random
import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing, contextmanager, nullcontext, suppress
from datetime import date
from pathlib import Path

import psycopg
import pytest

import suite
from unanimity import InvalidRequest, StoreError
from unanimity.staged import StagedStore
from unanimity.stores import Part
from unanimity.sync import (
    ChromaStore,
    CoordinationService,
    FileStore,
    MemoryStore,
    PostgresStore,
    QdrantStore,
    SqliteStore,
)


class Failure(Exception):
    pass


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@contextmanager
def undone(service, read, *parts):
    before = read()
    with pytest.raises(Failure), service.protect("block", *parts):
        yield
        raise Failure
    assert read() == before


def rejects(service, words, *parts):
    with pytest.raises(InvalidRequest, match=words), service.protect("block", *parts):
        pytest.fail("the block has run")


def tree():
    paths = (it for it in Path("files").rglob("*") if ".unanimity" not in it.parts)
    return {it: (it.stat().st_mode, it.is_file() and it.read_bytes()) for it in paths}


def test_random_changes_of_a_folder_are_undone():
    def change():
        for _ in range(8):
            path = Path("files/ann", *chance.choices(["a", "\xe9 b"], k=chance.randint(1, 3)))
            with suppress(FileExistsError, NotADirectoryError):
                path.parent.mkdir(parents=True, exist_ok=True)
                if path.is_dir():
                    shutil.rmtree(path)
                path.write_bytes(chance.randbytes(chance.randrange(3)))
                path.chmod(chance.choice([0o600, 0o755]))
                if chance.random() < 0.4:
                    path.unlink()

    chance = random.Random(suite.seed())
    with CoordinationService({"files": (files := FileStore("files"))}) as service:
        for _ in range(suite.sized(gate=10, long=100)):
            with undone(service, tree, files.part("ann")):
                change()
            change()


def test_folders_that_cannot_be_restored_are_rejected():
    for name in ("link", "hard", "large", "database"):
        Path(name).mkdir()
        Path(name, "file").touch()
    Path("link/other").symlink_to("file")
    os.link("hard/file", "hard/other")
    os.truncate("large/file", 65 << 20)
    with closing(sqlite3.connect("database/file")) as database:
        database.execute("CREATE TABLE t (id)")
    reasons = {"": "journal", "..": "inside", ".unanimity": "belongs", "link": "is a link"}
    reasons |= {"hard": "is a link", "large": "64 MiB", "database": "SQLite"}
    with CoordinationService({"files": FileStore("."), "memory": MemoryStore()}) as service:
        for name, words in reasons.items():
            rejects(service, words, Part("files", folder=name))
        rejects(service, "offers no parts", Part("memory"))


def test_a_database_in_a_folder_keeps_its_locks():
    def count_elsewhere():
        program = (
            "import sqlite3; it = sqlite3.connect('files/own.db'); "
            "print(len(it.execute('SELECT * FROM t').fetchall())); it.close()"
        )
        return int(subprocess.check_output([sys.executable, "-c", program]))

    with CoordinationService({"files": (files := FileStore("files"))}) as service:
        with service.protect("block", files.part()):
            own = sqlite3.connect("files/own.db", isolation_level=None)
            own.executescript("PRAGMA journal_mode = WAL; CREATE TABLE t (id)")
        with closing(own):
            for count in range(3):
                assert count_elsewhere() == count
                own.execute("INSERT INTO t VALUES (1)")
                rejects(service, "SQLite", files.part())


@pytest.fixture(params=["sqlite", "postgres"])
def sql(request):
    if request.param == "sqlite":
        own = sqlite3.connect("rows.db", isolation_level=None)
        own.execute("PRAGMA foreign_keys = ON")
        rows = SqliteStore("rows.db", foreign_keys=True)
    else:
        server = request.getfixturevalue("postgres")
        dsn = server.dsn(server.create_database())
        own = psycopg.connect(dsn, autocommit=True)
        rows = PostgresStore(dsn)
    with closing(own), CoordinationService({"rows": rows}) as service:
        yield service, rows, own.execute


@pytest.mark.parametrize("action", ["CASCADE", "SET NULL", "NO ACTION"])
def test_random_changes_of_related_tables_are_undone(sql, action):
    def change():
        for _ in range(15):
            a, b, c = chance.choices(range(4), k=3)
            statements = [
                f"INSERT INTO docs VALUES ({a}, {b})",
                f"INSERT INTO chunks VALUES ({a}, {b})",
                f"INSERT INTO tags VALUES ({a}, {b}, {c})",
            ] * 2 + [
                f"UPDATE docs SET size = {a} WHERE id = {b}",
                f"UPDATE chunks SET doc = {a} WHERE id = {b}",
                f"UPDATE tags SET place = {a} WHERE id = {b}",
                f"DELETE FROM {chance.choice(names)} WHERE id = {a}",
            ]
            with suppress(sqlite3.IntegrityError, psycopg.IntegrityError):
                run(chance.choice(statements))

    def read():
        return [set(run(f"SELECT * FROM {it}")) for it in names]

    service, rows, run = sql
    chance = random.Random(suite.seed())
    names = ["chunks", "tags", "docs"]
    run("CREATE TABLE docs (id INT PRIMARY KEY, size INT UNIQUE)")
    run(f"CREATE TABLE chunks (id INT PRIMARY KEY, doc INT REFERENCES docs ON DELETE {action})")
    run(
        f"CREATE TABLE tags (id INT PRIMARY KEY, chunk INT REFERENCES chunks ON DELETE {action}, "
        "place INT UNIQUE)"
    )
    for _ in range(suite.sized(gate=4, long=40)):
        change()
        with undone(service, read, *map(rows.part, names)):
            change()
            change()


def test_values_come_back_exactly_even_if_they_have_left_the_filter(sql):
    service, rows, run = sql
    if isinstance(rows, SqliteStore):
        columns = {"BLOB": "x'00ff'", "REAL": "9e999", "": "1.0", "DATETIME": "'2030-01-02T03:04'"}
        columns |= {"NUMERIC": "0.1 + 0.2", "TEXT": "'a' || char(0) || 'b'", "INT": "'word'"}
    else:
        columns = {"bytea": "'\\x00ff'", "float8": "0.1::float8 + 0.2", "json": "'{ \"a\":1.0}'"}
        columns |= {"jsonb": "'null'", "int[]": "'[2:3]={1,NULL}'", "timestamptz": "now()"}
        columns |= {
            "numeric": "1.500",
            "char(3)": "'a'",
            "interval": "'1 mon -2 s'",
            "date": "NULL",
        }
        columns |= {"int GENERATED ALWAYS AS IDENTITY": "DEFAULT"}
    typed = ", ".join(f'"c {at}" {it}' for at, it in enumerate(columns))
    run(
        f'CREATE TABLE "My t" (a INT, b TEXT, "user" TEXT, {typed}, '
        "twice INT GENERATED ALWAYS AS (a * 2) STORED, PRIMARY KEY (b, a))"
    )
    for id, user in enumerate(["'ann'", "NULL", "'bob'"]):
        run(f"""INSERT INTO "My t" VALUES ({id}, 'b', {user}, {", ".join(columns.values())})""")
    query = 'SELECT * FROM "My t" WHERE a < 2 ORDER BY a'
    part = rows.part("My t", where={"user": ["ann", None]})
    with undone(service, lambda: repr(run(query).fetchall()), part):
        run("""UPDATE "My t" SET "user" = 'eve'""")
        run('DELETE FROM "My t" WHERE a = 1')
    assert run('SELECT "user" FROM "My t" WHERE a = 2').fetchall() == [("eve",)]


@pytest.mark.parametrize("value", ["'a'", "'a '", "'NULL'", "NULL"])
def test_a_transaction_counts_as_undone_only_if_it_has_changed_the_rows(sql, value):
    def update():
        with service.transaction("update") as tx:
            tx.on(rows).execute(f"UPDATE notes SET body = {value} WHERE id = 1")

    service, rows, run = sql
    run("CREATE TABLE notes (id INT PRIMARY KEY, who TEXT, body TEXT)")
    run("INSERT INTO notes VALUES (1, 'ann', 'a'), (2, 'ann', NULL)")
    with suppress(Failure), service.protect("ann", rows.part("notes", where={"who": "ann"})):
        update()
        raise Failure
    with nullcontext() if value == "'a'" else pytest.raises(InvalidRequest):
        update()


def test_tables_that_cannot_be_restored_are_rejected(sql):
    service, rows, run = sql
    run("CREATE TABLE docs (id INT PRIMARY KEY)")
    run("CREATE TABLE chunks (id INT PRIMARY KEY, doc INT REFERENCES docs ON DELETE CASCADE)")
    run("CREATE TABLE tree (id INT PRIMARY KEY, parent INT REFERENCES tree)")
    run("CREATE TABLE loose (id INT UNIQUE)")
    run("CREATE VIEW seen AS SELECT * FROM docs")
    for values in ("docs VALUES (1)", "chunks VALUES (1, 1)", "loose VALUES (NULL)"):
        run(f"INSERT INTO {values}")
    reasons = {"docs": "cascade", "tree": "cycle", "loose": "key must", "seen": "not an ordinary"}
    for table, words in (reasons | {"absent": "does not exist"}).items():
        rejects(service, words, rows.part(table))
    rejects(service, "cascade", rows.part("docs"), rows.part("chunks", where={"id": 2}))
    rejects(service, "NULL", rows.part("loose", key="id"))
    rejects(service, "key must", rows.part("chunks", key="doc"))
    rejects(service, "no stored column", rows.part("chunks", where={"dok": 1}))
    body = "EXECUTE FUNCTION suppress_redundant_updates_trigger()"
    body = "BEGIN SELECT 1; END" if isinstance(rows, SqliteStore) else body
    run(f"CREATE TRIGGER noted BEFORE UPDATE ON chunks FOR EACH ROW {body}")
    rejects(service, "trigger", rows.part("chunks"))


def test_new_undeclared_rows_park_the_block_until_they_are_deleted(sql):
    service, rows, run = sql
    run("CREATE TABLE docs (id INT PRIMARY KEY)")
    run("CREATE TABLE chunks (id INT PRIMARY KEY, doc INT REFERENCES docs ON DELETE CASCADE)")
    run("INSERT INTO docs VALUES (1)")
    run("INSERT INTO chunks VALUES (1, 1)")
    parts = rows.part("docs"), rows.part("chunks", where={"doc": 1})
    with pytest.raises(StoreError, match="delete those rows"), service.protect("a", *parts):
        run("DELETE FROM docs")
        run("INSERT INTO docs VALUES (2)")
        run("INSERT INTO chunks VALUES (2, 2)")
        raise Failure
    run("DELETE FROM chunks WHERE doc = 2")
    with service.protect("a", *parts):
        assert run("SELECT * FROM chunks").fetchall() == [(1, 1)]


def test_a_failed_restore_parks_the_block_until_its_cause_is_fixed(sql):
    service, rows, run = sql
    run("CREATE TABLE docs (id INT PRIMARY KEY, size INT)")
    run("CREATE TABLE links (doc INT REFERENCES docs)")
    run("INSERT INTO docs VALUES (1, 1)")
    with pytest.raises(StoreError, match="not restored"), service.protect("a", rows.part("docs")):
        run("INSERT INTO docs VALUES (2, 2)")
        run("UPDATE docs SET size = 3")
        run("INSERT INTO links VALUES (1), (2)")
        raise Failure
    run("DELETE FROM links WHERE doc = 2")
    with service.protect("a", rows.part("docs")):
        assert run("SELECT * FROM docs").fetchall() == [(1, 1)]


@pytest.mark.parametrize("sql", ["sqlite"], indirect=True)
def test_a_filter_is_rejected_if_other_rows_can_get_its_ids(sql):
    service, rows, run = sql
    run("CREATE TABLE reused (id INTEGER, user TEXT, PRIMARY KEY (id))")
    run("CREATE TABLE counted (id INTEGER PRIMARY KEY autoincrement, user TEXT)")
    run("CREATE TABLE chosen (id INTEGER PRIMARY KEY, user TEXT) WITHOUT ROWID")
    run("INSERT INTO counted (user) VALUES ('ann')")
    rejects(service, "reuses the ids", rows.part("reused", where={"user": "ann"}))
    parts = [rows.part(it, where={"user": "ann"}) for it in ("counted", "chosen")]
    with pytest.raises(Failure), service.protect("ann", rows.part("reused"), *parts):
        run("DELETE FROM counted")
        run("INSERT INTO counted (user) VALUES ('bob')")
        raise Failure
    assert run("SELECT * FROM counted").fetchall() == [(1, "ann"), (2, "bob")]


@pytest.mark.parametrize("sql", ["sqlite"], indirect=True)
@pytest.mark.parametrize("action", ["REPLACE", "IGNORE"])
def test_a_conflict_clause_drops_no_row_during_a_restore(sql, action):
    service, rows, run = sql
    run(f"CREATE TABLE seats (user TEXT PRIMARY KEY, seat INT UNIQUE ON CONFLICT {action})")
    run("INSERT INTO seats VALUES ('ann', 1)")
    part = rows.part("seats", where={"user": "ann"})
    with pytest.raises(StoreError, match="UNIQUE"), service.protect("ann", part):
        run("DELETE FROM seats")
        run("INSERT INTO seats VALUES ('bob', 1)")
        raise Failure
    run("UPDATE seats SET seat = 2")
    with service.protect("ann", part):
        assert set(run("SELECT * FROM seats")) == {("ann", 1), ("bob", 2)}


@pytest.mark.parametrize("second", ["a.db", "b.db"])
def test_parts_that_cannot_share_a_transaction_are_rejected(second):
    stores = {}
    for name, file in {"a": "a.db", "b": second}.items():
        with closing(sqlite3.connect(file)) as own:
            own.execute(f"CREATE TABLE {name} (id INT PRIMARY KEY)")
        stores[name] = SqliteStore(file, name, last_resource=second == "b.db")
    with CoordinationService(stores) as service:
        rejects(service, "cannot share", *(it.part(name) for name, it in stores.items()))


def test_a_custom_store_offers_parts_through_one_method():
    class Notes(StagedStore):
        def read(self, key):
            return data.get(key)

        def write(self, key, value):
            data[key] = value

        def delete(self, key):
            data.pop(key, None)

        async def read_part(self, prefix):
            return {key: it for key, it in data.items() if key.startswith(prefix)}

    data = {"ann/1": [date(2030, 1, 2), b"\0", (1, 2.0)], "ann/2": 1, "bob/1": object()}
    with CoordinationService({"notes": Notes("staging.db")}) as service:
        with undone(service, lambda: repr(sorted(data.items())), Part("notes", prefix="ann/")):
            data["ann/1"].clear()
            data["ann/3"] = data.pop("ann/2")
        rejects(service, "bob/1", Part("notes", prefix="bob/"))


@pytest.mark.long("clients")
def test_named_and_sparse_points_of_qdrant_are_restored():
    from qdrant_client import models

    def put(*ids):
        for id in ids:
            sparse = models.SparseVector(indices=[3], values=[0.5])
            vector = {"z": [1.0, len(ids)], "a": [0.25, 2.0], "words": sparse}
            client.upsert(
                "texts", [models.PointStruct(id=id, vector=vector, payload={"by": "ann"})]
            )

    store = QdrantStore("qdrant", "texts", staging="staging.db")
    client = store.client
    dense = dict.fromkeys("za", models.VectorParams(size=2, distance="Dot"))
    client.create_collection("texts", dense, {"words": models.SparseVectorParams()})
    put(*range(300))
    part = store.part(where={"by": "ann"})
    with CoordinationService({"texts": store}) as service:
        with undone(service, lambda: client.scroll("texts", limit=999, with_vectors=True), part):
            put(299, 300)
            client.delete("texts", [0])
            client.set_payload("texts", {"by": "bob", "more": 1}, [1])
        client.set_payload("texts", {"unanimity_key": "moved"}, [2])
        rejects(service, "another id", part)


@pytest.mark.long("clients")
def test_records_of_chroma_are_restored():
    def read():
        got = own.get(include=["embeddings", "metadatas", "documents"])
        columns = (got["ids"], got["embeddings"].tolist(), got["metadatas"], got["documents"])
        return sorted(zip(*columns, strict=True))

    store = ChromaStore("chroma", "texts", staging="staging.db")
    own = store.collection
    own.add([*map(str, range(310))], [[0.1, it] for it in range(310)], [{"by": "ann"}] * 310)
    with CoordinationService({"texts": store}) as service:
        with undone(service, read, store.part(where={"by": "ann"})):
            own.delete(["309"])
            own.upsert(["1", "new"], [[1, 1]] * 2, [{"by": "bob"}, {"by": "ann"}], ["a", "b"])
        own.add(["image"], [[1, 1]], uris=["image.png"])
        rejects(service, "URI", store.part())
