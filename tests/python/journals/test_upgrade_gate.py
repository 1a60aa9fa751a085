"""This version and the last release never share a journal, and a refusal changes nothing."""

import json
import signal
import sqlite3
import subprocess
import sys
from contextlib import ExitStack, closing
from pathlib import Path

import psycopg
import pytest

from released import LAST, released_python
from servers.server_places import free_ports
from servers.zookeeper_server import ZooKeeperServer
from suite import SUPPORT
from unanimity._engine import postgres_ddl
from waiting import eventually

pytestmark = pytest.mark.long("upgrade")

NEW = Path(sys.executable)
GUIDE = "docs/operate/upgrade.md"
in_one_place = pytest.mark.parametrize("kind", ["file", "postgres"])
on_every_journal = pytest.mark.parametrize("kind", ["file", "postgres", "cluster"])


def new_database(postgres):
    return postgres.dsn(postgres.create_database())


class Process(subprocess.Popen):
    def line(self):
        return self.stdout.readline().strip()

    def tell(self, command):
        print(command, file=self.stdin, flush=True)

    def ask(self, command):
        self.tell(command)
        return self.line()

    def end(self):
        self.kill()
        self.wait()


class Deployment(ExitStack):
    """A journal, and the configuration of each of its services."""

    def __init__(self, kind, folder, postgres):
        super().__init__()
        self.kind, self.folder, self.old = kind, folder, released_python(LAST)
        self.journal = new_database(postgres) if kind == "postgres" else str(folder / "journal.db")
        self.configs = [{"journal": self.journal}]
        if kind == "cluster":
            nodes = [
                f"{id}=127.0.0.1:{port}" for id, port in zip("xyz", free_ports(3), strict=True)
            ]
            consensus = {"cluster_nodes": nodes, "election_timeout_ms": 2000}
            self.configs = [
                {"node_id": id, "data_dir": str(folder / id), "consensus": consensus}
                for id in "xyz"
            ]

    def spawn(self, python, config):
        command = [python, "-I", SUPPORT / "upgrade/upgrade_gate.py", json.dumps(config)]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        process = self.enter_context(Process(command, cwd=self.folder, **pipes))
        self.callback(process.kill)
        return process

    def start(self, python, configs=None):
        processes = [self.spawn(python, it) for it in configs or self.configs]
        assert [it.line() for it in processes] == ["serves"] * len(processes)
        return processes

    def leave_open_saga(self, processes):
        (self.folder / "working").unlink(missing_ok=True)
        (self.folder / "closed").touch()
        processes[0].tell("saga open")
        eventually((self.folder / "working").exists, "the step runs")

    def command(self, *words):
        command = [NEW, "-m", "unanimity", *words, "--journal", self.journal]
        return subprocess.run(command, capture_output=True, text=True, check=False)

    def version(self):
        if self.kind == "cluster":
            return json.loads((self.folder / "z" / "node.json").read_text())["format"]
        if self.kind == "file":
            with closing(sqlite3.connect(self.journal)) as file:
                return file.execute("PRAGMA user_version").fetchone()[0]
        with psycopg.connect(self.journal) as database:
            return database.execute("SELECT version FROM unanimity_journal_schema").fetchone()[0]


@pytest.fixture
def deployment(kind, tmp_path, postgres):
    with Deployment(kind, tmp_path, postgres) as it:
        yield it


@on_every_journal
def test_each_generation_refuses_the_other(deployment):
    old, last = deployment.start(deployment.old), deployment.configs[-1]
    version = deployment.version()
    if deployment.kind == "cluster":
        old.pop().end()
    refusal = deployment.spawn(NEW, last).line()
    assert refusal.startswith("journal.older_process") and GUIDE in refusal
    assert deployment.version() == version
    old += deployment.start(deployment.old, [last])
    assert old[-1].ask("saga after-the-refusal") == "True"

    deployment.leave_open_saga(old)
    for process in old:
        process.end()
    new = deployment.start(NEW)
    assert deployment.version() > version
    assert new[-1].ask("lock desk") != "True", "the open saga keeps its lock"
    (deployment.folder / "closed").unlink()
    assert new[-1].ask("wait open") == new[-1].ask("wait after-the-refusal") == "True"
    assert new[-1].ask("lock desk") == "True"

    if deployment.kind == "cluster":
        new.pop().end()
    refusal = deployment.spawn(deployment.old, last).line()
    assert "upgrade unanimity" in refusal or "install a newer release" in refusal
    assert deployment.start(NEW, [last])[0].ask("saga replaced") == "True"


