"""A choreographed saga whose stores are in different services on one journal."""

from __future__ import annotations

import asyncio
import time
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest

from unanimity import (
    CoordinationRequest,
    CoordinationService,
    CoordinationType,
    InvalidRequest,
    JournalEventBus,
    OperationResult,
    Permanent,
)
from unanimity._coordination.internals import Internals
from waiting import until


class Store:
    compensable_operations = ("do",)

    def __init__(self, name, log):
        self.store_name, self.log, self.is_open = name, log, asyncio.Event()
        self.is_open.set()

    async def execute_operation(self, request):
        self.log.append(f"do {self.store_name}")
        await self.is_open.wait()
        return OperationResult(self.store_name, "SUCCESS")

    async def compensate_operation(self, request):
        self.log.append(f"undo {self.store_name}")
        return OperationResult(self.store_name, "SUCCESS")


class Rejecting(Store):
    async def execute_operation(self, request):
        raise Permanent("planted")


def service_with(store, tmp_path):
    config = {"timeouts": {"drain_seconds": 0}}
    return CoordinationService({store.store_name: store}, journal=tmp_path / "j.db", config=config)


def saga(*stores):
    operations = [{"store": it, "type": "do", "compensation": True} for it in stores]
    return CoordinationRequest("s1", CoordinationType.SAGA_CHOREOGRAPHY, [*stores], operations, 3)


async def test_an_operator_cannot_skip_the_compensation_of_another_service(tmp_path):
    log = []

    async def has_paid():
        return [it.state for it in (await service.describe("s1")).steps][1:2] == ["completed"]

    async with service_with(Store("stock", log), tmp_path) as service:
        async with service_with(Store("pay", log), tmp_path):
            await service.coordinate_transaction(saga("stock", "pay", "misspelled"))
            await until(has_paid)
        await service.resolve("s1", "abort", "misspelled")
        with pytest.raises(InvalidRequest, match="waiting for the compensation on store 'pay'"):
            await service.resolve("s1", "abort", "again")
        async with service_with(Store("pay", log), tmp_path):
            assert (await service.wait_for("s1")).final_state.value == "aborted"
    assert log == ["do stock", "do pay", "undo pay", "undo stock"]


@pytest.mark.parametrize("pays_after_adoption", [False, True])
async def test_a_saga_finishes_without_the_service_of_its_finished_step(
    tmp_path, pays_after_adoption
):
    log = []
    pay = Store("pay", log)
    pay.is_open.clear()
    request = replace(saga("stock", "pay"), timeout_seconds=600, consistency_level="eventual")

    async def is_adopted():
        return "s1" in await heir.list_active_coordinations()

    async def is_committed():
        return (await heir.describe("s1")).state.value == "committed"

    async with service_with(pay, tmp_path) as heir:
        async with service_with(Store("stock", log), tmp_path) as owner:
            await owner.coordinate_transaction(request)
            await until(lambda: "do pay" in log)
        if pays_after_adoption:
            await until(is_adopted)
        pay.is_open.set()
        await until(is_committed)
    assert log == ["do stock", "do pay"]


async def test_the_event_of_a_local_step_is_published_while_the_next_step_runs(tmp_path):
    log, events = [], []
    stores = {it: Store(it, log) for it in ("stock", "pay")}
    stores["pay"].is_open.clear()
    request = replace(saga("stock", "pay"), timeout_seconds=600)
    async with (
        JournalEventBus(tmp_path / "j.db") as bus,
        CoordinationService(stores, journal=tmp_path / "j.db") as service,
    ):
        await bus.subscribe("s1:0.completed", events.append)
        sent = asyncio.ensure_future(service.coordinate_transaction(request))
        await until(lambda: events and "do pay" in log)
        stores["pay"].is_open.set()
        assert (await sent).success


@pytest.mark.long
async def test_a_slip_that_outlasts_its_saga_is_dropped(tmp_path):
    log, slips, journal = [], [], tmp_path / "j.db"
    config = {"retention": {"finished_days": 1e-5, "retention_interval_seconds": 1}}
    async with (
        JournalEventBus(journal) as bus,
        CoordinationService({"pay": Store("pay", log)}, journal=journal, config=config) as worker,
        CoordinationService({}, journal=journal, config=config) as front,
    ):
        await bus.subscribe("unanimity.step:pay", slips.append)
        request = replace(saga("pay"), timeout_seconds=600)
        assert (await front.coordinate_transaction(request)).success
        ended = time.monotonic()
        await until(lambda: slips and time.monotonic() > ended + 5.5, "the end of the retention")
        await Internals(worker).remove_finished(0)
        await bus.publish_event(slips[0] | {"event_id": "again"})
        # Its slip is delivered after that one.
        assert (await front.coordinate_transaction(replace(request, coordination_id="s2"))).success
    assert log == ["do pay"] * 2


async def test_a_slip_of_a_lost_saga_does_not_undo_a_finished_saga_with_its_id(tmp_path):
    log, slips = [], []

    @asynccontextmanager
    async def deployment(journal):
        stores = {"pay": Store("pay", log), "ship": Rejecting("ship", [])}
        async with (
            JournalEventBus(journal) as bus,
            CoordinationService(stores, journal=journal),
            CoordinationService({}, journal=journal) as front,
        ):
            yield bus, lambda it: front.coordinate_transaction(replace(it, timeout_seconds=600))

    async with deployment(tmp_path / "lost.db") as (bus, run):
        await bus.subscribe("unanimity.step:pay", slips.append)
        assert not (await run(saga("pay", "ship"))).success
        await until(lambda: len(slips) == 2, "the slip of the compensation")
    log.clear()
    async with deployment(tmp_path / "new.db") as (bus, run):
        assert (await run(saga("pay"))).success
        await bus.publish_event(slips[1])
        # Its slip is delivered after that one.
        assert (await run(replace(saga("pay"), coordination_id="s2"))).success
    assert log == ["do pay"] * 2
