"""Three processes run overlapping blocks and transactions, and are killed at random."""

import random
import signal
import sqlite3
import subprocess
import sys
from collections import Counter
from contextlib import closing
from pathlib import Path

import forked
import suite
from crash.random_blocks import FOLDERS, USERS
from unanimity.sync import CoordinationService, FileStore, SqliteStore

PROGRAM = suite.SUPPORT / "crash/random_blocks.py"


def run_processes(seed, count, folder):
    def start():
        command = [sys.executable, str(PROGRAM), f"{seed}-{next(numbers)}", "6"]
        return forked.Popen(command, cwd=folder)

    chance, numbers = random.Random(seed), iter(range(count))
    running, kills = [start() for _ in range(3)], 0
    for index in range(count):
        process = running.pop(chance.randrange(len(running)))
        try:
            process.wait(chance.random() if index % 2 else 200)
        except subprocess.TimeoutExpired:
            process.kill()
        assert process.wait() in (0, -signal.SIGKILL)
        kills += process.returncode != 0
        running += [start() for _ in range(index + 3 < count)]
    return kills


def test_every_acknowledged_write_survives_and_no_failed_one_does(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for folder in FOLDERS:
        Path("files", folder).mkdir(parents=True)
        Path("files", folder, "count").write_text("0")
    with closing(sqlite3.connect("rows.db", isolation_level=None)) as own:
        own.execute("PRAGMA journal_mode = WAL")
        own.execute("CREATE TABLE tokens (token TEXT, user TEXT, PRIMARY KEY (token, user))")
        own.execute("CREATE TABLE counts (user TEXT PRIMARY KEY, count INT)")
        own.executemany("INSERT INTO counts VALUES (?, 0)", [[it] for it in USERS])
    kills = run_processes(suite.seed(), suite.sized(gate=6, long=90), tmp_path)

    stores = {"files": FileStore("files"), "rows": SqliteStore("rows.db")}
    with CoordinationService(stores) as service:
        assert not service.stuck()
        found = {
            f"{it['token']}@{it['user']}" for it in stores["rows"].fetch("SELECT * FROM tokens")
        }
        counts = {it["user"]: it["count"] for it in stores["rows"].fetch("SELECT * FROM counts")}
    for folder in FOLDERS:
        found |= {f"{it.name}@{folder}" for it in Path("files", folder).glob("[tw]*")}
        counts[folder] = int(Path("files", folder, "count").read_text())

    lines = [it.split() for it in Path("log").read_text().splitlines()]
    endings = {unit: set(tokens) for event, unit, *tokens in lines if event == "ending"}
    ends = {unit: event for event, unit, *_ in lines}
    # A unit that was killed while it was ending counts entirely, or not at all.
    kept = [
        it for it in endings if ends[it] == "ok" or (ends[it] == "ending" and endings[it] & found)
    ]
    assert found == set().union(*map(endings.get, kept))
    written = Counter(it.partition("@")[2] for it in found if it.startswith("w"))
    assert counts == {place: written[place] for place in counts}
    print(kills, "kills,", dict(Counter(ends.values())), len(found), "writes")
    assert {"ok", "failed"} <= set(ends.values())
