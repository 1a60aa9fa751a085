"""A transaction leaves no persistent node in a ZooKeeper that responds slowly."""

import asyncio
from contextlib import asynccontextmanager, suppress

from servers.lock_backends import fresh, lock_ensemble
from unanimity import CoordinationService, MemoryStore, ZooKeeperLockManager
from waiting import until

DELETE, MULTI, CREATE = 2, 14, 15


@asynccontextmanager
async def delaying(hosts, is_slow):
    """Yield a proxy that delays the first request for which `is_slow(opcode)` is true.

    The opcode of a transaction is that of its first operation.
    """
    delayed, links = [], []

    async def requests(reader, writer):
        with suppress(OSError, asyncio.IncompleteReadError):
            while head := await reader.readexactly(4):
                body = await reader.readexactly(int.from_bytes(head, "big"))
                if not delayed and is_slow(body[11 if body[7] == MULTI else 7]):
                    delayed.append(body)
                    await asyncio.sleep(1.5)
                writer.write(head + body)
        writer.close()

    async def responses(reader, writer):
        with suppress(OSError):
            while chunk := await reader.read(65_536):
                writer.write(chunk)
        writer.close()

    async def link(reader, writer):
        near, far = await asyncio.open_connection(*hosts.split(":"))
        links.append(asyncio.gather(requests(reader, far), responses(near, writer)))

    async with await asyncio.start_server(link, "127.0.0.1", 0) as server:
        yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        await until(lambda: all(it.done() for it in links), "the end of the session")
    assert delayed


async def locks_after_a_transaction(request, is_slow, keys):
    hosts, root = lock_ensemble(request), f"/test/{fresh()}"
    async with (
        delaying(hosts, is_slow) as proxy,
        ZooKeeperLockManager(proxy, root) as locks,
        CoordinationService(
            {"bank": MemoryStore()}, journal="memory:", lock_manager=locks
        ) as service,
        service.transaction() as tx,
    ):
        for key in range(keys):
            tx.on("bank").put(str(key), 1)
    async with ZooKeeperLockManager(hosts, root) as locks:
        return await locks.list_locks()


async def test_closing_waits_for_slow_releases(request):
    assert not await locks_after_a_transaction(request, lambda opcode: opcode == DELETE, 80)


async def test_an_attempt_that_times_out_deletes_its_persistent_node(request):
    assert not await locks_after_a_transaction(request, lambda opcode: opcode == CREATE, 1)
