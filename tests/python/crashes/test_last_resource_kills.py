"""Kills around the deciding commit of a last resource, followed by recovery in a new process.

The PostgreSQL server of these tests does not allow prepared transactions. The engine and the stores
have crash points before and after the commit. While the commit is in flight, a proxy kills the
process, and may deliver the commit after recovery.
"""

from __future__ import annotations

import json
import os
import signal
import sqlite3
import subprocess
import sys
from concurrent.futures import Future
from pathlib import Path
from typing import Any

import psycopg
import pytest

import forked
from crash.armed import run_armed
from crash.last_child import COUNT, LastWorld
from faulty.postgres_proxy import PostgresProxy
from servers.mariadb_server import MariaDbServer
from servers.postgres_cluster import PostgresCluster
from servers.server_places import free_port
from suite import SUPPORT, rotated, sized
from unanimity import CoordinationService
from user_code.own_consensus import Agreement

BOUND = 60.0
PLACES = ["postgres", "mariadb", "sqlite"]

FORWARD = [
    "before_record:begin",
    "after_record:begin",
    "before_ask:prepare:files",
    "after_ask:prepare:files",
    "before_ask:decide:rows",
    "store_decide:rows",
    "store_deciding:rows",
    "store_decided:rows",
    "after_ask:decide:rows",
    "before_record:decision",
    "before_sync:decision",
    "after_record:decision",
    "before_ask:commit:files",
    "store_commit:files",
    "store_committed:files",
    "after_ask:commit:files",
    "before_record:end",
    "after_record:end",
]
TWICE = [
    ("store_deciding:rows", point)
    for point in (
        "before_ask:read:rows",
        "after_ask:read:rows",
        "before_ask:forbid:rows",
        "store_forbid:rows",
        "store_forbidden:rows",
        "after_ask:forbid:rows",
        "before_record:decision",
        "before_ask:abort:files",
    )
] + [
    ("store_decided:rows", point)
    for point in (
        "after_ask:read:rows",
        "before_record:decision",
        "after_record:decision",
        "store_commit:files",
        "store_committed:files",
    )
]


@pytest.fixture(params=sized(gate=PLACES, long=rotated(PLACES, every=3)))
def place(request: Any, unprepared: PostgresCluster, tmp_path: Path) -> str:
    """A database with an empty table, for the last resource."""
    if request.param == "sqlite":
        path = tmp_path / "rows.db"
        with sqlite3.connect(path) as plain:
            plain.execute("CREATE TABLE t (n INTEGER PRIMARY KEY)")
        plain.close()
        return str(path)
    if request.param == "mariadb":
        server: MariaDbServer = request.getfixturevalue("mariadb")
        return server.database_with("CREATE TABLE t (n INT PRIMARY KEY)")
    return table_in(unprepared)


def table_in(server: PostgresCluster) -> str:
    """Create a database with an empty table."""
    return server.database_with("CREATE TABLE t (n INT PRIMARY KEY)")


def kill_at_commit(proxy: PostgresProxy, mode: str, role: str, folder: Path, place: str) -> None:
    """Run `crash.last_child`, and kill it when its first deciding commit reaches the proxy."""
    environment = {**os.environ, "PYTHONPATH": str(SUPPORT)}
    command = [sys.executable, "-m", "crash.last_child", role, str(folder), place]
    # Arm the proxy first: the process may commit before this thread runs again.
    started: Future[subprocess.Popen[bytes]] = Future()
    proxy.on_decision = lambda: started.result(BOUND).kill()
    proxy.mode = mode
    process = forked.Popen(command, env=environment, cwd=SUPPORT)
    started.set_result(process)
    assert process.wait(BOUND) == -signal.SIGKILL


def die(role: str, folder: Path, place: str, armed: str) -> None:
    """Run a process that must be killed at the given crash point."""
    ended = run_armed("last_child", [role, str(folder), place], armed)
    assert ended.returncode == -signal.SIGKILL, f"{armed} was not reached: {ended.stderr[-2000:]}"


def recover(folder: Path, place: str) -> dict[str, Any]:
    """Recover in a new process, check atomicity, and return its report."""
    ended = run_armed("last_child", ["heir", str(folder), place])
    assert ended.returncode == 0, ended.stderr[-2000:]
    found: dict[str, Any] = json.loads(ended.stdout)
    assert found["left"] == [] and found["fresh"] == "committed", found
    check(folder, found["rows"], found["states"])
    return found


def check(folder: Path, rows: list[int], states: dict[str, str]) -> None:
    """Check that the rows, the files, the journal and the reported outcomes agree."""
    in_files = {int(path.name) for path in (folder / "files").iterdir() if path.name.isdigit()}
    assert set(rows) == in_files
    # The last end record may not be on disk yet.
    committed = {int(name[1:]) for name, state in states.items() if state.startswith("commit")}
    assert committed == in_files
    assert set(states.values()) <= {"committed", "committing", "aborted"}
    told = (folder / "told").read_text().split("\n") if (folder / "told").exists() else []
    for line in filter(None, told):
        number, outcome = line.split()
        assert (outcome == "committed") == (int(number) in in_files), line


