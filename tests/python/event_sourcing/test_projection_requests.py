"""A request from inside a projection does not wait for projections."""

import asyncio
from contextlib import nullcontext

import pytest

from unanimity import (
    CoordinationRequest,
    CoordinationType,
    Participant,
    Saga,
    TransactionState,
    durable,
)
from waiting import until


def event(id, type):
    operation = {"store": "shop", "type": type, "stream": id, "data": {}}
    kind = CoordinationType.EVENT_SOURCING
    return CoordinationRequest(id, kind, ["shop"], [operation], 600, "strong", {})


@pytest.mark.parametrize("way", ["direct", "repeated", "locked", "thread", "saga"])
async def test_a_projection_can_append_an_event_for_itself(way, make_service):
    applied = []
    stock = Participant("stock")

    @stock.operation("reserve")
    async def reserve(_=None):
        for _ in range(2 if way in ("repeated", "locked") else 1):
            async with service.lock("stock") if way == "locked" else nullcontext():
                assert (await service.coordinate_transaction(event("lamp", "reserved"))).success

    class Shop:
        async def apply_event(self, found):
            applied.append(found.event_type)
            if found.event_type == "placed" and way == "saga":
                saga = Saga()
                saga.step("stock", "reserve", {}, compensation=None)
                await saga.run(service)
            elif found.event_type == "placed":
                await reserve(None)

    class BlockingShop:
        def apply_event(self, found):
            applied.append(found.event_type)
            if found.event_type == "placed":
                service.blocking.coordinate_transaction(event("lamp", "reserved"))

    stores = {"shop": BlockingShop() if way == "thread" else Shop(), "stock": stock}
    async with make_service(stores) as service:
        await asyncio.wait_for(service.coordinate_transaction(event("order", "placed")), 30)
        await service.wait_for("lamp")
        assert applied == ["placed", "reserved"]
        assert (await service.coordinate_transaction(event("lamp", "reserved"))).success


async def test_a_task_that_outlives_its_projection_waits_as_usual(make_service):
    tasks = []
    has_returned = asyncio.Event()

    async def later():
        await has_returned.wait()
        return await service.coordinate_transaction(event("lamp", "reserved"))

    class Shop:
        async def apply_event(self, found):
            if found.event_type == "placed":
                tasks.append(asyncio.create_task(later()))

    async with make_service({"shop": Shop()}) as service:
        await service.coordinate_transaction(event("order", "placed"))
        has_returned.set()
        assert (await tasks[0]).final_state is TransactionState.COMMITTED


@pytest.mark.parametrize("way", ["at_once", "after_append", "child", "never"])
async def test_a_run_waits_for_projections_unless_one_awaits_it(way, make_service):
    applied = []

    @durable.step(name=f"reserve_{way}")
    async def reserve() -> bool:
        for id in ("lamp", "desk"):
            async with service.lock("stock"):
                assert (await service.coordinate_transaction(event(id, "reserved"))).success
        return "reserved" in applied

    @durable.workflow
    async def child() -> bool:
        return await reserve()

    @durable.workflow
    async def order() -> bool:
        return await (child() if way == "child" else reserve())

    class Shop:
        async def apply_event(self, found):
            applied.append(found.event_type)
            if found.event_type == "placed":
                self.run = await service.start_workflow(order)
                if way in ("after_append", "never"):
                    await until(lambda: service.stream_version("lamp"))
                if way != "never":
                    await self.run.result()

    shop = Shop()
    async with make_service({"shop": shop}, workflows=[order, child]) as service:
        await asyncio.wait_for(service.coordinate_transaction(event("order", "placed")), 20)
        assert await shop.run.result() == (way == "never")
        await service.wait_for("desk")
        assert applied == ["placed", "reserved", "reserved"]
