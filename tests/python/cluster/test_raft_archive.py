"""Every node's archive keeps finished work across restarts and absences."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path

from clusters.cluster_service import ClusterService
from clusters.raft_cluster import CALM, RaftCluster
from ledger import Ledger, request
from servers.server_places import free_port
from unanimity import TransactionState

COUNT = 30


def test_a_follower_that_slept_gets_what_it_missed_without_an_election(tmp_path: Path) -> None:
    with RaftCluster(tmp_path, log_compaction_threshold=10, **CALM) as cluster:
        leader = cluster.leader()
        leader.ask("flood", "early", 200, 4)
        term = leader.ask("properties")["current_term"]
        sleeper = cluster.others(leader)[0]
        sleeper.stop()
        # Longer than any election timeout.
        until = time.monotonic() + 2.5
        leader.ask("flood", "late", 200, 4)
        time.sleep(max(0.0, until - time.monotonic()))
        sleeper.go_on()
        for name in ("early-0", "early-199", "late-0", "late-199"):
            assert sleeper.insist("read", name)["decision"] == "COMMIT", name
        terms = {node.ask("properties")["current_term"] for node in cluster.nodes.values()}
        assert terms == {term}
        # It has everything on its own disk, too.
        for node in cluster.nodes.values():
            node.kill()
        cluster.start()
        assert sleeper.insist("read", "late-0")["decision"] == "COMMIT"
        assert not sleeper.ask("propose", "early-0", "ABORT", {})


def test_finished_coordinations_are_kept_over_restarts(tmp_path: Path) -> None:
    port = free_port()

    async def run() -> None:
        stores = {"left": Ledger("left"), "right": Ledger("right")}
        async with ClusterService(stores, tmp_path, port) as service:
            for number in range(COUNT):
                assert (await service.coordinate_transaction(request(f"c{number}"))).success
        async with ClusterService(stores, tmp_path, port) as service:
            found = await service.history(limit=2 * COUNT)
            names = [record.coordination_id for record in found]
            assert names == [f"c{number}" for number in reversed(range(COUNT))]
            asked = stores["left"].asked("prepare")
            again = await service.coordinate_transaction(request("c0"))
            assert again.success and again.final_state is TransactionState.COMMITTED
            assert stores["left"].asked("prepare") == asked, "it was told the old result"

    asyncio.run(run())
