"""The manager stays within what a ZooKeeper server with default settings can bear."""

import asyncio
import struct
from collections import Counter

import pytest

from servers.lock_backends import fresh, lock_ensemble
from unanimity import ZooKeeperLockManager
from waiting import until

EXISTS = 3
PACKET_BYTES_MAX = 0xFFFFF


async def stats_of(hosts, paths):
    """Return the owning session and the number of children of each node."""
    reader, writer = await asyncio.open_connection(*hosts.split(":"))

    def send(body):
        writer.write(struct.pack(">i", len(body)) + body)

    async def receive():
        return await reader.readexactly(int.from_bytes(await reader.readexactly(4), "big"))

    send(struct.pack(">iqiqi", 0, 0, 10_000, 0, 16) + bytes(16))
    await receive()
    for number, path in enumerate(paths, 1):
        send(struct.pack(">iii", number, EXISTS, len(path)) + path.encode() + b"\0")
    stats = [struct.unpack(">qii", (await receive())[60:76]) for _ in paths]
    writer.close()
    return [(session, children) for session, _, children in stats]


@pytest.mark.long
async def test_the_paths_of_one_session_fit_into_a_packet(request):
    """The server logs them when the session ends, and must read that record to restart."""
    hosts, names = lock_ensemble(request), [f"{it}/{'x' * 150}" for it in range(6_000)]
    async with ZooKeeperLockManager(hosts, f"/test/{fresh()}", 60_000) as locks:
        grants = await locks.acquire_many([(it, "exclusive") for it in names], "ann")
        paths, sizes = [it.zk_path for it in grants], Counter()
        for path, (session, _) in zip(paths, await stats_of(hosts, paths), strict=True):
            sizes[session] += len(path) + 4
        assert max(sizes.values()) < PACKET_BYTES_MAX < sizes.total()
        assert await locks.release_all("ann") == len(names)
        assert not await locks.list_locks()


@pytest.mark.long
async def test_unused_containers_are_deleted_long_before_the_server_would(request):
    hosts, root = lock_ensemble(request), f"/test/{fresh()}"

    async def containers():
        [(_, children)] = await stats_of(hosts, [root])
        return children

    async def are_deleted():
        return await containers() <= before

    async with ZooKeeperLockManager(hosts, root) as locks:
        async with locks.lock("first", "exclusive", "ann"):
            before = await containers()
        await locks.acquire_many([(str(it), "exclusive") for it in range(500)], "ann")
        assert await containers() >= 500
        await locks.release_all("ann")
        await until(are_deleted, seconds=20)
