"""Calls and services leak no resources.

An in-memory journal keeps its history by design, so each call adds its rows (measured: about 3 KiB
for two stores). Tasks, garbage-collected objects and descriptors must not grow. With a file
journal, memory grows only by the records not yet applied to its tables (2.2 KiB per call if a busy
machine lets them all queue up). That memory is freed later, but not all of it returns to the
system.
"""

from __future__ import annotations

import asyncio
import functools
import gc
import multiprocessing
import re
import sqlite3
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from ledger import Ledger, request
from unanimity import AbortResult, CommitResult, CoordinationService, PrepareRequest, PrepareResult
from unanimity.stores import MemoryStore, SqliteStore

pytestmark = pytest.mark.long

Make = Callable[..., CoordinationService]

AT_ONCE = 100


class Forgetful:
    """A Python store that keeps nothing, and suspends in every second prepare."""

    store_name = "left"
    prepared = 0

    async def prepare_transaction(self, request: PrepareRequest) -> PrepareResult:
        self.prepared += 1
        if self.prepared % 2:
            await asyncio.sleep(0)
        return PrepareResult("left", "COMMIT")

    async def commit_transaction(self, transaction_id: str) -> CommitResult:
        return CommitResult("left", "SUCCESS")

    async def abort_transaction(self, transaction_id: str) -> AbortResult:
        return AbortResult("left", "SUCCESS")


class Footprint:
    """The resources that this process currently holds."""

    def __init__(self) -> None:
        gc.collect()
        self.objects = len(gc.get_objects())
        self.descriptors = len(list(Path("/proc/self/fd").iterdir()))
        self.threads = len(list(Path("/proc/self/task").iterdir()))
        # Exclude mapped files, which the system can reclaim at any time.
        (resident,) = re.findall(r"RssAnon:\s+(\d+) kB", Path("/proc/self/status").read_text())
        self.bytes = int(resident) * 1_024


def in_own_process(test):
    """A footprint would otherwise include the threads and fixtures of other tests."""

    @functools.wraps(test)
    def run(**arguments):
        if multiprocessing.parent_process():
            return test(**arguments)
        with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
            return process.submit(run, **arguments).result()

    return run


STORES = {
    "native": lambda: {"left": MemoryStore("left"), "right": MemoryStore("right")},
    "Python": lambda: {"left": Forgetful(), "right": Forgetful()},
    "both": lambda: {"left": Forgetful(), "right": MemoryStore("right")},
}


async def _call(service: CoordinationService, names: list[str], first: int, count: int) -> None:
    for start in range(first, first + count, AT_ONCE):
        requests = [request(f"t{start + n}", *names) for n in range(AT_ONCE)]
        for number, one in enumerate(requests):
            for operation in one.operations:
                # Each request has its own key, and every round uses the same keys.
                operation["key"] = f"k{number}"
        asked = [service.coordinate_transaction(one) for one in requests]
        for result in await asyncio.gather(*asked):
            result.raise_for_state()


@pytest.mark.parametrize(
    ("stores", "journal", "calls", "bytes_each"),
    [
        ("native", "memory:", 8_000, 4_096),
        ("Python", "memory:", 4_000, 6_144),
        ("both", "file", 4_000, 3_072),
    ],
    ids=["native stores", "Python stores", "a journal on disk"],
)
@in_own_process
def test_calls_leave_nothing_behind(
    stores: str,
    journal: str,
    calls: int,
    bytes_each: int,
    tmp_path: Path,
) -> None:
    place = str(tmp_path / "journal.db") if journal == "file" else journal

    async def scenario() -> None:
        async with CoordinationService(STORES[stores](), journal=place) as service:
            # The first quarter fills caches and pools.
            await _call(service, ["left", "right"], 0, calls // 4)
            tasks, before = len(asyncio.all_tasks()), Footprint()
            counted = calls - calls // 4
            await _call(service, ["left", "right"], calls // 4, counted)
            after = Footprint()
            for _ in range(50):
                if after.bytes - before.bytes < bytes_each * counted:
                    break
                # The journal is still applying the last calls to its tables.
                await asyncio.sleep(0.1)
                after = Footprint()
            assert abs(len(asyncio.all_tasks()) - tasks) <= AT_ONCE
            # Some objects are created once, on first use.
            assert after.objects - before.objects < counted * 3 // 4
            # The next log segment and SQLite's write-ahead log are opened on first use.
            assert after.descriptors <= before.descriptors + 4
            assert after.threads <= before.threads + 2
            assert after.bytes - before.bytes < bytes_each * counted

    asyncio.run(scenario())


@in_own_process
def test_services_leave_nothing_behind(tmp_path: Path) -> None:
    async def scenario() -> None:
        async def one(number: int) -> None:
            stores = {"left": Ledger("left"), "right": MemoryStore("right")}
            async with CoordinationService(stores, journal=tmp_path / "journal.db") as service:
                result = await service.coordinate_transaction(request(f"t{number}"))
                assert result.success

        for number in range(10):
            await one(number)
        before = Footprint()
        for number in range(10, 50):
            await one(number)
        after = Footprint()
        assert after.descriptors <= before.descriptors + 2
        assert after.threads <= before.threads + 2
        assert after.objects - before.objects < 400
        assert after.bytes - before.bytes < 40 * 256 * 1_024

    asyncio.run(scenario())


@in_own_process
def test_enlisted_connections_leave_nothing_behind(tmp_path: Path) -> None:
    calls = 60

    async def scenario() -> None:
        rows = SqliteStore(tmp_path / "rows.db", last_resource=True)
        stores = {"rows": rows, "left": MemoryStore("left")}
        async with CoordinationService(stores, journal="memory:") as service:
            await service.start()
            with closing(sqlite3.connect(tmp_path / "rows.db")) as connection:
                connection.execute("CREATE TABLE t (n INTEGER)")

                async def one(number: int) -> None:
                    async with service.transaction() as tx:
                        await tx.enlist(connection)
                        connection.execute("INSERT INTO t VALUES (?)", (number,))
                        tx.add("left", "put", key="k", value=number)

                for number in range(calls):
                    await one(number)
                tasks, before = len(asyncio.all_tasks()), Footprint()
                for number in range(calls):
                    await one(number)
                after = Footprint()
                assert len(asyncio.all_tasks()) == tasks
                assert after.objects - before.objects < calls * 3 // 4
                assert after.descriptors <= before.descriptors + 2
                assert after.threads <= before.threads + 2

    asyncio.run(scenario())
