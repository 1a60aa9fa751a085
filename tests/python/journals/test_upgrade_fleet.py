"""Three busy processes of the last release are upgraded and downgraded as `upgrade.md` says."""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import random
import re
import sqlite3
import subprocess
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import psycopg
import pytest

from oracles.fleet_effects import RESULT, delivered, violations
from released import LAST, WITH_RERUNS, needs, released_python
from servers.postgres_cluster import PostgresCluster, find_postgres
from suite import SUPPORT, python_path, seed
from upgrade.upgrade_shop import NEW, PATIENCE_SECONDS, Shop, make_shop, three_nodes
from waiting import is_readable

pytestmark = pytest.mark.long("upgrade")

NODES = "xyz"
LOAD = ("transaction", "saga", "order", "job", "outbox")
PACKED = b"floats:f8"


class Fleet:
    """The processes of `upgrade_fleet.py`, and the commands that an operator runs next to them."""

    def __init__(self, shop: Shop, cleanup: contextlib.ExitStack) -> None:
        self.shop, self.cleanup, self.is_cluster = shop, cleanup, not shop.journal
        self.processes: dict[str, subprocess.Popen[str]] = {}
        self.names: dict[str, str] = {}
        self.numbers = itertools.count()
        self.kills = itertools.cycle(random.Random(seed()).sample([True, False, False], 3))
        for node, options in three_nodes(shop.folder).items():
            timing = {"election_timeout_ms": 1000, "heartbeat_interval_ms": 200}
            # Each version also has to read the snapshots of the other.
            timing["log_compaction_threshold"] = 300
            options["consensus"] = {"cluster_nodes": options.pop("cluster_nodes"), **timing}
            config = options if self.is_cluster else {"journal": shop.journal}
            (shop.folder / f"{node}.yaml").write_text(json.dumps({"coordination_service": config}))

    def _options(self, node: str) -> dict[str, Any]:
        stores = {name: self.shop.server.dsn(getattr(self.shop, name)) for name in "ab"}
        settings = {"name": self.names[node], "config": f"{node}.yaml", **stores}
        env = os.environ | {"FLEET": json.dumps(settings), "PYTHONPATH": python_path()}
        return {"cwd": self.shop.folder, "env": env, "text": True, "stdout": subprocess.PIPE}

    def command(self, python: Path, *words: str) -> str:
        command = [python, "-m", "unanimity", *words]
        options = self._options("x") | {"stderr": subprocess.PIPE, "timeout": PATIENCE_SECONDS}
        done = subprocess.run(command, check=False, **options)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def spawn(self, python: Path, node: str) -> subprocess.Popen[str]:
        self.names[node] = f"{'new' if python == NEW else 'old'}{next(self.numbers)}{node}"
        with (self.shop.folder / "log").open("a") as log:
            print("starting", self.names[node], file=log, flush=True)
            options = self._options(node) | {"stdin": subprocess.PIPE, "stderr": log}
            process = subprocess.Popen([python, SUPPORT / "upgrade/upgrade_fleet.py"], **options)
        self.processes[node] = self.cleanup.enter_context(process)
        self.cleanup.callback(process.kill)
        return process

    def start(self, python: Path, nodes: str) -> None:
        for node in nodes:
            self.spawn(python, node)
        for node in nodes:
            assert self._response(node) == "serves"

    def stop(self, node: str, *, kill: bool = False) -> None:
        process = self.processes[node]
        if kill:
            process.kill()
        process.stdin.close()
        assert process.wait(PATIENCE_SECONDS) == (-9 if kill else 0), self.shop.log()

    def replace(self, node: str, python: Path) -> None:
        """Replace a process. One in three is killed, as if it had exceeded its grace period."""
        if self.is_cluster:
            other = NODES[NODES.index(node) - 1]
            self.command(NEW, "raft", "transfer", other, "--config", f"{node}.yaml")
        self.stop(node, kill=next(self.kills))
        self.start(python, node)
        self.wait_for_progress()

    def wait_for_progress(self) -> None:
        """Wait until every process has completed more work of every kind."""
        before = len(self.shop.lines("done"))
        wanted = {f"{name}-{kind}" for name in self.names.values() for kind in LOAD}
        self.shop.until(
            lambda: wanted <= {id.rpartition("-")[0] for id in self.shop.lines("done")[before:]},
            f"{self.names} all work",
        )

    def _response(self, node: str) -> Any:
        output = self.processes[node].stdout
        line = is_readable(output, PATIENCE_SECONDS) and output.readline()
        assert line, self.shop.log()
        response = json.loads(line)
        if isinstance(response, dict):
            raise RuntimeError(response["error"])
        return response

    def ask(self, node: str, *call: object) -> Any:
        print(json.dumps(call), file=self.processes[node].stdin, flush=True)
        return self._response(node)


