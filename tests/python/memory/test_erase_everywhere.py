"""An erasure finds its subject wherever a value or a parked event mentions it."""

from __future__ import annotations

import sqlite3
from contextlib import closing

import pytest

from unanimity import (
    CoordinationService,
    InProcessEventBus,
    MemoryStore,
    SqliteStore,
    TransactionAborted,
)
from waiting import until

KEYS = {"rows": "facts.id"}


@pytest.fixture
def stores(tmp_path):
    with closing(sqlite3.connect(tmp_path / "rows.db")) as rows:
        rows.execute("CREATE TABLE facts (id TEXT PRIMARY KEY, subject) WITHOUT ROWID")
    return {"rows": SqliteStore(tmp_path / "rows.db"), "cache": MemoryStore("cache")}


@pytest.mark.parametrize("value", [[9.99, "ann"], [0.5, 1, [2.5, {"by": "ann"}]]])
async def test_a_list_that_starts_with_a_number_is_searched(value, stores, make_service):
    async with make_service(stores) as service:
        async with service.transaction("payment") as tx:
            tx.on("cache").put("payment", value)
        async with service.transaction() as tx:
            tx.on("cache").delete("payment")
        await service.erase("ann", KEYS)
        assert await service.describe("payment") is None


async def test_an_aborted_transaction_does_not_make_an_id_the_subjects(stores, make_service):
    insert = "INSERT INTO facts VALUES ('tea', ?)"
    async with make_service(stores) as service:
        async with service.transaction("of-bob") as tx:
            tx.on("rows").execute(insert, ["bob"])
            tx.on("cache").put("fact:tea", "green")
        with pytest.raises(TransactionAborted):
            async with service.transaction("of-ann") as tx:
                tx.on("rows").execute(insert, ["ann"])
                tx.on("cache").put("fact:tea", "black")
        receipt = await service.erase("ann", KEYS | {"cache": "fact:{}"})
        assert await service.describe("of-ann") is None
        assert await service.describe("of-bob") is not None
    assert receipt.is_complete


async def test_every_parked_event_is_searched(stores):
    rejected = []

    async def reject(event):
        rejected.append(event)
        raise ValueError("rejected")

    async with InProcessEventBus() as bus:
        await bus.subscribe("NOTE", reject, group="notes", attempts=1)
        for number, by in enumerate(["bob"] * 1000 + ["ann"]):
            if by == "ann":
                # Cheaper to poll than the list of parked events.
                await until(lambda: len(rejected) >= 1000)
                await until(lambda: has_parked(bus, 1000))
            await bus.publish_event({"type": "NOTE", "event_id": f"e{number}", "by": by})
        await until(lambda: has_parked(bus, 1001))
        async with CoordinationService(stores, event_bus=bus, journal="memory:") as service:
            receipt = await service.erase("ann", KEYS)
    assert not receipt.is_complete and "1 parked event" in receipt.left[0]


async def has_parked(bus, count):
    return len(await bus.parked(2000)) == count
