"""The databases and processes of the upgrade tests. Every process is killed at the end."""

from __future__ import annotations

import contextlib
import json
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from servers.postgres_cluster import PostgresCluster
from servers.server_places import free_ports
from suite import SUPPORT
from unanimity._engine import JournalReader
from unanimity._observe.history.records import history_filter

PROGRAM = SUPPORT / "upgrade/upgrade_worker.py"
NEW = Path(sys.executable)
PATIENCE_SECONDS = 120.0
TABLE = "CREATE TABLE work (id text PRIMARY KEY)"


@dataclass
class Shop:
    """Two databases with a table for the work, and a journal."""

    server: PostgresCluster
    folder: Path
    journal: str
    a: str
    b: str

    @contextlib.contextmanager
    def spawn(self, python: Path, **more: Any) -> Iterator[subprocess.Popen[str]]:
        """Start the program under a version."""
        places = {name: self.server.dsn(getattr(self, name)) for name in ("a", "b")}
        settings = {"journal": self.journal, "kinds": ["transaction"], **places, **more}
        with (self.folder / "log").open("a") as log:
            process = subprocess.Popen(
                [python, PROGRAM, json.dumps(settings)],
                cwd=self.folder,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                text=True,
            )
        with process:
            try:
                yield process
            finally:
                process.kill()

    @contextlib.contextmanager
    def start(self, python: Path, **more: Any) -> Iterator[subprocess.Popen[str]]:
        """Start the program under a version, and wait until it serves."""
        with self.spawn(python, **more) as process:
            self.line(process, "serves")
            yield process

    def prints(self, process: subprocess.Popen[str], wanted: str) -> bool:
        """Whether the process prints this line before it exits. Fails if it does neither."""
        assert process.stdout is not None
        deadline = time.monotonic() + PATIENCE_SECONDS
        watchdog = threading.Timer(PATIENCE_SECONDS, process.kill)
        watchdog.start()
        try:
            has_printed = wanted in (line.strip() for line in process.stdout)
        finally:
            watchdog.cancel()
        assert time.monotonic() < deadline, f"never printed: {wanted}\n{self.log()}"
        return has_printed

    def line(self, process: subprocess.Popen[str], wanted: str) -> None:
        assert self.prints(process, wanted), self.log()

    def log(self) -> str:
        return (self.folder / "log").read_text(encoding="utf-8")

    def rows(self, database: str) -> set[str]:
        return {row[0] for row in self.server.query(database, "SELECT id FROM work")}

    def until(self, done: Callable[[], bool], what: str) -> None:
        deadline = time.monotonic() + PATIENCE_SECONDS
        while not done():
            assert time.monotonic() < deadline, f"never: {what}\n{self.log()}"
            time.sleep(0.05)

    def has_rows(self, count: int) -> bool:
        return len(self.rows(self.a)) >= count

    def work_and_kill(self, python: Path, prefix: str, **more: Any) -> None:
        """Let a process work until it has written some rows, and kill it in the middle."""
        enough = len(self.rows(self.a)) + 20
        with self.start(python, prefix=prefix, **more) as process:
            self.until(partial(self.has_rows, enough), "it works")
            process.kill()

    def finish(self, python: Path) -> None:
        """Run a process until it has finished the work that others left open."""
        with self.start(python, is_last=True) as process:
            self.line(process, "finished")

    def lines(self, file: str) -> list[str]:
        """Return the lines that the processes have written to a file."""
        noted = self.folder / file
        return noted.read_text(encoding="utf-8").splitlines() if noted.exists() else []

    def handled(self) -> int:
        """The number of events that were handled."""
        seen = self.folder / "seen"
        return seen.read_text(encoding="utf-8").count("\n") if seen.exists() else 0

    def has_handled(self, count: int) -> bool:
        return self.handled() >= count

    def states(self) -> dict[str, str]:
        """The state of each coordination."""
        reader = JournalReader(self.journal, False)
        try:
            rows = reader.history(history_filter(None, None, None, None, 100_000, outline=True))
        finally:
            reader.close()
        return {row["coordination_id"]: row["state"] for row in rows}

    def check(self) -> None:
        """Check that each piece of work is in both databases or in none, as the journal says."""
        rows, states = self.rows(self.a), self.states()
        assert rows == self.rows(self.b), "a row is in one database only"
        assert {id for id, state in states.items() if state == "committed"} <= rows
        # The last record may come a moment after the last row.
        assert {states[id] for id in rows} <= {"committed", "committing"}
        assert self.server.prepared() == []


def make_shop(server: PostgresCluster, folder: Path, journal: str) -> Shop:
    a, b = server.create_database(), server.create_database()
    for database in (a, b):
        server.query(database, TABLE)
    return Shop(server, folder, journal, a, b)


def three_nodes(folder: Path) -> dict[str, dict[str, Any]]:
    """Return the options of the nodes of a new cluster."""
    ports = dict(zip("xyz", free_ports(3), strict=True))
    return {
        node: {
            "node_id": node,
            "cluster_nodes": [f"{id}=127.0.0.1:{port}" for id, port in ports.items()],
            "data_dir": str(folder / node),
            "secret": "the secret of a cluster in a test",
        }
        for node in ports
    }
