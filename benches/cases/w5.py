"""W5: decisions (or W4's locks) stored durably on three nodes, compared with puts into etcd.

Ours: the measuring process is one of the three nodes, as a service would be; the other two are
separate processes. It is either the leader or a `follower`. The peer: three members of etcd 3.4,
through `aetcd`, with one client and one connection. A decision, like a put, is acknowledged once a
majority has synced it. Acquiring and releasing a lock takes two log entries.
"""

from __future__ import annotations

import importlib
from collections.abc import Awaitable, Callable
from typing import Any

from cluster import cluster
from measure import Case, Row, main, run_callers

from unanimity import LockType, RaftLockManager


def proposals(*, is_leader: bool) -> Callable[[Case], Awaitable[Row]]:
    """Decisions, each with a unique id."""

    async def measure(case: Case) -> Row:
        async with cluster(case.folder, is_leader=is_leader) as node:

            async def propose(number: int) -> None:
                name = f"{number:032x}"
                if not await node.propose_coordination_decision(name, "COMMIT", {"votes": 2}):
                    raise AssertionError(f"{name} was not taken")

            return await run_callers(case, propose)

    return measure


async def locks(case: Case) -> Row:
    """A lock for each caller, acquired and released on the leader."""
    async with cluster(case.folder) as node, RaftLockManager(node) as manager:

        async def hold(number: int) -> None:
            requester = f"caller-{number}"
            key = f"key-{number % case.callers}"
            granted = await manager.acquire_lock(key, LockType.EXCLUSIVE, requester)
            if not await manager.release_lock(granted.lock_id or "", requester):
                raise AssertionError(granted.error_message)

        return await run_callers(case, hold)


async def etcd_puts(case: Case) -> Row:
    """Puts of a value of the same length, each with a unique key."""
    aetcd: Any = importlib.import_module("aetcd")
    host, port = case.databases[0].split(":")
    async with aetcd.Client(host=host, port=int(port)) as client:

        async def put(number: int) -> None:
            await client.put(f"{number:032x}".encode(), b'{"decision":"COMMIT","votes":2}')

        return await run_callers(case, put)


if __name__ == "__main__":
    main(
        {
            "unanimity, leader": proposals(is_leader=True),
            "unanimity, follower": proposals(is_leader=False),
            "unanimity, locks": locks,
            "etcd, aetcd": etcd_puts,
        }
    )
