"""A request does not overtake the removal of its requester's failed request.

Together they could form a false deadlock. `cluster/test_raft_locks.py` has the case of a cluster.
"""

import asyncio
from contextlib import suppress

import pytest

from faulty.torture_wire import Wire
from servers.lock_backends import fresh, lock_ensemble, lock_server
from unanimity import LockError, PostgresLockManager, ZooKeeperLockManager


def server_of(kind, request):
    """Return the server's port, and a function that creates a manager for a port."""
    if kind == "postgres":
        server = lock_server(request)
        dsn = server.dsn(server.create_database())
        return server.port, lambda port: PostgresLockManager(
            dsn.replace(str(server.port), str(port), 1), session_timeout_ms=60_000
        )
    root, port = f"/{fresh()}", int(lock_ensemble(request).rpartition(":")[2])
    return port, lambda port: ZooKeeperLockManager(f"127.0.0.1:{port}", root, 60_000)


@pytest.mark.long
@pytest.mark.parametrize("kind", ["postgres", "zookeeper"])
async def test_a_request_waits_until_a_failed_one_is_removed(kind, request):
    async def take(name, timeout):
        with suppress(LockError):
            async with locks.lock(name, "exclusive", "ann", timeout):
                return True
        return False

    async def take_each(names, timeout):
        return [await take(name, timeout) for name in names]

    async def locked():
        return {it.resource_id for it in await observer.list_locks()}

    port, manager = server_of(kind, request)
    with Wire(port) as wire:
        async with manager(wire.port) as locks, manager(port) as observer:
            # After its first use, a lock needs only one message.
            assert all(await take_each("abcdez", 30))
            wire.lose_answers()
            assert not await take("z", 0.1)
            later = asyncio.create_task(take_each("abcde", 0.1))
            while not later.done():
                assert await locked() <= {"z"} or "z" not in await locked()
            await later
            deferred = asyncio.create_task(take("a", 60))
            await asyncio.sleep(0)
            wire.heal()
            assert await deferred
            assert not await locked()
