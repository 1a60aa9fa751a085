"""Three busy processes of an earlier release are upgraded and downgraded as `upgrade.md` says."""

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

from oracles.fleet_effects import RESULT, delivered, pages, unread, violations
from released import LAST, VERSION_0_2, released_python
from servers.postgres_cluster import PostgresCluster, find_postgres
from servers.zookeeper_server import ZooKeeperServer
from suite import SUPPORT, python_path, rotated, seed
from upgrade.upgrade_letters import PAGES
from upgrade.upgrade_shop import NEW, PATIENCE_SECONDS, Shop, make_shop, three_nodes
from waiting import is_readable

pytestmark = pytest.mark.long("upgrade")

NODES = "xyz"
JOURNALS = ("file", "postgres", "cluster")
LOAD = ("transaction", "saga", "order", "job", "outbox", "increment", "update", "letter")
# The compact forms of lists of floats, and of the results of open sagas.
PACKED, PLACEHOLDER = b"floats:f8", b"stored in its record"


class Fleet:
    """The processes of `upgrade_fleet.py`, and the commands that an operator runs next to them."""

    def __init__(
        self, shop: Shop, cleanup: contextlib.ExitStack, release: str, layout: str
    ) -> None:
        self.shop, self.cleanup, self.release = shop, cleanup, release
        self.old, self.has_joins = released_python(release), release != VERSION_0_2
        self.load = (*LOAD, "message") if self.has_joins else LOAD
        self.is_cluster, self.has_nodes = layout == "cluster", layout in ("cluster", "original")
        self.nodes = three_nodes(shop.folder)
        self.zookeeper = ZooKeeperServer() if layout == "original" else None
        if self.zookeeper:
            cleanup.callback(self.zookeeper.close)
            self.zookeeper.start()
        self.processes: dict[str, subprocess.Popen[str]] = {}
        self.names: dict[str, str] = {}
        self.numbers = itertools.count()
        self.kills = itertools.cycle(random.Random(seed()).sample([True, False, False], 3))
        self.configure()

    def configure(self) -> None:
        """Write each service's `NODE.yaml`, and `NODE-node.yaml`, which has only its Raft node."""
        timing = {"election_timeout_ms": 1000, "heartbeat_interval_ms": 200}
        # This version also has to read the snapshots of the other.
        timing["log_compaction_threshold"] = 300
        for node, options in self.nodes.items():
            raft = dict(options)
            raft["consensus"] = {"cluster_nodes": raft.pop("cluster_nodes"), **timing}
            service = dict(raft) if self.has_nodes else {}
            if not self.is_cluster:
                service["journal"] = self.shop.journal
            if self.zookeeper:
                # The locks of a killed process may stay until its session expires.
                locks = {"connection_string": self.zookeeper.hosts, "session_timeout_ms": 10_000}
                service["lock_manager"] = {"zookeeper": locks}
                service["database"] = {"connection_string": self.shop.journal}
            for name, config in ((node, service), (f"{node}-node", raft)):
                text = json.dumps({"coordination_service": config})
                (self.shop.folder / f"{name}.yaml").write_text(text)

    def _options(self, node: str) -> dict[str, Any]:
        stores = {name: self.shop.server.dsn(getattr(self.shop, name)) for name in "ab"}
        settings = {"name": self.names[node], "config": f"{node}.yaml", "load": self.load}
        env = os.environ | {"FLEET": json.dumps(settings | stores), "PYTHONPATH": python_path()}
        return {"cwd": self.shop.folder, "env": env, "text": True, "stdout": subprocess.PIPE}

    def attempt(self, python: Path, *words: str) -> subprocess.CompletedProcess[str]:
        command = [python, "-m", "unanimity", *words]
        options = self._options("x") | {"stderr": subprocess.PIPE, "timeout": PATIENCE_SECONDS}
        return subprocess.run(command, check=False, **options)

    def command(self, python: Path, *words: str) -> str:
        done = self.attempt(python, *words)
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

    def replace(self, node: str, python: Path, *, kill: bool = False) -> None:
        """Replace a process. One in three is killed, as if it had exceeded its grace period."""
        if self.has_nodes:
            other = NODES[NODES.index(node) - 1]
            self.command(NEW, "raft", "transfer", other, "--config", f"{node}.yaml")
        self.stop(node, kill=kill or next(self.kills))
        self.start(python, node)
        self.wait_for_progress()

    def wait_for_progress(self, attend=lambda: None) -> None:
        """Wait until every process has completed more work of every kind."""
        before = len(self.shop.lines("done"))
        wanted = {f"{name}-{kind}" for name in self.names.values() for kind in self.load}

        def has_progressed() -> bool:
            attend()
            return wanted <= {id.rpartition("-")[0] for id in self.shop.lines("done")[before:]}

        self.shop.until(has_progressed, f"{self.names} all work")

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


