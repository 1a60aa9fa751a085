"""After any kill, an event and a later change exist once exactly if their row has committed.

They are also in the order of the rows. The databases are read without the package.
"""

from __future__ import annotations

import json
import os
import random
import signal
import sqlite3
import sys
from contextlib import closing
from pathlib import Path

import pytest

import forked
from crash.after_commit_child import KEYS
from crash.armed import run_armed
from crash.points import AFTER_COMMIT, Case
from servers.journal_databases import journal_dsn
from servers.server_places import free_port
from suite import SUPPORT
from waiting import eventually


class World:
    """Two databases and a journal."""

    def __init__(self, folder: Path, journal: str, mode: str) -> None:
        self.folder, self.arguments = folder, [str(folder), journal, mode]
        (folder / "told").touch()
        for name in ("rows", "copies"):
            self.query(name, "PRAGMA journal_mode=WAL")
            self.query(name, "CREATE TABLE t (place INTEGER PRIMARY KEY, number INTEGER NOT NULL)")

    def query(self, name: str, statement: str) -> list[int]:
        with closing(sqlite3.connect(self.folder / f"{name}.db")) as connection:
            return [value for (value,) in connection.execute(statement)]

    def told(self) -> list[int]:
        return [int(it) for it in (self.folder / "told").read_text().split()]

    def run(self, role: str, armed: str = "") -> str:
        ended = run_armed("after_commit_child", [role, *self.arguments], armed)
        assert ended.returncode == (-signal.SIGKILL if armed else 0), ended.stderr[-2000:]
        return ended.stdout

    def recover_and_check(self) -> list[int]:
        events = json.loads(self.run("heir"))
        select = "SELECT number FROM t ORDER BY place"
        rows, copies = self.query("rows", select), self.query("copies", select)
        assert set(self.told()) <= set(rows) and len(set(rows)) == len(rows)
        for key in range(KEYS):
            expected = [it for it in rows if it % KEYS == key]
            assert events[key] == [it for it in copies if it % KEYS == key] == expected
        return rows


@pytest.fixture(params=["file", "postgres", "raft"])
def journal(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    if request.param == "postgres":
        return journal_dsn(request.getfixturevalue("postgres"))
    return str(tmp_path / "j.db") if request.param == "file" else f"raft:127.0.0.1:{free_port()}"


@pytest.mark.sampled(every=7)
@pytest.mark.parametrize("mode", ["prepared", "last"])
@pytest.mark.parametrize("case", AFTER_COMMIT, ids=lambda it: it.name)
def test_killed_at(case: Case, mode: str, tmp_path: Path) -> None:
    world, armed = World(tmp_path, str(tmp_path / "j.db"), mode), f"{case.point}#{case.count}"
    if mode == "last":
        armed = armed.replace(":commit:", ":decide:")
    world.run("work", case.first or armed)
    if case.first:
        world.run("heir", armed)
    assert world.recover_and_check()


@pytest.mark.long
def test_a_process_with_only_the_voter_recovers_the_transaction(
    journal: str, tmp_path: Path
) -> None:
    world = World(tmp_path, journal, "prepared")
    world.run("work", "after_ask:commit:rows#2")
    world.run("voter")
    assert world.recover_and_check() == [0, 1]


@pytest.mark.long
@pytest.mark.parametrize("mode", ["prepared", "last"])
def test_killed_at_random(journal: str, mode: str, tmp_path: Path) -> None:
    seed = int(os.environ.get("SEED") or random.randrange(2**32))
    print(f"SEED={seed}")
    chance, world = random.Random(seed), World(tmp_path, journal, mode)
    command = [sys.executable, "-m", "crash.after_commit_child", "work", *world.arguments]
    for _ in range(3):
        enough = len(world.told()) + chance.randrange(5, 40)
        with forked.Popen(command, env={**os.environ, "CALLERS": "4"}, cwd=SUPPORT) as process:
            try:
                eventually(lambda enough=enough: len(world.told()) >= enough, "enough commits")
            finally:
                process.kill()
    assert len(world.recover_and_check()) >= 5
