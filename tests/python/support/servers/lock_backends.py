"""The lock managers that tests run against, by name, each on a real server.

Invariant: a kind whose server is not installed is skipped by name, never left out silently.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import threading
from collections.abc import Awaitable, Callable, Iterable
from typing import Any

import pytest

from servers.postgres_cluster import PostgresCluster, find_postgres
from servers.server_places import free_ports
from servers.zookeeper_server import ZooKeeperServer, find_zookeeper
from unanimity import (
    LocalLockManager,
    LockAcquisitionResult,
    LockError,
    LockInfo,
    LockType,
    PostgresLockManager,
    RaftConsensusService,
    RaftLockManager,
    ZooKeeperLockManager,
)

KINDS = ["local", "postgres", "zookeeper", "raft"]

Manager = LocalLockManager | PostgresLockManager | ZooKeeperLockManager | RaftLockManager

_names = (f"resource-{os.getpid()}-{number}" for number in itertools.count())
_databases: dict[str, str] = {}
_nodes: list[RaftConsensusService] = []


def fresh() -> str:
    """A resource that no other test has locked."""
    return next(_names)


def make_manager(kind: str, request: pytest.FixtureRequest, **options: Any) -> Manager:
    """A manager of that kind; two of one kind see each other, unless they are local."""
    if kind == "local":
        return LocalLockManager(**options)
    if kind == "postgres":
        return PostgresLockManager(lock_database(request), **options)
    if kind == "raft":
        return RaftLockManager(lock_node(), **options)
    return ZooKeeperLockManager(lock_ensemble(request), "/test/locks", **options)


def lock_server(request: pytest.FixtureRequest) -> PostgresCluster:
    """The PostgreSQL server shared by all lock tests."""
    if find_postgres("initdb") is None:
        pytest.skip("PostgreSQL is not installed")
    return request.getfixturevalue("postgres")


def lock_database(request: pytest.FixtureRequest) -> str:
    """The database that tests of locks share."""
    cluster = lock_server(request)
    if cluster.dsn() not in _databases:
        _databases[cluster.dsn()] = cluster.dsn(cluster.create_database())
    return _databases[cluster.dsn()]


def lock_node() -> RaftConsensusService:
    """The single-node cluster shared by all lock tests, which runs until this process exits."""
    if not _nodes:
        node = RaftConsensusService(
            "a", [f"a=127.0.0.1:{free_ports(1)[0]}"], 10_000, 60, data_dir="memory:"
        )
        # Use a separate loop, because the test's loop may already be running.
        starting = threading.Thread(target=lambda: asyncio.run(node.start()))
        starting.start()
        starting.join()
        _nodes.append(node)
    return _nodes[0]


def lock_ensemble(request: pytest.FixtureRequest) -> str:
    """The ZooKeeper server shared by all lock tests."""
    if find_zookeeper() is None:
        pytest.skip("ZooKeeper is not installed")
    server: ZooKeeperServer = request.getfixturevalue("zookeeper")
    return server.hosts


async def try_lock(
    manager: Manager, resource: str, kind: LockType, requester: str, seconds: float | None = 0
) -> LockAcquisitionResult:
    """Request a lock with a short timeout, and return the server's complete response.

    If a server responds slowly, the manager reports it as unavailable, or cannot name
    the blockers. Neither says anything about the lock, so the request is repeated.
    """
    loop = asyncio.get_running_loop()
    end = loop.time() + 60
    while True:
        try:
            result = await manager.acquire_lock(resource, kind, requester, seconds)
        except LockError as error:
            if error.code != "lock.unavailable" or loop.time() > end:
                raise
        else:
            message = result.error_message or ""
            is_vague = "other requesters" in message or "earlier requests" in message
            if not is_vague or loop.time() > end:
                return result


async def until(
    look: Callable[[], Awaitable[list[LockInfo]]], states: Iterable[str], seconds: float = 60
) -> list[LockInfo]:
    """Poll until the states match these, in order."""
    wanted = list(states)
    loop = asyncio.get_running_loop()
    end = loop.time() + seconds
    while True:
        infos = await look()
        if [info.state for info in infos] == wanted:
            return infos
        assert loop.time() < end, f"{infos} instead of {wanted}"
        await asyncio.sleep(0.01)
