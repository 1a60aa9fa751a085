"""A session that ends during a batch leaves orphaned locks of only the later keys.

The request then starts again with its first key, so its name has locks out of order.
"""

import asyncio
from contextlib import asynccontextmanager, suppress

import pytest

from servers.lock_backends import fresh, lock_ensemble
from unanimity import (
    CoordinationRequest,
    CoordinationService,
    CoordinationType,
    LockType,
    MemoryStore,
    ZooKeeperLockManager,
)
from waiting import until

STORES = ["east", "memo", "west"]


class Outage:
    """A proxy that forwards the request with `marker`, and nothing else until `is_over` is set."""

    def __init__(self):
        self.marker, self.has_begun, self.is_over = None, False, False

    async def pump(self, reader, writer, is_request):
        with suppress(OSError):
            while (chunk := await reader.read(65_536)) and (self.is_over or not self.has_begun):
                writer.write(chunk)
                self.has_begun |= bool(is_request and self.marker and self.marker in chunk)
        writer.close()

    @asynccontextmanager
    async def before(self, hosts):
        links = []

        async def link(reader, writer):
            near, far = await asyncio.open_connection(*hosts.split(":"))
            pumps = self.pump(reader, far, True), self.pump(near, writer, False)
            links.append(asyncio.gather(*pumps))

        async with await asyncio.start_server(link, "127.0.0.1", 0) as server:
            yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
            await until(lambda: all(it.done() for it in links), "the end of the session")


@pytest.mark.parametrize(
    "kind",
    [
        CoordinationType.TWO_PHASE_COMMIT,
        CoordinationType.SAGA_ORCHESTRATION,
        CoordinationType.EVENTUAL_CONSISTENCY,
    ],
)
async def test_they_cause_neither_a_deadlock_nor_a_timeout(kind, request):
    hosts, root, outage = lock_ensemble(request), f"/test/{fresh()}", Outage()
    async with (
        outage.before(hosts) as proxy,
        ZooKeeperLockManager(proxy, root, 4_000) as locks,
        ZooKeeperLockManager(hosts, root) as other,
        CoordinationService(
            {it: MemoryStore() for it in STORES}, journal="memory:", lock_manager=locks
        ) as service,
    ):

        async def take(resource, requester):
            result = await other.acquire_lock(resource, LockType.EXCLUSIVE, requester, 30)
            assert result.success, result.error_message

        async def is_waiting(resource):
            return any(it.state == "waiting" for it in await other.check_lock_status(resource))

        async def has_started_again():
            return running.done() or await is_waiting("east/k")

        await locks.acquire_lock("session", LockType.EXCLUSIVE, "ann")
        await take("memo/k", "bob")
        put = {"type": "put", "key": "k", "value": 1}
        if kind is CoordinationType.SAGA_ORCHESTRATION:
            put["compensation"] = {"type": "delete", "key": "k"}
        operations = [{"store": it, **put} for it in STORES]
        asked = CoordinationRequest("r", kind, STORES, operations, 60, consistency_level="strong")
        running = asyncio.create_task(service.coordinate_transaction(asked))
        await until(lambda: is_waiting("memo/k"), "the wait for the second key")
        outage.marker = b'"west/k"'
        await other.release_all("bob")
        await take("session", "bob")
        first = asyncio.create_task(take("east/k", "tom"))
        await until(lambda: is_waiting("east/k"), "the wait for the first key")
        outage.is_over = True
        await first
        await until(has_started_again, "the next attempt")
        await take("memo/k", "tom")
        await other.release_all("tom")
        assert (await running).code is None
