"""Callers wait for a slow PostgreSQL server, but not for one whose packets vanish."""

from __future__ import annotations

import asyncio
import ctypes
import socket
import struct
import sys
import time
from contextlib import closing, suppress

import psycopg
import pytest

from ledger import request
from servers.journal_databases import journal_dsn
from servers.postgres_cluster import PostgresCluster
from unanimity import CoordinationService, JournalError, PostgresStore, StoreError
from waiting import until

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(sys.platform != "linux", reason="platform: it needs socket filters"),
]

SO_ATTACH_FILTER, SO_DETACH_FILTER = 26, 27
ACCEPT_NOTHING = ctypes.create_string_buffer(struct.pack("HBBI", 0x06, 0, 0, 0))
# The promised 10 seconds, with a margin that stays below a statement's timeout.
SECONDS_MAX = 14


class Network:
    """A proxy whose sockets can drop every packet, so that the client's kernel hears nothing."""

    def __init__(self, port):
        self.target, self.sockets, self.dropping = port, [], []
        self.is_stalled = False

    async def __aenter__(self):
        self.server = await asyncio.start_server(self.serve, "127.0.0.1", 0)
        return self

    async def __aexit__(self, *_):
        self.heal()
        self.server.close()

    def address(self, dsn):
        return dsn.replace(f":{self.target}", f":{self.server.sockets[0].getsockname()[1]}")

    async def serve(self, reader, writer):
        near = writer.get_extra_info("socket")
        self.sockets.append(near)

        async def pump(source, target):
            with suppress(OSError), closing(target):
                while True:
                    data = await source.read(1 << 16)
                    while self.is_stalled or near in self.dropping:
                        await asyncio.sleep(0.05)
                    if not data:
                        return
                    target.write(data)

        with suppress(OSError, asyncio.CancelledError), closing(writer):
            back, out = await asyncio.open_connection("127.0.0.1", self.target)
            await asyncio.gather(pump(reader, out), pump(back, writer))

    def drop(self, *, new_connections):
        self.dropping = [*self.sockets, *(self.server.sockets if new_connections else ())]
        self._set(SO_ATTACH_FILTER, struct.pack("HP", 1, ctypes.addressof(ACCEPT_NOTHING)))

    def heal(self):
        self._set(SO_DETACH_FILTER, 0)
        self.dropping = []

    def _set(self, option, value):
        for it in self.dropping:
            if it.fileno() >= 0:
                with suppress(FileNotFoundError):
                    it.setsockopt(socket.SOL_SOCKET, option, value)


async def timed(service, work):
    began = time.monotonic()
    return await service.coordinate_transaction(work), time.monotonic() - began


async def test_new_requests_fail_within_ten_seconds_and_succeed_afterwards(postgres, ledgers):
    def requests(name):
        for level in ("session", "strong"):
            id = f"{name}-{level}"
            operations = [{"store": it, "type": "put", "key": id, "value": 1} for it in ledgers]
            yield request(id, consistency_level=level, operations=operations, timeout_seconds=120)

    async with (
        Network(postgres.port) as network,
        CoordinationService(ledgers, journal=network.address(journal_dsn(postgres))) as service,
    ):
        for work in requests("before"):
            assert (await service.coordinate_transaction(work)).success
        network.drop(new_connections=True)
        # The first requests meet the start of the outage, and the others a known one.
        for name in ("first", "second", "third"):
            results = await asyncio.gather(*(timed(service, it) for it in requests(name)))
            for result, seconds in results:
                assert result.code == "request.journal_unavailable", result.error_message
                assert seconds < SECONDS_MAX, (result.coordination_id, seconds)
        network.heal()
        await until(service.ready, "the return of the journal")
        for work in requests("after"):
            assert (await service.coordinate_transaction(work)).success

        async def is_idle():
            return all(it.completed_at for it in await service.history())

        await until(is_idle, "the end of every request that has reached the journal")


async def test_a_silence_is_reported_with_its_cause(ledgers):
    with PostgresCluster() as server:
        dsn = f"postgresql://postgres@/postgres?host={server.folder}&port={server.port}"
        async with CoordinationService(ledgers, journal=dsn) as service:
            await asyncio.to_thread(server.stop)

            async def error():
                with pytest.raises(JournalError) as caught:
                    await service.history()
                return str(caught.value)

            async def is_silent():
                return "has not responded" in await error()

            await until(is_silent)
            assert "No such file" in await error()


