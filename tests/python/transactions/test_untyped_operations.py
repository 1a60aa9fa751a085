"""An operation for a Python store is any dict with a "store", and arrives unchanged."""

from __future__ import annotations

import asyncio
import sqlite3
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from ledger import Ledger, request
from operating.console_client import console
from servers.journal_databases import journal_dsn
from servers.postgres_cluster import PostgresCluster
from unanimity import (
    CoordinationService,
    CoordinationType,
    InvalidRequest,
    MemoryStore,
    OperationRequest,
    OperationResult,
    Participant,
    SqliteStore,
)
from waiting import until

Make = Callable[..., CoordinationService]
KINDS = [it for it in CoordinationType if it is not CoordinationType.EVENT_SOURCING]
EVENTUAL = CoordinationType.EVENTUAL_CONSISTENCY
VERBS = [{}, {"operation": "add"}, {"type": ""}, {"type": None}, {"type": 3}, {"type": ["a"]}]
OPERATIONS = [
    {"store": "notes", "operation_id": f"o{index}", "key": "k", "value": 1, "compensation": None}
    | verb
    for index, verb in enumerate(VERBS)
]


class Notes(Ledger):
    def __init__(self) -> None:
        super().__init__("notes")
        self.executed: list[dict[str, Any]] = []
        self.undone: list[dict[str, Any]] = []

    async def execute_operation(self, request: OperationRequest) -> OperationResult:
        if self.gate is not None:
            await self.gate.wait()
        self.executed.append(request.operation)
        return OperationResult("notes", request.operation.get("status", "SUCCESS"))

    async def compensate_operation(self, request: OperationRequest) -> OperationResult:
        self.undone.append(request.operation)
        return OperationResult("notes", "SUCCESS")


@pytest.mark.parametrize("kind", KINDS)
async def test_they_are_delivered_repeated_and_shown(
    kind: CoordinationType, make_service: Make, tmp_path: Path
) -> None:
    notes = Notes()
    sent = request("t1", "notes", coordination_type=kind, operations=OPERATIONS)
    for _ in range(2):
        async with make_service({"notes": notes}) as service:
            result = await service.coordinate_transaction(sent)
            assert result, result.error_message
            record = await service.describe("t1")
    assert (notes.executed or notes.requests[0].operations) == OPERATIONS == [*record.operations]
    assert "notes" in record._repr_html_()
    with console(tmp_path / "journal.db") as page:
        assert page("/").status == page("/coordination", id="t1").status == 200


@pytest.mark.parametrize("undo", [True, {"operation": "remove"}])
async def test_they_are_compensated(undo: object, make_service: Make) -> None:
    notes = Notes()
    first = {"store": "notes", "operation": "add", "compensation": undo}
    operations = [first, {**first, "status": "FAILED", "compensation": None, "max_retries": 0}]
    kind = CoordinationType.SAGA_ORCHESTRATION
    async with make_service({"notes": notes}) as service:
        sent = request("t1", "notes", coordination_type=kind, operations=operations)
        await service.coordinate_transaction(sent)
        assert (await service.wait_for("t1")).code == "transaction.aborted.step"
    assert notes.undone == [first]


async def test_they_survive_the_outbox_and_a_restart(
    make_service: Make, postgres: PostgresCluster, tmp_path: Path
) -> None:
    notes = Notes()
    notes.gate = asyncio.Event()
    journal = journal_dsn(postgres)
    rows = SqliteStore(tmp_path / "rows.db", serves_outbox=True)
    async with make_service({"notes": notes, "rows": rows}, journal=journal) as service:
        with closing(sqlite3.connect(tmp_path / "rows.db")) as connection, connection:
            sent = request("t1", "notes", coordination_type=EVENTUAL, operations=OPERATIONS)
            await rows.outbox(connection, sent)
            bad = request("t2", "rows", coordination_type=EVENTUAL, operations=[{"store": "rows"}])
            with pytest.raises(InvalidRequest, match="'type'"):
                await rows.outbox(connection, bad)
        await until(service.history)
        await service.close(timeout=0)
    notes.gate = None
    async with make_service({"notes": notes}, journal=journal) as service:
        assert await service.wait_for("t1", timeout=30)
    assert notes.executed == OPERATIONS


@pytest.mark.parametrize("make_store", [MemoryStore, Participant])
async def test_a_store_that_needs_a_type_rejects_them_before_any_call(
    make_store: Callable[[str], object], make_service: Make
) -> None:
    notes = Notes()
    async with make_service({"notes": notes, "other": make_store("other")}) as service:
        for operation in OPERATIONS:
            operations = [{"store": "notes"}, {**operation, "store": "other"}]
            sent = request(
                "t1", "notes", "other", coordination_type=EVENTUAL, operations=operations
            )
            result = await service.coordinate_transaction(sent)
            assert result.code == "request.invalid"
            assert all(it in result.error_message for it in ("operations[1]", "'type'", "'other'"))
    assert notes.executed == []