@pytest.fixture(params=["file", "postgres", "cluster"])
def fleet(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Fleet]:
    folder = tmp_path / "fleet"
    folder.mkdir()
    with PostgresCluster(max_connections="200") as server, contextlib.ExitStack() as cleanup:
        journals = {"file": str(folder / "journal.db"), "postgres": server.dsn(), "cluster": ""}
        shop = make_shop(server, folder, journals[request.param])
        server.query(shop.b, "CREATE TABLE delivered (n serial, id text)")
        with contextlib.closing(sqlite3.connect(folder / "people.db")) as people:
            people.execute("CREATE TABLE facts (id PRIMARY KEY, subject, body)")
        yield Fleet(shop, cleanup)


def post(shop: Shop, connection: psycopg.Connection, id: str) -> None:
    """Write to the outbox in PostgreSQL, as a program without the package does."""
    insert = {"statement": "INSERT INTO delivered (id) VALUES ($1)", "parameters": [id]}
    connection.execute(
        """INSERT INTO unanimity_outbox (participating_stores, operations) VALUES ('["b"]', %s)""",
        [json.dumps([{"store": "b", "type": "execute", "key": "feed", **insert}])],
    )
    with (shop.folder / "posted").open("a") as posted:
        posted.write(f"{id}\n")


@contextlib.contextmanager
def feeding_the_outbox(shop: Shop) -> Iterator[None]:
    enough = threading.Event()

    def feed() -> None:
        posted, arrived = 0, "SELECT count(*) FROM delivered WHERE starts_with(id, 'feed')"
        a, b = (psycopg.connect(shop.server.dsn(it), autocommit=True) for it in (shop.a, shop.b))
        with a, b:
            while not enough.wait(1):
                # Bursts test the order, and waiting for each limits the backlog on a slow machine.
                for _ in range(3 if b.execute(arrived).fetchone()[0] >= posted else 0):
                    post(shop, a, f"feed-{posted}")
                    posted += 1

    with ThreadPoolExecutor() as pool:
        feeding = pool.submit(feed)
        try:
            yield
        finally:
            enough.set()
        feeding.result()


@contextlib.contextmanager
def checking_the_order(shop: Shop) -> Iterator[None]:
    """The requests for one key that are written during the block must arrive in their order."""
    earlier = set(shop.lines("posted"))

    def later(ids: list[str]) -> list[str]:
        return [id for id in ids if id.startswith("feed") and id not in earlier]

    yield
    shop.until(lambda: len(later(shop.lines("posted"))) >= 9, "requests are written")
    posted = later(shop.lines("posted"))
    shop.until(lambda: set(posted) <= set(delivered(shop)), "they arrive")
    assert later(delivered(shop))[: len(posted)] == posted


def steps_of(shop: Shop, id: str) -> list[str]:
    return [line.split()[1] for line in shop.lines("effects") if line.startswith(f"{id} ")]


def stored_bytes(shop: Shop, *, with_node_logs: bool = True) -> bytes:
    """The bytes of all files, and a dump of the journal's database."""
    contents = [subprocess.check_output([find_postgres("pg_dump"), shop.server.dsn()])]
    for folder, _, names in os.walk(shop.folder):
        is_node = any(Path(folder).is_relative_to(shop.folder / node) for node in NODES)
        if is_node and not with_node_logs:
            names[:] = [it for it in names if it.startswith("archive")]
        for file in (Path(folder, name) for name in names):
            with contextlib.suppress(FileNotFoundError):
                contents.append(file.read_bytes() if file.is_file() else b"")
    return b"".join(contents)


def people_on_disk(shop: Shop) -> set[str]:
    # A node's log and snapshot keep erased data until they are replaced.
    stored = stored_bytes(shop, with_node_logs=False)
    return {it.decode() for it in re.findall(rb"secret-of-(ann|bob|eve)", stored)}


def open_chats(shop: Shop) -> list[str]:
    return sorted(set(shop.lines("questions")) - {it.split()[0] for it in shop.lines("chats")})


def talk(fleet: Fleet, node: str) -> None:
    """Start a chat with large values, and continue the open ones, without awaiting the answers."""
    asked = fleet.shop.lines("questions")
    for id in (*open_chats(fleet.shop), f"chat-{len(set(asked))}"):
        fleet.ask(node, "question", id, asked.count(id))


