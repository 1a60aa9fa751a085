"""A program's own SQLite connection commits atomically with the other stores."""

from __future__ import annotations

import asyncio
import contextlib
import signal
import sqlite3
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.orm import Session, scoped_session, sessionmaker

import forked
from unanimity import (
    AbortResult,
    CommitResult,
    ConfigError,
    CoordinationService,
    InvalidUse,
    PrepareResult,
    TransactionAborted,
    sync,
)
from unanimity.stores import FileStore, SqliteStore


class World:
    """A blocking service with a SQLite store and a file store."""

    def __init__(self, folder: Path) -> None:
        self.path = folder / "rows.db"
        with contextlib.closing(self.connect()) as own:
            own.execute("CREATE TABLE t (n INTEGER PRIMARY KEY)")
        self.rows = sync.SqliteStore(self.path, "rows", last_resource="auto")
        self.files = sync.FileStore(folder / "files", "files")
        kept = {"rows": self.rows, "files": self.files}
        self.service = sync.CoordinationService(kept, journal=folder / "journal.db")

    def connect(self, **more: Any) -> sqlite3.Connection:
        return sqlite3.connect(self.path, **more)

    def numbers(self) -> list[int]:
        return [row["n"] for row in self.rows.fetch("SELECT n FROM t ORDER BY n")]


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    here = World(tmp_path)
    with here.service:
        yield here


WAYS = [{}, {"isolation_level": None}, {"check_same_thread": False}]
if sys.version_info >= (3, 12):
    WAYS += [{"autocommit": True}, {"autocommit": False}]


@pytest.mark.parametrize("more", WAYS, ids=str)
def test_rows_and_files_commit_atomically(world: World, more: dict[str, Any]) -> None:
    with contextlib.closing(world.connect(**more)) as own:
        with world.service.transaction() as tx:
            tx.enlist(own)
            own.execute("INSERT INTO t VALUES (1)")
            with contextlib.suppress(sqlite3.IntegrityError):
                own.execute("SAVEPOINT s")
                own.execute("INSERT INTO t VALUES (2)")
                own.execute("INSERT INTO t VALUES (2)")
            own.execute("ROLLBACK TO s")
            tx.add("files", "put", key="1", value="x")
        assert world.numbers() == [1] and world.files.get("1") == b"x"
        with pytest.raises(ZeroDivisionError), world.service.transaction() as tx:
            tx.enlist(own)
            own.execute("INSERT INTO t VALUES (3)")
            raise ZeroDivisionError
        with pytest.raises(TransactionAborted), world.service.transaction() as tx:
            tx.enlist(own)
            own.execute("INSERT INTO t VALUES (3)")
            tx.add("files", "check", key="1", value="another")
        # Later statements are outside of any coordination.
        own.execute("INSERT INTO t VALUES (4)")
        own.rollback()
    assert world.numbers() in ([1], [1, 4])


def test_a_repeated_request_gets_the_first_result(world: World) -> None:
    with contextlib.closing(world.connect()) as own:
        for number in (1, 2):
            with world.service.transaction(coordination_id="key") as tx:
                tx.enlist(own)
                own.execute("INSERT INTO t VALUES (?)", [number])
                tx.add("files", "put", key="1", value="x")
            assert tx.result is not None and tx.result.success
    assert world.numbers() == [1]


def test_sqlalchemy_sessions_are_used_in_the_calling_thread(world: World) -> None:
    engine = create_engine(f"sqlite:///{world.path}")
    scoped = scoped_session(sessionmaker(engine))
    with Session(engine) as session:
        for number, one in enumerate((scoped, session)):
            one.execute(text("SELECT count(*) FROM t"))
            with world.service.transaction() as tx:
                tx.enlist(one)
                one.execute(text("INSERT INTO t VALUES (:n)"), {"n": number})
                tx.add("files", "put", key=str(number), value="x")
    scoped.remove()
    engine.dispose()
    assert world.numbers() == [0, 1]


