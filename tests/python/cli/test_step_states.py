"""Every view has the same state for a step, and takes it from the history."""

from __future__ import annotations

import asyncio

from unanimity import CoordinationService, durable
from unanimity._observe.history.operators import interventions_in
from waiting import PATIENCE, until


async def test_a_step_with_a_bug_is_parked_until_its_next_attempt():
    is_broken = True
    has_begun = asyncio.Event()
    may_end = asyncio.Event()

    @durable.step
    async def greet():
        if is_broken:
            raise NameError("name 'nmae' is not defined")
        has_begun.set()
        await may_end.wait()

    @durable.workflow
    async def welcome():
        await greet()

    async def is_parked():
        return (await run.describe()).state == "parked"

    async with CoordinationService({}, journal="memory:", workflows=[welcome]) as service:
        run = await service.start_workflow(welcome)
        await until(is_parked)
        assert [it.state for it in (await run.describe()).steps] == ["parked"]
        is_broken = False
        await run.retry()
        await asyncio.wait_for(has_begun.wait(), PATIENCE)
        assert [it.state for it in (await run.describe()).steps] == ["executing"]
        may_end.set()


async def test_the_record_of_a_step_lists_only_the_actions_on_that_step():
    has_begun = asyncio.Event()

    @durable.step
    async def work(hangs):
        if hangs:
            has_begun.set()
            await asyncio.Event().wait()

    @durable.workflow
    async def both():
        await work(False)
        await work(True)

    async with CoordinationService({}, journal="memory:", workflows=[both]) as service:
        await service.start_workflow(both, id="r")
        await asyncio.wait_for(has_begun.wait(), PATIENCE)
        await service.resolve("r//1", "abort", "it hangs")
        assert interventions_in(await service.describe("r//0")) == []
        (action,) = interventions_in(await service.describe("r//1"))
        assert (action.did, action.why) == ("resolved: r//1:0", "it hangs")
