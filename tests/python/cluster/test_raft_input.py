"""Invalid arguments for a cluster node, and the errors that they cause."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from clusters.raft_cluster import SECRET
from servers.server_places import closed_address, free_ports, wildcard_address
from unanimity import ConfigError, InvalidRequest, RaftConsensusService, ServiceClosed

NODES = [f"{it}={closed_address()}" for it in "abc"]
FIRST = NODES[0].removeprefix("a=")


def _single(**more: Any) -> RaftConsensusService:
    """A cluster of one node."""
    [port] = free_ports(1)
    more = {"heartbeat_interval_ms": 100, "data_dir": "memory:", **more}
    return RaftConsensusService("a", [f"a=127.0.0.1:{port}"], **more)


@pytest.mark.parametrize(
    ("node_id", "nodes", "more", "words"),
    [
        ("d", NODES, {}, "not in cluster_nodes (a, b, c)"),
        ("a", [*NODES, f"a={closed_address()}"], {}, "the id a more than once"),
        pytest.param(
            "a", [*NODES, f"d={FIRST}"], {}, f"the address {FIRST} more than once", id="twice"
        ),
        ("a", [], {}, "cluster_nodes is empty"),
        pytest.param("a", NODES[0], {}, "cluster_nodes must be a list, got str", id="string"),
        ("a", [7001], {}, "cluster_nodes must contain only strings, got int"),
        ("a", ["a=127.0.0.1"], {}, "the port is missing"),
        ("a", ["a=127.0.0.1:seven"], {}, "the port must be a number"),
        ("a", ["a=:7001"], {}, "the host is missing or invalid"),
        ("a", [f"={FIRST}"], {}, "id is empty"),
        (
            "a",
            NODES,
            {"election_timeout_ms": 0},
            "election_timeout_ms must be a positive integer, got 0",
        ),
        (
            "a",
            NODES,
            {"heartbeat_interval_ms": 1.5},
            "heartbeat_interval_ms must be a positive integer, got 1.5",
        ),
        ("a", NODES, {"heartbeat_interval_ms": 3000}, "preferably five"),
        (
            "a",
            NODES,
            {"log_compaction_threshold": -1},
            "log_compaction_threshold must be a positive integer, got -1",
        ),
        ("a", NODES, {"secret": "too short"}, "secret is only 9 bytes long"),
        ("a", NODES, {"secret": 7}, "secret must be a str or bytes, got int"),
        ("a", NODES, {"tls": {"certificate": "a.pem"}}, "certificate"),
        ("a", NODES, {"tls": {}, "secret": SECRET}, "pass only one of them"),
        ("a", NODES, {"data_dir": ""}, "data_dir must be a path, got ''"),
        ("a", NODES, {"listen": "7001"}, "the port is missing"),
    ],
)
def test_invalid_node_arguments_are_rejected_with_a_fix(
    node_id: str, nodes: Any, more: dict[str, Any], words: str
) -> None:
    with pytest.raises(ConfigError) as caught:
        RaftConsensusService(node_id, nodes, **more)
    assert words in str(caught.value)
    assert caught.value.code.startswith("config.")
    assert "too short" not in str(caught.value)


def test_a_node_that_was_never_started_tells_that_it_knows_nothing() -> None:
    raft = RaftConsensusService("a", NODES)
    assert (raft.current_term, raft.voted_for, raft.commit_index, raft.last_applied) == (
        0,
        None,
        0,
        0,
    )
    assert (raft.state, raft.leader_id, raft.log_entries) == ("follower", None, [])
    with pytest.raises(AttributeError):
        raft.current_term = 7  # type: ignore[misc]


@contextlib.contextmanager
def _taken() -> Iterator[int]:
    with socket.create_server(("127.0.0.1", free_ports(1)[0])) as server:
        yield server.getsockname()[1]


def test_a_taken_port_is_named_and_the_start_can_be_tried_again(tmp_path: Path) -> None:
    async def scenario() -> None:
        with _taken() as port:
            raft = RaftConsensusService(
                "a", [f"a=127.0.0.1:{port}"], 5_000, 40, data_dir=tmp_path / "a"
            )
            with pytest.raises(ConfigError) as caught:
                await raft.start()
            assert f"127.0.0.1:{port}" in str(caught.value)
            assert "stop the process that is listening on it" in str(caught.value)
            assert caught.value.code == "config.address"
        async with raft:
            assert raft.state != "shutdown"

    asyncio.run(scenario())


@pytest.mark.parametrize(
    ("nodes", "more", "code", "words"),
    [
        (
            [f"a={wildcard_address()}"],
            {"listen": FIRST},
            "config.insecure",
            "configure tls or a secret",
        ),
        (NODES[:1], {"listen": "0.0.0.0:0"}, "config.invalid", "the port must not be 0"),
        (
            NODES[:1],
            {"tls": {"certificate": "/no/c", "key": "/no/k", "authority": "/no/a"}},
            "config.tls",
            "/no/c",
        ),
    ],
)
def test_errors_at_the_start_are_named(
    nodes: list[str], more: dict[str, Any], code: str, words: str
) -> None:
    async def scenario() -> None:
        with pytest.raises(ConfigError) as caught:
            async with RaftConsensusService("a", nodes, data_dir="memory:", **more):
                pass
        assert caught.value.code == code and words in str(caught.value)

    asyncio.run(scenario())


def test_a_single_node_decides_alone() -> None:
    async def scenario() -> None:
        async with _single() as raft:
            assert await raft.propose_coordination_decision("t1", "COMMIT", {"votes": ["a"]})
            assert not await raft.propose_coordination_decision("t1", "ABORT", {})
            found = await raft.get_consensus_status("t1")
            assert found is not None
            assert found["decision"] == "COMMIT" and found["evidence"] == {"votes": ["a"]}
            assert found["decided_at"].tzinfo is not None
            assert await raft.get_consensus_status("t2") is None
            [entry] = raft.log_entries
            assert (entry.coordination_id, entry.decision) == ("t1", "COMMIT")
            assert (entry.term, entry.index) == (found["term"], found["index"])
            assert raft.state == "leader" and raft.leader_id == raft.voted_for == "a"
        assert raft.state == "shutdown"
        for late in (raft.start(), raft.get_consensus_status("t1")):
            with pytest.raises(ServiceClosed):
                await late
        await raft.close()

    asyncio.run(scenario())


def test_proposals_that_cannot_be_kept_are_refused() -> None:
    async def scenario() -> None:
        async with _single() as raft:
            propose = raft.propose_coordination_decision
            with pytest.raises(InvalidRequest, match="MAYBE"):
                await propose("t1", "MAYBE", {})
            with pytest.raises(InvalidRequest, match="coordination_id"):
                await propose("", "COMMIT", {})
            with pytest.raises(
                InvalidRequest, match=r"evidence\['votes'\] has unsupported type object"
            ):
                await propose("t1", "COMMIT", {"votes": object()})
            with pytest.raises(TypeError, match="coordination_id must be a str, got int"):
                await propose(1, "COMMIT", {})  # type: ignore[arg-type]
            with pytest.raises(ConfigError, match="the port is missing"):
                await raft.add_node("b")

    asyncio.run(scenario())


def test_many_proposals_at_once_are_each_answered() -> None:
    async def scenario() -> None:
        async with _single() as raft:
            proposals = [
                raft.propose_coordination_decision(f"t{number % 50}", decision, {})
                for number in range(500)
                for decision in ("COMMIT", "ABORT")
            ]
            answers = await asyncio.gather(*proposals)
            # Each id has one final decision, and exactly the proposals of that decision succeed.
            for number in range(50):
                found = await raft.get_consensus_status(f"t{number}")
                assert found is not None
                expected = [found["decision"] == decision for decision in ("COMMIT", "ABORT")]
                for turn in range(number, 500, 50):
                    assert answers[2 * turn : 2 * turn + 2] == expected

    asyncio.run(scenario())


def test_a_cancelled_proposal_leaves_the_node_usable() -> None:
    async def scenario() -> None:
        async with _single() as raft:
            task = asyncio.ensure_future(raft.propose_coordination_decision("t1", "COMMIT", {}))
            await asyncio.sleep(0)
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task
            assert await raft.propose_coordination_decision("t2", "COMMIT", {})

    asyncio.run(scenario())