async def test_a_request_waits_for_a_server_that_is_only_slow(postgres, ledgers):
    dsn = journal_dsn(postgres)
    async with CoordinationService(ledgers, journal=dsn) as service:
        assert (await service.coordinate_transaction(request("before"))).success
        with psycopg.connect(dsn) as database:
            # Heartbeats, commits and polls all wait, as for a stalled disk.
            database.execute("LOCK TABLE journal_instances, coordination_transactions")
            sent = asyncio.ensure_future(service.coordinate_transaction(request("slow")))
            done, _ = await asyncio.wait([sent], timeout=SECONDS_MAX)
        assert not done and (await sent).success


async def test_a_request_waits_for_a_server_that_accepts_connections_but_has_stalled(
    postgres, ledgers
):
    async with (
        Network(postgres.port) as network,
        CoordinationService(ledgers, journal=network.address(journal_dsn(postgres))) as service,
    ):
        assert (await service.coordinate_transaction(request("before"))).success
        network.is_stalled = True
        sent = asyncio.ensure_future(service.coordinate_transaction(request("slow")))
        done, _ = await asyncio.wait([sent], timeout=12)
        network.is_stalled = False
        assert not done and (await sent).success


async def test_a_request_waits_for_a_failover_to_the_second_host(postgres, ledgers):
    async with Network(postgres.port) as first, Network(postgres.port) as second:
        hosts = (f"127.0.0.1:{it.server.sockets[0].getsockname()[1]}" for it in (first, second))
        dsn = journal_dsn(postgres).replace(f"127.0.0.1:{postgres.port}", ",".join(hosts))
        async with CoordinationService(ledgers, journal=dsn) as service:
            assert (await service.coordinate_transaction(request("before"))).success
            first.drop(new_connections=True)
            second.is_stalled = True
            work = request("during", timeout_seconds=120)
            sent = asyncio.ensure_future(service.coordinate_transaction(work))
            done, _ = await asyncio.wait([sent], timeout=12)
            second.is_stalled = False
            assert not done and (await sent).success


async def test_a_read_whose_server_has_moved_releases_its_key(postgres, make_service):
    dsn = postgres.database_with("CREATE TABLE stock (pieces int)")

    async def read():
        async with service.transaction(timeout_seconds=300) as tx:
            await tx.lock(store, "stock")
            return await store.fetch("SELECT count(*) AS n FROM stock")

    async with Network(postgres.port) as network:
        store = PostgresStore(network.address(dsn), "shop")
        async with make_service({"shop": store}) as service:
            await read()
            with psycopg.connect(dsn) as database:
                database.execute("LOCK TABLE stock")
                reading = asyncio.ensure_future(read())
                waiting = "SELECT FROM pg_locks WHERE relation = 'stock'::regclass AND NOT granted"
                await until(lambda: database.execute(waiting).rowcount)
                # A slow statement outlasts the keepalives, and has been acknowledged by then.
                assert not (await asyncio.wait([reading], timeout=20))[0]
                network.drop(new_connections=False)
            # It takes 15 seconds to notice the loss.
            assert (await asyncio.wait([reading], timeout=30))[0]
            assert isinstance(reading.exception(), StoreError)
            assert (await read())[0]["n"] == 0


async def test_a_read_waits_only_once_for_a_new_connection(postgres, make_service):
    async with Network(postgres.port) as network:
        store = PostgresStore(network.address(postgres.dsn(postgres.create_database())), "shop")
        async with make_service({"shop": store}):
            await store.fetch("SELECT 1")
            network.drop(new_connections=True)
            message = ""
            # The open connections fail first.
            while "cannot connect" not in message:
                began = time.monotonic()
                with pytest.raises(StoreError) as caught:
                    await store.fetch("SELECT 1")
                message = str(caught.value)
            assert time.monotonic() - began < SECONDS_MAX
            network.heal()


async def test_data_may_wait_behind_a_slow_statement(postgres, make_service):
    dsn = postgres.database_with("CREATE TABLE documents (body text)")
    store = PostgresStore(f"{dsn}?tcp_user_timeout=1000", "shop")
    async with make_service({"shop": store}) as service:
        async with service.transaction() as tx:
            tx.on(store).execute("INSERT INTO documents SELECT 'first' FROM pg_sleep(4)")
            tx.on(store).execute("INSERT INTO documents VALUES ($1)", ["x" * 8_000_000])
        assert len(await store.fetch("SELECT FROM documents")) == 2
