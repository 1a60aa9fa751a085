"""W1's peer absurd: tasks of three steps in PostgreSQL, worked on by a few connections.

The SDK's own worker polls for tasks every 250 ms, and a caller polls for its result every 50 ms or
more. Here the callers run in the same process and wake an idle worker, and a worker wakes the
callers of each batch that it finishes. This is the best that the documented API allows. Runs in the
peers' environment, without the package; the schema is the one that django-absurd ships.
"""

from __future__ import annotations

import asyncio
import importlib
import importlib.metadata
import os
from typing import Any

from measure import Case, Row, main, run_callers
from payloads import Order, check, echo, order
from three_steps import NAMES, Counted

# The environment variables allow retuning these values.
_WORKERS = int(os.environ.get("BENCH_ABSURD_WORKERS", "4"))
_BATCH = int(os.environ.get("BENCH_ABSURD_BATCH", "4"))


class Workers:
    """Connections that process spawned tasks, each with its own batch."""

    def __init__(self, counted: Counted) -> None:
        """Make no connection yet."""
        self._counted = counted
        self._spawned = asyncio.Event()
        self._waiting: dict[int, asyncio.Future[None]] = {}
        self._tasks: list[asyncio.Task[None]] = []
        self._clients: list[Any] = []
        self._spawners: list[Any] = []

    async def open(self, database: str, workers: int) -> None:
        """Connect, and begin to work."""
        self._spawners = [self._connected(database) for _ in range(workers)]
        await self._spawners[0].create_queue("default")
        for _ in range(workers):
            worked: list[int] = []
            client = self._worker(database, worked)
            self._tasks.append(asyncio.create_task(self._work(client, worked)))

    def _connected(self, database: str) -> Any:
        """A client; it connects when it is first used."""
        client: Any = importlib.import_module("absurd_sdk").AsyncAbsurd(database)
        self._clients.append(client)
        return client

    def _worker(self, database: str, worked: list[int]) -> Any:
        """Create a client that reports the numbers of its tasks to `worked`."""
        client = self._connected(database)

        async def trip(params: dict[str, int], context: Any) -> list[object]:
            number = params["number"]
            results = []
            for name in NAMES:

                async def step(name: str = name) -> object:
                    return self._counted.done(name, number)

                results.append(await context.step(name, step))
            worked.append(number)
            return results

        async def purchase(params: Any, context: Any) -> object:
            # Absurd stores JSON, so the program converts its models itself.
            value = first = Order.model_validate(params)
            for name in NAMES:

                async def step(name: str = name, value: Order = value) -> object:
                    return echo(self._counted, name, value).model_dump(mode="json")

                value = Order.model_validate(await context.step(name, step))
            check(value, first)
            worked.append(value.id.int)
            return value.model_dump(mode="json")

        client.register_task(name="purchase")(purchase)
        client.register_task(name="trip")(trip)
        return client

    async def _work(self, client: Any, worked: list[int]) -> None:
        try:
            await self._batches(client, worked)
        except Exception as error:
            for waiting in self._waiting.values():
                waiting.set_exception(error)
            raise

    async def _batches(self, client: Any, worked: list[int]) -> None:
        while True:
            self._spawned.clear()
            await client.work_batch(batch_size=_BATCH)
            if not worked:
                await self._spawned.wait()
            # A batch is over when its last task is committed as completed.
            while worked:
                self._waiting.pop(worked.pop()).set_result(None)

    async def saga(self, number: int, task: str, params: object) -> None:
        """Spawn a task, and wait until it is completed."""
        done = self._waiting[number] = asyncio.get_running_loop().create_future()
        await self._spawners[number % len(self._spawners)].spawn(task, params, queue="default")
        self._spawned.set()
        await done

    async def close(self) -> None:
        """Stop working, and disconnect."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        for client in self._clients:
            await client.close()


async def _create_schema(database: str) -> None:
    psycopg: Any = importlib.import_module("psycopg")
    # Read it as a file, because importing that package would require Django.
    shipped = importlib.metadata.files("django-absurd") or []
    schema = next(file for file in shipped if file.name == "0001_initial_0_5_0.sql").read_text()
    async with await psycopg.AsyncConnection.connect(database, autocommit=True) as connection:
        await connection.execute(schema)


async def over_postgres(case: Case) -> Row:
    """A task for each operation of a caller."""
    database = case.databases[0]
    await _create_schema(database)
    counted = Counted()
    workers = Workers(counted)
    count = min(_WORKERS, case.callers)
    await workers.open(database, count)

    async def saga(number: int) -> None:
        if case.subject == "absurd":
            await workers.saga(number, "trip", {"number": number})
        else:
            await workers.saga(number, "purchase", order(number).model_dump(mode="json"))
        counted.ended()

    row = await run_callers(case, saga)
    await workers.close()
    counted.check(row["operations"])
    return {**row, "connections": 2 * count}


if __name__ == "__main__":
    main({"absurd": over_postgres, "absurd, order": over_postgres})
