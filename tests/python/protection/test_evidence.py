"""A restore needs the store that was saved, and undoes no later write or open file."""

import fcntl
import logging
import os
import shutil
import sqlite3
import subprocess
import sys
import time
import tracemalloc
from contextlib import closing, suppress
from logging.handlers import RotatingFileHandler
from pathlib import Path

import pytest

import forked
from unanimity import InvalidRequest, StoreError
from unanimity.stores import Part
from unanimity.sync import (
    ChromaStore,
    CoordinationService,
    FileStore,
    PostgresStore,
    QdrantStore,
    SqliteStore,
)
from waiting import eventually

NOTE = Path("files/a/note")
DAY = 86_400
TABLE = "CREATE TABLE facts (id INT PRIMARY KEY, who TEXT); INSERT INTO facts VALUES (1, '{}')"
KILLED = """
import os, shutil, sys
from pathlib import Path
from unanimity.sync import *
store = {store}
with CoordinationService({{"data": store}}).protect("notes", store.part({part})):
    {body}
    os._exit(7)
"""


class Failure(Exception):
    pass


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    NOTE.parent.mkdir(parents=True)
    NOTE.write_text("old")


def crash(store="FileStore('files')", part="'a'", body=f"Path('{NOTE}').write_text('torn')"):
    Path("killed.py").write_text(KILLED.format(store=store, part=part, body=body))
    assert forked.run([sys.executable, "killed.py"], cwd=Path.cwd()).returncode == 7


def opened(store=None, **options):
    return CoordinationService({"data": store or FileStore("files")}, **options)


def is_parked(store=None):
    with opened(store) as service:
        return bool(service.stuck())


def test_age_alone_parks_nothing(caplog):
    crash()
    for path in (*Path().glob("*-saved/*.copy"), NOTE):
        os.utime(path, (time.time() - 400 * DAY,) * 2)
    assert not is_parked() and NOTE.read_text() == "old"
    assert "'notes'" in caplog.text


@pytest.mark.parametrize("change", ["new", "changed", "deleted"])
def test_a_write_after_the_death_parks_the_block(change, caplog):
    crash()
    path = NOTE.with_name("later") if change == "new" else NOTE
    path.write_text("later")
    if change == "deleted":
        path.unlink()
    os.utime(path if path.exists() else path.parent, (time.time() + DAY,) * 2)
    with opened() as service:
        assert [it.code for it in caplog.records if it.levelno == logging.ERROR] == [
            "store.not_restored"
        ]
        assert path.exists() != (change == "deleted")
        service.resolve(service.stuck()[0].coordination_id, "abort", "the later write is wrong")
    assert [it.read_text() for it in NOTE.parent.iterdir()] == ["old"]


def test_a_long_block_shows_that_it_is_still_running(monkeypatch):
    monkeypatch.setattr("unanimity._coordination.protection.evidence._PULSE_SECONDS", 0.01)
    with opened() as service, service.protect("notes", Part("data")):
        [copy] = Path().glob("*-saved/*.copy")
        os.utime(copy, (0, 0))
        eventually(lambda: copy.stat().st_mtime > 0)


@pytest.mark.parametrize("kind", ["files", "rows"])
@pytest.mark.parametrize("other", ["succeeds", "fails", "elsewhere", "before"])
def test_only_a_later_success_of_another_journal_parks_the_block(kind, other):
    def make():
        return FileStore("files") if kind == "files" else SqliteStore("rows.db")

    def run_other():
        name = "b" if other == "elsewhere" else "a"
        with opened(store := make(), journal="other.db") as service, suppress(Failure):
            part = store.part(name) if kind == "files" else store.part("facts", where={"who": name})
            with service.protect("other", part):
                if other == "fails":
                    raise Failure

    with closing(sqlite3.connect("rows.db")) as own:
        own.executescript(TABLE.format("a"))
    if other == "before":
        run_other()
    crash(*([] if kind == "files" else ["SqliteStore('rows.db')", "'facts', where={'who': 'a'}"]))
    if other != "before":
        run_other()
    assert is_parked(make()) == (other == "succeeds")