@pytest.fixture
def fleet(release: str, layout: str, tmp_path: Path) -> Iterator[Fleet]:
    folder = tmp_path / "fleet"
    folder.mkdir()
    with PostgresCluster(max_connections="200") as server, contextlib.ExitStack() as cleanup:
        journals = {"file": str(folder / "journal.db"), "cluster": ""}
        shop = make_shop(server, folder, journals.get(layout, server.dsn()))
        server.query(shop.b, "CREATE TABLE delivered (n serial, id text)")
        for database in (shop.a, shop.b):
            server.query(database, "CREATE TABLE counter (n serial, id text, value int)")
        with contextlib.closing(sqlite3.connect(folder / "people.db")) as people:
            people.execute("CREATE TABLE facts (id PRIMARY KEY, subject, body)")
        yield Fleet(shop, cleanup, release, layout)


def write_to_outbox(connection: psycopg.Connection, operation: dict[str, Any]) -> None:
    """Write to the outbox in PostgreSQL, as a program without the package does."""
    connection.execute(
        "INSERT INTO unanimity_outbox (participating_stores, operations) VALUES (%s, %s)",
        [json.dumps([operation["store"]]), json.dumps([operation])],
    )


def post(shop: Shop, connection: psycopg.Connection, id: str) -> None:
    insert = {"statement": "INSERT INTO delivered (id) VALUES ($1)", "parameters": [id]}
    write_to_outbox(connection, {"store": "b", "type": "execute", "key": "feed", **insert})
    with (shop.folder / "posted").open("a") as posted:
        posted.write(f"{id}\n")


@contextlib.contextmanager
def feeding_the_outbox(shop: Shop, prefix: str) -> Iterator[None]:
    enough = threading.Event()

    def feed() -> None:
        posted, arrived = 0, f"SELECT count(*) FROM delivered WHERE starts_with(id, '{prefix}')"
        a, b = (psycopg.connect(shop.server.dsn(it), autocommit=True) for it in (shop.a, shop.b))
        with a, b:
            while not enough.wait(1):
                # Bursts test the order, and waiting for each limits the backlog on a slow machine.
                for _ in range(3 if b.execute(arrived).fetchone()[0] >= posted else 0):
                    post(shop, a, f"{prefix}-{posted}")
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
    if fleet.has_joins:
        # The run stops reading after the first of these messages.
        number = sum(it.startswith("held") for it in fleet.shop.lines("messages"))
        fleet.ask(node, "message", f"held-{number}", "held")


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


def wait_for_page(shop: Shop, id: str, page: int) -> None:
    shop.until(lambda: page in pages(shop).get(id, ()), f"{id} reaches page {page}")


def leave_letters(fleet: Fleet) -> None:
    """Leave a saga with large results, and requests from the outbox, that await their store."""
    shop = fleet.shop
    for page in ("draft-2", "draft-3", "mail-1"):
        (shop.folder / f"closed-{page}").touch()
    fleet.ask("z", "start_letter", "draft")
    with psycopg.connect(shop.server.dsn(shop.a)) as connection:
        for page in PAGES:
            operation = {"store": "office", "type": "post", "key": "mail", "page": page}
            write_to_outbox(connection, operation)
    wait_for_page(shop, "draft", 2)
    wait_for_page(shop, "mail", 1)


def prepare(fleet: Fleet) -> None:
    """The guide's steps "Check" and "Back up"."""
    shop = fleet.shop
    stores = [f"--store={it}=postgres:{shop.server.dsn(getattr(shop, it))}" for it in "ab"]
    fleet.command(NEW, "doctor", "--before-upgrade", "--config", "x.yaml", *stores)
    fleet.command(NEW, "check-workflows", "upgrade.upgrade_fleet:make_service")
    if not fleet.is_cluster:
        fleet.command(fleet.old, "backup", "../journal-backup", "--config", "x.yaml")
    if fleet.has_nodes:
        fleet.command(fleet.old, "backup", "../cluster-backup", "--config", "x-node.yaml")


