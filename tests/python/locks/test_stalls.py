"""What shares a statement or a queue with something that hangs still proceeds."""

import asyncio
from collections import Counter
from contextlib import closing, suppress

import psycopg
import pytest

from servers.journal_databases import journal_dsn
from servers.lock_backends import fresh, lock_node
from unanimity import CoordinationService, LockError, MemoryStore, PostgresLockManager
from waiting import until

# Well below the 15 seconds after which a connection is given up.
SECONDS_MAX = 10


@pytest.mark.parametrize("table", ["consensus_log", "coordination_transactions"])
async def test_a_locked_table_fails_no_decision(table, postgres):
    dsn, stores = journal_dsn(postgres), {"a": MemoryStore(), "b": MemoryStore()}

    async def commit():
        async with service.transaction(fresh()) as tx:
            for store in stores:
                tx.on(store).put("key", 1)

    def waiting():
        return database.execute(
            "SELECT pid FROM pg_locks WHERE relation = %s::regclass AND NOT granted", [table]
        ).fetchall()

    async with CoordinationService(stores, lock_node(), journal=dsn) as service:
        await commit()
        with psycopg.connect(dsn) as database:
            database.execute(f"LOCK TABLE {table} IN SHARE MODE")
            committing = asyncio.ensure_future(commit())
            await until(waiting)
            if table == "consensus_log":
                await asyncio.wait_for(committing, SECONDS_MAX)
            else:
                # The journal has stopped limiting its wait.
                first = waiting()
                await until(lambda: waiting() not in (first, []))
        await committing
        assert len(await service.history()) == 2


class Links:
    """A slow proxy. A connection hangs while its number is in `stalled`."""

    def __init__(self, port, stalls_first_query=False):
        self.stalls_first_query = stalls_first_query
        self.port, self.count, self.stalled, self.bytes = port, 0, set(), Counter()

    async def serve(self, reader, writer):
        number, self.count = self.count, self.count + 1
        back, out = await asyncio.open_connection("127.0.0.1", self.port)
        with suppress(OSError, asyncio.CancelledError):
            await asyncio.gather(self._pump(number, reader, out), self._pump(number, back, writer))

    async def _pump(self, number, reader, writer):
        with closing(writer):
            while data := await reader.read(1 << 16):
                self.bytes[number] += len(data)
                if self.stalls_first_query and data.startswith(b"Q"):
                    self.stalls_first_query = False
                    self.stalled.add(number)
                await asyncio.sleep(0.002)
                await until(lambda: number not in self.stalled)
                writer.write(data)


@pytest.mark.long
async def test_a_stalled_connection_delays_only_its_own_locks(postgres):
    links, grants, is_over = Links(postgres.port), Counter(), False

    async def work(name, pause):
        while not is_over:
            async with locks.lock(name, "shared", fresh()):
                grants[name] += 1
            await asyncio.sleep(pause)

    async with await asyncio.start_server(links.serve, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        dsn = postgres.dsn(postgres.create_database()).replace(f":{postgres.port}/", f":{port}/")
        async with PostgresLockManager(dsn, session_timeout_ms=60_000) as locks:
            shared = links.count
            workers = asyncio.gather(
                *(work(f"key-{key}", pause) for key in range(80) for pause in (0.1, 0.17))
            )

            def own_busy():
                return [it for it, size in links.bytes.items() if it >= shared and size > 50_000]

            await until(own_busy)
            links.stalled.add(max(own_busy(), key=links.bytes.get))
            grants.clear()
            try:
                await until(lambda: max(grants.values(), default=0) > 30, seconds=SECONDS_MAX)
            finally:
                links.stalled.clear()
                is_over = True
                await workers


@pytest.mark.long
async def test_a_silent_new_connection_does_not_block_later_ones(postgres):
    links = Links(postgres.port, stalls_first_query=True)

    async def responds():
        with suppress(LockError):
            return (await locks.acquire_lock(fresh(), "exclusive", "ann", 3)).acquired

    async with await asyncio.start_server(links.serve, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        dsn = postgres.dsn(postgres.create_database()).replace(f":{postgres.port}/", f":{port}/")
        locks = PostgresLockManager(f"{dsn}?sslmode=disable")
        try:
            await until(responds, seconds=40)
            assert links.stalled
        finally:
            links.stalled.clear()
            await locks.close()
