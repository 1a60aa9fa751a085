"""A row with its audit event: `after_commit`, and the outbox that it replaces.

One operation is a request that inserts a row into PostgreSQL, plus the wait until a Python store
has received the event. With the outbox, the same request also inserts the event's request.
"""

from __future__ import annotations

import asyncio
import importlib
import json
from typing import Any

from journals import service_for
from measure import Case, Row, main, run_callers

from unanimity import CoordinationRequest, CoordinationType, PostgresStore

_ROW = "INSERT INTO notes VALUES ($1)"
_OUTBOX = (
    "INSERT INTO unanimity_outbox (coordination_type, participating_stores, operations) "
    "VALUES ('event_sourcing', '[\"audit\"]', $1::text::jsonb)"
)


class Audit:
    """Notifies the caller whose event has arrived."""

    store_name = "audit"

    def __init__(self) -> None:
        self.awaited: dict[int, asyncio.Event] = {}

    async def apply_event(self, event: Any) -> None:
        """Receive an event."""
        self.awaited[event.data["number"]].set()


async def _measure(case: Case, uses_outbox: bool) -> Row:
    asyncpg: Any = importlib.import_module("asyncpg")
    connection = await asyncpg.connect(case.databases[0])
    await connection.execute("CREATE TABLE notes (number bigint)")
    # PostgreSQL cannot prepare a transaction that writes to the outbox.
    rows = PostgresStore(case.databases[0], "rows", last_resource=True, serves_outbox=uses_outbox)
    audit = Audit()
    async with service_for(case, {"rows": rows, "audit": audit}) as service:
        known = "SELECT to_regclass('unanimity_outbox')"
        while uses_outbox and await connection.fetchval(known) is None:
            await asyncio.sleep(0.01)
        await connection.close()

        async def write(number: int) -> None:
            row = {"store": "rows", "type": "execute", "statement": _ROW, "parameters": [number]}
            event = {"store": "audit", "type": "added", "stream": f"s{number}"}
            later: dict[str, Any] = {**event, "data": {"number": number}}
            if uses_outbox:
                later = {**row, "statement": _OUTBOX, "parameters": [json.dumps([later])]}
            else:
                later["after_commit"] = True
            stores, kind = list({"rows", later["store"]}), CoordinationType.TWO_PHASE_COMMIT
            request = CoordinationRequest(f"r{number}", kind, stores, [row, later])
            audit.awaited[number] = asyncio.Event()
            (await service.coordinate_transaction(request)).raise_for_state()
            await audit.awaited[number].wait()
            del audit.awaited[number]

        return await run_callers(case, write)


async def after_commit(case: Case) -> Row:
    """The event is an operation of the request."""
    return await _measure(case, uses_outbox=False)


async def outbox(case: Case) -> Row:
    """The event is a row of the outbox."""
    return await _measure(case, uses_outbox=True)


if __name__ == "__main__":
    main({"after_commit": after_commit, "outbox": outbox})
