"""Two copies of SQLite in one process share the file of a store or of a journal."""

from __future__ import annotations

import asyncio
import random
import signal
import sqlite3
import subprocess
import sys
import threading
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest
import sqlalchemy

import forked
import suite
from servers.sql_databases import ROUTES, Database
from unanimity import CoordinationService, PrepareRequest
from unanimity.stores import MemoryStore, SqliteStore
from waiting import eventually

INSERT = "INSERT INTO t VALUES (?)"
ROUNDS = suite.sized(gate=15, long=60)


@pytest.fixture(params=["wal", "delete"])
def path(tmp_path: Path, request: pytest.FixtureRequest) -> str:
    """A database that the application created, in each journal mode."""
    place = str(tmp_path / "rows.db")
    with closing(sqlite3.connect(place)) as database, database:
        database.execute(f"PRAGMA journal_mode = {request.param}")
        database.execute("CREATE TABLE t (id TEXT)")
    return place


def check(path: str, said: list[str]) -> None:
    """Check that each acknowledged write exists exactly once, and that the file is intact."""
    with closing(sqlite3.connect(path)) as database:
        there = [name for (name,) in database.execute("SELECT id FROM t")]
        assert sorted(there) == sorted(said)
        assert database.execute("PRAGMA integrity_check").fetchall() == [("ok",)]


async def write_beside(path: str, write: Callable[[str], None], *, at_once: bool) -> list[str]:
    """Write through the store and by `write`, which runs in threads."""
    said = []

    def outside(name: str) -> None:
        write(name)
        said.append(name)

    stores = {"rows": SqliteStore(path, "rows")}
    async with CoordinationService(stores, journal="memory:") as service:

        async def inside(name: str) -> None:
            async with service.transaction() as tx:
                tx.add("rows", "execute", statement=INSERT, parameters=[name])
            said.append(name)

        for number in range(ROUNDS):
            work = [asyncio.to_thread(outside, f"out-{number}"), inside(f"in-{number}")]
            if at_once:
                await asyncio.gather(*work)
            else:
                for one in work:
                    await one
    return said


@pytest.mark.parametrize("at_once", [True, False], ids=["at once", "in turns"])
@pytest.mark.parametrize("stays_open", [True, False], ids=["stays open", "opens each time"])
def test_a_program_writes_the_file_of_a_store_with_its_own_module(
    path: str, *, at_once: bool, stays_open: bool
) -> None:
    kept = sqlite3.connect(path, timeout=30, check_same_thread=False)

    def write(name: str) -> None:
        database = kept if stays_open else sqlite3.connect(path, timeout=30)
        with database:
            database.execute(INSERT, [name])
        if not stays_open:
            database.close()

    if not stays_open:
        kept.close()
    said = asyncio.run(write_beside(path, write, at_once=at_once))
    kept.close()
    check(path, said)


def test_a_program_writes_the_file_of_a_store_through_a_pool(path: str) -> None:
    engine = sqlalchemy.create_engine(f"sqlite:///{path}", connect_args={"timeout": 30})

    def write(name: str) -> None:
        with engine.begin() as connection:
            connection.execute(sqlalchemy.text("INSERT INTO t VALUES (:id)"), {"id": name})

    said = asyncio.run(write_beside(path, write, at_once=True))
    engine.dispose()
    check(path, said)


def test_stores_and_connections_come_and_go(path: str) -> None:
    seed = suite.seed()
    chance, said = random.Random(seed), []
    kept: list[sqlite3.Connection] = []

    async def use(number: int) -> None:
        stores = {"rows": SqliteStore(path, "rows")}
        async with CoordinationService(stores, journal="memory:") as service:
            for part in range(chance.randrange(3)):
                name = f"in-{number}-{part}"
                async with service.transaction() as tx:
                    tx.add("rows", "execute", statement=INSERT, parameters=[name])
                said.append(name)

    for number in suite.budgeted(range(ROUNDS)):
        if chance.random() < 0.4:
            kept.append(sqlite3.connect(path, timeout=30))
        if kept and chance.random() < 0.5:
            with kept[chance.randrange(len(kept))] as database:
                database.execute(INSERT, [f"out-{number}"])
            said.append(f"out-{number}")
        if kept and chance.random() < 0.4:
            kept.pop(chance.randrange(len(kept))).close()
        if chance.random() < 0.7:
            asyncio.run(use(number))
    for database in kept:
        database.close()
    check(path, said)


