"""A new `SqlProjection` applies the events that a journal in PostgreSQL already has."""

from __future__ import annotations

import asyncio
import time

from measure import Case, Row, main

from unanimity import CoordinationService, CoordinationType, Event, SqlProjection, Transaction
from unanimity.stores import PostgresStore

_STREAMS = 1000
_TABLE = "CREATE TABLE balances (account text PRIMARY KEY, amount bigint NOT NULL)"
_ADD = (
    "INSERT INTO balances VALUES ($1, $2) "
    "ON CONFLICT (account) DO UPDATE SET amount = balances.amount + excluded.amount"
)


class Idle:
    """A request that appends events must name a projection."""

    def apply_event(self, event: Event) -> None:
        """Ignore the event."""


async def _append(service: CoordinationService, count: int) -> None:
    async with service.transaction(coordination_type=CoordinationType.EVENT_SOURCING) as tx:
        for number in range(count):
            tx.add("idle", "added", stream=f"account-{number}", data={"amount": 1})


def _add(tx: Transaction, event: Event) -> None:
    tx.on("rows").execute(_ADD, [event.stream_id, event.data["amount"]])


async def ours(case: Case) -> Row:
    """Time a service from its start until the projection has every event."""
    dsn = case.databases[0]
    stores = {"idle": Idle(), "rows": PostgresStore(dsn)}
    async with CoordinationService(stores, journal=dsn) as service:
        async with service.transaction() as tx:
            tx.on("rows").execute(_TABLE)
        for done in range(0, case.count, _STREAMS):
            await _append(service, min(_STREAMS, case.count - done))
    rows = PostgresStore(dsn)
    stores = {"rows": rows, "balances": SqlProjection(rows, _add)}
    cpu, started = time.process_time(), time.perf_counter()
    async with CoordinationService(stores, journal=dsn) as service:
        while await _total(rows) < case.count:
            await asyncio.sleep(0.05)
        elapsed, cpu = time.perf_counter() - started, time.process_time() - cpu
        if (total := await _total(rows)) != case.count:
            raise RuntimeError(f"the balances have {total} of {case.count} events")
    count = case.count
    return {
        "operations": count,
        "seconds": elapsed,
        "rate": count / elapsed,
        "cpu_us": cpu * 1e6 / count,
    }


async def _total(rows: PostgresStore) -> int:
    (row,) = await rows.fetch("SELECT coalesce(sum(amount), 0)::bigint AS total FROM balances")
    return int(row["total"])


if __name__ == "__main__":
    main({"unanimity": ours})