def test_another_folder_at_the_path_is_left_alone_until_the_first_is_back():
    crash()
    Path("files").rename("first")
    NOTE.parent.mkdir(parents=True)
    assert is_parked() and not NOTE.exists()
    shutil.rmtree("files")
    Path("first").rename("files")
    assert not is_parked() and NOTE.read_text() == "old"


def test_a_store_without_an_identity_gets_one_from_its_first_block():
    with opened():
        Path("files/.unanimity/created").unlink()
    shutil.copytree("files", "second")
    crash()
    Path("files").rename("first")
    Path("second").rename("files")
    assert is_parked()
    shutil.rmtree("files")
    Path("first").rename("files")
    assert not is_parked() and NOTE.read_text() == "old"


def test_another_database_at_the_address_is_left_alone(postgres):
    database = postgres.create_database()
    postgres.query(database, TABLE.format("staging"))
    crash(f"PostgresStore({postgres.dsn(database)!r})", "'facts'")
    postgres.query(
        database, f"DROP SCHEMA public CASCADE; CREATE SCHEMA public; {TABLE.format('production')}"
    )
    assert is_parked(PostgresStore(postgres.dsn(database)))
    assert postgres.query(database, "SELECT who FROM facts") == [["production"]]


@pytest.mark.long("clients")
@pytest.mark.parametrize("kind", [ChromaStore, QdrantStore])
def test_a_recreated_collection_is_left_alone(kind):
    from qdrant_client.models import VectorParams

    def recreate():
        store = kind("vectors", "texts", staging="staging.db")
        with opened(store, journal="memory:"):
            client = store.client if kind is QdrantStore else store._async._client.get()
            with suppress(Exception):
                client.delete_collection("texts")
            size = [VectorParams(size=2, distance="Dot")] if kind is QdrantStore else []
            client.create_collection("texts", *size)

    recreate()
    crash(f"{kind.__name__}('vectors', 'texts', staging='staging.db')", "")
    recreate()
    assert is_parked(kind("vectors", "texts", staging="staging.db"))


@pytest.mark.parametrize("end", ["kill", "exception", "success"])
def test_a_folder_that_the_block_rebuilds_stays_usable(end):
    body = "shutil.rmtree('files'); Path('files').mkdir(); Path('files/new').touch()"
    with opened() as bystander:
        if end == "kill":
            crash(part="", body=body)
        with opened() as service:
            if end != "kill":
                with suppress(Failure), service.protect("notes", Part("data")):
                    exec(body)
                    if end == "exception":
                        raise Failure
            assert (NOTE.exists(), Path("files/new").exists()) == (
                end != "success",
                end == "success",
            )
            for number, user in enumerate((service, bystander)):
                with user.protect("notes", Part("data")), user.transaction() as tx:
                    tx.on("data").put(str(number), "text")
        assert Path("files/0").exists() and Path("files/1").exists()


def test_another_store_is_no_rebuilt_folder():
    crash(part="")
    shutil.rmtree("files")
    with opened(journal="other.db"):
        pass
    assert is_parked() and not NOTE.exists()


def test_a_file_that_stays_open_follows_a_restore_or_is_rejected():
    def fail(write):
        with pytest.raises(Failure), service.protect("notes", Part("data")):
            write()
            raise Failure

    with opened() as service:
        with NOTE.open("ab", buffering=0) as log, NOTE.open("rb", buffering=0) as reader:
            fail(lambda: log.write(b" failed"))
            log.write(b" next")
            assert NOTE.read_bytes() == reader.read() == b"old next"
        with NOTE.open("r+b"), pytest.raises(InvalidRequest):
            fail(pytest.fail)
        handles = []
        fail(lambda: handles.append(NOTE.with_name("new").open("wb")))
        with handles[0], pytest.raises(InvalidRequest):
            fail(pytest.fail)


def test_a_locked_pid_file_is_restored_in_place():
    with opened() as service, Path("files/a/pid").open("w") as pid:
        fcntl.flock(pid, fcntl.LOCK_EX)
        print(os.getpid(), file=pid, flush=True)
        with suppress(Failure), service.protect("notes", Part("data")):
            print("busy", file=pid, flush=True)
            raise Failure
        with service.protect("notes", Part("data")):
            print("idle", file=pid, flush=True)
    assert Path("files/a/pid").read_text() == f"{os.getpid()}\nidle\n"


