"""A lock whose ZooKeeper node has exhausted its sequence numbers.

A node numbers its children with 31 bits, and then gives every child the last number. Their order is
then unknown, which once caused an exclusive lock to be granted twice. A busy service needs a month
for two billion locks, so the test writes the counter into the server's snapshot.
"""

from __future__ import annotations

import asyncio
import struct
import zlib
from collections.abc import Iterator
from pathlib import Path

import pytest

from servers.zookeeper_server import ZooKeeperServer, find_zookeeper
from unanimity import LockType, ZooKeeperLockManager

ROOT = "/memory_os/locks"


@pytest.fixture
def own_zookeeper() -> Iterator[ZooKeeperServer]:
    """A server whose data the test changes."""
    if find_zookeeper() is None:
        pytest.skip("ZooKeeper is not installed")
    with ZooKeeperServer() as server:
        yield server


def seals(snapshot: bytes) -> list[int]:
    """Return the offsets of the checksums, each of which covers everything before it."""
    found, at = [], snapshot.find(b"\0\0\0\1/")
    while at >= 0:
        start = at - 8
        if start > 0 and snapshot[start:at] == struct.pack(">q", zlib.adler32(snapshot[:start])):
            found.append(start)
        at = snapshot.find(b"\0\0\0\1/", at + 1)
    return found


def set_count(data: Path, node: str, count: int) -> None:
    """Set a node's child counter in the newest snapshot."""
    newest = max(data.glob("version-2/snapshot.*"), key=lambda path: int(path.suffix[1:], 16))
    snapshot = bytearray(newest.read_bytes())
    sealed = seals(bytes(snapshot))
    assert sealed, "the snapshot's checksum is found"
    name = node.encode()
    at = snapshot.index(struct.pack(">i", len(name)) + name) + 4 + len(name)
    (length,) = struct.unpack_from(">i", snapshot, at)
    # Skip the data, the ACL, two transaction ids, two times and the version.
    at += 4 + max(length, 0) + 8 + 4 * 8 + 4
    struct.pack_into(">i", snapshot, at, count)
    for seal in sealed:
        struct.pack_into(">q", snapshot, seal, zlib.adler32(snapshot[:seal]))
    newest.write_bytes(snapshot)


async def use_once(hosts: str) -> None:
    async with ZooKeeperLockManager(hosts) as locks, locks.lock("hot", LockType.EXCLUSIVE, "first"):
        pass


@pytest.mark.long
@pytest.mark.parametrize("left", [0, 5, 2_000_000])
def test_an_exclusive_lock_has_one_holder_when_the_count_is_used_up(
    own_zookeeper: ZooKeeperServer, left: int
) -> None:
    asyncio.run(use_once(own_zookeeper.hosts))
    # A server writes its snapshot when it starts.
    for _ in range(2):
        own_zookeeper.kill()
        own_zookeeper.start()
    own_zookeeper.kill()
    set_count(own_zookeeper.folder / "data", f"{ROOT}/hot", 2**31 - 1 - left)
    own_zookeeper.start()
    inside, tokens = [0, 0], []

    async def work(locks: ZooKeeperLockManager, name: str) -> None:
        for turn in range(3):
            held = await locks.acquire_lock("hot", LockType.EXCLUSIVE, f"{name}-{turn}", 60)
            assert held.lock_id is not None
            inside[0] += 1
            inside[1] = max(inside)
            tokens.append(held.fencing_token)
            await asyncio.sleep(0.002)
            inside[0] -= 1
            assert await locks.release_lock(held.lock_id, f"{name}-{turn}")

    async def scenario() -> None:
        hosts = own_zookeeper.hosts
        async with ZooKeeperLockManager(hosts) as one, ZooKeeperLockManager(hosts) as other:
            workers = (work((one, other)[number % 2], f"w{number}") for number in range(12))
            await asyncio.gather(*workers)

    asyncio.run(scenario())
    assert inside == [0, 1], "never two at once"
    assert tokens == sorted(set(tokens)) and len(tokens) == 36, "each with a greater token"
