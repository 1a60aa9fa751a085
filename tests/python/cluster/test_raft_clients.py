"""A process that cannot be a node is a client, and takes the node over when its sibling exits."""

from __future__ import annotations

import asyncio
import os
import random
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

import suite
from clusters.raft_cluster import CALM, SECRET, STEADY, NodeError, RaftCluster
from ledger import request
from servers.server_places import free_ports
from unanimity import (
    ConfigError,
    ConsensusError,
    CoordinationService,
    NoQuorum,
    RaftConsensusService,
    RaftLockManager,
)
from waiting import eventually, until

TIMES = {"election_timeout_ms": 1_500, "heartbeat_interval_ms": 100}


def client_of(cluster, /, **more):
    options = {"secret": SECRET, "client": True, **TIMES, **more}
    return RaftConsensusService(None, list(cluster.addresses.values()), **options)


def sibling_of(cluster, node_id, stack, **more):
    process = cluster.make(node_id, **more)
    stack.callback(process.kill)
    process.start()
    return process


def state_of(process):
    return process.ask("properties")["state"]


def single(folder, port, **more):
    return RaftConsensusService("a", [f"a=127.0.0.1:{port}"], data_dir=folder, **TIMES, **more)


def test_clients_and_nodes_agree_on_one_decision_while_nodes_are_killed(tmp_path: Path) -> None:
    generator = random.Random(suite.seed())
    with RaftCluster(tmp_path, **CALM) as cluster, ExitStack() as stack:
        proposers = [sibling_of(cluster, it, stack, client=True) for it in "ab"]
        for turn in range(2):
            victim = cluster.leader()
            callers = [*proposers, cluster.others(victim)[0]]
            work = [
                (caller, f"t{turn}-{number}", generator.choice(["COMMIT", "ABORT"]))
                for number in range(30)
                for caller in callers
            ]
            with ThreadPoolExecutor(6) as threads:
                results = [threads.submit(it.decide, id, what, {"n": 1}) for it, id, what in work]
                results[generator.randrange(20)].result()
                victim.kill()
            for (caller, id, what), result in zip(work, results, strict=True):
                final = callers[-1].insist("read", id)
                assert result.result() == (final["decision"] == what)
                assert caller.insist("read", id) == final
            victim.start()
        assert [state_of(it) for it in proposers] == ["client", "client"]


async def test_a_declared_client_commits_and_changes_the_leader(tmp_path: Path, ledgers) -> None:
    with RaftCluster(tmp_path, **CALM) as cluster:
        config = {
            "consensus": {"cluster_nodes": list(cluster.addresses.values()), **TIMES},
            "secret": SECRET,
            "journal": str(tmp_path / "journal.db"),
        }
        with pytest.raises(ConfigError, match=r"node_id is not set.*cluster_client"):
            CoordinationService.from_config(config, ledgers)
        with pytest.raises(ConfigError, match="which is not in consensus"):
            CoordinationService.from_config(config, ledgers, node_id="z", cluster_client=True)
        async with CoordinationService.from_config(config, ledgers, cluster_client=True) as service:
            assert (await service.coordinate_transaction(request("t1"))).success
            assert await service.ready()
            leader, raft = cluster.leader(), service.consensus
            assert leader.insist("read", "t1")["decision"] == "COMMIT"
            evidence = {"text": "x" * 200_000, "bytes": b"\0", "ratio": 0.1}
            assert await raft.propose_coordination_decision("large", "ABORT", evidence)
            assert (await raft.get_consensus_status("large"))["evidence"] == evidence
            successor = cluster.others(leader)[0].node_id
            await raft.transfer_leadership(successor)
            await until(lambda: raft.leader_id == successor)
            assert "coordination_raft_has_quorum 1" in service.metrics.render()


@pytest.mark.parametrize("wrong", [{"secret": "another secret, as long"}, {"cluster": "other"}])
async def test_a_client_that_the_nodes_reject_does_not_start(tmp_path: Path, wrong) -> None:
    with RaftCluster(tmp_path, "a", **STEADY) as cluster, pytest.raises(ConsensusError) as caught:
        await client_of(cluster, **wrong).start()
    assert caught.value.code == "consensus.refused"


async def test_a_client_does_not_use_a_new_cluster_of_the_same_name(tmp_path: Path) -> None:
    with RaftCluster(tmp_path, "a") as cluster:
        async with client_of(cluster, election_timeout_ms=500) as client:
            await until(lambda: client.propose_coordination_decision("t1", "COMMIT", {}))
            node = cluster.nodes["a"]
            node.kill()
            shutil.rmtree(tmp_path / "a")
            node.start()
            cluster.leader()
            assert not await client.propose_coordination_decision("t1", "ABORT", {})
            assert node.insist("read", "t1") is None
            with pytest.raises(NoQuorum, match="another cluster of the same name"):
                await client.get_consensus_status("t1")


