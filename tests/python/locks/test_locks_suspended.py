"""Holders are notified that their lock server is unresponsive, before they lose their locks.

The engine's tests have more cases (`locks_zookeeper_faults`, `locks_postgres/suspensions`).
Invariant: a paused process is resumed when its block ends.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import Callable, Iterator

import pytest

from servers.lock_backends import Manager, fresh
from servers.postgres_cluster import PostgresCluster
from servers.zookeeper_server import ZooKeeperServer, find_zookeeper
from unanimity import LocalLockManager, LockType, PostgresLockManager, ZooKeeperLockManager

SESSION_MS = 8_000
PATIENCE_SECONDS = 30.0


@contextlib.contextmanager
def stopped(pids: list[int]) -> Iterator[None]:
    def send(number: int) -> None:
        for pid in pids:
            # The process of a connection that was just closed may have exited.
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)

    send(signal.SIGSTOP)
    try:
        yield
    finally:
        send(signal.SIGCONT)


async def hears_of_it(manager: Manager, server: Callable[[], list[int]]) -> None:
    """Pause and resume the server, and check that the holder is notified of both."""
    told: asyncio.Queue[tuple[object, ...]] = asyncio.Queue()

    async def resumed(*words: str) -> None:
        told.put_nowait(("resumed", *words))

    manager.on_resumed(resumed)
    async with manager:
        manager.on_suspended(lambda *words: told.put_nowait(("suspended", *words)))
        manager.on_lost(lambda *words: told.put_nowait(("lost", *words)))
        async with manager.lock(fresh(), LockType.EXCLUSIVE, "ann") as held:
            with stopped(server()):
                what, lock_id, requester, left = await asyncio.wait_for(
                    told.get(), PATIENCE_SECONDS
                )
                assert (what, lock_id, requester) == ("suspended", held.lock_id, "ann")
                assert isinstance(left, float) and 0 < left < SESSION_MS / 1000
            goes_on = await asyncio.wait_for(told.get(), PATIENCE_SECONDS)
            assert goes_on == ("resumed", held.lock_id, "ann")
    assert told.empty()


def backends(cluster: PostgresCluster) -> list[int]:
    """The server processes of the database `suspended`."""
    rows = cluster.query("postgres", "SELECT pid FROM pg_stat_activity WHERE datname = 'suspended'")
    return [int(pid) for (pid,) in rows]


@pytest.mark.long
def test_holders_are_notified_when_zookeeper_pauses_and_resumes() -> None:
    if find_zookeeper() is None:
        pytest.skip("ZooKeeper is not installed")
    with ZooKeeperServer() as server:
        manager = ZooKeeperLockManager(server.hosts, "/test/locks", SESSION_MS)
        asyncio.run(hears_of_it(manager, lambda: [server.pid]))


@pytest.mark.long
def test_holders_are_notified_when_postgres_pauses_and_resumes(
    postgres: PostgresCluster,
) -> None:
    dsn = postgres.dsn(postgres.create_database("suspended"))
    manager = PostgresLockManager(dsn, session_timeout_ms=SESSION_MS)
    asyncio.run(hears_of_it(manager, lambda: backends(postgres)))


def test_a_callback_must_be_callable() -> None:
    for listen in (LocalLockManager().on_suspended, LocalLockManager().on_resumed):
        with pytest.raises(TypeError, match="callback must be callable"):
            listen("print")  # type: ignore[arg-type]
