"""Bulk inserts: new rows in one coordination, compared with the driver's own `executemany`.

    python benches/bulk.py [--rows 10000] [--rounds 9]

Each row is typical application data: a UUID, a string, a price and a timestamp. Ours adds a durable
vote before the commit, and a journal, so that other stores can take part. The two alternate, so
that machine load affects both equally; the result is the ratio of their medians.
"""

from __future__ import annotations

import argparse
import asyncio
import datetime
import importlib
import sqlite3
import statistics
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable
from decimal import Decimal
from pathlib import Path
from typing import Any
from uuid import UUID

from unanimity import CoordinationService
from unanimity.stores import PostgresStore, SqliteStore

sys.path.append(str(Path(__file__).resolve().parent.parent / "tests/python/support"))

from servers.postgres_cluster import PostgresCluster

_CREATE = "CREATE TABLE orders (id uuid, name text, price numeric(12, 2), ordered_at timestamptz)"
_BEGAN = datetime.datetime(2030, 1, 2, 3, 4, 5, 678, tzinfo=datetime.timezone.utc)

Rows = list[tuple[Any, ...]]
Add = Callable[[Rows], Awaitable[object]]


def main() -> None:
    """Measure both databases."""
    parser = argparse.ArgumentParser(description="Many rows in one coordination.")
    parser.add_argument("--rows", type=int, default=10_000)
    parser.add_argument("--rounds", type=int, default=9)
    given = parser.parse_args()
    rows = [
        (UUID(int=n << 64 | n), f"order {n}", Decimal(n) / 100, _BEGAN + datetime.timedelta(0, n))
        for n in range(given.rows)
    ]
    with tempfile.TemporaryDirectory(dir=Path.cwd()) as folder:
        asyncio.run(_sqlite(Path(folder), rows, given.rounds))
        with PostgresCluster() as cluster:
            asyncio.run(_postgres(cluster.database_with(_CREATE), Path(folder), rows, given.rounds))


async def _sqlite(folder: Path, rows: Rows, rounds: int) -> None:
    # A file for each: two libraries must not have one file open in one process.
    for name in ("ours.db", "driver.db"):
        connection = sqlite3.connect(folder / name, isolation_level=None)
        connection.executescript(f"PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL; {_CREATE}")
        if name == "ours.db":
            connection.close()

    async def add(rows: Rows) -> None:
        # The driver has no adapters for a UUID and a Decimal.
        texts = ((str(id), name, str(price), at.isoformat(" ")) for id, name, price, at in rows)
        connection.execute("BEGIN")
        connection.executemany("INSERT INTO orders VALUES (?, ?, ?, ?)", texts)
        connection.execute("COMMIT")

    store = SqliteStore(folder / "ours.db", "orders")
    insert = "INSERT INTO orders VALUES (?, ?, ?, ?)"
    await _compare("SQLite, sqlite3", add, store, insert, folder, rows, rounds)
    connection.close()


async def _postgres(dsn: str, folder: Path, rows: Rows, rounds: int) -> None:
    asyncpg: Any = importlib.import_module("asyncpg")
    connection = await asyncpg.connect(dsn)
    insert = "INSERT INTO orders VALUES ($1, $2, $3, $4)"

    async def add(rows: Rows) -> None:
        # `executemany` runs in its own transaction.
        await connection.executemany(insert, rows)

    store = PostgresStore(dsn, "orders")
    await _compare("PostgreSQL, asyncpg", add, store, insert, folder, rows, rounds)
    await connection.close()


async def _compare(
    name: str,
    driver: Add,
    store: SqliteStore | PostgresStore,
    insert: str,
    folder: Path,
    rows: Rows,
    rounds: int,
) -> None:
    async def ours(rows: Rows) -> None:
        async with service.transaction() as tx:
            tx.add("orders", "execute", statement=insert, parameters=rows, expect_rows=len(rows))

    times: dict[Add, list[float]] = {driver: [], ours: []}
    journal = folder / f"{type(store).__name__}.db"
    async with CoordinationService({"orders": store}, journal=journal) as service:
        # The first round opens connections, and does not count.
        for _ in range(rounds + 1):
            for add, taken in times.items():
                began = time.perf_counter()
                await add(rows)
                taken.append(time.perf_counter() - began)
    driver_ms, our_ms = (1e3 * statistics.median(taken[1:]) for taken in times.values())
    quotient = our_ms / driver_ms
    print(f"{name}: {driver_ms:.0f} ms; in a coordination {our_ms:.0f} ms, {quotient:.1f} times")


if __name__ == "__main__":
    main()