async def test_a_client_does_not_use_a_new_cluster_whose_node_it_takes_over(
    tmp_path: Path, caplog
) -> None:
    with RaftCluster(tmp_path, "a") as cluster:
        node, folder = cluster.nodes["a"], tmp_path / "a"
        assert cluster.leader().decide("t0", "COMMIT", {})
        node.kill()
        folder.rename(tmp_path / "replacement")
        node.start()
        cluster.leader()
        async with RaftConsensusService(**node.options) as sibling:
            await until(lambda: sibling.propose_coordination_decision("t1", "COMMIT", {}))
            node.stop()
            folder.rename(tmp_path / "original")
            node.kill()
            (tmp_path / "replacement").rename(folder)
            await until(lambda: sibling.state != "client" or "its own node" in caplog.text)
            assert not await sibling.propose_coordination_decision("t1", "ABORT", {})
            with pytest.raises(NoQuorum, match="another cluster of the same name"):
                await sibling.get_consensus_status("t1")


@pytest.mark.parametrize("ending", ["kill", "close"])
def test_one_sibling_takes_the_node_over_with_its_data(tmp_path: Path, ending: str) -> None:
    cluster = RaftCluster(tmp_path, "a", **CALM)
    workers = [cluster.make("a") for _ in range(3)]
    with ExitStack() as stack:
        for worker in workers:
            stack.callback(worker.kill)
            worker.spawn()
        for started in [it.begin("start") for it in workers]:
            started.result(60)
        decided = []
        while workers:
            eventually(lambda: any(state_of(it) == "leader" for it in workers), "a takeover")
            (holder,) = [it for it in workers if state_of(it) != "client"]
            for worker in workers:
                assert all(worker.insist("read", it) is not None for it in decided)
                decided.append(f"t{len(decided)}")
                assert worker.decide(decided[-1], "COMMIT", {})
            workers.remove(holder)
            holder.kill() if ending == "kill" else holder.ask("close")


def test_a_frozen_holder_keeps_its_node_while_its_siblings_use_the_others(tmp_path: Path) -> None:
    with RaftCluster(tmp_path, **CALM) as cluster, ExitStack() as stack:
        holder = cluster.leader()
        before = sibling_of(cluster, holder.node_id, stack)
        holder.stop()
        during = sibling_of(cluster, holder.node_id, stack)
        for number, sibling in enumerate((before, during)):
            assert sibling.decide(f"t{number}", "COMMIT", {})
            assert state_of(sibling) == "client"
        holder.kill()
        eventually(lambda: {state_of(before), state_of(during)} == {"client", "follower"})


@pytest.mark.parametrize("data", ["memory", "elsewhere", "deleted"])
def test_a_node_is_never_taken_over_without_its_data(tmp_path: Path, data: str) -> None:
    first = {"data_dir": "memory:"} if data == "memory" else {}
    other = {"data_dir": str(tmp_path / "other")} if data == "elsewhere" else {}
    with RaftCluster(tmp_path, "a", **first) as cluster, ExitStack() as stack:
        assert cluster.leader().decide("t1", "COMMIT", {})
        sibling = sibling_of(cluster, "a", stack, **other)
        assert sibling.insist("read", "t1")["decision"] == "COMMIT"
        if data == "deleted":
            (tmp_path / "a" / "node.json").unlink()
        cluster.nodes["a"].kill()
        eventually(lambda: sibling.ask("status")["trouble"], "the loss of the majority")
        assert state_of(sibling) == "client"
        assert not (tmp_path / "other").exists()


def test_a_node_with_other_data_on_the_port_is_an_error(tmp_path: Path) -> None:
    with RaftCluster(tmp_path, "a") as cluster, ExitStack() as stack:
        assert cluster.leader().decide("t1", "COMMIT", {})
        shutil.copytree(tmp_path / "a", tmp_path / "other")
        with pytest.raises(NodeError, match="already in use") as caught:
            sibling_of(cluster, "a", stack, data_dir=str(tmp_path / "other"))
        assert caught.value.code == "config.address"


def test_another_node_on_the_port_is_an_error(tmp_path: Path) -> None:
    with RaftCluster(tmp_path, "a", **STEADY) as cluster, ExitStack() as stack:
        nodes = [cluster.addresses["a"].replace("a=", "b=")]
        with pytest.raises(NodeError, match="already in use") as caught:
            sibling_of(cluster, "b", stack, cluster_nodes=nodes)
        assert caught.value.code == "config.address"