@pytest.mark.sampled(every=11)
@pytest.mark.parametrize("point", FORWARD)
def test_killed_around_the_deciding_commit(point: str, place: str, tmp_path: Path) -> None:
    die("work", tmp_path, place, f"{point}#3")
    found = recover(tmp_path, place)
    later = FORWARD.index(point) >= FORWARD.index("store_decided:rows")
    assert (2 in found["rows"]) == later


@pytest.mark.sampled(every=18)
@pytest.mark.parametrize("point", FORWARD)
def test_the_row_decides_after_a_kill_next_to_raft(
    point: str, unprepared: PostgresCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("LAST_CHILD_RAFT", f"127.0.0.1:{free_port()}")
    test_killed_around_the_deciding_commit(point, table_in(unprepared), tmp_path)
    assert (tmp_path / "raft").exists()


@pytest.mark.long
@pytest.mark.parametrize("place", ["sqlite"], indirect=True)
async def test_a_node_with_another_file_leaves_the_decision_to_the_row(
    place: str, tmp_path: Path
) -> None:
    consensus = Agreement()

    def node(file: str) -> CoordinationService:
        world = LastWorld(tmp_path, file)
        stores = {"rows": world.rows, "files": world.files, "looks": world.looks}
        return CoordinationService(stores, consensus, journal=tmp_path / "journal.db")

    elsewhere = str(tmp_path / "elsewhere.db")
    async with node(elsewhere):
        pass
    die("work", tmp_path, place, "store_decided:rows#3")
    async with node(elsewhere) as other:
        assert not await other.abort_coordination("c2", "its machine is down")
        assert "c2" not in consensus.standing and not (tmp_path / "files" / "2").exists()
        async with node(place) as returned:
            assert await returned.wait_for("c2", timeout=BOUND)
    assert consensus.standing["c2"] == "COMMIT" and (tmp_path / "files" / "2").exists()


@pytest.mark.sampled(every=10)
@pytest.mark.parametrize(("first", "second"), TWICE)
def test_killed_again_during_recovery(first: str, second: str, place: str, tmp_path: Path) -> None:
    die("work", tmp_path, place, f"{first}#3")
    die("heir", tmp_path, place, second)
    found = recover(tmp_path, place)
    assert (2 in found["rows"]) == (first == "store_decided:rows")


@pytest.mark.sampled(every=7)
@pytest.mark.parametrize("point", [point for point in FORWARD if "store_deci" not in point])
def test_killed_around_the_commit_of_an_enlisted_connection(
    point: str, unprepared: PostgresCluster, tmp_path: Path
) -> None:
    dsn = table_in(unprepared)
    die("enlist", tmp_path, dsn, f"{point}#3")
    found = recover(tmp_path, dsn)
    later = FORWARD.index(point) >= FORWARD.index("store_decided:rows")
    assert (2 in found["rows"]) == later


@pytest.mark.parametrize("mode", ["lose_answer", "lose_commit"])
def test_killed_while_the_commit_of_an_enlisted_connection_is_on_its_way(
    mode: str, unprepared: PostgresCluster, tmp_path: Path
) -> None:
    dsn = table_in(unprepared)
    with PostgresProxy(unprepared.port) as proxy:
        proxy.decides = lambda data: b"COMMIT;" in data and b"INSERT" not in data
        through = dsn.replace(f":{unprepared.port}", f":{proxy.port}")
        kill_at_commit(proxy, mode, "enlist", tmp_path, through)
        found = recover(tmp_path, dsn)
        assert found["rows"] == ([0, 1000] if mode == "lose_answer" else [1000])


@pytest.mark.parametrize("mode", ["lose_answer", "lose_commit", "hold"])
def test_killed_while_the_commit_is_on_its_way(
    mode: str, unprepared: PostgresCluster, tmp_path: Path
) -> None:
    dsn = table_in(unprepared)
    with PostgresProxy(unprepared.port) as proxy:
        through = dsn.replace(f":{unprepared.port}", f":{proxy.port}")
        assert through != dsn
        kill_at_commit(proxy, mode, "work", tmp_path, through)
        found = recover(tmp_path, dsn)
        assert len(found["rows"]) <= COUNT
        answer = proxy.send_held()
        assert mode != "hold" or b"unanimity_decisions" in answer, "it was not refused by the key"
    with psycopg.connect(dsn) as connection:
        rows = [n for (n,) in connection.execute("SELECT n FROM t").fetchall()]
    check(tmp_path, rows, found["states"])
