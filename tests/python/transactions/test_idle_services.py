"""Idle services keep few connections, and release the resources that they used."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import Callable, Coroutine
from functools import wraps
from pathlib import Path
from typing import Any

import pytest

from servers.postgres_cluster import PostgresCluster
from unanimity import CoordinationService
from unanimity.stores import FileStore, MemoryStore, PostgresStore, SqliteStore
from waiting import until

SERVICES = 4
CONNECTIONS = (
    "SELECT count(*) FROM pg_stat_activity WHERE datname = '{}' AND pid <> pg_backend_pid()"
)


def awaited(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    """Run a test on its own event loop."""

    @wraps(test)
    def run(*fixtures: object, **named: object) -> None:
        asyncio.run(asyncio.wait_for(test(*fixtures, **named), 120))

    return run


def open_files() -> int:
    """Return the number of files that this process has open."""
    return len(list(Path("/proc/self/fd").iterdir()))


async def fall_to(most: int, count: Callable[[], int]) -> int:
    """Return the count once it is at most `most`, or after 30 seconds."""
    for _ in range(300):
        found = count()
        if found <= most:
            return found
        await asyncio.sleep(0.1)
    return found


@pytest.mark.long
@awaited
async def test_an_idle_service_keeps_three_connections(postgres: PostgresCluster) -> None:
    database = postgres.create_database()
    postgres.query(database, "CREATE TABLE lines (number int)")
    dsn = postgres.dsn(database)

    def count() -> int:
        return int(postgres.query(database, CONNECTIONS.format(database))[0][0])

    services = [
        CoordinationService({"rows": PostgresStore(dsn)}, journal=dsn) for _ in range(SERVICES)
    ]
    try:
        for number, service in enumerate(services):
            # The transaction takes locks, and `history` uses a query connection.
            async with service.transaction() as tx:
                tx.add(
                    "rows",
                    "execute",
                    statement="INSERT INTO lines VALUES ($1)",
                    parameters=[number],
                )
            await service.history()
        assert await fall_to(3 * SERVICES, count) <= 3 * SERVICES
        # After being idle, the service can still take locks.
        async with services[0].transaction() as tx:
            tx.add("rows", "execute", statement="INSERT INTO lines VALUES (9)")
    finally:
        await asyncio.gather(*(service.close() for service in services))


@awaited
async def test_a_service_that_nobody_closed_gives_its_files_back(tmp_path: Path) -> None:
    async def cell(number: int) -> None:
        stores = {
            "rows": SqliteStore(tmp_path / "notes.db"),
            "texts": FileStore(tmp_path / "texts"),
        }
        service = CoordinationService(stores, journal=tmp_path / "journal.db")
        async with service.transaction() as tx:
            tx.add("texts", "put", key="last", value=str(number))

    async def abandon(number: int) -> None:
        with pytest.warns(ResourceWarning, match="was never closed") as caught:
            await cell(number)

            def has_warned() -> bool:
                gc.collect()
                return any("'texts' was never closed" in str(one.message) for one in caught)

            await until(has_warned)

    open_before = open_files()
    await abandon(0)
    # The files that remain after the first service are shared by later ones.
    before = await fall_to(open_before + 12, open_files)
    for number in range(1, 4):
        await abandon(number)
    assert await fall_to(before, open_files) <= before


@awaited
async def test_a_closed_service_emits_no_warning(recwarn: pytest.WarningsRecorder) -> None:
    # The garbage of earlier tests may warn.
    gc.collect()
    recwarn.clear()
    async with CoordinationService({"notes": MemoryStore()}, journal="memory:") as service:
        await service.history()
    del service
    gc.collect()
    assert [str(one.message) for one in recwarn if one.category is ResourceWarning] == []


@awaited
async def test_hundreds_of_sqlite_stores_need_three_files_each(tmp_path: Path) -> None:
    count = 60
    stores = {f"shop{n}": SqliteStore(tmp_path / f"{n}.db", f"shop{n}") for n in range(count)}
    before = open_files()
    async with CoordinationService(stores, journal="memory:") as service:
        for store in stores:
            async with service.transaction() as tx:
                tx.add(store, "execute", statement="CREATE TABLE orders (number int)")
        # 32 of them keep their lock file open.
        most = before + 3 * count + 32 + 10
        assert await fall_to(most, open_files) <= most