def test_the_module_waits_for_what_is_prepared(path: str) -> None:
    """As with another process, the module gets the lock or reports that the file is locked."""

    async def main() -> None:
        store = SqliteStore(path, "rows")
        statement = {"type": "execute", "statement": INSERT, "parameters": ["in"]}
        vote = await store.prepare_transaction(PrepareRequest("t", [statement], 30))
        assert vote.vote == "COMMIT"
        with closing(sqlite3.connect(path, timeout=0)) as database:
            assert database.execute("SELECT * FROM t").fetchall() == []
            with pytest.raises(sqlite3.OperationalError, match="database is locked"):
                database.execute(INSERT, ["out"])

        def wait() -> None:
            with closing(sqlite3.connect(path, timeout=30)) as database, database:
                database.execute(INSERT, ["out"])

        waiting = asyncio.create_task(asyncio.to_thread(wait))
        await asyncio.sleep(0)
        await store.commit_transaction("t")
        await waiting
        await store.close()

    asyncio.run(main())
    check(path, ["in", "out"])


def test_a_journal_is_read_with_the_module_while_its_service_works(tmp_path: Path) -> None:
    journal = str(tmp_path / "journal.db")

    def look() -> int:
        with closing(sqlite3.connect(journal, timeout=30)) as database:
            (count,) = database.execute("SELECT count(*) FROM coordination_transactions").fetchone()
        return int(count)

    async def main() -> None:
        stores = {"left": MemoryStore("left"), "right": MemoryStore("right")}
        async with CoordinationService(stores, journal=journal) as service:
            for number in range(ROUNDS):
                async with service.transaction() as tx:
                    tx.add("left", "put", key=str(number), value=1)
                    tx.add("right", "put", key=str(number), value=1)
                await asyncio.to_thread(look)

    for _ in range(2):
        asyncio.run(main())
    assert look() == 2 * ROUNDS
    with closing(sqlite3.connect(journal)) as database:
        assert database.execute("PRAGMA integrity_check").fetchall() == [("ok",)]


def descriptors() -> int:
    return len(list(Path("/proc/self/fd").iterdir()))


@pytest.mark.skipif(not Path("/proc/self/fd").is_dir(), reason="platform: it lists them otherwise")
def test_descriptors_of_closed_stores_are_released(tmp_path: Path) -> None:
    """They close immediately, or later if the file is open elsewhere, and never accumulate."""

    async def use(path: Path) -> None:
        stores = {"rows": SqliteStore(path)}
        async with CoordinationService(stores, journal="memory:") as service:
            async with service.transaction() as tx:
                tx.add("rows", "execute", statement="CREATE TABLE IF NOT EXISTS a (b)")
            await stores["rows"].fetch("SELECT * FROM a")

    asyncio.run(use(tmp_path / "first.db"))
    before = descriptors()
    for number in range(10):
        asyncio.run(use(tmp_path / f"{number}.db"))
    eventually(lambda: descriptors() < before + 10)
    kept = [sqlite3.connect(tmp_path / f"{number}.db") for number in range(10)]
    for database in kept:
        database.execute("SELECT * FROM a").fetchall()
    for number in range(10):
        asyncio.run(use(tmp_path / f"{number}.db"))
    beside = descriptors()
    for number in range(10):
        asyncio.run(use(tmp_path / f"{number}.db"))
    eventually(lambda: descriptors() < beside + 10, "descriptors that had to stay open are reused")
    for database in kept:
        database.close()
    for _ in range(10):
        asyncio.run(use(tmp_path / "first.db"))
    eventually(lambda: descriptors() < before + 10)


def test_foreign_keys_are_enforced_where_the_program_says_so(path: str) -> None:
    with closing(sqlite3.connect(path)) as database, database:
        database.execute("CREATE TABLE parent (id INTEGER PRIMARY KEY)")
        database.execute("CREATE TABLE child (parent INTEGER REFERENCES parent)")

    async def add(store: SqliteStore, name: str) -> str:
        statement = {"type": "execute", "statement": "INSERT INTO child VALUES (7)"}
        vote = await store.prepare_transaction(PrepareRequest(name, [statement], 30))
        await store.abort_transaction(name)
        await store.close()
        return vote.vote

    async def main() -> list[str]:
        chosen = (None, True, None, False, None)
        stores = [SqliteStore(path, foreign_keys=one) for one in chosen]
        return [await add(store, f"t{number}") for number, store in enumerate(stores)]

    assert asyncio.run(main()) == ["COMMIT", "ABORT", "ABORT", "COMMIT", "COMMIT"]


