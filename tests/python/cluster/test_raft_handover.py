"""A cluster keeps deciding while its leader closes, and while a new node catches up."""

import asyncio
import secrets
from contextlib import AsyncExitStack, closing, suppress

import pytest

from servers.server_places import free_ports
from unanimity import RaftConsensusService
from waiting import until

ELECTION_SECONDS = 8


def decide(node, size=0):
    evidence = {"note": secrets.token_hex(size // 2)}
    return node.propose_coordination_decision(secrets.token_hex(8), "COMMIT", evidence)


@pytest.mark.parametrize("size", [3, pytest.param(5, marks=pytest.mark.long)])
async def test_a_leader_that_closes_hands_over_without_an_election_timeout(size, tmp_path):
    names = "abcde"[:size]
    peers = [f"{it}=127.0.0.1:{port}" for it, port in zip(names, free_ports(size), strict=True)]
    nodes = {
        it: RaftConsensusService(it, peers, ELECTION_SECONDS * 1000, 1000, data_dir=tmp_path / it)
        for it in names
    }
    try:
        await asyncio.gather(*(node.start() for node in nodes.values()))
        assert await decide(nodes["a"])
        await nodes.pop(nodes["a"].leader_id).close()
        decisions = asyncio.gather(*map(decide, nodes.values()))
        assert all(await asyncio.wait_for(decisions, ELECTION_SECONDS * 0.75))
    finally:
        await asyncio.gather(*(node.close() for node in nodes.values()))


class SlowLink:
    """Forwards 2 MB/s to a port. It stops after a quota, until that is raised."""

    def __init__(self, port, quota):
        self.port, self.quota, self.sent = port, quota, 0

    async def serve(self, reader, writer):
        with suppress(OSError, asyncio.CancelledError), closing(writer):
            back, out = await asyncio.open_connection("127.0.0.1", self.port)
            await asyncio.gather(self._pump(reader, out), self._pump(back, writer))

    async def _pump(self, reader, writer):
        with closing(writer):
            while data := await reader.read(1 << 16):
                self.sent += len(data)
                await until(lambda: self.sent < self.quota)
                await asyncio.sleep(len(data) / 2e6)
                writer.write(data)


@pytest.mark.long
async def test_a_new_node_votes_only_when_it_has_caught_up(tmp_path):
    first_port, second_port = free_ports(2)
    link = SlowLink(second_port, quota=3_000_000)
    async with AsyncExitStack() as stack:
        server = await asyncio.start_server(link.serve, "127.0.0.1", 0)
        stack.callback(server.close)
        a = f"a=127.0.0.1:{first_port}"
        b = f"b=127.0.0.1:{server.sockets[0].getsockname()[1]}"
        first = RaftConsensusService("a", [a], 5_000, 200, data_dir=tmp_path / "a")
        place = {"data_dir": tmp_path / "b", "listen": f"127.0.0.1:{second_port}"}
        second = RaftConsensusService("b", [a, b], 5_000, 200, **place)
        await stack.enter_async_context(first)
        stack.push_async_callback(second.close)
        await asyncio.gather(*(decide(first, 20_000) for _ in range(400)))

        starting = asyncio.ensure_future(second.start())
        await until(lambda: is_listening(second_port))
        adding = asyncio.ensure_future(first.add_node(b))
        await until(lambda: link.sent >= link.quota)
        # As a voter, the new node would be needed for this.
        assert await decide(first)
        assert not adding.done()
        link.quota = float("inf")
        await asyncio.gather(adding, starting)
        assert await decide(second)


async def is_listening(port):
    try:
        _, writer = await asyncio.open_connection("127.0.0.1", port)
    except OSError:
        return False
    writer.close()
    return True
