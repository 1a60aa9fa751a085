"""Forking is safe for the parent and the child, whatever other threads are doing."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

import unanimity
from servers.postgres_cluster import PostgresCluster
from suite import sized


def run(source: str, *arguments: str, timeout: float) -> subprocess.CompletedProcess[str]:
    """Without the prelude of `boundary.programs`: what is imported before a fork matters here."""
    program = [sys.executable, "-W", "ignore", "-c", source, *arguments]
    return subprocess.run(program, capture_output=True, text=True, timeout=timeout, check=False)


BUSY = """
import asyncio, gc, logging, os, signal, sqlite3, sys, threading
from unanimity import CoordinationService
from unanimity.stores import FileStore, MemoryStore, SqliteStore

folder, children = sys.argv[1], int(sys.argv[2])
INSERT = "INSERT INTO t VALUES (?)"


class Formats(logging.Handler):
    # Into no file: CPython holds the lock of a buffered one for ever in a child that was forked
    # while another thread wrote to it.
    def emit(self, record):
        self.format(record)


logging.basicConfig(level=logging.DEBUG, handlers=[Formats()])
done = threading.Event()


async def read(rows):
    while not done.is_set():
        await rows.fetch("SELECT count(*) FROM t, t AS u WHERE t.id < u.id")


async def write(service, who):
    number = 0
    while not done.is_set():
        number += 1
        async with service.transaction() as tx:
            tx.add("rows", "execute", statement=INSERT, parameters=[f"{who}-{number}"])
            tx.add("files", "put", key=f"{who}.txt", value="x")


async def work():
    rows = SqliteStore(f"{folder}/rows.db")
    stores = {"rows": rows, "files": FileStore(f"{folder}/files")}
    async with CoordinationService(stores, journal=f"{folder}/parent.db") as service:
        await asyncio.gather(read(rows), write(service, "parent"))


async def come_and_go():
    while not done.is_set():
        stores = {"files": FileStore(f"{folder}/others"), "rows": SqliteStore(f"{folder}/other.db")}
        async with CoordinationService(stores, journal="memory:") as service:
            await stores["rows"].fetch("SELECT 1")


async def live(number):
    stores = {"rows": SqliteStore(f"{folder}/rows.db"), "cache": MemoryStore("cache")}
    async with CoordinationService(stores, journal=f"{folder}/{number}.db") as service:
        async with service.transaction() as tx:
            tx.add("rows", "execute", statement=INSERT, parameters=[f"child-{number}"])
            tx.add("cache", "put", key="a", value=1)


with sqlite3.connect(f"{folder}/rows.db") as database:
    database.execute("CREATE TABLE t (id TEXT)")
database.close()
# Nobody refers to it in the child, which must not wait for its threads when it goes.
forgotten = SqliteStore(f"{folder}/rows.db")
asyncio.run(forgotten.fetch("SELECT 1"))
threads = [threading.Thread(target=lambda w=w: asyncio.run(w())) for w in (work, come_and_go)]
for thread in threads:
    thread.start()
for number in range(children):
    child = os.fork()
    if child == 0:
        signal.alarm(60)
        code = 1
        try:
            del forgotten
            gc.collect()
            asyncio.run(live(number))
            code = 0
        finally:
            os._exit(code)
    status = os.waitpid(child, 0)[1]
    if status:
        print(f"child {number} ended with {status}", flush=True)
        os._exit(1)
done.set()
for thread in threads:
    thread.join()
with sqlite3.connect(f"{folder}/rows.db") as database:
    (there,) = database.execute("SELECT count(*) FROM t WHERE id LIKE 'child-%'").fetchone()
    assert there == children, there
    assert database.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
"""


def test_children_of_a_busy_parent_do_their_work(tmp_path: Path) -> None:
    done = run(BUSY, str(tmp_path), sized(gate="3", long="25"), timeout=300)
    assert done.returncode == 0, done.stdout + done.stderr


HOOKS = """
import asyncio, os, threading, time

# Hooks run in the opposite order: this one lets other threads run behind all of the package's.
os.register_at_fork(before=lambda: time.sleep(0.01))

from unanimity import CoordinationService
from unanimity.stores import MemoryStore

begun, done = threading.Event(), threading.Event()


async def come():
    async with CoordinationService({"memory": MemoryStore()}, journal="memory:"):
        begun.set()


def come_and_go():
    while not done.is_set():
        asyncio.run(come())


thread = threading.Thread(target=come_and_go)
thread.start()
begun.wait()
for _ in range(20):
    if (child := os.fork()) == 0:
        os._exit(0)
    assert os.waitpid(child, 0)[1] == 0
done.set()
thread.join()
"""


def test_a_fork_whose_hooks_let_other_threads_run_comes_to_its_end() -> None:
    done = run(HOOKS, timeout=120)
    assert done.returncode == 0, done.stdout + done.stderr


IMPORTS = """
import os, signal, sys, threading

