"""A request from inside a projection waits only for projections that can advance."""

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


class View:
    """A projection that calls `react` for an order, and is slow to apply other events."""

    def __init__(self, react=None):
        self.react, self.applied, self.results = react, [], []

    async def apply_event(self, found):
        if found.event_type != "placed":
            await self.delay()
        elif self.react is not None:
            self.results.append(await self.react())
        self.applied.append(found.stream_id)

    async def delay(self):
        await asyncio.sleep(0.05)


async def append(service, id, *stores, level="strong"):
    kind = CoordinationType.EVENT_SOURCING
    async with service.transaction(id, coordination_type=kind, consistency_level=level) as tx:
        for store in stores:
            tx.add(store, "billed", stream=id or "bill", data={})
    return tx.result.final_state


async def place_order(service):
    await asyncio.wait_for(service.coordinate_transaction(event("order", "placed")), 40)


PATIENT = {"timeouts": {"commit_phase_timeout_seconds": 600}}


@pytest.mark.parametrize("level", ["strong", "session"])
@pytest.mark.parametrize("stores", [["bills"], ["bills", "shop"]])
@pytest.mark.parametrize("way", ["direct", "locked", "repeated", "run", "run_awaited_later"])
async def test_a_request_of_a_projection_waits_for_the_others(way, stores, level, make_service):
    async def bill():
        if way == "repeated":
            asyncio.ensure_future(append(service, "bill", *stores, level=level))  # noqa: RUF006
        async with service.lock("bill") if way == "locked" else nullcontext():
            state = await append(service, "bill", *stores, level=level)
        return [state.value, bills.applied.count("bill")]

    step = durable.step(name="bill")(bill)

    @durable.workflow
    async def billing() -> list:
        return await step()

    async def run():
        started = await service.start_workflow(billing)
        if way == "run_awaited_later":
            await until(lambda: service.stream_version("bill"))
        return await started.result()

    shop, bills = View(run if way.startswith("run") else bill), View()
    views = {"shop": shop, "bills": bills}
    async with make_service(views, workflows=[billing], config=PATIENT) as service:
        await place_order(service)
    assert shop.results == [["committing" if "shop" in stores else "committed", len(stores)]]


async def test_projections_do_not_wait_for_each_other_in_a_cycle(make_service):
    names = ["shop", "bills", "mails"]
    views = {
        name: View(lambda name=name, other=other: append(service, name, other))
        for name, other in zip(names, names[1:] + names[:1], strict=True)
    }
    async with make_service(views, config=PATIENT) as service:
        await place_order(service)
        await until(lambda: all(it.results for it in views.values()))
    states = sorted(it.results[0].value for it in views.values())
    assert states == ["committed", "committed", "committing"]


@pytest.mark.parametrize("trouble", ["failing", "hanging", "eventual"])
async def test_a_projection_outlasts_its_wait_for_another(trouble, make_service):
    is_repaired = asyncio.Event()

    class Broken(View):
        async def delay(self):
            if trouble == "failing" and not is_repaired.is_set():
                raise ConnectionError("unreachable")
            await is_repaired.wait()

    async def bill():
        calls.append(None)
        level = "eventual" if trouble == "eventual" else "strong"
        return {await append(service, None, "bills", level=level) for _ in range(12)}

    shop, calls = View(bill), []
    config = {"timeouts": {"commit_phase_timeout_seconds": 6}} if trouble == "hanging" else PATIENT
    async with make_service({"shop": shop, "bills": Broken()}, config=config) as service:
        await place_order(service)
        is_repaired.set()
        assert (len(calls), await service.stream_version("bill")) == (1, 12)
    assert shop.results == [{TransactionState.COMMITTING}]
