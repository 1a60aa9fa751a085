"""W1's peer DBOS: an async workflow of three async steps, called and awaited.

Its system database is SQLite in WAL mode, or PostgreSQL; both wait for the disk. Everything else is
its default. Runs in the peers' environment, without the package.
"""

from __future__ import annotations

import importlib
import sqlite3
from collections.abc import Awaitable, Callable
from typing import Any

from measure import Case, Row, main, run_callers
from payloads import Order, check, echo, order
from three_steps import NAMES, Counted

_POLL_SECONDS = 0.05
_Step = Callable[[int], Awaitable[object]]


async def _measure(case: Case, database: str) -> Row:
    dbos: Any = importlib.import_module("dbos").DBOS
    counted = Counted()
    steps = [_step(dbos, name, counted) for name in NAMES]

    async def three_steps(number: int) -> list[object]:
        return [await step(number) for step in steps]

    workflow = dbos.workflow(name="trip")(three_steps)

    async def echo_step(name: str, value: Order) -> Any:
        return echo(counted, name, value)

    async def three_echoes(value: Order) -> Order:
        for name in NAMES:
            value = await passed_on(name, value)
        return value

    passed_on, purchase = dbos.step()(echo_step), dbos.workflow()(three_echoes)

    async def enqueued(number: int) -> Any:
        handle = await dbos.enqueue_workflow_async("trips", workflow, number)
        return await handle.get_result(polling_interval_sec=_POLL_SECONDS)

    is_queued = case.subject == "DBOS queue"
    call = enqueued if is_queued else workflow

    async def saga(number: int) -> None:
        if case.subject == "DBOS, order":
            value = order(number)
            check(await purchase(value), value)
        elif len(await call(number)) != len(NAMES):
            raise AssertionError(f"workflow {number} did not give three results")
        counted.ended()

    dbos(config={"name": "bench-w1", "system_database_url": database, "log_level": "ERROR"})
    dbos.launch()
    if is_queued:
        await dbos.register_queue_async(
            "trips",
            global_concurrency=case.callers,
            limiter={"limit": 100_000, "period": 1},
            polling_interval_sec=_POLL_SECONDS,
        )
    row = await run_callers(case, saga)
    dbos.destroy()
    counted.check(row["operations"])
    return row


def _step(dbos: Any, name: str, counted: Counted) -> _Step:
    async def run(number: int) -> object:
        return counted.done(name, number)

    step: _Step = dbos.step(name=name)(run)
    return step


async def over_sqlite(case: Case) -> Row:
    """Over a SQLite file; WAL is a property of the file and outlives this connection."""
    path = case.folder / "dbos.sqlite"
    with sqlite3.connect(path) as connection:
        connection.execute("PRAGMA journal_mode = WAL")
    connection.close()
    return await _measure(case, f"sqlite:///{path}")


async def over_postgres(case: Case) -> Row:
    """Over a database of PostgreSQL."""
    return await _measure(case, case.databases[0].replace("postgresql://", "postgresql+psycopg://"))


if __name__ == "__main__":
    main(
        {
            "DBOS, SQLite": over_sqlite,
            "DBOS": over_postgres,
            "DBOS, order": over_postgres,
            "DBOS queue": over_postgres,
        }
    )
