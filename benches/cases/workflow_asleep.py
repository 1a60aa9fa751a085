"""The startup time and memory of a service with many sleeping workflow runs.

One run really goes to sleep, and its rows are copied under other ids, because starting a million
takes a quarter of an hour. A message then wakes one of the copies, which shows that they are valid.
"""

from __future__ import annotations

import asyncio
import sqlite3
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing
from multiprocessing import get_context
from pathlib import Path
from time import perf_counter

from measure import Case, Row, main

from unanimity import CoordinationService, durable


@durable.workflow
async def waits() -> str:
    """Wait for a message, for a month."""
    return str(await durable.receive("answer", timeout_seconds=30 * 86_400))


async def _let_one_sleep(journal: Path) -> None:
    async with CoordinationService({}, journal=journal, workflows=[waits]) as service:
        await service.start_workflow(waits, id="first")
        while (await service.get_workflow("first").describe()).state != "asleep":
            await asyncio.sleep(0.05)


def _copy(journal: Path, count: int) -> None:
    keys = {"coordination_transactions": "coordination_id"}
    keys |= {"workflow_runs": "run_id", "workflow_records": "run_id"}
    with closing(sqlite3.connect(journal)) as tables, tables:
        for table, key in keys.items():
            columns = [row[1] for row in tables.execute(f"PRAGMA table_info({table})")]
            others = ", ".join(name for name in columns if name != key)
            tables.execute(
                "WITH RECURSIVE numbers(n) AS "
                "(SELECT 1 UNION ALL SELECT n + 1 FROM numbers LIMIT ?) "
                f"INSERT INTO {table} ({key}, {others}) "
                f"SELECT printf('run-%09d', n), {others} FROM numbers, {table} "
                f"WHERE {key} = 'first'",
                [count],
            )


def _prepare(journal: Path, count: int) -> None:
    asyncio.run(_let_one_sleep(journal))
    _copy(journal, count)


def _peak_mib() -> float:
    status = Path("/proc/self/status").read_text()
    return int(status.partition("VmHWM:")[2].split()[0]) / 1024


async def ours(case: Case) -> Row:
    """Start a service, and wake one run."""
    journal = case.folder / "journal.db"
    with ProcessPoolExecutor(1, get_context("spawn")) as other:
        other.submit(_prepare, journal, case.count).result()
    began = perf_counter()
    async with CoordinationService({}, journal=journal, workflows=[waits]) as service:
        seconds = perf_counter() - began
        run = service.get_workflow(f"run-{case.count:09d}")
        await run.send("answer", "yes")
        if await run.result() != "yes":
            raise AssertionError("the run did not get its message")
    return {"seconds": seconds, "memory_mib": _peak_mib()}


if __name__ == "__main__":
    main({"unanimity": ours})
