"""Three machines with three gunicorn workers each share the original deployment's configuration."""

from __future__ import annotations

import json
import os
import random
import signal
import subprocess
import sys
import threading
from contextlib import ExitStack, suppress
from http.client import HTTPException
from itertools import count
from pathlib import Path
from urllib.request import urlopen

import pytest

import suite
from servers.journal_databases import journal_dsn
from servers.server_places import free_ports
from unanimity.sync import Inspector
from waiting import eventually

ACCOUNTS, BALANCE, WORKERS = 20, 1_000, 3
# One machine loads the application before it forks, and one recycles its workers.
OPTIONS = {"a": ["--preload"], "b": ["--max-requests=15", "--max-requests-jitter=10"], "c": []}


class Machine:
    def __init__(self, name, folder, environment, stack):
        (self.port,), self.name, self.folder = free_ports(1), name, folder / name
        self.folder.mkdir()
        (self.folder / "config.yaml").symlink_to(folder / "config.yaml")
        command = [sys.executable, "-m", "gunicorn", "clusters.bank_app", *OPTIONS[name]]
        command += [f"--bind=127.0.0.1:{self.port}", f"--workers={WORKERS}", "--timeout=120"]
        environment = {**environment, "UNANIMITY_NODE_ID": name, "HOME": str(self.folder)}
        log = stack.enter_context((self.folder / "log").open("w"))
        self.master = subprocess.Popen(command, cwd=self.folder, env=environment, stderr=log)
        stack.callback(self.master.wait, 120)
        stack.callback(self.master.terminate)
        eventually(lambda: len(self.workers()) == WORKERS, "the workers")

    def workers(self):
        pid = self.master.pid
        return {int(it) for it in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()}

    def node_holders(self):
        """The workers that have the node's log open."""
        found = set()
        for pid in self.workers():
            with suppress(OSError):
                files = [str(it.readlink()) for it in Path(f"/proc/{pid}/fd").iterdir()]
                found |= {pid for it in files if it.endswith("/archive.db")}
        return found


class Load:
    """Two callers for each machine."""

    def __init__(self, machines, seed, stack):
        self.committed, self.failed, self.served_by = set(), [], set()
        self._stop = threading.Event()
        self._threads = [
            threading.Thread(target=self._call, args=(it, number, random.Random(seed + number)))
            for number, it in enumerate(machines * 2)
        ]
        stack.callback(self.stop)
        for thread in self._threads:
            thread.start()

    def _call(self, machine, caller, generator):
        for number in count():
            if self._stop.is_set():
                return
            id = f"t{caller}-{number}"
            path = f"{id}/{generator.randrange(ACCOUNTS)}/{generator.randint(1, 9)}"
            try:
                with urlopen(f"http://127.0.0.1:{machine.port}/{path}", timeout=120) as response:
                    self.served_by.add(int(response.read()))
                self.committed.add(id)
            except (OSError, HTTPException) as error:
                self.failed.append((machine.name, id, error))

    def wait_for_all_workers_of(self, machine, replaced=frozenset()):
        def have_served():
            assert machine.master.poll() is None, (machine.folder / "log").read_text()
            workers = machine.workers()
            return len(workers - replaced) == WORKERS and workers <= self.served_by

        eventually(have_served, f"a transfer by each worker of {machine.name}")

    def stop(self):
        self._stop.set()
        for thread in self._threads:
            thread.join()


@pytest.mark.long
def test_the_bank_keeps_its_money_while_workers_are_reloaded_recycled_and_killed(
    postgres, zookeeper, tmp_path: Path
) -> None:
    import psycopg

    stores = {name: postgres.dsn(postgres.create_database()) for name in ("EAST", "WEST")}
    for dsn in stores.values():
        with psycopg.connect(dsn) as connection:
            connection.execute(
                "CREATE TABLE transfers (id TEXT PRIMARY KEY, amount INT);"
                f"CREATE TABLE accounts AS SELECT n::text AS id, {BALANCE} AS balance "
                f"FROM generate_series(0, {ACCOUNTS - 1}) n"
            )
    nodes = [f"{name}=127.0.0.1:{port}" for name, port in zip("abc", free_ports(3), strict=True)]
    locks = {"connection_string": zookeeper.hosts, "session_timeout_ms": 10_000}
    config = {
        "database": {"connection_string": journal_dsn(postgres)},
        "consensus": {"cluster_nodes": nodes},
        "lock_manager": {"zookeeper": {**locks, "lock_root_path": f"/{tmp_path.name}"}},
    }
    (tmp_path / "config.yaml").touch(0o600)
    (tmp_path / "config.yaml").write_text(json.dumps({"coordination_service": config}))
    environment = {**os.environ, **stores, "PYTHONPATH": suite.python_path()}
    with ExitStack() as stack:
        machines = [Machine(name, tmp_path, environment, stack) for name in OPTIONS]
        load = Load(machines, suite.seed(), stack)
        for machine in machines:
            load.wait_for_all_workers_of(machine)
        # One machine after the other, and then all together.
        for group in (*zip(machines), machines):
            old = set().union(*(it.workers() for it in group))
            for machine in group:
                machine.master.send_signal(signal.SIGHUP)
            for machine in group:
                load.wait_for_all_workers_of(machine, old)
        assert load.failed == [], [(it.folder / "log").read_text()[-3000:] for it in machines]
        for machine in machines * suite.sized(gate=1, long=3, release=10):

            def kill_the_holder(machine=machine):
                for pid in machine.node_holders():
                    with suppress(ProcessLookupError):
                        os.kill(pid, signal.SIGKILL)
                        load.wait_for_all_workers_of(machine, {pid})
                        return True
                return False

            eventually(kill_the_holder, f"a worker that runs the node of {machine.name}")
            eventually(machine.node_holders, "the takeover")
        load.stop()
        inspector = Inspector(tmp_path / "config.yaml")
        eventually(lambda: not inspector.list_active_coordinations(), "the end of all transfers")
    sums, transfers = [], []
    for dsn in stores.values():
        with psycopg.connect(dsn) as connection:
            sums += connection.execute("SELECT sum(balance) FROM accounts").fetchone()
            transfers.append(dict(connection.execute("SELECT * FROM transfers").fetchall()))
            assert connection.execute(
                "SELECT count(*) FROM pg_prepared_xacts WHERE database = current_database()"
            ).fetchone() == (0,)
    moved = sum(transfers[0].values())
    print(f"{len(load.committed)} transfers by {len(load.served_by)} workers; {load.failed}")
    assert transfers[0] == transfers[1] and load.committed <= transfers[0].keys()
    assert sums == [ACCOUNTS * BALANCE - moved, ACCOUNTS * BALANCE + moved]
