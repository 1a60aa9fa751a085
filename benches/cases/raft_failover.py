"""Failover: how long decisions are unavailable after the leader of three nodes is killed.

Measured from just before the kill to the response to a proposal sent to another node right after
it. The election timeout is one second. Each run kills five leaders in sequence.
"""

from __future__ import annotations

import statistics
import sys
import time
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2] / "tests/python/support"))

from measure import Case, Row, main

from clusters.raft_cluster import RaftCluster

_KILLS = 5


async def failover(case: Case) -> Row:
    """Kill one leader after the other."""
    with RaftCluster(case.folder, election_timeout_ms=1000, heartbeat_interval_ms=100) as cluster:
        times = [_one(cluster, number) for number in range(_KILLS)]
    return {"seconds": statistics.median(times), "slowest_seconds": max(times)}


def _one(cluster: RaftCluster, number: int) -> float:
    leader = cluster.leader()
    other = cluster.others(leader)[0]
    # Make sure that the connections are established and all nodes are up to date.
    for node in cluster.nodes.values():
        if not node.ask("propose", f"before-{number}", "COMMIT", {}):
            raise AssertionError("nobody decides")
    started = time.perf_counter()
    leader.kill()
    # False means that the proposal timed out.
    while not other.ask("propose", f"behind-{number}", "COMMIT", {}):
        pass
    elapsed = time.perf_counter() - started
    leader.start()
    return elapsed


if __name__ == "__main__":
    main({"unanimity": failover})
