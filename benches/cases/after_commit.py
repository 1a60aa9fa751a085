"""A row with its audit event: `after_commit`, and the outbox that it replaces.

One operation is a request that inserts a row into PostgreSQL, plus the wait until a Python store
has received the event. With the outbox, the same request also inserts the event's request. The
other subjects vary that request, to show what `retry`, SQLAlchemy, a failure and a saga's results
cost.
"""

from __future__ import annotations

import asyncio
import importlib
import json
from collections.abc import Awaitable, Callable
from typing import Any

import sqlalchemy
from journals import service_for
from measure import Case, Row, main, run_callers

from unanimity import (
    CoordinationRequest,
    CoordinationResult,
    CoordinationService,
    CoordinationType,
    PostgresStore,
)

_Operation = dict[str, Any]
_Submit = Callable[[CoordinationRequest], Awaitable[CoordinationResult]]

_NOTES = sqlalchemy.Table(
    "notes", sqlalchemy.MetaData(), sqlalchemy.Column("number", sqlalchemy.BigInteger)
)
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


class Requests:
    """Each public method is one subject."""

    def __init__(self, service: CoordinationService, audit: Audit) -> None:
        self._service, self._audit = service, audit

    async def after_commit(self, number: int) -> None:
        """The event is an operation of the request."""
        await self._with_event(number, _row(number), self._service.coordinate_transaction)

    async def outbox(self, number: int) -> None:
        """The event is a row of the outbox."""
        later = _row(number) | {"statement": _OUTBOX, "parameters": [json.dumps([_event(number)])]}
        request = _request(number, _row(number), later)
        await self._until_delivered(number, self._service.coordinate_transaction(request))

    async def retry(self, number: int) -> None:
        """Like `after_commit`, through `retry`, whose first attempt commits."""
        await self._with_event(number, _row(number), self._service.retry)

    async def sqlalchemy(self, number: int) -> None:
        """Like `after_commit`, with a statement of SQLAlchemy."""
        statement = sqlalchemy.insert(_NOTES).values(number=number)
        row = {"store": "rows", "type": "execute", "statement": statement}
        await self._with_event(number, row, self._service.coordinate_transaction)

    async def row(self, number: int) -> None:
        """The row has no event."""
        request = _request(number, _row(number))
        (await self._service.coordinate_transaction(request)).raise_for_state()

    async def failure(self, number: int) -> None:
        """The row's condition fails, and the caller reads the kind of failure."""
        request = _request(number, _row(number) | {"expect_rows": 2})
        failure = (await self._service.coordinate_transaction(request)).failure
        assert failure is not None and failure.kind == "condition", failure

    async def saga_results(self, number: int) -> None:
        """The row is a saga's step, whose result the caller reads."""
        step = _row(number) | {"statement": f"{_ROW} RETURNING number", "compensation": None}
        request = _request(number, step, kind=CoordinationType.SAGA_ORCHESTRATION)
        result = await self._service.coordinate_transaction(request)
        assert result.results[f"r{number}:0"]["rows"] == [{"number": number}], result

    async def _with_event(self, number: int, row: _Operation, submit: _Submit) -> None:
        request = _request(number, row, _event(number) | {"after_commit": True})
        await self._until_delivered(number, submit(request))

    async def _until_delivered(self, number: int, result: Awaitable[CoordinationResult]) -> None:
        self._audit.awaited[number] = asyncio.Event()
        (await result).raise_for_state()
        await self._audit.awaited[number].wait()
        del self._audit.awaited[number]


def _row(number: int) -> _Operation:
    return {"store": "rows", "type": "execute", "statement": _ROW, "parameters": [number]}


def _event(number: int) -> _Operation:
    return {"store": "audit", "type": "added", "stream": f"s{number}", "data": {"number": number}}


def _request(
    number: int, *operations: _Operation, kind: CoordinationType = CoordinationType.TWO_PHASE_COMMIT
) -> CoordinationRequest:
    stores = list({it["store"] for it in operations})
    return CoordinationRequest(f"r{number}", kind, stores, list(operations))


async def _measure(case: Case) -> Row:
    asyncpg: Any = importlib.import_module("asyncpg")
    connection = await asyncpg.connect(case.databases[0])
    await connection.execute("CREATE TABLE notes (number bigint)")
    uses_outbox = case.subject == "outbox"
    # PostgreSQL cannot prepare a transaction that writes to the outbox.
    rows = PostgresStore(case.databases[0], "rows", last_resource=True, serves_outbox=uses_outbox)
    audit = Audit()
    async with service_for(case, {"rows": rows, "audit": audit}) as service:
        known = "SELECT to_regclass('unanimity_outbox')"
        while uses_outbox and await connection.fetchval(known) is None:
            await asyncio.sleep(0.01)
        await connection.close()
        return await run_callers(case, getattr(Requests(service, audit), case.subject))


if __name__ == "__main__":
    main({name: _measure for name in vars(Requests) if not name.startswith("_")})
