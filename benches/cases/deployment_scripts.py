"""The peers of `deployment`: two-phase commit by hand, on the original design's table."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from types import SimpleNamespace
from typing import Any

from cases.deployment_locks import PipelinedLocks
from unanimity import RaftConsensusService

Operations = list[dict[str, Any]]

_TABLE = """
CREATE TABLE coordination_transactions (
    coordination_id varchar(128) PRIMARY KEY, coordination_type varchar(50) NOT NULL,
    participating_stores text[] NOT NULL, operations jsonb NOT NULL, state varchar(20) NOT NULL,
    timeout_seconds int NOT NULL, consistency_level varchar(20) NOT NULL, metadata jsonb,
    created_at timestamptz DEFAULT now(), updated_at timestamptz DEFAULT now(),
    completed_at timestamptz, error_message text);
CREATE INDEX ON coordination_transactions (state);
CREATE INDEX ON coordination_transactions (created_at)"""
_BEGIN = """INSERT INTO coordination_transactions
    VALUES ($1, 'two_phase_commit', $2, $3, 'preparing', 300, 'strong', '{}')"""
_DECIDE = """UPDATE coordination_transactions SET state = 'committing', updated_at = now()
    WHERE coordination_id = $1 AND state = 'preparing'"""
_END = """UPDATE coordination_transactions
    SET state = 'committed', updated_at = now(), completed_at = now() WHERE coordination_id = $1"""
# The three statements above, each for many transactions. Returns the number of decisions.
# The concatenation keeps the planner from using the index on `state`.
_BATCH = """
WITH begun AS (
    INSERT INTO coordination_transactions
    VALUES (unnest($1::text[]), 'two_phase_commit', $2, unnest($3::jsonb[]), 'preparing', 300,
        'strong', '{}')
), decided AS (
    UPDATE coordination_transactions SET state = 'committing', updated_at = now()
    WHERE coordination_id = ANY ($4::text[]) AND state || '' = 'preparing' RETURNING 1
), ended AS (
    UPDATE coordination_transactions
    SET state = 'committed', updated_at = now(), completed_at = now()
    WHERE coordination_id = ANY ($5::text[])
)
SELECT count(*) FROM decided"""
INDEX_PLANS = {
    "plan_cache_mode": "force_generic_plan",
    "enable_seqscan": "off",
    "enable_bitmapscan": "off",
}
"""The tuned script's session plans its statement once, as if the table were already large."""


class _Script:
    def __init__(self, stores: Mapping[str, Any], database: Any) -> None:
        self._stores, self._names, self._database = stores, list(stores), database

    async def create_table(self) -> None:
        """Create the table of transactions."""
        await self._database.execute(_TABLE)

    async def _prepare(self, id: str, operations: Operations) -> None:
        def request(name: str) -> SimpleNamespace:
            own = [it for it in operations if it["store"] == name]
            return SimpleNamespace(transaction_id=id, operations=own)

        calls = (store.prepare_transaction(request(name)) for name, store in self._stores.items())
        if any(it.vote != "COMMIT" for it in await asyncio.gather(*calls)):
            raise RuntimeError("a store voted to abort")

    async def _commit(self, id: str) -> None:
        await asyncio.gather(*(it.commit_transaction(id) for it in self._stores.values()))


def _lock_names(operations: Operations) -> list[str]:
    return [f"{it['store']}-{it['key']}" for it in operations]


class PlainScript(_Script):
    """What one would write first: a statement for each state, and a lock for each key."""

    async def with_advisory_locks(self, id: str, operations: Operations) -> None:
        """Run a transaction on one connection, which also has its two locks."""
        async with self._database.acquire() as connection:
            lock = "SELECT pg_advisory_lock(hashtext($1)), pg_advisory_lock(hashtext($2))"
            await connection.execute(lock, *_lock_names(operations))
            try:
                await self._run(connection, id, operations)
            finally:
                await connection.execute("SELECT pg_advisory_unlock_all()")

    def with_kazoo(
        self, client: Any, stack: AsyncExitStack, callers: int
    ) -> Callable[[str, Operations], Awaitable[None]]:
        """Return a function that runs a transaction under kazoo's locks, which block a thread."""
        threads = stack.enter_context(ThreadPoolExecutor(2 * callers))
        in_thread = asyncio.get_running_loop().run_in_executor
        # A lock object creates its parent node only once.
        idle: dict[str, list[list[Any]]] = {}

        async def transact(id: str, operations: Operations) -> None:
            names = _lock_names(operations)
            spare = idle.setdefault(names[0], [])
            locks = spare.pop() if spare else [client.Lock(f"/plain/{it}") for it in names]
            await in_thread(threads, lambda: [it.acquire(timeout=30) for it in locks])
            try:
                await self._run(self._database, id, operations)
            finally:
                await in_thread(threads, lambda: [it.release() for it in locks])
            spare.append(locks)

        return transact

    async def _run(self, database: Any, id: str, operations: Operations) -> None:
        await database.execute(_BEGIN, id, self._names, json.dumps(operations))
        await self._prepare(id, operations)
        if await database.execute(_DECIDE, id) != "UPDATE 1":
            raise RuntimeError("the transaction was aborted")
        await self._commit(id)
        await database.execute(_END, id)


class TunedScript(_Script):
    """Waits for two round trips: the locks together with the begin, and the decision."""

    def __init__(
        self,
        stores: Mapping[str, Any],
        connection: Any,
        locks: PipelinedLocks,
        node: RaftConsensusService | None,
    ) -> None:
        """Take one asyncpg connection, one ZooKeeper session, and possibly a Raft node."""
        super().__init__(stores, connection)
        self._locks, self._loop = locks, asyncio.get_running_loop()
        self._node = node
        self._begun: dict[str, str] = {}
        self._decided: list[str] = []
        self._ended: list[str] = []
        self._written: asyncio.Future[None] = self._loop.create_future()
        self._is_needed = asyncio.Event()

    async def write(self) -> None:
        """Write everything that is pending with one statement, whenever a caller is waiting."""
        while await self._is_needed.wait():
            self._is_needed.clear()
            begun, decided, written = self._begun, self._decided, self._written
            values = (list(begun), self._names, list(begun.values()), decided, self._ended)
            self._begun, self._decided, self._ended = {}, [], []
            self._written = self._loop.create_future()
            try:
                if await self._database.fetchval(_BATCH, *values) != len(decided):
                    raise RuntimeError("a transaction was aborted")
            except Exception as error:
                written.set_exception(error)
            else:
                written.set_result(None)

    async def transact(self, id: str, operations: Operations) -> None:
        """Run a transaction. Its end and its release are not awaited."""
        self._begun[id] = json.dumps(operations)
        begun = self._next_write()
        nodes = await self._locks.acquire(_lock_names(operations), id)
        await begun
        await self._prepare(id, operations)
        self._decided.append(id)
        decided = self._next_write()
        # The proposal overlaps the write, so it adds no round trip.
        if self._node and not await self._node.propose_coordination_decision(id, "COMMIT", {}):
            raise RuntimeError("the cluster has not decided")
        await decided
        await self._commit(id)
        self._ended.append(id)
        self._locks.release(nodes)

    def _next_write(self) -> asyncio.Future[None]:
        self._is_needed.set()
        return self._written
