"""Random faults in servers, in the network in front of them, and in the program under load.

The load is in `torture_load`, and the checks are in `torture_world`. Invariants: each server has
one fault at a time, and every kind occurs once before any repeats; a fault is over when its method
returns; each fault is reported with its time. The seed determines the faults, but not the
interleaving.
"""

from __future__ import annotations

import contextlib
import os
import random
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from faulty.small_disk import SmallDisk
from faulty.torture_wire import Wire
from faulty.torture_world import Addresses
from servers.mariadb_server import MariaDbServer
from servers.postgres_cluster import PostgresCluster
from servers.redis_server import RedisServer

HERE = Path(__file__).parent
PATIENCE = 90.0


class Program:
    """The service's process, which can be killed or closed cleanly, and restarted."""

    def __init__(self, at: Addresses, seed: int) -> None:
        """Nothing runs yet."""
        self._at = at
        self._seed = seed
        self._runs = 0
        self._process: subprocess.Popen[str] | None = None

    def start(self) -> None:
        """Start it, and wait until it is working."""
        until = time.monotonic() + PATIENCE
        while True:
            self._process = self._begin(f"{self._seed}.{self._runs}")
            self._runs += 1
            assert self._process.stdout is not None
            line = self._process.stdout.readline()
            if line == "ready\n":
                return
            errors = (self._at.path / "errors").read_text()[-4000:]
            # A service cannot start while a store is unavailable or its disk is full, so retry.
            is_refused = "unanimity._exceptions.StoreError" in errors or "cannot use the" in errors
            assert is_refused and time.monotonic() < until, errors
            self._process.communicate()

    def _begin(self, seed: str) -> subprocess.Popen[str]:
        command = [sys.executable, str(HERE / "torture_load.py"), self._at.text(), seed]
        errors = (self._at.path / "errors").open("a")
        pipes: Any = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": errors}
        with errors:
            return subprocess.Popen(command, text=True, start_new_session=True, **pipes)

    def _expect(self, word: str) -> None:
        assert self._process is not None and self._process.stdout is not None
        line = self._process.stdout.readline()
        errors = (self._at.path / "errors").read_text()[-4000:]
        assert line == f"{word}\n", f"the program said {line!r} in place of {word!r}:\n{errors}"

    def kill(self) -> None:
        """Kill it."""
        assert self._process is not None
        self._process.kill()
        self._process.communicate()

    def close(self, word: str = "close") -> None:
        """Let it finish its running work and close its service."""
        assert self._process is not None and self._process.stdin is not None
        self._process.stdin.write(f"{word}\n")
        self._process.stdin.flush()
        overdue = threading.Timer(PATIENCE, self._process.kill)
        overdue.start()
        try:
            self._expect("closed")
            self._process.communicate()
        finally:
            overdue.cancel()

    def settle(self) -> None:
        """Run another process that waits until all coordinations have finished."""
        process = self._begin("settle")
        _, _ = process.communicate(timeout=PATIENCE)
        errors = (self._at.path / "errors").read_text()[-4000:]
        assert process.returncode == 0, f"settling ended with {process.returncode}:\n{errors}"


