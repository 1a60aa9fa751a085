"""W2: two-phase commit over two PostgreSQL databases of one server, fsync on.

Each transaction updates one row by its primary key in each database; rows are spread out to avoid
contention. Ours adds a durable decision in a SQLite journal, or in a journal in the first database,
which services in many processes could share. The baseline is bare asyncpg, with BEGIN, UPDATE and
PREPARE TRANSACTION in one message and no coordinator log; the usual approach in Python is a
SQLAlchemy session with `twophase=True`. The peers store nothing that could resolve a transaction
after a crash.
"""

from __future__ import annotations

import asyncio
import importlib
import itertools
import os
from typing import Any

from measure import Case, Row, main, run_callers
from plain_stores import coordination_id

from unanimity import CoordinationService
from unanimity.stores import PostgresStore

ROWS = 10_000
# Connections per database. The environment variable allows retuning them.
_CONNECTIONS = int(os.environ.get("BENCH_CONNECTIONS", "16"))
NAMES = ("left", "right")
UPDATE = "UPDATE account SET balance = balance + 1 WHERE id = $1"


async def ours(case: Case) -> Row:
    """Two PostgresStores and a SQLite journal."""
    return await with_journal(case, str(case.folder / "journal.db"))


async def ours_shared(case: Case) -> Row:
    """Two PostgresStores and a PostgreSQL journal."""
    return await with_journal(case, f"{case.databases[0]}?options=-csearch_path%3Djournal")


def pool_size(case: Case) -> int:
    """The same for us and the peers, because more connections cost the server more."""
    # A PostgresStore needs at least two, because a prepare may wait for another transaction's
    # commit.
    return max(2, min(_CONNECTIONS, case.callers))


def stores_of(case: Case) -> dict[str, PostgresStore]:
    """A store for each of the two databases."""
    return {
        name: PostgresStore(dsn, name, max_connections=pool_size(case))
        for name, dsn in zip(NAMES, case.databases, strict=True)
    }


async def with_journal(case: Case, journal: str) -> Row:
    """Two PostgresStores, and that journal."""

    async def transfer(number: int) -> None:
        # The databases lock the rows.
        async with service.transaction(consistency_level="session") as tx:
            for name in NAMES:
                tx.on(name).execute(UPDATE, [number % ROWS + 1])

    async with CoordinationService(stores_of(case), journal=journal) as service:
        row = await run_callers(case, transfer)
    return {**row, "connections": pool_size(case)}


async def asyncpg_one_message(case: Case) -> Row:
    """The baseline: bare asyncpg, with two connections per transaction in progress."""
    asyncpg: Any = importlib.import_module("asyncpg")
    connections = pool_size(case)
    pairs = [[await asyncpg.connect(dsn) for dsn in case.databases] for _ in range(connections)]
    # A semaphore is fair, unlike a queue: a caller must not retake the pair that it just released.
    gate = asyncio.Semaphore(connections)

    async def transfer(number: int) -> None:
        async with gate:
            pair = pairs.pop()
            await on_pair(pair, number)
            pairs.append(pair)

    async def on_pair(pair: list[Any], number: int) -> None:
        account = number % ROWS + 1
        # Names are unique across the server, so each database needs a different one.
        names = [f"{coordination_id(number)}-{side}" for side in NAMES]
        await asyncio.gather(
            *(
                each.execute(
                    f"BEGIN; UPDATE account SET balance = balance + 1 WHERE id = {account}; "
                    f"PREPARE TRANSACTION '{name}'"
                )
                for each, name in zip(pair, names, strict=True)
            )
        )
        await asyncio.gather(
            *(
                each.execute(f"COMMIT PREPARED '{name}'")
                for each, name in zip(pair, names, strict=True)
            )
        )

    row = await run_callers(case, transfer)
    for each in itertools.chain(*pairs):
        await each.close()
    return {**row, "connections": connections}


async def sqlalchemy_twophase(case: Case) -> Row:
    """An AsyncSession with `twophase=True` over two async engines of asyncpg."""
    sqlalchemy: Any = importlib.import_module("sqlalchemy")
    extension: Any = importlib.import_module("sqlalchemy.ext.asyncio")
    connections = pool_size(case)
    engines = [
        extension.create_async_engine(
            dsn.replace("postgresql://", "postgresql+asyncpg://"),
            pool_size=connections,
            max_overflow=0,
        )
        for dsn in case.databases
    ]
    update = sqlalchemy.text("UPDATE account SET balance = balance + 1 WHERE id = :account")
    binds = [{"bind": engine.sync_engine} for engine in engines]

    async def transfer(number: int) -> None:
        account = {"account": number % ROWS + 1}
        async with gate, extension.AsyncSession(twophase=True) as session:
            for bind in binds:
                await session.execute(update, account, bind_arguments=bind)
            await session.commit()

    # Without it, two sessions that each hold one engine's last connection would wait for ever.
    gate = asyncio.Semaphore(connections)
    row = await run_callers(case, transfer)
    for engine in engines:
        await engine.dispose()
    return {**row, "connections": connections}


if __name__ == "__main__":
    main(
        {
            "unanimity": ours,
            "unanimity, PostgreSQL journal": ours_shared,
            "asyncpg, one message, no log": asyncpg_one_message,
            "SQLAlchemy twophase": sqlalchemy_twophase,
        }
    )
