"""Compaction bounds the disk usage of 100,000 decisions, and loses none of them.

`benches/cases/raft_restart.py` measures how long a node takes to restart.
"""

from __future__ import annotations

import contextlib
from pathlib import Path

import pytest

from clusters.raft_cluster import RaftCluster
from waiting import eventually

PROPOSALS = 100_000
PARTS = 10
CALLERS = 256
COMPACTION = 50
"""In log entries, each of which has at most one decision per caller."""
LOG_MIB_MAX = 64
"""Segments grow from 4 to 32 MiB. Three may exist at once, including the preallocated one."""
FIRST_FILE = "00000000000000000001.log"


def mib(folder: Path) -> float:
    found = 0
    for path in folder.iterdir():
        # The node may remove it at this moment.
        with contextlib.suppress(FileNotFoundError):
            found += path.stat().st_size
    return found / 2**20


def names(folder: Path, ending: str) -> list[str]:
    return sorted(path.name for path in folder.iterdir() if path.name.endswith(ending))


@pytest.mark.long("faults")
def test_the_disk_is_bounded_and_nothing_is_lost_over_many_decisions(tmp_path: Path) -> None:
    with RaftCluster(
        tmp_path,
        election_timeout_ms=1000,
        heartbeat_interval_ms=100,
        log_compaction_threshold=COMPACTION,
    ) as cluster:
        leader = cluster.leader()
        for part in range(PARTS):
            leader.ask("flood", f"p{part}", PROPOSALS // PARTS, CALLERS)
            for node_id in cluster.nodes:
                assert mib(tmp_path / node_id / "log") <= LOG_MIB_MAX
                # The current snapshot, and the next one while it is being written.
                assert len(names(tmp_path / node_id / "snapshots", ".snapshot")) <= 2
        logs = [tmp_path / node_id / "log" for node_id in cluster.nodes]
        eventually(
            lambda: not any(FIRST_FILE in names(log, ".log") for log in logs),
            "what is in a snapshot is removed",
        )
        for node in cluster.nodes.values():
            node.kill()
        cluster.start()
        cluster.leader()
        for node in cluster.nodes.values():
            for part in range(PARTS):
                for number in (0, 1234, PROPOSALS // PARTS - 1):
                    assert node.insist("read", f"p{part}-{number}")["decision"] == "COMMIT"
        assert not leader.ask("propose", "p0-0", "ABORT", {})
