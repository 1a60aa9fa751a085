"""`unanimity raft ...` and `unanimity node FILE`, against real nodes."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import forked
from clusters.raft_cluster import CALM, SECRET, RaftCluster
from operating.cli_journals import run_forked
from servers.server_places import closed_address, free_ports, wildcard_address
from waiting import eventually

UNANIMITY = [sys.executable, "-m", "unanimity"]


def _run(*arguments: str) -> subprocess.CompletedProcess[str]:
    return run_forked(*arguments)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[RaftCluster]:
    with RaftCluster(tmp_path, **CALM) as cluster:
        cluster.leader()
        yield cluster


@pytest.fixture
def secret(tmp_path: Path) -> str:
    path = tmp_path / "secret"
    path.write_text(SECRET + "\n")
    return str(path)


def _place(cluster: RaftCluster, node_id: str) -> str:
    return cluster.addresses[node_id].partition("=")[2]


def test_any_node_tells_the_status_and_has_members_changed(
    cluster: RaftCluster, secret: str
) -> None:
    leader = cluster.leader()
    follower = cluster.others(leader)[0]
    ask = ["--node", _place(cluster, follower.node_id), "--secret-file", secret]
    shown = _run("raft", "status", *ask)
    assert (shown.returncode, shown.stderr) == (0, "")
    assert f"leader     {leader.node_id}" in shown.stdout and "voter" in shown.stdout
    status = json.loads(_run("raft", "status", *ask, "--json").stdout)
    assert (status["node_id"], status["leader_id"]) == (follower.node_id, leader.node_id)
    assert len(status["members"]) == 3 and status["trouble"] is None

    moved = _run("raft", "transfer", follower.node_id, *ask)
    assert (moved.returncode, moved.stdout) == (0, f"{follower.node_id} is now the leader\n")
    assert cluster.leader().node_id == follower.node_id
    [port] = free_ports(1)
    cluster.addresses["d"] = f"d=127.0.0.1:{port}"
    early = _run("raft", "add-node", cluster.addresses["d"], *ask)
    assert early.returncode == 1 and "start it first" in early.stderr
    cluster.nodes["d"] = cluster.make("d")
    cluster.nodes["d"].start()
    added = _run("raft", "add-node", cluster.addresses["d"], *ask, "--json")
    assert json.loads(added.stdout) == {"done": "add-node", "node": cluster.addresses["d"]}
    removed = _run("raft", "remove-node", leader.node_id, *ask)
    assert removed.returncode == 0, removed.stderr
    status = json.loads(_run("raft", "status", *ask, "--json").stdout)
    members = {member["id"] for member in status["members"]}
    assert members == set(cluster.nodes) - {leader.node_id}


def _configured(cluster: RaftCluster, folder: Path, own: str | None) -> tuple[str, str]:
    """Write the cluster's configuration for the node `own`, and return the arguments for it."""
    settings = {
        **({"node_id": own} if own else {}),
        "secret": SECRET,
        "consensus": {"cluster_nodes": list(cluster.addresses.values())},
    }
    path = folder / f"{own}.yaml"
    path.write_text(json.dumps({"coordination_service": settings}))
    return "--config", str(path)


@pytest.mark.long
def test_each_node_speaks_for_itself_and_without_a_majority_the_status_is_bad(
    cluster: RaftCluster, secret: str, tmp_path: Path
) -> None:
    left, dead, *_ = cluster.nodes.values()
    gone = [node for node in cluster.nodes.values() if node is not left]
    dead.kill()
    cluster.leader(node.node_id for node in cluster.others(dead))
    eventually(lambda: left.ask("status")["trouble"] is None, "it has a majority")
    for own, code in ((dead.node_id, 1), (left.node_id, 0), (None, 0)):
        shown_by_file = _run("raft", "status", *_configured(cluster, tmp_path, own))
        assert shown_by_file.returncode == code, shown_by_file.stdout + shown_by_file.stderr
        assert f"node {dead.node_id} is not responding" in shown_by_file.stdout
    doctor = _run("doctor", *_configured(cluster, tmp_path, left.node_id))
    assert doctor.returncode == 1 and f"node {dead.node_id} is not responding" in doctor.stdout
    assert f"node {left.node_id} is not responding" not in doctor.stdout

    for node in gone:
        node.kill()
    ask = ["--node", _place(cluster, gone[0].node_id), "--node", _place(cluster, left.node_id)]
    shown: list[subprocess.CompletedProcess[str]] = []

    def is_bad() -> bool:
        shown[:] = [_run("raft", "status", *ask, "--secret-file", secret)]
        return shown[0].returncode == 1 and "trouble" in shown[0].stdout

    eventually(is_bad, "the node that is left has noticed")
    assert f"node       {left.node_id}" in shown[0].stdout


def test_a_client_without_the_secret_is_rejected(cluster: RaftCluster, tmp_path: Path) -> None:
    wrong = tmp_path / "wrong"
    wrong.write_text("not the secret of this cluster")
    node = _place(cluster, "a")
    for arguments in (["--secret-file", str(wrong)], []):
        refused = _run("raft", "status", "--node", node, *arguments)
        assert refused.returncode == 1 and "rejected this connection" in refused.stderr, (
            refused.stderr
        )
        assert "Traceback" not in refused.stderr
    assert "not the secret" not in refused.stderr