def test_threads_wait_for_the_write_lock_and_lose_no_write(world: World) -> None:
    """Some threads write through the store, and the others through enlisted connections."""

    def work(who: int) -> None:
        for turn in range(5):
            number = who * 10 + turn
            own = world.connect(timeout=60)
            with contextlib.closing(own), world.service.transaction() as tx:
                tx.add("files", "put", key=str(number), value="x")
                if who % 2:
                    tx.enlist(own)
                    own.execute("INSERT INTO t VALUES (?)", [number])
                else:
                    insert = {"statement": "INSERT INTO t VALUES (?)", "parameters": [number]}
                    tx.add("rows", "execute", **insert)

    threads = [threading.Thread(target=work, args=(who,)) for who in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert len(world.numbers()) == 20


def test_unsuitable_connections_are_rejected(world: World, tmp_path: Path) -> None:
    with (
        contextlib.closing(sqlite3.connect(":memory:")) as memory,
        contextlib.closing(sqlite3.connect(tmp_path / "other.db")) as other,
        world.service.transaction() as tx,
    ):
        for one, place in ((memory, "an in-memory database"), (other, "other.db")):
            with pytest.raises(ConfigError, match=f"{place}.*to the same file"):
                tx.enlist(one)
            assert not one.in_transaction
    with contextlib.closing(world.connect()) as own:
        with (
            pytest.raises(TransactionAborted, match="already been committed or rolled back"),
            world.service.transaction() as tx,
        ):
            tx.enlist(own)
            own.execute("INSERT INTO t VALUES (1)")
            own.commit()
            tx.add("files", "put", key="1", value="x")
        assert world.files.get("1") is None
        own.execute("PRAGMA synchronous = NORMAL")
        own.execute("INSERT INTO t VALUES (2)")
        with pytest.raises(InvalidUse, match="synchronous"), world.service.transaction() as tx:
            tx.enlist(own)
        own.rollback()
        with world.service.transaction() as tx:
            tx.enlist(own)
            assert own.execute("PRAGMA synchronous").fetchone() == (2,)
        assert own.execute("PRAGMA synchronous").fetchone() == (1,)


def test_an_async_program_uses_its_connection_in_its_own_thread(tmp_path: Path) -> None:
    async def program() -> None:
        path = tmp_path / "rows.db"
        with contextlib.closing(sqlite3.connect(path)) as own:
            own.execute("CREATE TABLE t (n INT)")
            rows = SqliteStore(path, last_resource=True)
            files = FileStore(tmp_path / "files")
            kept = {"rows": rows, "files": files}
            async with CoordinationService(kept, journal="memory:") as service:
                async with service.transaction() as tx:
                    await tx.enlist(own)
                    own.execute("INSERT INTO t VALUES (1)")
                    tx.add("files", "put", key="1", value="x")
                assert await rows.fetch("SELECT n FROM t") == [{"n": 1}]
                assert await files.get("1") == b"x"

    asyncio.run(program())


class Interrupted(BaseException):
    """Like Celery's soft time limit, or Ctrl-C."""


def test_an_interrupted_block_leaves_the_connection_idle(world: World) -> None:
    main, is_told = threading.get_ident(), threading.Event()

    class Interrupts:
        """A store that interrupts the caller while the caller waits for its vote."""

        def prepare_transaction(self, request: Any) -> PrepareResult:
            signal.pthread_kill(main, signal.SIGUSR1)
            is_told.wait()
            return PrepareResult("interrupts", "COMMIT")

        def commit_transaction(self, transaction_id: str) -> CommitResult:
            return CommitResult("interrupts", "SUCCESS")

        def abort_transaction(self, transaction_id: str) -> AbortResult:
            return AbortResult("interrupts", "SUCCESS")

    def interrupt(*_: object) -> None:
        is_told.set()
        raise Interrupted

    before = signal.signal(signal.SIGUSR1, interrupt)
    kept = {"rows": world.rows, "files": world.files, "interrupts": Interrupts()}
    try:
        with (
            contextlib.closing(world.connect()) as own,
            sync.CoordinationService(kept, journal="memory:") as service,
        ):
            with pytest.raises(Interrupted), service.transaction() as tx:
                tx.enlist(own)
                own.execute("INSERT INTO t VALUES (1)")
                tx.add("files", "put", key="1", value="x")
                tx.add("interrupts", "now")
            assert not own.in_transaction
            success = service.wait_for(tx.coordination_id, timeout=30).success
            assert world.numbers() == [1] * success
            assert (world.files.get("1") is not None) is success
    finally:
        signal.signal(signal.SIGUSR1, before)


DIES = """
import os, sqlite3, sys
from unanimity.sync import CoordinationService, FileStore, SqliteStore

folder, when = sys.argv[1:]


class Dies(sqlite3.Connection):
    def commit(self):
        if when == "behind":
            super().commit()
        os._exit(9)


own = sqlite3.connect(f"{folder}/rows.db", factory=Dies)
own.execute("CREATE TABLE t (n INT)")
rows, files = SqliteStore(f"{folder}/rows.db", last_resource=True), FileStore(f"{folder}/files")
service = CoordinationService({"rows": rows, "files": files}, journal=f"{folder}/journal.db")
with service.transaction() as tx:
    tx.enlist(own)
    own.execute("INSERT INTO t VALUES (1)")
    tx.add("files", "put", key="1", value="x")
"""


def run_program(source: str, folder: Path, when: str) -> subprocess.CompletedProcess[str]:
    script = folder / "program.py"
    script.write_text(source)
    command = [sys.executable, script, folder, when]
    return forked.run(command, capture_output=True, text=True, timeout=60)


@pytest.mark.parametrize(("when", "there"), [("before", 0), ("behind", 1)])
def test_a_crash_at_the_commit_leaves_all_or_nothing(tmp_path: Path, when: str, there: int) -> None:
    done = run_program(DIES, tmp_path, when)
    assert (done.returncode, done.stderr) == (9, "")
    rows = sync.SqliteStore(tmp_path / "rows.db", last_resource=True)
    files = sync.FileStore(tmp_path / "files")
    kept = {"rows": rows, "files": files}
    with sync.CoordinationService(kept, journal=tmp_path / "journal.db") as service:
        (record,) = service.history()
        assert service.wait_for(record.coordination_id, timeout=30).success is bool(there)
        assert rows.fetch("SELECT count(*) AS n FROM t") == [{"n": there}]
        assert (files.get("1") is not None) is bool(there)


def test_a_retry_aborts_promptly_after_the_first_run_died_undecided(world: World) -> None:
    """Its lock on the file would block the service that is recovering the first run."""
    dies = DIES.replace('own.execute("CREATE TABLE t (n INT)")\n', "")
    dies = dies.replace("last_resource=True", 'last_resource="auto"')
    dies = dies.replace("service.transaction()", 'service.transaction(coordination_id="key")')
    world.service.start()
    assert run_program(dies, world.path.parent, "before").returncode == 9
    with contextlib.closing(world.connect()) as own:
        with (
            pytest.raises(TransactionAborted),
            world.service.transaction(coordination_id="key", timeout_seconds=30) as tx,
        ):
            tx.enlist(own)
            own.execute("INSERT INTO t VALUES (1)")
            tx.add("files", "put", key="1", value="x")
        assert tx.result is not None and "nothing was stored" in str(tx.result.error_message)
    assert world.numbers() == [] and world.files.get("1") is None
