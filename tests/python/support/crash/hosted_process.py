"""A web process or a worker of a small service, which has everything at one PostgreSQL address.

Usage: hosted_process.py NAME DSN FOLDER. It prints one line of JSON for each event, and finishes
its requests after SIGTERM.
"""

import asyncio
import itertools
import json
import os
import signal
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager

from unanimity import (
    CoordinationService,
    FileStore,
    LockLost,
    PostgresStore,
    TransactionInDoubt,
    UnanimityError,
    durable,
)

RUNNING_MAX = 8
REQUESTS_PER_SECOND = 2.5
IN_FLIGHT_MAX = 10
TIMEOUT_SECONDS = 30
shipping = durable.Queue("shipping", max_running=RUNNING_MAX, max_per_key=1)


@durable.step
async def pack() -> list[float]:
    began = time.monotonic()
    await asyncio.sleep(0.05)
    return [began, time.monotonic()]


@durable.workflow(name="ship", queue=shipping, key="customer")
async def ship(customer: str) -> tuple[str, list[float]]:
    return customer, await pack()


@durable.workflow(name="tidy")
async def tidy() -> None:
    await sweep()


@durable.step
async def sweep() -> None:
    say("scheduled", "")


def say(event: str, subject: str) -> None:
    os.write(1, json.dumps([event, subject]).encode() + b"\n")


@contextmanager
def reporting(table: str, id: str) -> Iterator[None]:
    """Report an error which tells the caller that a row was not committed."""
    try:
        yield
    except UnanimityError as error:
        if not isinstance(error, (TransactionInDoubt, LockLost)):
            say(f"not in {table}", id)
        raise


async def invoice(service: CoordinationService, rows: PostgresStore, id: str) -> None:
    async with service.lock("invoices", timeout_seconds=60):
        (found,) = await rows.fetch("SELECT count(*) AS number FROM invoices")
        async with service.transaction(timeout_seconds=TIMEOUT_SECONDS) as tx:
            tx.on("rows").execute("INSERT INTO invoices VALUES ($1, $2)", [id, found["number"]])


async def request(service: CoordinationService, rows: PostgresStore, id: str, number: int) -> None:
    try:
        with reporting("orders", id):
            async with service.transaction(timeout_seconds=TIMEOUT_SECONDS) as tx:
                if number % 2:
                    await tx.lock("files", id)
                tx.on("rows").execute("INSERT INTO orders VALUES ($1)", [id])
                tx.on("files").put(id, "paid")
        say("ordered", id)
        if number % 2:
            await service.start_workflow(ship, f"customer {number % 24}", id=id)
            say("started", id)
        if number % 8 == 0:
            with reporting("invoices", id):
                await invoice(service, rows, id)
            say("invoiced", id)
    except UnanimityError as error:
        say("failed", f"{id}: {error}")


async def main(name: str, dsn: str, folder: str) -> None:
    stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    rows = PostgresStore(dsn)
    workflows = [ship, tidy] if name.startswith("worker") else []
    stores = {"rows": rows, "files": FileStore(folder)}
    async with CoordinationService(stores, journal=dsn, workflows=workflows) as service:
        if workflows:
            await service.schedule(tidy, id="tidy", every_seconds=2)
        say("ready", name)
        requests: list[asyncio.Task[None]] = []
        numbers = itertools.count()
        while not stop.is_set():
            if not workflows and sum(not it.done() for it in requests) < IN_FLIGHT_MAX:
                number = next(numbers)
                work = request(service, rows, f"{name}-{number}", number)
                requests.append(asyncio.create_task(work))
            await asyncio.sleep(1 / REQUESTS_PER_SECOND)
        await asyncio.gather(*requests)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
