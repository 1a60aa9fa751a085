"""The least that a number of durable writes can cost on a shared journal's storage.

An operation makes its writes one after the other, as a coordination does.
"""

from __future__ import annotations

import importlib
from functools import partial
from typing import Any

from cluster import cluster
from measure import Case, Row, main, run_callers
from plain_stores import coordination_id

_CONNECTIONS = 32
_TABLE = "CREATE TABLE record (id text, number int, body text, PRIMARY KEY (id, number))"
_INSERT = "INSERT INTO record VALUES ($1, $2, $3)"
_BODY = "x" * 200


async def _keep_session(connection: object) -> None:
    """Replace the pool's reset, which would add a round trip."""


async def inserts(count: int, case: Case) -> Row:
    """Single-row inserts by asyncpg, each in its own transaction."""
    asyncpg: Any = importlib.import_module("asyncpg")
    size = min(_CONNECTIONS, case.callers)
    pool = asyncpg.create_pool(case.databases[0], min_size=size, max_size=size, reset=_keep_session)

    async def write(number: int) -> None:
        async with pool.acquire() as connection:
            for index in range(count):
                await connection.execute(_INSERT, coordination_id(number), index, _BODY)

    async with pool:
        await pool.execute(_TABLE)
        return await run_callers(case, write)


async def proposals(count: int, case: Case) -> Row:
    """Bare Raft proposals on the leader."""
    async with cluster(case.folder) as node:

        async def write(number: int) -> None:
            for index in range(count):
                name = f"{coordination_id(number)}-{index}"
                if not await node.propose_coordination_decision(name, "COMMIT", {}):
                    raise AssertionError(f"{name} was not accepted")

        return await run_callers(case, write)


if __name__ == "__main__":
    kinds = {"inserts": inserts, "proposals": proposals}
    main({f"{n} {name}": partial(it, n) for name, it in kinds.items() for n in (3, 5)})