def end_chat(fleet: Fleet, id: str) -> None:
    fleet.ask("x", "end_chat", id)
    for node in NODES:
        fleet.ask(node, "read_chat", id)


def leave_incidents(fleet: Fleet) -> None:
    """Leave reruns that await a message, a server and a paused queue, and half an erasure."""
    reruns = ("ends-mixed", "ends-upgraded", "ends-last", "retrying", "bulk")
    for id in (*reruns, "failed-old"):
        fleet.ask("x", "fail", id)
    fleet.ask("y", "pause")
    (fleet.shop.folder / "closed-retrying").touch()
    for node, id in zip(itertools.cycle(NODES), reruns):
        fleet.ask(node, "rerun", id)
    fleet.ask("z", "send", "retrying-again", "signed")
    fleet.shop.until(lambda: "ship" in steps_of(fleet.shop, "retrying"), "the rerun is retrying")
    for name in ("ann", "bob", "eve"):
        fleet.ask("y", "register", name)
    assert "letters/7.txt" in str(fleet.ask("z", "erase", "ann"))


def prepare(fleet: Fleet, old: Path) -> None:
    """The guide's section "Before the upgrade"."""
    shop = fleet.shop
    stores = [f"--store={it}=postgres:{shop.server.dsn(getattr(shop, it))}" for it in "ab"]
    fleet.command(NEW, "doctor", "--before-upgrade", "--config", "x.yaml", *stores)
    fleet.command(NEW, "check-workflows", "upgrade.upgrade_fleet:make_service")
    fleet.command(old, "backup", "../backup", "--config", "x.yaml")
    migrations = {shop.a: ["--tables", "stores"]}
    if shop.journal.startswith("postgres"):
        migrations["postgres"] = []
    for database, tables in migrations.items():
        script = fleet.command(NEW, "migrate", "--print-sql", *tables)
        psql = [find_postgres("psql"), "-v", "ON_ERROR_STOP=1", "-q", shop.server.dsn(database)]
        subprocess.run(psql, input=script, text=True, check=True)


def upgrade(fleet: Fleet, old: Path) -> None:
    for node in "zyx":
        talk(fleet, node)
    end_chat(fleet, "chat-0")
    fleet.replace("x", NEW)
    fleet.ask("x", "finish", "ends-mixed")
    talk(fleet, "x")
    # A cluster must notice that x is old again, although every node has been new at some time.
    fleet.replace("x", old)
    for node in "yz":
        talk(fleet, node)
        fleet.replace(node, NEW)
    assert fleet.ask("y", "erase", "bob") == []
    talk(fleet, "z")
    end_chat(fleet, "chat-6")
    assert PACKED not in stored_bytes(fleet.shop), "an old process is alive"
    fleet.replace("x", NEW)


def finish_chats(fleet: Fleet) -> None:
    """Continue the chats with compact values, and finish them, as a downgrade requires."""

    def is_packed() -> bool:
        fleet.wait_for_progress()
        id = f"probe-{next(fleet.numbers)}"
        fleet.ask("x", "question", id, 0)
        end_chat(fleet, id)
        return PACKED in stored_bytes(fleet.shop)

    fleet.shop.until(is_packed, "values are packed")
    for node in "yx":
        talk(fleet, node)
    fleet.replace("x", NEW)
    talk(fleet, "z")
    for id in open_chats(fleet.shop):
        end_chat(fleet, id)
    # The old release has recorded all of the first chat, and the beginning of the second.
    for id in ("chat-0", "chat-1"):
        fleet.ask("x", "rerun", id, "archive")
        fleet.ask("y", "read_chat", id, "-again")


def resolve_incidents(fleet: Fleet) -> None:
    shop = fleet.shop
    (shop.folder / "closed-retrying").unlink()
    assert steps_of(shop, "bulk") == ["charge", "wrap", "check"], "the queue is still paused"
    fleet.ask("x", "resume")
    fleet.ask("y", "rerun", "failed-old")
    for id in ("ends-upgraded", "bulk", "failed-old"):
        fleet.ask("z", "finish", id)
    assert "letters/7.txt" in str(fleet.ask("x", "erase", "ann"))
    fleet.ask("x", "delete_letter")
    assert fleet.ask("x", "erase", "ann") == []
    with pytest.raises(RuntimeError, match=r"request\.erased"):
        fleet.ask("z", "register", "bob")


