"""A node listens where its peers can reach it, and `doctor` shows the addresses."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest

from clusters.raft_cluster import CALM, RaftCluster
from clusters.raft_namespaces import Network, why_not
from servers.server_places import free_port
from unanimity import ConfigError, CoordinationConfig, CoordinationService
from unanimity.cli.doctor_cluster import quorum_findings, zookeeper_findings

WITH_HOSTS = 'mount --bind "$0" /etc/hosts && exec "$@"'


@pytest.mark.long
@pytest.mark.parametrize("security", [{}, {"secret": None, "insecure": True}])
def test_machines_that_resolve_their_own_names_to_loopback_form_a_cluster(
    tmp_path: Path, security
) -> None:
    if reason := why_not():
        pytest.skip(f"platform: {reason}")
    with Network("abc") as network:
        places = {it: f"node-{it}:7000" for it in "abc"}
        cluster = RaftCluster(tmp_path, places=places, **CALM, **security)
        addresses = {it: network.place(it).partition(":")[0] for it in "abc"}
        cluster.nodes["c"].options["listen"] = f"{addresses['c']}:7000"
        for name, node in cluster.nodes.items():
            known = {**addresses, name: "127.0.1.1"}
            hosts = tmp_path / f"hosts-{name}"
            hosts.write_text("".join(f"{address} node-{it}\n" for it, address in known.items()))
            # `ip netns exec` also gives the process private mounts.
            inside = ("ip", "netns", "exec", network.namespace(name))
            node.prefix = (*inside, "sh", "-c", WITH_HOSTS, str(hosts))
        with cluster:
            assert all(it.decide("t1", "COMMIT", {}) for it in cluster.nodes.values())
            listens = [it.ask("status")["listens"] for it in cluster.nodes.values()]
    assert listens == ["0.0.0.0:7000", "0.0.0.0:7000", f"{addresses['c']}:7000"]


def test_without_a_secret_the_error_names_listen(monkeypatch) -> None:
    monkeypatch.setattr(socket, "gethostbyname", {"node-1": "127.0.1.1"}.get)
    config = {"node_id": "a", "consensus": {"cluster_nodes": ["a=node-1:7000", "b=node-2:7000"]}}
    with pytest.raises(ConfigError, match=r"secret.*127\.0\.1\.1.*`listen`"):
        CoordinationService.from_config(config, {})


@pytest.mark.parametrize(("peer", "severity"), [("node-2:7000", "warning"), ("[::1]:7001", "ok")])
def test_doctor_suspects_a_loopback_address_if_another_machine_is_cut_off(peer, severity) -> None:
    own = {"id": "a", "address": "node-1:7000", "listens": "127.0.1.1:7000"}
    other = {"id": "b", "address": peer, "problem": "node b has no known leader"}
    members = [{"role": "voter", "lag": None, **it} for it in (own, other)]
    status = {"node_id": "a", "leader_id": None, "trouble": None, "members": members}
    (found,) = [it for it in quorum_findings(status) if it.check == "node"]
    assert found.severity == severity and "a listens on 127.0.1.1:7000" in found.what


def test_doctor_has_a_row_for_zookeeper(zookeeper) -> None:
    for hosts, severity in ((zookeeper.hosts, "ok"), (f"127.0.0.1:{free_port()}", "bad")):
        locks = {"zookeeper": {"connection_string": hosts}}
        (found,) = zookeeper_findings(CoordinationConfig.from_mapping({"lock_manager": locks}))
        assert found.severity == severity and "ZooKeeper" in found.what