def test_a_nested_block_restores_a_file_that_the_outer_one_has_open():
    with opened() as service, service.protect("import", Part("data")), NOTE.open("w") as report:
        for line in ("first", "failing", "last"):
            with suppress(Failure), service.protect(line, Part("data", folder="a")):
                print(line, file=report, flush=True)
                if line == "failing":
                    raise Failure
    assert NOTE.read_text() == "first\nlast\n"


@pytest.mark.parametrize("change", ["rename", "rename and create", "swap", "rotate"])
def test_a_log_that_a_failed_block_has_renamed_keeps_later_lines(change):
    def log(text):
        handler.emit(logging.makeLogRecord({"msg": text}))

    handler, backup = RotatingFileHandler(NOTE, backupCount=2), NOTE.with_name("note.1")
    backup.write_text("older")
    with opened() as service, closing(handler), backup.open("a") as other:
        with suppress(Failure), service.protect("notes", Part("data")):
            if change == "rotate":
                handler.doRollover()
            else:
                NOTE.rename("files/moved")
            if change == "rename and create":
                NOTE.write_text("new")
            if change == "swap":
                backup.rename(NOTE)
                Path("files/moved").rename(backup)
            log(" failed")
            raise Failure
        log(" next")
        other.write(" too")
    found = {it.name: it.read_text() for it in NOTE.parent.iterdir()}
    assert found == {"note": "old next\n", "note.1": "older too"}
    assert {it.name for it in Path("files").iterdir()} == {"a", ".unanimity"}


def test_no_block_drops_a_file_lock():
    def is_locked(path):
        program = (
            f"import fcntl; fcntl.lockf(open({str(path)!r}, 'a'), fcntl.LOCK_EX | fcntl.LOCK_NB)"
        )
        return (
            subprocess.run([sys.executable, "-S", "-c", program], capture_output=True).returncode
            != 0
        )

    with opened() as service, Path("files/lock").open("w") as lock, Path("data").open("w") as data:
        fcntl.lockf(lock, fcntl.LOCK_EX)
        fcntl.lockf(data, fcntl.LOCK_EX)
        print("page" * 128, file=data, flush=True)
        with suppress(Failure), service.protect("notes", Part("data")):
            raise Failure
        with service.protect("notes", Part("data")):
            Path("data").rename("files/data")
        with pytest.raises(InvalidRequest), service.protect("notes", Part("data")):
            pass
        assert is_locked("files/lock") and is_locked("files/data")


def test_files_are_streamed_and_half_of_a_limit_is_logged(caplog):
    os.truncate(NOTE, 33 << 20)
    with opened() as service:
        with service.protect("new user", Part("data", folder="b")):
            assert not caplog.records
        tracemalloc.start()
        try:
            with suppress(Failure), service.protect("notes", Part("data")):
                assert len(caplog.records) == 1
                os.truncate(NOTE, 34 << 20)
                raise Failure
            assert tracemalloc.get_traced_memory()[1] < 8 << 20
        finally:
            tracemalloc.stop()
        [replaced] = service.replaced_by(service.history()[0].coordination_id)
    assert (NOTE.stat().st_size, len(replaced["value"])) == (33 << 20, 34 << 20)


@pytest.mark.parametrize("database", ["sqlite", "postgres"])
def test_rows_are_measured_before_they_are_loaded(database, request, monkeypatch):
    monkeypatch.setattr("unanimity._coordination.protection.kinds.BYTES_MAX", 1000)
    monkeypatch.setattr("unanimity._coordination.protection.rows.RowsPart._select", pytest.fail)
    script = TABLE.format("x" * 1001)
    if database == "sqlite":
        with closing(sqlite3.connect("rows.db")) as own:
            own.executescript(script)
        store = SqliteStore("rows.db")
    else:
        store = PostgresStore(request.getfixturevalue("postgres").database_with(script))
    with (
        opened(store) as service,
        pytest.raises(InvalidRequest),
        service.protect("a", store.part("facts")),
    ):
        pass


def test_a_parked_name_still_raises():
    crash()
    os.utime(NOTE, (time.time() + DAY,) * 2)
    with (
        opened() as service,
        pytest.raises(StoreError),
        service.protect("notes", Part("data", folder="b")),
    ):
        pass
