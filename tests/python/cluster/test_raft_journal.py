"""A journal in a cluster: when a process dies, another one finishes its work.

The nodes are real processes on loopback that share a PostgreSQL database and a folder of files.
"""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from clusters.raft_cluster import CALM, NodeDied, NodeProcess, RaftCluster
from servers.postgres_cluster import PostgresCluster
from servers.server_places import free_port
from suite import SUPPORT
from unanimity import CoordinationService, RaftConsensusService
from unanimity.stores import MemoryStore, PostgresStore
from waiting import eventually


class Services:
    """Three nodes, each with a service over the same two stores."""

    def __init__(self, folder: Path, postgres: PostgresCluster) -> None:
        self.root = folder / "files"
        self.root.mkdir()
        self._postgres = postgres
        self._database = postgres.create_database()
        postgres.query(self._database, "CREATE TABLE facts (name text PRIMARY KEY)")
        dsn = postgres.dsn(self._database)
        self.cluster = RaftCluster(folder, root=str(self.root), dsn=dsn, **CALM)
        for node in self.cluster.nodes.values():
            node.script = SUPPORT / "clusters/raft_service_node.py"

    def start(self) -> None:
        """Start the nodes, then the services, which need a majority of them."""
        self.cluster.start()
        for answer in [node.begin("serve") for node in self.cluster.nodes.values()]:
            answer.result(60)

    def kept(self, name: str) -> tuple[bool, bool]:
        """Return whether the name is in the folder, and whether it is in the database."""
        sql = f"SELECT count(*) FROM facts WHERE name = '{name}'"
        return (self.root / name).exists(), self._postgres.query(self._database, sql) == [["1"]]

    def wait_for_agreement(self, name: str, is_there: bool) -> None:
        """Wait until both have it, or neither."""
        eventually(lambda: self.kept(name) == (is_there, is_there), f"{name} agrees")

    def prepared(self) -> str:
        """How many transactions are left prepared in the database."""
        sql = "SELECT count(*) FROM pg_prepared_xacts WHERE database = current_database()"
        return self._postgres.query(self._database, sql)[0][0]

    def restart_armed(self, node: NodeProcess, point: str) -> None:
        """Restart a node with a crash point armed."""
        node.kill()
        node.environment = {"UNANIMITY_CRASH_AT": point}
        node.start()
        node.insist("serve")
        node.environment = {}


@pytest.fixture
def services(tmp_path: Path, postgres: PostgresCluster) -> Iterator[Services]:
    services = Services(tmp_path, postgres)
    with services.cluster:
        yield services


def _outcome(node: NodeProcess, name: str) -> Any:
    found = node.insist("outcome", name)
    return found and found["outcome"]


def _wait_for_majority(node: NodeProcess) -> None:
    eventually(lambda: node.ask("status")["trouble"] is None, "a majority answers")


def _wait_for_end(node: NodeProcess, name: str) -> None:
    eventually(lambda: _outcome(node, name) in ("committed", "aborted"), f"{name} ends")


def test_every_node_knows_what_any_of_them_coordinated(services: Services) -> None:
    services.start()
    a, b, c = services.cluster.nodes.values()
    assert a.ask("put", "one")["outcome"] == "committed"
    assert b.ask("put", "two", True)["outcome"] == "aborted"
    assert services.kept("one") == (True, True) and services.kept("two") == (False, False)
    for node in (a, b, c):
        # An abort is reported to the caller before it is recorded.
        _wait_for_end(node, "two")
        assert _outcome(node, "one") == "committed" and _outcome(node, "two") == "aborted"
        assert sorted(node.ask("history")) == ["one", "two"]
    decision = c.ask("read", "one")
    assert decision["decision"] == "COMMIT"
    assert not b.ask("propose", "one", "ABORT", {}), "the first decision stands"


@pytest.mark.sampled(every=4)
@pytest.mark.parametrize(
    ("point", "outcome"),
    [
        ("before_ask:prepare:rows", "aborted"),
        ("after_ask:prepare:files", "aborted"),
        ("before_ask:commit:files", "committed"),
        ("after_ask:commit:rows", "committed"),
    ],
)
def test_the_leader_is_killed_and_another_node_finishes(
    services: Services, point: str, outcome: str
) -> None:
    services.start()
    # Arm a follower, whose restart needs no election.
    leader = services.cluster.others(services.cluster.leader())[0]
    services.restart_armed(leader, point)
    services.cluster.make_leader(leader)
    name = _put_until_it_dies(leader)
    assert leader.ended() == -signal.SIGKILL, leader.log()[-2000:]
    other = services.cluster.others(leader)[0]
    eventually(lambda: _outcome(other, name) == outcome, f"{name} is {outcome}")
    services.wait_for_agreement(name, outcome == "committed")
    eventually(lambda: services.prepared() == "0", "nothing is left prepared")


def _put_until_it_dies(node: NodeProcess) -> str:
    """Return the id of the fatal put. On a slow machine, one may abort before the crash point."""
    for number in range(10):
        name = f"one-{number}"
        try:
            node.ask("put", name)
        except NodeDied:
            return name
    raise AssertionError("it never came to the point")


@pytest.mark.long
def test_a_deposed_owner_cannot_undo_what_another_node_finished(services: Services) -> None:
    """The owner is paused after its decision, and finds it delivered when it resumes."""
    services.start()
    a = services.cluster.nodes["a"]
    names = [f"n{number}" for number in range(200)]
    answers = [a.begin("put", name) for name in names]
    answers[20].result(60)
    a.stop()
    # The other two have a majority, whether or not it was the leader.
    b = services.cluster.leader(among=("b", "c"))
    _wait_for_majority(b)
    open_ones = [name for name in names if _outcome(b, name) not in (None, "committed", "aborted")]
    for name in open_ones:
        _wait_for_end(b, name)
    before = {name: _outcome(b, name) for name in open_ones}
    a.go_on()
    told = [answer.result(120)["outcome"] for answer in answers]
    eventually(lambda: services.prepared() == "0", "nothing is left prepared")
    for name, outcome in zip(names, told, strict=True):
        stands = _outcome(b, name)
        assert before.get(name, stands) == stands
        assert outcome in (stands, "unknown") or outcome == "refused", (name, outcome, stands)
        services.wait_for_agreement(name, stands == "committed")


def test_two_clusters_with_one_name_share_a_database(
    tmp_path: Path, postgres: PostgresCluster
) -> None:
    dsn = postgres.database_with("CREATE TABLE facts (name text PRIMARY KEY)")

    async def put(folder: str) -> None:
        address = f"127.0.0.1:{free_port()}"
        node = RaftConsensusService(address, [address], 5_000, 100, data_dir=tmp_path / folder)
        stores = {"rows": PostgresStore(dsn, "rows"), "memory": MemoryStore("memory")}
        async with node, CoordinationService(dict(stores), node) as service:
            async with service.transaction(coordination_id="order-1") as tx:
                insert = "INSERT INTO facts VALUES ($1)"
                tx.add("rows", "execute", statement=insert, parameters=[folder])
                tx.add("memory", "put", key="name", value=folder)
            await stores["rows"].close()

    async def run() -> None:
        # The second cluster knows nothing of the first, whose order has the same id.
        for folder in ("first", "second"):
            await put(folder)

    asyncio.run(run())
    assert sorted(postgres.query(dsn.rsplit("/", 1)[1], "SELECT name FROM facts")) == [
        ["first"],
        ["second"],
    ]