def upgrade(fleet: Fleet) -> None:
    """The guide's steps from the stop to the start."""
    shop = fleet.shop
    for node in "zyx":
        talk(fleet, node)
    end_chat(fleet, "chat-0")
    for node in NODES:
        fleet.stop(node, kill=fleet.release == LAST or next(fleet.kills))
    migrations = {shop.a: ["--tables", "stores"]}
    if shop.journal.startswith("postgres"):
        migrations["postgres"] = []
    for database, tables in migrations.items():
        script = fleet.command(NEW, "migrate", "--print-sql", *tables)
        psql = [find_postgres("psql"), "-v", "ON_ERROR_STOP=1", "-q", shop.server.dsn(database)]
        subprocess.run(psql, input=script, text=True, check=True)
    fleet.start(NEW, NODES)
    fleet.wait_for_progress()
    fleet.ask("x", "finish", "ends-mixed")
    assert fleet.ask("y", "erase", "bob") == []
    talk(fleet, "z")


def finish_chats(fleet: Fleet) -> None:
    """Continue the chats with compact values, and finish them."""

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


def finish_letters(fleet: Fleet) -> None:
    """Let the old saga's results move out of its row, and kill its process before the last step."""
    shop = fleet.shop

    def has_placeholders() -> bool:
        id = f"probe-{next(fleet.numbers)}"
        (closed := shop.folder / f"closed-{id}-1").touch()
        fleet.ask("x", "start_letter", id)
        wait_for_page(shop, id, 1)
        fleet.wait_for_progress()
        stored = stored_bytes(shop)
        closed.unlink()
        return PLACEHOLDER in stored

    if not fleet.is_cluster:
        shop.until(has_placeholders, "rows omit large results")
    assert (pages(shop)["draft"], pages(shop)["mail"]) == ([0, 1, 2], [0, 1])
    for page in ("draft-2", "mail-1"):
        (shop.folder / f"closed-{page}").unlink()
    wait_for_page(shop, "draft", 3)
    *_, pid = next(it for it in reversed(shop.lines("pages")) if it.startswith("draft ")).split()
    [owner] = (node for node, it in fleet.processes.items() if it.pid == int(pid))
    fleet.replace(owner, NEW, kill=True)
    (shop.folder / "closed-draft-3").unlink()
    fleet.ask("y", "finish_letter", "draft")
    wait_for_page(shop, "mail", PAGES[-1])


def finish_held_inbox(fleet: Fleet) -> None:
    """Its unread messages are from before, during and after the upgrade."""
    held = {id for id in fleet.shop.lines("messages") if id.startswith("held")}
    assert held - unread(fleet.shop) == {"held-0"}
    fleet.ask("x", "send", "held-0", "continue")
    fleet.shop.until(lambda: not held & unread(fleet.shop), "the held messages are read")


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
    for id in pages(shop).keys() - {"mail", *(it.split()[0] for it in shop.lines("letters"))}:
        fleet.ask("y", "finish_letter", id)
    shop.until(lambda: not unread(shop), "all messages are read")
    shop.until(lambda: set(shop.lines("posted")) <= set(delivered(shop)), "the outboxes are empty")
    shop.until(lambda: not shop.server.prepared(), "nothing is prepared")
    shop.until(lambda: shop.rows(shop.a) == shop.rows(shop.b), "the sagas have finished")


def check_planted_faults(fleet: Fleet) -> None:
    """Repeat a step, a delivery and a message, and lose a row and an update. Each is reported."""
    shop = fleet.shop
    fleet.ask("x", "rerun", "ends-last-again", "ship")
    fleet.ask("x", "result", "ends-last-again-again")
    with psycopg.connect(shop.server.dsn(shop.a)) as connection:
        post(shop, connection, "feed-0")
    shop.until(lambda: delivered(shop).count("feed-0") == 2, "the repeat arrives")
    shop.server.query(shop.a, "DELETE FROM work WHERE id = 'bulk'")
    stale = "INSERT INTO counter (id, value) SELECT 'stale', max(value) FROM counter"
    for database in (shop.a, shop.b):
        shop.server.query(database, stale)
    for file, line in (("pages", "draft 0 0"), ("read", "twice-0 a\ntwice-0 b")):
        with (shop.folder / file).open("a") as noted:
            print(line, file=noted)
    assert violations(shop) == [
        "bulk: in one database only",
        "bulk: wrongly reported as committed",
        "draft: lost or repeated pages",
        "ends-last: lost or repeated steps",
        "feed-0: delivered 2 times",
        "stale: lost an update",
        "twice-0: read again, or out of order",
    ]
    shop.server.query(shop.a, "INSERT INTO work VALUES ('bulk')")