def finish(fleet: Fleet) -> None:
    """Stop the load, and wait for the work that stopped processes have left."""
    shop = fleet.shop
    (shop.folder / "load").unlink()
    for node in NODES:
        fleet.ask(node, "drain")
    finished = {line.split()[0] for line in shop.lines("results")}
    for file, command in (("orders", "finish"), ("jobs", "finish_job")):
        for id in set(shop.lines(file)) - finished:
            fleet.ask("y", command, id)
    shop.until(lambda: set(shop.lines("posted")) <= set(delivered(shop)), "the outboxes are empty")
    shop.until(lambda: not shop.server.prepared(), "nothing is prepared")
    shop.until(lambda: shop.rows(shop.a) == shop.rows(shop.b), "the sagas have finished")


def plant_faults(fleet: Fleet) -> list[str]:
    """Make the fleet repeat a step and a delivery, and lose a row. Returns the expected report."""
    shop = fleet.shop
    fleet.ask("x", "rerun", "ends-last-again", "ship")
    fleet.ask("x", "result", "ends-last-again-again")
    with psycopg.connect(shop.server.dsn(shop.a)) as connection:
        post(shop, connection, "feed-0")
    shop.until(lambda: delivered(shop).count("feed-0") == 2, "the repeat arrives")
    shop.server.query(shop.a, "DELETE FROM work WHERE id = 'bulk'")
    return [
        "bulk: in one database only",
        "bulk: wrongly reported as committed",
        "ends-last: lost or repeated steps",
        "feed-0: delivered 2 times",
    ]


def restore_the_cluster(fleet: Fleet, old: Path) -> None:
    """An old node cannot rejoin, and its attempt does no harm. The backup is the way back."""
    fleet.stop("x")
    assert fleet.spawn(old, "x").wait(PATIENCE_SECONDS) == 1
    assert "install the newer release" in fleet.shop.log()
    fleet.start(NEW, "x")
    assert fleet.ask("x", "result", "bulk-again") == RESULT.split(",")
    for node in NODES:
        fleet.stop(node, kill=True)
    for node in NODES:
        fleet.command(old, "restore", "../backup", "--config", f"{node}.yaml")
    fleet.start(old, NODES)
    assert fleet.ask("z", "result", "old0x-order-0") == RESULT.split(",")
    fleet.ask("x", "start", "restored")
    fleet.ask("y", "finish", "restored")


def test_a_busy_fleet_is_upgraded_and_downgraded_without_losing_or_repeating_work(
    fleet: Fleet,
) -> None:
    shop, old = fleet.shop, released_python(LAST)
    (shop.folder / "load").touch()
    fleet.start(old, NODES)
    with feeding_the_outbox(shop):
        fleet.wait_for_progress()
        leave_incidents(fleet)
        prepare(fleet, old)
        upgrade(fleet, old)
        with checking_the_order(shop):
            resolve_incidents(fleet)
        finish_chats(fleet)
        fleet.ask("z", "fail", "failed-new")
        if fleet.is_cluster:
            shop.until(lambda: people_on_disk(shop) == {"eve"}, "each node has taken a snapshot")
        else:
            for node in NODES:
                fleet.replace(node, old)
        fleet.ask("x", "rerun", "failed-new")
    finish(fleet)
    print({it: len(shop.lines(it)) for it in ("changes", "orders", "jobs", "posted")})
    assert violations(shop) == []
    assert shop.lines("errors") == []
    assert people_on_disk(shop) == {"eve"}
    planted = plant_faults(fleet)
    assert violations(shop) == planted
    if fleet.is_cluster:
        restore_the_cluster(fleet, old)


@needs(WITH_RERUNS)
@pytest.mark.parametrize("fleet", ["file"], indirect=True)
def test_a_new_rerun_waits_out_a_downgrade(fleet: Fleet) -> None:
    shop = fleet.shop
    fleet.start(NEW, "x")
    fleet.ask("x", "fail", "late")
    fleet.ask("x", "rerun", "late")
    shop.until(lambda: "late" in shop.rows(shop.b), "the rerun has passed the failed step")
    fleet.stop("x")
    fleet.start(released_python(WITH_RERUNS), "x")
    fleet.ask("x", "send", "late-again", "signed")
    shop.until(lambda: fleet.ask("x", "state", "late-again") == "parked", "the rerun is parked")
    fleet.stop("x")
    fleet.start(NEW, "x")
    fleet.ask("x", "finish", "late")
    assert violations(shop) == []