@pytest.mark.parametrize(
    ("arguments", "code", "words"),
    [
        (["status"], 2, "--node HOST:PORT"),
        (["status", "a", "--node", "{closed}"], 2, "does not take a NODE"),
        (["remove-node", "--node", "{closed}"], 2, "requires a NODE"),
        (["status", "--node", "127.0.0.1"], 1, "the port is missing"),
        (["status", "--node", "{closed}"], 1, "unreachable"),
        (["status", "--node", "{wildcard}"], 1, "configure tls or a secret"),
        (["status", "--node", "{closed}", "--tls-key", "k"], 1, "--tls-certificate"),
        (["status", "--node", "{closed}", "--secret-file", "/nowhere"], 1, "/nowhere"),
    ],
)
def test_invalid_arguments_are_reported_with_a_fix(
    arguments: list[str], code: int, words: str
) -> None:
    addresses = {"closed": closed_address(), "wildcard": wildcard_address()}
    refused = _run("raft", *(it.format(**addresses) for it in arguments))
    assert refused.returncode == code and words in refused.stderr, refused.stderr
    assert "Traceback" not in refused.stderr


def _file(folder: Path, **more: Any) -> tuple[Path, int]:
    [port] = free_ports(1)
    settings = {
        "node_id": "a",
        "data_dir": str(folder / "data"),
        "secret": SECRET,
        "consensus": {
            "cluster_nodes": [f"a=127.0.0.1:{port}"],
            "election_timeout_ms": 500,
            "heartbeat_interval_ms": 100,
        },
        **more,
    }
    path = folder / "node.yaml"
    path.write_text(json.dumps({"coordination_service": settings}))
    return path, port


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_node_says_that_it_listens_and_closes_when_it_is_reported(
    tmp_path: Path, number: signal.Signals
) -> None:
    path, port = _file(tmp_path)
    with forked.Popen(
        [*UNANIMITY, "node", str(path)],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    ) as node:
        assert node.stdout is not None
        line = node.stdout.readline()
        assert line == f"node a of the cluster unanimity is listening on 127.0.0.1:{port}\n"
        status = _run("raft", "status", "--config", str(path), "--json")
        assert json.loads(status.stdout)["node_id"] == "a"
        os.kill(node.pid, number)
        _, said = node.communicate(timeout=60)
    assert node.returncode == 0, said
    assert "Traceback" not in said and SECRET not in said


class Machine:
    """A node as `unanimity node` runs it, with its probes."""

    def __init__(self, folder: Path, node_id: str, nodes: list[str]) -> None:
        folder.mkdir()
        self._log, self.node_id, self.url = folder / "log", node_id, ""
        alerts = {"evaluation_interval_seconds": 0.1, "member_gone_threshold_seconds": 0.2}
        self._file, _ = _file(
            folder,
            node_id=node_id,
            consensus={
                "cluster_nodes": nodes,
                "election_timeout_ms": 500,
                "heartbeat_interval_ms": 100,
            },
            control={"listen": "127.0.0.1:0"},
            monitoring={"alerts": alerts},
        )

    def __enter__(self) -> Machine:
        command = [*UNANIMITY, "node", str(self._file)]
        with self._log.open("ab") as log:
            self.process = forked.Popen(command, stdout=subprocess.PIPE, stderr=log)
        assert self.process.stdout is not None
        _, told = self.process.stdout.readline(), self.process.stdout.readline()
        self.url = told.decode().split()[-1]
        return self

    def __exit__(self, *_: object) -> None:
        self.process.kill()
        self.process.communicate()

    def get(self, path: str) -> tuple[int, str]:
        try:
            with urllib.request.urlopen(self.url + path, timeout=30) as answer:
                return answer.status, answer.read().decode()
        except urllib.error.HTTPError as error:
            with error:
                return error.code, error.read().decode()

    def is_ready(self) -> bool:
        return self.get("/ready") == (200, "ready\n")

    def log(self) -> str:
        return self._log.read_text()


@pytest.mark.long
def test_nodes_tell_probes_metrics_and_alerts_of_a_killed_one(tmp_path: Path) -> None:
    names = [f"{name}=127.0.0.1:{port}" for name, port in zip("abc", free_ports(3), strict=True)]
    a, b, c = machines = [Machine(tmp_path / name[0], name[0], names) for name in names]
    with a:
        # One node of three knows no leader; after an election timeout it also knows why.
        status, why = a.get("/ready")
        assert status == 503
        assert why.strip() in ("no leader is known", "a majority of the cluster is not reachable")
        with b:
            with c:
                for machine in machines:
                    eventually(machine.is_ready, "all are ready")
                c.process.send_signal(signal.SIGKILL)
                c.process.wait()
            gone = 'coordination_raft_member_reachable{node="c"} 0'
            left = (a, b)
            eventually(lambda: any(gone in one.get("/metrics")[1] for one in left), "it is missed")
            title = (
                "Cluster node not responding: cluster nodes are not responding to the leader: c;"
            )
            eventually(lambda: any(title in one.log() for one in left), "somebody is told")
            eventually(lambda: all(one.is_ready() for one in left), "the majority is ready")
        eventually(
            lambda: "majority of the cluster is not reachable" in a.get("/ready")[1],
            "the majority is missed",
        )
        eventually(lambda: "Majority unreachable" in a.log(), "somebody is told")
        assert a.get("/live")[0] == 200
        with b:
            eventually(a.is_ready, "it is ready again by itself")


def test_an_invalid_node_configuration_is_rejected(tmp_path: Path) -> None:
    missing = _run("node", str(tmp_path / "nothing.yaml"))
    assert missing.returncode == 1 and "nothing.yaml" in missing.stderr
    path, _ = _file(tmp_path, node_id="b")
    assert _run("node", str(path)).returncode == 1
    path, _ = _file(tmp_path, consensus={})
    none = _run("node", str(path))
    assert none.returncode == 1 and "cluster_nodes" in none.stderr
    assert _run("node").returncode == 2
