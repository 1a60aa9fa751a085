"""A cluster of three nodes: one in the measuring process, and two in processes of their own."""

from __future__ import annotations

import asyncio
import contextlib
import json
import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

from unanimity import RaftConsensusService

_ELECTION_MS = 1000
_HEARTBEAT_MS = 100
IDS = ("a", "b", "c")
_SECRET = "the secret of the benchmark"


@contextlib.asynccontextmanager
async def cluster(folder: Path, *, is_leader: bool = True) -> AsyncIterator[RaftConsensusService]:
    """Start the cluster, and yield the node of this process."""
    async with cluster_with_pids(folder, is_leader=is_leader) as (node, _):
        yield node


@contextlib.asynccontextmanager
async def cluster_with_pids(
    folder: Path, *, is_leader: bool = True
) -> AsyncIterator[tuple[RaftConsensusService, list[int]]]:
    """Like `cluster`, but also yield the process ids of the other nodes."""
    nodes, leader = addresses(), IDS[0 if is_leader else 1]
    with _others(nodes, str(folder)) as pids:
        async with node_of(IDS[0], nodes, str(folder)) as node:
            await await_leader(node, leader)
            yield node, pids


async def await_leader(node: RaftConsensusService, leader: str) -> None:
    """Make that node the leader."""
    # The first decision succeeds once there is a leader.
    while not await node.propose_coordination_decision("begin", "COMMIT", {}):
        await asyncio.sleep(0.05)
    while node.leader_id != leader:
        with contextlib.suppress(Exception):
            await node.transfer_leadership(leader)
        await asyncio.sleep(0.2)


def addresses() -> list[str]:
    """Choose free ports for the nodes."""
    probes = [socket.create_server(("127.0.0.1", 0)) for _ in IDS]
    ports = [probe.getsockname()[1] for probe in probes]
    for probe in probes:
        probe.close()
    return [f"{name}=127.0.0.1:{port}" for name, port in zip(IDS, ports, strict=True)]


def node_of(name: str, nodes: list[str], folder: str) -> RaftConsensusService:
    """Create one of the nodes."""
    return RaftConsensusService(
        name, nodes, _ELECTION_MS, _HEARTBEAT_MS, data_dir=f"{folder}/{name}", secret=_SECRET
    )


@contextlib.contextmanager
def _others(nodes: list[str], folder: str) -> Iterator[list[int]]:
    """Run the other two nodes, which exit when their stdin closes."""
    children = [
        subprocess.Popen(
            [sys.executable, __file__, json.dumps([name, nodes, folder])],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        for name in IDS[1:]
    ]
    try:
        yield [it.pid for it in children]
    finally:
        for child in children:
            child.communicate(timeout=60)


async def _serve(name: str, nodes: list[str], folder: str) -> None:
    async with node_of(name, nodes, folder):
        await asyncio.get_running_loop().run_in_executor(None, sys.stdin.read)


if __name__ == "__main__":
    asyncio.run(_serve(*json.loads(sys.argv[1])))
