"""Stores, journals, locks and buses during a failover from a primary to its standby."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Iterator

import pytest

from ledger import Ledger
from servers.postgres_cluster import PostgresCluster
from unanimity import (
    CoordinationService,
    LockType,
    PostgresEventBus,
    PostgresLockManager,
    TransactionFailed,
)
from unanimity.stores import PostgresStore
from waiting import until

PATIENCE = 60.0


class Pair:
    """A primary and its standby."""

    def __init__(self, primary: PostgresCluster, standby: PostgresCluster) -> None:
        self.primary, self.standby = primary, standby
        self.database = primary.create_database()
        primary.query(self.database, "CREATE TABLE orders (number int)")
        hosts = f"127.0.0.1:{primary.port},127.0.0.1:{standby.port}"
        options = "target_session_attrs=read-write"
        self.dsn = f"postgresql://postgres@{hosts}/{self.database}?{options}"

    async def until(self, server: PostgresCluster, question: str) -> None:
        """Wait until a query returns true."""
        deadline = time.monotonic() + PATIENCE
        while await asyncio.to_thread(server.query, "postgres", question) != [["t"]]:
            assert time.monotonic() < deadline, question

    async def fail_over(self) -> None:
        """Kill the primary, and promote the standby."""
        await asyncio.to_thread(self.primary.kill)
        await asyncio.to_thread(self.standby.query, "postgres", "SELECT pg_promote()")

    async def set(self, server: PostgresCluster, setting: str) -> None:
        """Change a setting of a running server."""
        await asyncio.to_thread(server.query, "postgres", f"ALTER SYSTEM SET {setting}")
        await asyncio.to_thread(server.query, "postgres", "SELECT pg_reload_conf()")

    def orders(self) -> list[int]:
        """Return the orders on the new primary."""
        found = self.standby.query(self.database, "SELECT number FROM orders ORDER BY number")
        return [int(row[0]) for row in found]


@contextlib.contextmanager
def pair() -> Iterator[Pair]:
    """Start a primary and a standby."""
    primary, standby = PostgresCluster(), PostgresCluster()
    standby.follow(primary)
    with primary, standby:
        yield Pair(primary, standby)


async def order(service: CoordinationService, number: int) -> None:
    async with service.transaction(coordination_id=f"order {number}", timeout_seconds=120) as tx:
        insert = "INSERT INTO orders VALUES ($1)"
        tx.add("rows", "execute", statement=insert, parameters=[number])
        tx.add("ledger", "put", key=str(number), value=number)


async def rows_have_voted(service: CoordinationService, number: int) -> bool:
    """The server lists a prepared transaction before the service has received its vote."""
    record = await service.describe(f"order {number}")
    return record is not None and any(it.store == "rows" and it.vote for it in record.stores)


async def take(locks: PostgresLockManager) -> int:
    """Acquire and release a lock, and return its fencing token."""
    async with locks.lock("report", LockType.EXCLUSIVE, "ann") as held:
        assert held.fencing_token is not None
        return held.fencing_token


def test_work_continues_after_a_failover_and_replicated_data_survives() -> None:
    async def scenario(servers: Pair) -> None:
        await servers.set(servers.primary, "synchronous_standby_names = '*'")
        await servers.until(
            servers.primary,
            "SELECT count(*) = 1 FROM pg_stat_replication WHERE sync_state = 'sync'",
        )
        # An event is delivered again if its acknowledgement is lost with a connection.
        heard: set[int] = set()

        async def hear(event: dict[str, int]) -> None:
            heard.add(event["number"])

        ledger = Ledger("ledger")
        stores = {"rows": PostgresStore(servers.dsn), "ledger": ledger}
        async with (
            PostgresLockManager(servers.dsn, session_timeout_ms=60_000) as locks,
            PostgresEventBus(servers.dsn) as bus,
            CoordinationService(stores, journal=servers.dsn, lock_manager=locks) as service,
        ):
            await bus.subscribe("TOLD", hear)
            held = await locks.acquire_lock("report", LockType.EXCLUSIVE, "ann")
            await order(service, 1)
            # Fail over between the votes and the decision.
            ledger.gate = asyncio.Event()
            ordering = asyncio.ensure_future(order(service, 2))
            await until(lambda: rows_have_voted(service, 2))
            await servers.fail_over()
            ledger.gate.set()
            await ordering
            await bus.publish_event({"type": "TOLD", "number": 2})
            await until(lambda: heard == {2})

            # The old primary comes back read-only.
            servers.primary.start(default_transaction_read_only="on", synchronous_standby_names="")
            everybody = f"FROM pg_stat_activity WHERE datname = '{servers.database}'"
            ending = f"SELECT pid, pg_terminate_backend(pid) {everybody}"
            pids = ",".join(pid for pid, _ in servers.standby.query("postgres", ending))
            gone = f"SELECT count(*) = 0 FROM pg_stat_activity WHERE pid = ANY('{{{pids}}}')"
            await servers.until(servers.standby, gone)
            await order(service, 3)
            await bus.publish_event({"type": "TOLD", "number": 3})
            await until(lambda: heard == {2, 3})
            assert held.lock_id is not None
            assert await locks.release_lock(held.lock_id, "ann")
            for number in (1, 2, 3):
                result = await service.get_coordination_status(f"order {number}")
                assert result is not None and result.success

    with pair() as servers:
        asyncio.run(scenario(servers))
        assert servers.orders() == [1, 2, 3]
        assert servers.standby.prepared() == []


@pytest.mark.parametrize("restored_token", [None, pytest.param(1 << 40, marks=pytest.mark.long)])
def test_an_unreplicated_transaction_is_reported_as_failed(restored_token: int | None) -> None:
    async def scenario(servers: Pair) -> None:
        if restored_token:
            async with PostgresLockManager(servers.dsn) as locks:
                await take(locks)
            restore = f"SELECT setval('lock_fencing_token_seq', {restored_token})"
            servers.primary.query(servers.database, restore)
        ledger = Ledger("ledger")
        stores = {"rows": PostgresStore(servers.dsn), "ledger": ledger}
        async with (
            PostgresLockManager(servers.dsn, session_timeout_ms=60_000) as locks,
            CoordinationService(stores, journal="memory:") as service,
        ):
            await take(locks)
            [[flushed]] = servers.primary.query("postgres", "SELECT pg_current_wal_flush_lsn()")
            await servers.until(servers.standby, f"SELECT pg_last_wal_replay_lsn() >= '{flushed}'")
            await servers.set(servers.standby, "primary_conninfo = ''")
            await servers.until(servers.standby, "SELECT count(*) = 0 FROM pg_stat_wal_receiver")
            # Use more tokens than the standby's sequence can have been advanced by.
            lost = [await take(locks) for _ in range(40)]
            ledger.gate = asyncio.Event()
            ordering = asyncio.ensure_future(order(service, 1))
            await until(lambda: rows_have_voted(service, 1))
            await servers.fail_over()
            ledger.gate.set()
            assert await take(locks) > max(lost)
            try:
                await ordering
            except TransactionFailed as failed:
                assert "rows" in str(failed)
            else:
                raise AssertionError("it was told as committed")

    with pair() as servers:
        asyncio.run(scenario(servers))
        assert servers.orders() == []
