"""`unanimity raft recover` never starts a second cluster next to a running one."""

from __future__ import annotations

import json
from pathlib import Path

from clusters.raft_cluster import STEADY, RaftCluster
from operating.cli_journals import run_forked


def test_it_changes_nothing_if_running_nodes_reject_its_secret(tmp_path: Path) -> None:
    with RaftCluster(tmp_path, **STEADY) as cluster:
        stopped = cluster.others(cluster.leader())[0]
        stopped.kill()
        settings = {
            "node_id": stopped.node_id,
            "data_dir": str(tmp_path / stopped.node_id),
            "secret": "an outdated secret of the same cluster",
            "consensus": {"cluster_nodes": list(cluster.addresses.values())},
        }
        config = tmp_path / "node.yaml"
        config.write_text(json.dumps({"coordination_service": settings}))
        identity = (tmp_path / stopped.node_id / "node.json").read_bytes()
        ended = run_forked("raft", "recover", "--config", str(config), "--accept-loss")
    assert ended.returncode != 0 and "nothing was changed" in ended.stderr, ended
    assert (tmp_path / stopped.node_id / "node.json").read_bytes() == identity