KILLED = """
import asyncio, itertools, os, sqlite3, sys, threading
from unanimity import CoordinationService
from unanimity.stores import SqliteStore

path, who = sys.argv[1:]
INSERT = "INSERT INTO t VALUES (?)"

def say(name):
    # In one piece: two threads do.
    os.write(1, f"{name}\\n".encode())

def outside():
    for number in itertools.count():
        with sqlite3.connect(path, timeout=30) as database:
            database.execute(INSERT, [f"{who}-out-{number}"])
        database.close()
        say(f"{who}-out-{number}")

async def main():
    stores = {"rows": SqliteStore(path, "rows")}
    async with CoordinationService(stores, journal=f"{path}-{who}.journal") as service:
        threading.Thread(target=outside, daemon=True).start()
        for number in itertools.count():
            async with service.transaction() as tx:
                tx.add("rows", "execute", statement=INSERT, parameters=[f"{who}-in-{number}"])
            say(f"{who}-in-{number}")

asyncio.run(main())
"""


@pytest.mark.sampled(every=2)
def test_a_process_with_both_copies_is_killed_and_loses_nothing(path: str) -> None:
    said: list[str] = []
    for who in suite.sized(gate="ab", long="abc"):
        program = [sys.executable, "-c", KILLED, path, who]
        with forked.Popen(program, stdout=subprocess.PIPE, text=True) as process:
            assert process.stdout
            timer = threading.Timer(60, process.kill)
            timer.start()
            for line in process.stdout:
                said.append(line.strip())
                if len(said) % ROUNDS == 0:
                    process.send_signal(signal.SIGKILL)
            timer.cancel()
        assert process.returncode == -signal.SIGKILL
    with closing(sqlite3.connect(path)) as database:
        there = [name for (name,) in database.execute("SELECT id FROM t")]
        assert len(there) == len(set(there))
        assert set(said) <= set(there)
        assert database.execute("PRAGMA integrity_check").fetchall() == [("ok",)]


@pytest.mark.parametrize("route", ROUTES)
async def test_no_later_transaction_sees_a_temporary_object(route, request):
    database = Database("sqlite", request)
    database.sql("CREATE TABLE t (n)")
    async with database.served() as served:
        for statement in (
            "CREATE TEMP TABLE t (n INTEGER PRIMARY KEY AUTOINCREMENT)",
            "CREATE VIRTUAL TABLE temp.t USING fts5(n)",
            "CREATE TEMP VIEW t AS SELECT 1 AS n",
            "CREATE TEMP TRIGGER g BEFORE INSERT ON t BEGIN SELECT RAISE(IGNORE); END",
        ):
            await served.execute(route, statement)
            await served.execute(route, "INSERT INTO t VALUES (floor(1.5))")
    assert database.sql("SELECT n FROM t") == [{"n": 1}] * 4


@pytest.mark.parametrize("action", ["RESTRICT", "CASCADE"])
async def test_dropping_temporary_tables_has_no_other_effect(tmp_path, action):
    rows = SqliteStore(tmp_path / "rows.db", foreign_keys=True)
    async with CoordinationService({"rows": rows}, journal="memory:") as service:
        async with service.transaction() as tx:
            for statement in (
                "CREATE TABLE kept AS SELECT 1 AS n",
                f"CREATE TEMP TABLE child (n REFERENCES parent ON DELETE {action})",
                "CREATE TEMP TRIGGER g AFTER DELETE ON child BEGIN DELETE FROM kept; END",
                "CREATE TEMP TABLE parent (n PRIMARY KEY)",
                "INSERT INTO parent VALUES (1)",
                "INSERT INTO child VALUES (1)",
            ):
                tx.on(rows).execute(statement)
        assert await rows.fetch("SELECT n FROM kept") == [{"n": 1}]
