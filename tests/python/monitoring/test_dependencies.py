"""Each dependency is taken down in turn. An alert and the console must name it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import AsyncExitStack
from http.client import HTTPConnection
from pathlib import Path
from threading import Event
from typing import Any

import pytest

import unanimity
from ledger import Ledger, request
from operating.alert_recorder import Heard
from servers.nats_server import NatsServer
from servers.postgres_cluster import PostgresCluster
from servers.redis_server import RedisServer
from servers.server_places import free_port, free_ports
from servers.zookeeper_server import ZooKeeperServer
from unanimity import CoordinationService, LocalLockManager
from user_code.own_consensus import Agreement
from user_code.own_listeners import Bus
from waiting import until

TOKEN = "a-token-for-this-test"


class Deployment:
    """A service with its console and its alerts."""

    def __init__(self, folder: Path, store: object = None, **parts: Any) -> None:
        self.heard = Heard()
        self.port = free_port()
        self.count = 0
        config = {
            "control": {"listen": f"127.0.0.1:{self.port}", "token": TOKEN},
            "monitoring": {"alerts": {"evaluation_interval_seconds": 0.1}},
            "timeouts": {"drain_seconds": 0},
        }
        parts.setdefault("journal", folder / "journal.db")
        stores = {"notes": store or Ledger("notes")}
        self.service = CoordinationService(
            stores, config=config, alerting_service=self.heard, **parts
        )

    def overview(self) -> str:
        connection = HTTPConnection("127.0.0.1", self.port, timeout=120)
        try:
            connection.request("GET", "/", headers={"Authorization": f"Bearer {TOKEN}"})
            return connection.getresponse().read().decode().rpartition("<main")[2]
        finally:
            connection.close()

    async def write(self, **changes: Any) -> bool:
        self.count += 1
        sent = request(f"t{self.count}", "notes", consistency_level="strong", **changes)
        return bool(await self.service.coordinate_transaction(sent))

    async def names(self, name: str, rule: str = "dependency") -> None:
        async def is_shown() -> bool:
            page = await asyncio.to_thread(self.overview)
            return name in page and "running normally" not in page

        await until(lambda: any(name in it["message"] for it in self.heard.of(rule, "firing")))
        await until(is_shown)


class Locks(LocalLockManager):
    is_down = False

    async def acquire_lock(self, *arguments: Any, **options: Any) -> Any:
        if self.is_down:
            raise ConnectionError("refused")
        return await super().acquire_lock(*arguments, **options)


async def test_custom_parts_are_named_one_after_the_other(tmp_path: Path) -> None:
    store = Ledger("notes")
    locks = Locks()
    bus = Bus()
    consensus = Agreement()
    it = Deployment(tmp_path, store, lock_manager=locks, event_bus=bus, consensus_service=consensus)
    async with locks, it.service:
        assert await it.write()
        assert "running normally" in await asyncio.to_thread(it.overview)
        for part, attribute, trouble, name in (
            (bus, "trouble", "raises", "the event bus Bus"),
            (locks, "is_down", True, "the lock manager Locks"),
            (store, "answer", ConnectionRefusedError(), "notes"),
            (consensus, "keeps", False, "the consensus service Agreement"),
        ):
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(part, attribute, trouble)
                writing = asyncio.gather(it.write(), it.write())
                await it.names(name)
            await writing
            assert await it.write()
        await until(lambda: not any(dict(it.service._coordinator.dependencies()).values()))


async def test_single_errors_are_no_outage_but_repeated_timeouts_are(tmp_path: Path) -> None:
    store = Ledger("notes")
    it = Deployment(tmp_path, store)

    async def is_named() -> bool:
        assert not await it.write(timeout_seconds=0.1)
        return bool(it.heard.of("dependency", "firing"))

    async with it.service:
        for answer in (ConnectionResetError(), None) * 2:
            store.answer = answer
            await it.write()
            assert not it.service._coordinator.prepare_outages()
        store.gate = asyncio.Event()
        await until(is_named)
        await it.names("notes")


async def test_a_synchronous_store_that_hangs_is_named(tmp_path: Path) -> None:
    released = Event()
    store: Any = Ledger("notes")
    store.prepare_transaction = lambda _: released.wait()
    it = Deployment(tmp_path, store)

    async def is_named() -> bool:
        assert not await it.write(timeout_seconds=0.1)
        return any("notes" in one["message"] for one in it.heard.of("dependency", "firing"))

    async with it.service:
        try:
            await until(is_named)
        finally:
            released.set()


@pytest.mark.long
@pytest.mark.parametrize(
    ("make_server", "make_locks"),
    [
        (ZooKeeperServer, lambda server: unanimity.ZooKeeperLockManager(server.hosts)),
        (PostgresCluster, lambda server: unanimity.PostgresLockManager(server.dsn())),
    ],
)
async def test_a_lock_server_is_named_by_an_idle_service(
    make_server: Callable[[], Any], make_locks: Callable[[Any], Any], tmp_path: Path
) -> None:
    with make_server() as server:
        locks = make_locks(server)
        it = Deployment(tmp_path, lock_manager=locks)
        async with locks, it.service:
            assert await it.write()
            server.kill()
            await it.names(type(locks).__name__)
            await asyncio.to_thread(server.start)


@pytest.mark.long
async def test_nats_is_named(tmp_path: Path) -> None:
    with NatsServer() as server:
        bus = unanimity.NatsEventBus(server.url, publish_seconds=1)
        it = Deployment(tmp_path, event_bus=bus)
        async with bus, it.service:
            server.kill()
            assert await it.write()
            await it.names("NatsEventBus")
            await asyncio.to_thread(server.start)


@pytest.mark.long
async def test_a_redis_store_is_named(tmp_path: Path) -> None:
    with RedisServer() as server:
        it = Deployment(tmp_path, unanimity.RedisStore(f"redis://127.0.0.1:{server.port}"))
        async with it.service:
            server.kill()
            put = {"store": "notes", "type": "put", "key": "k", "value": "v"}
            for _ in range(2):
                assert not await it.write(operations=[put], timeout_seconds=5)
            await it.names("notes")


@pytest.mark.long
@pytest.mark.parametrize("prepared", [0, 8])
async def test_a_postgres_store_is_named(prepared: int, tmp_path: Path) -> None:
    with PostgresCluster(prepared) as server:
        it = Deployment(tmp_path, unanimity.PostgresStore(server.dsn()))
        async with it.service:
            server.kill()
            create = {"store": "notes", "type": "execute", "statement": "CREATE TABLE t ()"}
            for _ in range(2):
                assert not await it.write(operations=[create], timeout_seconds=5)
            await it.names("notes")


@pytest.mark.long
async def test_the_journal_is_named(tmp_path: Path) -> None:
    with PostgresCluster() as server:
        it = Deployment(tmp_path, journal=server.dsn())
        async with it.service:
            server.kill()
            await it.names("journal", "journal")
            await asyncio.to_thread(server.start)


@pytest.mark.long
async def test_a_lost_majority_is_named(tmp_path: Path) -> None:
    members = [f"{id}=127.0.0.1:{port}" for id, port in zip("ab", free_ports(2), strict=True)]
    async with AsyncExitStack() as stack:
        nodes = [
            unanimity.RaftConsensusService(id, members, 1000, 100, data_dir=tmp_path / id)
            for id in "ab"
        ]
        await asyncio.gather(*map(stack.enter_async_context, nodes))
        it = Deployment(tmp_path, consensus_service=nodes[0])
        async with it.service:
            await nodes[1].close()
            await it.names("majority of the cluster", "lost_majority")