def check_that_an_old_node_is_rejected(fleet: Fleet) -> None:
    """An older node cannot rejoin, and its attempt does no harm."""
    fleet.stop("x")
    assert fleet.spawn(fleet.old, "x").wait(PATIENCE_SECONDS) == 1
    assert "install a newer release" in fleet.shop.log()
    fleet.start(NEW, "x")
    assert fleet.ask("x", "result", "bulk-again") == RESULT.split(",")


def confirm_repeated_commits(fleet: Fleet) -> None:
    """Resolve the commits that were open in the backup, and whose markers are gone."""
    failed = ("--state", "failed", "--type", "two_phase_commit")
    for row in json.loads(
        fleet.command(fleet.old, "list", *failed, "--json", "--config", "x.yaml")
    ):
        id = row["coordination_id"]
        assert not id.startswith(("restored", *fleet.names.values())), "it began after the restore"
        print("resolving", id)
        # In a cluster, a command reaches only the services of the node that it is configured with.
        for node in NODES if fleet.is_cluster else "x":
            words = "resolve", id, "commit", "--reason=restored", "--config", f"{node}.yaml"
            done = fleet.attempt(fleet.old, *words)
            if "resolve it in that process" not in done.stderr:
                break
        assert done.returncode == 0, done.stdout + done.stderr


def restore(fleet: Fleet) -> None:
    """The guide's section "Downgrade". The stores keep their data."""
    shop = fleet.shop
    for node in NODES:
        fleet.stop(node, kill=next(fleet.kills))
    if shop.journal.startswith("postgres"):
        shop.journal = shop.server.dsn(shop.server.create_database())
        fleet.configure()
    if not fleet.is_cluster:
        fleet.command(fleet.old, "restore", "../journal-backup", "--config", "x.yaml")
    for node in NODES if fleet.has_nodes else ():
        fleet.command(fleet.old, "restore", "../cluster-backup", "--config", f"{node}-node.yaml")
    (shop.folder / "load").touch()
    fleet.start(fleet.old, NODES)
    assert fleet.ask("z", "result", "old0x-order-0") == RESULT.split(",")
    with feeding_the_outbox(shop, "restored"):
        fleet.wait_for_progress(lambda: confirm_repeated_commits(fleet))
    finish(fleet)
    # Work that was open at the time of the backup may be repeated.
    later = ("restored", *fleet.names.values())
    assert [it for it in violations(shop) if it.startswith(later)] == []
    assert shop.lines("errors") == []


@pytest.mark.parametrize(
    ("release", "layout"),
    [
        *((LAST, it) for it in (*JOURNALS, "original")),
        *itertools.product((VERSION_0_2,), rotated(JOURNALS, every=len(JOURNALS))),
    ],
)
def test_a_busy_fleet_is_upgraded_and_downgraded_without_losing_or_repeating_work(
    fleet: Fleet,
) -> None:
    shop = fleet.shop
    (shop.folder / "load").touch()
    fleet.start(fleet.old, NODES)
    with feeding_the_outbox(shop, "feed"):
        fleet.wait_for_progress()
        leave_incidents(fleet)
        leave_letters(fleet)
        prepare(fleet)
        upgrade(fleet)
        with checking_the_order(shop):
            resolve_incidents(fleet)
        finish_letters(fleet)
        finish_chats(fleet)
        if fleet.has_joins:
            finish_held_inbox(fleet)
        fleet.ask("z", "fail", "failed-new")
        if fleet.is_cluster:
            shop.until(lambda: people_on_disk(shop) == {"eve"}, "each node has taken a snapshot")
        fleet.ask("x", "rerun", "failed-new")
    finish(fleet)
    files = ("changes", "counted", "orders", "jobs", "letters", "messages", "posted")
    print({it: len(shop.lines(it)) for it in files})
    assert violations(shop) == []
    assert shop.lines("errors") == []
    assert people_on_disk(shop) == {"eve"}
    check_planted_faults(fleet)
    if fleet.is_cluster:
        check_that_an_old_node_is_rejected(fleet)
    restore(fleet)
