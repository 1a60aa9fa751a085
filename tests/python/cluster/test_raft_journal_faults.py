"""Services with a journal in a cluster, under random faults: all stores agree in the end.

The nodes are real processes behind a proxy that share a PostgreSQL database and a folder of files.
The seed is printed and can be set with SEED. UNANIMITY_FAULT_SECONDS is how long faults are
injected.
"""

from __future__ import annotations

import contextlib
import functools
import os
import random
import threading
from concurrent import futures
from pathlib import Path
from typing import Any

import pytest

import suite
from clusters.raft_cluster import PATIENCE, NodeDied, NodeError, NodeProcess, RaftCluster
from clusters.raft_faults import Faults, proxied
from servers.postgres_cluster import PostgresCluster
from waiting import eventually

pytestmark = pytest.mark.long("faults")

SECONDS = float(os.environ.get("UNANIMITY_FAULT_SECONDS") or 6)
CLIENTS = 4
COMPACTION = 100
ANSWER_SECONDS = 3.0
ENDED = ("committed", "aborted")


class Puts:
    """Clients that put names into both stores atomically, and record the outcomes."""

    def __init__(self, cluster: RaftCluster, seed: int) -> None:
        self.told: dict[str, str | None] = {}
        """The outcome for each name, or None if there was no response."""
        self.asked: list[futures.Future[Any]] = []
        self._nodes = list(cluster.nodes.values())
        self._over = threading.Event()
        self._lock = threading.Lock()
        self._threads = [
            threading.Thread(target=self._work, args=(random.Random(f"{seed} {number}"),))
            for number in range(CLIENTS)
        ]

    def __enter__(self) -> Puts:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._over.set()
        for thread in self._threads:
            thread.join()

    def _work(self, chance: random.Random) -> None:
        while not self._over.is_set():
            running = [node for node in self._nodes if node.is_running]
            if not running:
                # No node is running, and there is no event to wait for.
                self._over.wait(0.01)
                continue
            with self._lock:
                name = f"n{len(self.told)}"
                self.told[name] = None
            try:
                put = chance.choice(running).begin("put", name, chance.random() < 0.2)
                self.asked.append(put)
                self.told[name] = put.result(ANSWER_SECONDS)["outcome"]
            except (NodeDied, NodeError, futures.TimeoutError):
                self._over.wait(0.01)  # back off after a rejection, as a real caller would


def test_stores_agree_whatever_happens_to_the_nodes(
    tmp_path: Path, postgres: PostgresCluster
) -> None:
    seed = suite.seed()
    root = tmp_path / "files"
    root.mkdir()
    database = postgres.create_database()
    postgres.query(database, "CREATE TABLE facts (name text PRIMARY KEY)")
    stores = {"root": str(root), "dsn": postgres.dsn(database)}
    made = proxied(tmp_path, "raft_service_node.py", log_compaction_threshold=COMPACTION, **stores)
    with made as (cluster, proxy):
        cluster.leader()
        faults = Faults(cluster, proxy, seed)
        try:
            with Puts(cluster, seed) as puts:
                faults.run(SECONDS)
            # A request whose client gave up may still start.
            cluster.start()
            assert not futures.wait(puts.asked, PATIENCE).not_done
            judge(cluster, puts.told, root, postgres, database)
        except BaseException:
            print("\n".join(faults.told))
            raise


def serves(node: NodeProcess) -> bool:
    """Try to start the node's service, which fails while there is no majority."""
    with contextlib.suppress(NodeError):
        node.ask("serve")
        return True
    return False


def judge(
    cluster: RaftCluster,
    told: dict[str, str | None],
    root: Path,
    postgres: PostgresCluster,
    database: str,
) -> None:
    """Check that everything finishes, and that the stores, journal and callers agree."""
    for node in cluster.nodes.values():
        eventually(functools.partial(serves, node), f"{node.node_id} serves")
    outcomes: dict[str, Any] = {}

    def have_ended() -> bool:
        node = cluster.nodes["a"]
        unknown = [name for name in told if name not in outcomes]
        # A query may fail during an election, and is then repeated.
        with contextlib.suppress(NodeError):
            # In batches, because thousands at once fill the pipes in both directions.
            for first in range(0, len(unknown), 200):
                asked = {name: node.begin("outcome", name) for name in unknown[first : first + 200]}
                for name, answer in asked.items():
                    found = answer.result(PATIENCE)
                    if found is None or found["outcome"] in ENDED:
                        outcomes[name] = found and found["outcome"]
        return outcomes.keys() == told.keys()

    eventually(have_ended, "every coordination ends")
    prepared = "SELECT count(*) FROM pg_prepared_xacts WHERE database = current_database()"
    eventually(lambda: postgres.query(database, prepared) == [["0"]], "nothing is left prepared")
    rows = {row[0] for row in postgres.query(database, "SELECT name FROM facts")}
    files = {path.name for path in root.iterdir() if path.is_file()}
    check_agreement(told, outcomes, rows, files)


def check_agreement(
    told: dict[str, str | None], outcomes: dict[str, Any], rows: set[str], files: set[str]
) -> None:
    """Check the responses and both stores against the journal's `outcomes`."""
    committed = {name for name, outcome in outcomes.items() if outcome == "committed"}
    print(f"{len(told)} puts, {len(committed)} committed")
    assert rows == committed, f"rows: {sorted(rows ^ committed)}"
    assert files == committed, f"files: {sorted(files ^ committed)}"
    for name, outcome in told.items():
        assert outcome not in ENDED or outcome == outcomes[name], f"{name}: {outcome}"
    assert len(committed) > 5, "nearly nothing was done"


@pytest.mark.parametrize(
    ("planted", "finding"),
    [
        ({"rows": set("bcdef")}, r"rows: \['a'\]"),
        ({"files": set("abcdefx")}, r"files: \['x'\]"),
        ({"told": {"a": "aborted"}}, "a: aborted"),
        ({"told": {"y": "committed"}}, "y: committed"),
    ],
)
def test_the_checker_detects_a_planted_fault(planted: dict[str, Any], finding: str) -> None:
    outcomes = {**dict.fromkeys("abcdef", "committed"), "x": "aborted", "y": None}
    history: dict[str, Any] = {"outcomes": outcomes, "rows": set("abcdef"), "files": set("abcdef")}
    history["told"] = {**outcomes, "b": None}
    check_agreement(**history)
    with pytest.raises(AssertionError, match=finding):
        check_agreement(**history | planted)