class Faults:
    """Injects faults sequentially."""

    def __init__(
        self,
        servers: tuple[PostgresCluster, MariaDbServer, RedisServer],
        database: tuple[str, str],
        wires: dict[str, Wire],
        program: Program,
        disk: SmallDisk | None,
        seed: int,
    ) -> None:
        """`database` names the database in both PostgreSQL and MariaDB."""
        self._postgres, self._mariadb, self._redis = servers
        self._rows, self._there = database
        self._wires = wires
        self._program = program
        self._disk = disk
        self._chance = random.Random(seed)
        self._never = threading.Event()
        self.told: list[tuple[float, str]] = []
        decks: dict[str, list[Callable[[], None]]] = {
            "postgres": [
                *(self.kill_postgres, self.restart_postgres, self.stop_postgres),
                *(self.end_sessions, self.cancel_queries, self.migrate_postgres),
                *(self.lock_postgres, self.hurry_postgres, self.isolate_postgres),
            ],
            "mariadb": [
                *(self.kill_mariadb, self.stop_mariadb, self.end_mariadb_sessions),
                self.migrate_mariadb,
            ],
            "redis": [self.kill_redis, self.stop_redis, self.end_redis_sessions, self.fill_redis],
            "network": [self.cut_a_wire, self.stall_a_wire, self.lose_answers],
            "program": [self.kill_the_program, self.restart_the_program],
        }
        if disk is not None:
            decks["network"].append(self.fill_the_disk)
        self._decks = decks

    def run(self, seconds: float) -> None:
        """Inject faults for this long, one at a time per server, network and program."""
        until = time.monotonic() + seconds
        with ThreadPoolExecutor(len(self._decks)) as pool:
            lanes = [pool.submit(self._lane, kinds, until) for kinds in self._decks.values()]
        for lane in lanes:
            lane.result()

    def _lane(self, kinds: list[Callable[[], None]], until: float) -> None:
        deck: list[Callable[[], None]] = []
        self._last(0.0, 1.0)
        while time.monotonic() < until:
            if not deck:
                deck = self._chance.sample(kinds, len(kinds))
            kind = deck.pop()
            name = kind.__name__.replace("_", " ")
            self._tell(name)
            kind()
            self._tell(f"{name}: over")
            self._last(0.5, 2.5)

    # ---- PostgreSQL ---------------------------------------------------------------------------

    def kill_postgres(self) -> None:
        self._postgres.kill()
        self._last(0.0, 0.5)
        self._postgres.start()

    def restart_postgres(self) -> None:
        self._postgres.restart()

    def stop_postgres(self) -> None:
        lines = (self._postgres.folder / "data" / "postmaster.pid").read_text().splitlines()
        self._stopped(int(lines[0]))

    def end_sessions(self) -> None:
        self._sql(f"SELECT pg_terminate_backend(pid) {self._sessions()}")

    def cancel_queries(self) -> None:
        for _ in range(self._chance.randint(1, 20)):
            self._sql(f"SELECT pg_cancel_backend(pid) {self._sessions()}")

    def migrate_postgres(self) -> None:
        """Make a column unavailable for a while, and change the type of a counter column."""
        kind = self._chance.choice(["bigint", "int"])
        self._sql("SET lock_timeout = 2000; ALTER TABLE facts DROP COLUMN note")
        try:
            self._last(0.1, 0.5)
            self._sql(f"SET lock_timeout = 2000; ALTER TABLE counters ALTER COLUMN n TYPE {kind}")
        finally:
            self._insist("ALTER TABLE facts ADD COLUMN IF NOT EXISTS note varchar(100)")

    def lock_postgres(self) -> None:
        table = self._chance.choice(["facts", "counters"])
        seconds = self._chance.uniform(0.1, 2.5)
        self._sql(
            f"SET lock_timeout = 2000; BEGIN; LOCK TABLE {table} IN ACCESS EXCLUSIVE MODE; "
            f"SELECT pg_sleep({seconds}); COMMIT"
        )

    def hurry_postgres(self) -> None:
        """Give new sessions a very short statement timeout."""
        self._set("statement_timeout", str(self._chance.choice([1, 3, 10, 30])))

    def isolate_postgres(self) -> None:
        """Make new sessions serializable, so that they occasionally fail."""
        self._set("default_transaction_isolation", "serializable")

    def _set(self, name: str, value: str) -> None:
        self._sql(f"ALTER DATABASE {self._rows} SET {name} = '{value}'")
        self._sql(f"SELECT pg_terminate_backend(pid) {self._sessions(1)}")
        self._last(0.3, 1.0)
        self._sql(f"ALTER DATABASE {self._rows} RESET {name}")
        self._sql(f"SELECT pg_terminate_backend(pid) {self._sessions(1)}")

    def _sessions(self, share: float = 0.5) -> str:
        who = f"datname = '{self._rows}' AND pid <> pg_backend_pid()"
        return f"FROM pg_stat_activity WHERE {who} AND random() < {share}"

    def _sql(self, text: str) -> None:
        # If the load's locks block this, it is retried next time.
        with contextlib.suppress(RuntimeError):
            self._postgres.query(self._rows, text)

    def _insist(self, text: str) -> None:
        while True:
            try:
                self._postgres.query(self._rows, f"SET lock_timeout = 2000; {text}")
                return
            except RuntimeError as error:
                assert "lock timeout" in str(error) or "deadlock" in str(error), error

    # ---- MariaDB ------------------------------------------------------------------------------

    def kill_mariadb(self) -> None:
        self._mariadb.kill()
        self._last(0.0, 0.5)
        self._mariadb.start()

    def stop_mariadb(self) -> None:
        self._stopped(self._mariadb.pid)

    def end_mariadb_sessions(self) -> None:
        listed = "SELECT id FROM information_schema.processlist WHERE user = 'shop'"
        how = self._chance.choice(["KILL", "KILL QUERY"])
        for (number,) in self._mariadb.query("", listed):
            if self._chance.random() < 0.5:
                self._in_mariadb(f"{how} {number}")

    def migrate_mariadb(self) -> None:
        wait = "SET lock_wait_timeout = 2"
        self._in_mariadb(f"{wait}; ALTER TABLE facts DROP COLUMN note")
        self._last(0.1, 0.5)
        while "note" not in str(self._mariadb.query(self._there, "SHOW COLUMNS FROM facts")):
            self._in_mariadb(f"{wait}; ALTER TABLE facts ADD COLUMN note varchar(100)")

    def _in_mariadb(self, text: str) -> None:
        with contextlib.suppress(RuntimeError):
            self._mariadb.query(self._there, text)

    # ---- Redis --------------------------------------------------------------------------------

    def kill_redis(self) -> None:
        self._redis.kill()
        self._last(0.0, 0.5)
        self._redis.start()

    def stop_redis(self) -> None:
        self._stopped(self._redis.pid)

    def end_redis_sessions(self) -> None:
        self._redis.ask("CLIENT", "KILL", "TYPE", "normal")

    def fill_redis(self) -> None:
        self._redis.ask("CONFIG", "SET", "maxmemory", "1")
        self._last(0.1, 0.8)
        self._redis.ask("CONFIG", "SET", "maxmemory", "0")

    # ---- the network, the disk, the program ---------------------------------------------------

    def cut_a_wire(self) -> None:
        for _ in range(self._chance.randint(1, 5)):
            self._wire().cut()
            self._last(0.0, 0.1)

    def stall_a_wire(self) -> None:
        wire = self._wire()
        wire.stall()
        self._last(0.1, 1.5)
        wire.heal()

    def lose_answers(self) -> None:
        for _ in range(self._chance.randint(1, 5)):
            wire = self._wire()
            wire.lose_answers()
            self._last(0.0, 0.1)
            wire.heal()

    def _wire(self) -> Wire:
        name = self._chance.choice(["postgres", "postgres", "mysql", "redis"])
        self._tell(name)
        return self._wires[name]

    def fill_the_disk(self) -> None:
        assert self._disk is not None
        self._disk.fill()
        self._last(0.1, 0.8)
        self._disk.empty()

    def kill_the_program(self) -> None:
        self._program.kill()
        self._program.start()

    def restart_the_program(self) -> None:
        self._program.close()
        self._program.start()

    # ---- helpers ------------------------------------------------------------------------------

    def _stopped(self, pid: int) -> None:
        """Suspend a server and its children for a while."""
        with _stopped(pid):
            self._last(0.1, 1.5)

    def _last(self, least: float, most: float) -> None:
        """Sleep for the duration of a fault. This does not wait for any condition."""
        self._never.wait(self._chance.uniform(least, most))

    def _tell(self, what: str) -> None:
        self.told.append((time.monotonic(), what))


@contextlib.contextmanager
def _stopped(pid: int) -> Iterator[None]:
    family = [pid, *_children(pid)]
    for one in family:
        _send(one, signal.SIGSTOP)
    try:
        yield
    finally:
        for one in reversed(family):
            _send(one, signal.SIGCONT)


def _send(pid: int, what: signal.Signals) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, what)


def _children(pid: int) -> list[int]:
    listed = Path(f"/proc/{pid}/task/{pid}/children").read_text()
    return [int(child) for child in listed.split()]