@in_one_place
@pytest.mark.parametrize("attempt", range(3))
def test_of_two_simultaneous_starts_exactly_one_runs(deployment, attempt):
    deployment.start(deployment.old)[0].end()
    version = deployment.version()
    order = (deployment.old, NEW) if attempt % 2 else (NEW, deployment.old)
    processes = [deployment.spawn(it, deployment.configs[0]) for it in order]
    [winner] = (
        python for python, it in zip(order, processes, strict=True) if it.line() == "serves"
    )
    assert (deployment.version() > version) == (winner == NEW)


@in_one_place
def test_commands_migrate_only_to_change_something(deployment):
    [old] = deployment.start(deployment.old)
    version = deployment.version()
    assert deployment.command("doctor", "--before-upgrade").returncode == 0
    for verb in ("status", "migrate"):
        refused = deployment.command(verb)
        assert refused.returncode == 1 and GUIDE in refused.stderr
    old.end()
    for verb in ("status", "list", "stuck"):
        assert deployment.command(verb).returncode == 0
    assert deployment.version() == version
    assert deployment.command("migrate").returncode == 0
    assert deployment.version() > version


@pytest.mark.parametrize("kind", ["postgres"])
def test_a_refused_restore_or_move_does_not_migrate_its_target(deployment, postgres, tmp_path):
    [old] = deployment.start(deployment.old)
    assert old.ask("saga first") == "True"
    old.end()
    version, backup, file = deployment.version(), tmp_path / "backup", tmp_path / "other.db"
    assert deployment.command("backup", backup).returncode == 0
    deployment.start(NEW, [{"journal": str(file)}])[0].end()
    move = [NEW, "-m", "unanimity", "move", file, deployment.journal]
    for refused in (
        deployment.command("restore", backup),
        subprocess.run(move, capture_output=True, text=True, check=False),
    ):
        assert refused.returncode == 1 and "already contains coordinations" in refused.stderr
    assert deployment.version() == version


@in_one_place
def test_a_frozen_process_is_not_taken_for_dead(deployment):
    [old] = deployment.start(deployment.old)
    old.send_signal(signal.SIGSTOP)
    if deployment.kind == "postgres":
        with (
            psycopg.connect(deployment.journal, autocommit=True) as database,
            pytest.raises(psycopg.Error, match=GUIDE),
        ):
            database.execute(postgres_ddl())
    refusal = deployment.spawn(NEW, deployment.configs[0]).line()
    assert refusal.startswith("journal.older_process") and str(old.pid) in refusal
    old.send_signal(signal.SIGCONT)
    assert old.ask("saga awake") == "True"


@in_one_place
def test_a_kill_during_the_migration_is_harmless(deployment):
    old = deployment.start(deployment.old)
    deployment.leave_open_saga(old)
    old[0].end()
    version = deployment.version()
    if deployment.kind == "file":
        migrating = deployment.spawn(NEW, deployment.configs[0])
        eventually(lambda: deployment.version() > version, "the version is raised")
        migrating.end()
    else:
        with psycopg.connect(deployment.journal) as blocker:
            # The migration has then changed the table of instances.
            blocker.execute("SELECT FROM unanimity_journal_schema FOR UPDATE")
            migrating = deployment.spawn(NEW, deployment.configs[0])
            waiting = "SELECT count(*) FROM pg_locks WHERE NOT granted AND pid <> pg_backend_pid()"
            eventually(lambda: blocker.execute(waiting).fetchone()[0], "the migration waits")
            migrating.end()
        assert deployment.version() == version
        deployment.start(deployment.old)[0].end()
    (deployment.folder / "closed").unlink()
    assert deployment.start(NEW)[0].ask("wait open") == "True"


@pytest.mark.parametrize("server", ["postgres", "zookeeper"])
@pytest.mark.parametrize("holder", ["old", "new"])
def test_generations_that_share_only_a_lock_server_exclude_each_other(
    server, holder, postgres, tmp_path
):
    with Deployment("file", tmp_path, postgres) as deployment:
        address = new_database(postgres)
        if server == "zookeeper":
            zookeeper = ZooKeeperServer()
            deployment.callback(zookeeper.close)
            zookeeper.start()
            address = zookeeper.hosts
        locks = {"lock_manager": {"backend": server, server: {"connection_string": address}}}
        services = {
            name: deployment.start(python, [{"journal": f"{name}.db", **locks}])
            for name, python in (("old", deployment.old), ("new", NEW))
        }
        deployment.leave_open_saga(holding := services.pop(holder))
        [[other]] = services.values()
        assert other.ask("lock desk") == "lock.timeout"
        (tmp_path / "closed").unlink()
        assert holding[0].line() == other.ask("lock desk") == "True"