FORKS = """
import asyncio, os, sys
from unanimity import RaftConsensusService
node = RaftConsensusService("a", [sys.argv[1]], 1500, 100, data_dir=sys.argv[2])
# As with gunicorn's --preload, the node was created before the fork.
if os.fork():
    sys.exit(os.wait()[1] != 9)
async def main():
    assert await node.propose_coordination_decision("t1", "COMMIT", {})
    print(os.getpid(), flush=True)
    sys.stdin.readline()
    if os.fork():
        print("forked", flush=True)
    os.read(0, 1)
    os._exit(0)
asyncio.run(main())
"""


async def test_a_forked_child_keeps_neither_the_lock_nor_the_port(tmp_path: Path) -> None:
    (port,) = free_ports(1)
    command = [sys.executable, "-c", FORKS, f"a=127.0.0.1:{port}", str(tmp_path / "a")]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True) as master:
        holder = int(master.stdout.readline())
        async with single(tmp_path / "a", port) as sibling:
            assert await sibling.get_consensus_status("t1") is not None
            print(file=master.stdin, flush=True)
            assert master.stdout.readline() == "forked\n"
            os.kill(holder, 9)
            await until(lambda: sibling.state == "leader")
            assert await sibling.get_consensus_status("t1") is not None


@pytest.mark.parametrize("held", ["journal", "locks"])
@pytest.mark.parametrize("is_started", [False, True])
async def test_a_second_worker_is_told_what_to_do_if_the_cluster_stores_more_than_decisions(
    tmp_path: Path, ledgers, held: str, is_started: bool
) -> None:
    (port,) = free_ports(1)
    second = single(tmp_path / "a", port)
    async with single(tmp_path / "a", port):
        if is_started:
            await second.start()
        more = {"journal": tmp_path / "journal.db", "lock_manager": None}
        if held == "locks":
            more["lock_manager"] = RaftLockManager(second)
        service = CoordinationService(ledgers, second, **(more if held == "locks" else {}))
        with pytest.raises(ConfigError, match=r"only one worker.*journal in PostgreSQL"):
            await service.start()
        await service.close()
        await second.close()


@pytest.mark.parametrize("cause", ["emptied", "removed"])
@pytest.mark.parametrize("has_journal", [True, False])
async def test_a_service_whose_node_is_rejected_is_a_client_or_does_not_start(
    tmp_path: Path, ledgers, caplog, cause: str, has_journal: bool
) -> None:
    with RaftCluster(tmp_path, **CALM) as cluster:
        leader = cluster.leader()
        victim = cluster.others(leader)[0]
        assert victim.decide("t0", "COMMIT", {})
        victim.kill()
        if cause == "emptied":
            shutil.rmtree(victim.options["data_dir"])
        else:
            leader.ask("remove", victim.node_id)
        raft = RaftConsensusService(**victim.options)
        journal = {"journal": tmp_path / "journal.db"} if has_journal else {}
        service = CoordinationService(ledgers, raft, **journal)
        try:
            if has_journal:
                assert (await service.coordinate_transaction(request("t1"))).success
                assert raft.state == "client" and await service.ready()
                await until(lambda: "is a client" in caplog.text and "add-node" in caplog.text)
            else:
                with pytest.raises(ConsensusError, match=r"new id.*add-node"):
                    await service.start()
        finally:
            await service.close()
            await raft.close()


async def test_a_service_becomes_a_client_if_its_node_is_rejected_later(
    tmp_path: Path, ledgers
) -> None:
    with RaftCluster(tmp_path, **CALM) as cluster:
        victim = cluster.others(cluster.leader())[-1]
        others = cluster.others(victim)
        assert victim.decide("t0", "COMMIT", {})
        cluster.close()
        shutil.rmtree(victim.options["data_dir"])
        raft = RaftConsensusService(**victim.options)
        async with raft, CoordinationService(ledgers, raft, journal="memory:") as service:
            for other in others:
                await asyncio.to_thread(other.start)
            await until(lambda: raft.state == "client")
            await until(lambda: raft.propose_coordination_decision("t1", "COMMIT", {}))
            assert (await service.coordinate_transaction(request("t2"))).success


async def test_a_client_keeps_working_if_the_node_that_it_takes_over_was_removed(
    tmp_path: Path, ledgers, caplog
) -> None:
    with RaftCluster(tmp_path, **CALM) as cluster:
        leader = cluster.leader()
        holder = cluster.others(leader)[0]
        raft = RaftConsensusService(**holder.options)
        async with raft, CoordinationService(ledgers, raft, journal="memory:") as service:
            leader.ask("remove", holder.node_id)
            holder.kill()
            await until(lambda: "was removed from this cluster" in caplog.text)
            assert (await service.coordinate_transaction(request("t1"))).success
            assert raft.state == "client"
