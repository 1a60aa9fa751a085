"""Queues, children, generations, schedules and streams at large sizes. Each checks its results."""

from __future__ import annotations

import asyncio
import sqlite3
from collections.abc import Awaitable, Callable
from contextlib import closing
from dataclasses import replace
from datetime import datetime
from itertools import pairwise
from multiprocessing import get_context
from pathlib import Path
from resource import RUSAGE_SELF, getrusage
from statistics import median
from time import monotonic, perf_counter
from zoneinfo import ZoneInfo

import asyncpg
from journals import service_for
from measure import Case, Row, main

from unanimity import CoordinationService, durable
from unanimity.testing import skip_time

_RUNNING = 64
_IDLE_SECONDS = 20


def _row(case: Case, began: float) -> Row:
    seconds, journal = perf_counter() - began, case.folder / "journal.db"
    with closing(sqlite3.connect(journal)) as tables:
        query = "SELECT freelist_count * page_size FROM pragma_freelist_count, pragma_page_size"
        (free,) = tables.execute(query).fetchone()
    return {
        "seconds": seconds,
        "memory_mib": getrusage(RUSAGE_SELF).ru_maxrss / 1024,
        "journal_mib": journal.stat().st_size / 2**20,
        "mib": (journal.stat().st_size - free) / 2**20,
    }


async def _until_load(service: CoordinationService, waiting: int, running: int) -> None:
    while [(it.waiting, it.running) for it in await service.queues()] != [(waiting, running)]:
        await asyncio.sleep(0.25)


async def backlog(case: Case) -> Row:
    """Fill a blocked queue for one tenant, add a run of another, and drain the queue."""
    permits, began, order = asyncio.Semaphore(0), perf_counter(), list[str]()

    @durable.step
    async def work(tenant: str) -> None:
        order.append(tenant)
        await permits.acquire()

    @durable.workflow(queue=durable.Queue("imports", max_running=_RUNNING), key="tenant")
    async def ingest(tenant: str) -> None:
        await work(tenant)

    async with service_for(case, {}, [ingest]) as service:
        for _ in range(case.count // 100):
            await asyncio.gather(*(service.start_workflow(ingest, "large") for _ in range(100)))
        small = await service.start_workflow(ingest, "small")
        await _until_load(service, case.count + 1 - _RUNNING, _RUNNING)
        permits.release()
        while len(order) == _RUNNING:
            await asyncio.sleep(0.01)
        for _ in range(case.count):
            permits.release()
        await small.result()
        await _until_load(service, 0, 0)
    if (len(order), order.index("small")) != (case.count + 1, _RUNNING):
        raise AssertionError(f"the second tenant was run {order.index('small')} of {len(order)}")
    return _row(case, began)


@durable.workflow
async def child(number: int) -> int:
    """Return the argument."""
    return number


@durable.workflow
async def parent(count: int) -> bool:
    """Run many children."""
    return await durable.map(child, range(count), window=_RUNNING) == list(range(count))


@durable.workflow
async def endless(left: int) -> bool:
    """Record 1 KB in each generation."""
    await durable.call("turn", lambda: "x" * 1000)
    if left:
        await durable.continue_as_new(endless, left - 1)
    return True


async def _one_run(case: Case) -> Row:
    began = perf_counter()
    async with service_for(case, {}, [parent, child, endless]) as service:
        run = await service.start_workflow(
            parent if "children" in case.subject else endless, case.count
        )
        if not await run.result():
            raise AssertionError("the run has a wrong result")
    return _row(case, began)


async def year(case: Case) -> Row:
    """Fire at 02:30 in Berlin for a year, with a restart every month."""
    zone, began, times = ZoneInfo("Europe/Berlin"), perf_counter(), list[datetime]()

    @durable.workflow
    async def nightly(at: datetime) -> None:
        await durable.call("note", lambda: times.append(at.astimezone(zone)))

    for month in range(1, 13):
        async with service_for(case, {}, [nightly]) as service:
            await service.schedule(nightly, id="nightly", cron="30 2 * * *", zone=zone)
            await skip_time(service, month * 31 * 86_400)
    days = {(later.date() - earlier.date()).days for earlier, later in pairwise(times)}
    clocks = {(it.hour, it.minute, it.fold) for it in times}
    if len(times) < 371 or (days, clocks) != ({1}, {(2, 30, 0), (3, 0, 0)}):
        raise AssertionError(f"{len(times)} runs, {days} days apart, at {clocks}")
    return _row(case, began)


async def idle(case: Case) -> Row:
    """Count the transactions per second in the journal's database while nothing is due."""

    async def nothing() -> None:
        pass

    queues = [durable.Queue(f"queue-{number}", max_running=1) for number in range(case.count)]

    @durable.workflow
    async def uses_queues() -> None:
        await durable.map(lambda it: durable.call("nothing", nothing, queue=it), queues, window=20)

    query = "SELECT xact_commit FROM pg_stat_database WHERE datname = current_database()"
    connection = await asyncpg.connect(case.databases[0])
    async with service_for(case, {}, [uses_queues]) as service:
        await (await service.start_workflow(uses_queues)).result()
        for queue in queues:
            await service.schedule(uses_queues, id=queue.name, every_seconds=86_400)
        # The server reports the statistics of an idle connection late.
        await asyncio.sleep(_IDLE_SECONDS)
        before = await connection.fetchval(query)
        await asyncio.sleep(_IDLE_SECONDS)
        after = await connection.fetchval(query)
    await connection.close()
    return {"count": (after - before) / _IDLE_SECONDS}


@durable.step
async def talk() -> None:
    """Publish the time, like the tokens of a model."""
    for _ in range(200):
        await asyncio.sleep(0.01)
        await durable.publish("tokens", monotonic())


@durable.workflow
async def chat() -> None:
    """Stream one reply."""
    await talk()


def _serve(journal: Path) -> None:
    async def serve() -> None:
        async with CoordinationService({}, journal=journal, workflows=[chat]) as service:
            await (await service.start_workflow(chat, id="chat")).result()

    asyncio.run(serve())


async def tokens(case: Case) -> Row:
    """Follow a stream from another process."""
    async with service_for(case, {}) as service:
        writer = get_context("spawn").Process(target=_serve, args=(case.folder / "journal.db",))
        writer.start()
        while await service.describe("chat") is None:
            await asyncio.sleep(0.01)
        delays = [
            monotonic() - it.value async for it in service.get_workflow("chat").follow("tokens")
        ]
    writer.join()
    return {"ms": median(delays) * 1e3}


def _divided(
    measure: Callable[[Case], Awaitable[Row]], by: int
) -> Callable[[Case], Awaitable[Row]]:
    return lambda case: measure(replace(case, count=max(1, case.count // by)))


if __name__ == "__main__":
    main(
        {
            "10,000 queued runs": _divided(backlog, 10),
            "100,000 queued runs": backlog,
            "10,000 children": _divided(_one_run, 10),
            "100,000 children": _one_run,
            "1,000 generations": _divided(_one_run, 100),
            "10,000 generations": _divided(_one_run, 10),
            "a year of a schedule": year,
            "one of each": _divided(idle, 1000),
            "1,000 of each": idle,
            "unanimity": tokens,
        }
    )