reached, may_go_on = threading.Event(), threading.Event()
parent, runs = os.getpid(), []


def hold(frame, event, argument):
    # Stops this thread in the body of a module that the first service imports.
    if frame.f_code.co_name == "<module>" and frame.f_globals["__name__"] == NAME:
        runs.append(os.getpid())
        if os.getpid() == parent:
            reached.set()
            may_go_on.wait()


def make_service():
    sys.settrace(hold)
    CoordinationService({"memory": MemoryStore()}, journal="memory:")


def begin_import():
    thread.start()
    reached.wait()


NAME, case = "unanimity._config.reading", sys.argv[1]
thread = threading.Thread(target=make_service)
# Hooks run in the opposite order: this one comes after the package's, the next one before it.
if case == "begun in a later hook":
    os.register_at_fork(before=begin_import)

from unanimity import CoordinationService, MemoryStore, _forks

_forks._WAIT_SECONDS = 0.01 if case == "endless" else 60
if case == "under way":
    os.register_at_fork(before=may_go_on.set)
if case != "begun in a later hook":
    begin_import()
if (child := os.fork()) == 0:
    signal.alarm(60)
    if case != "endless":
        make_service()
    print(runs.count(os.getpid()), NAME in sys.modules, flush=True)
    os._exit(0)
may_go_on.set()
thread.join()
sys.exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
"""


@pytest.mark.parametrize(
    ("case", "runs_in_child"), [("under way", 0), ("begun in a later hook", 1), ("endless", 0)]
)
def test_a_child_does_not_wait_for_the_import_of_another_thread(
    case: str, runs_in_child: int
) -> None:
    done = run(IMPORTS, case, timeout=120)
    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout.split() == [str(runs_in_child), "True"]


def test_no_module_has_a_property_whose_lock_a_fork_can_leave_taken() -> None:
    package = Path(unanimity.__file__).parent
    pattern = re.compile(r"functools(\.| import .*)cached_property")
    found = [path.name for path in package.rglob("*.py") if pattern.search(path.read_text("utf-8"))]
    # The other two only recognize such properties in the classes of users.
    assert sorted(found) == ["_pydantic_ai_deps.py", "forks.py", "objects.py"]


PLACES = """
import asyncio, os, signal, sys
from unanimity import PostgresStore, PrepareRequest


async def prepare(rows, name):
    operation = {"store": "rows", "type": "execute", "statement": f"CREATE TABLE {name} ()"}
    answer = await rows.prepare_transaction(PrepareRequest(name, [operation], 20))
    assert answer.vote == "COMMIT", answer


reading, writing = os.pipe()
rows = PostgresStore(sys.argv[1], "rows")
loop = asyncio.new_event_loop()
loop.run_until_complete(prepare(rows, "parent"))
if (child := os.fork()) == 0:
    signal.alarm(60)
    os.read(reading, 1)
    asyncio.run(prepare(PostgresStore(sys.argv[1], "rows"), "child"))
    os._exit(0)
loop.run_until_complete(rows.commit_transaction("parent"))
os.write(writing, b"!")
sys.exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
"""


def test_a_child_gets_the_place_for_a_prepared_transaction_that_its_parent_had() -> None:
    with PostgresCluster(max_prepared_transactions=1) as server:
        done = run(PLACES, server.dsn("postgres"), timeout=120)
    assert done.returncode == 0, done.stdout + done.stderr


THREADS = """
import asyncio, os, signal, sys, threading
from unanimity import FileStore

done = threading.Event()


async def use_a_thread_of_the_engine(folder):
    files = FileStore(f"{sys.argv[1]}/{folder}")
    await files.get("nothing")
    await files.close()


async def come_and_go(folder):
    while not done.is_set():
        await use_a_thread_of_the_engine(folder)


async def many():
    await asyncio.gather(*(come_and_go(f"parent{number}") for number in range(8)))


def fork(number):
    if (child := os.fork()) == 0:
        signal.alarm(60)
        asyncio.run(use_a_thread_of_the_engine(number))
        os._exit(0)
    return child


asyncio.run(use_a_thread_of_the_engine("first"))
thread = threading.Thread(target=asyncio.run, args=[many()])
thread.start()
try:
    for _ in range(int(sys.argv[2])):
        children = [fork(number) for number in range(10)]
        ends = [os.waitpid(child, 0)[1] for child in children]
        assert not any(ends), ends
finally:
    done.set()
    thread.join()
"""


def test_a_child_starts_threads_whenever_those_of_its_parent_started(tmp_path: Path) -> None:
    """Without the allocator's lock, about one child in 700 hangs."""
    done = run(THREADS, str(tmp_path), sized(gate="3", long="40", release="200"), timeout=300)
    assert done.returncode == 0, done.stderr
