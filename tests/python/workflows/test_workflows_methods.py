"""Steps and workflows that are methods or closures."""

import asyncio

import pytest

from unanimity import CoordinationService, InvalidRequest, durable
from unanimity.testing import skip_time
from user_code.workflow_log import empty_log as empty_log
from user_code.workflow_log import log
from workflow_journals import next_due
from workflow_journals import short_backoff as short_backoff


class Bank:
    def __init__(self, name):
        self.name = name

    async def refund(self, amount):
        log.append((self.name, -amount))

    @durable.step(compensation=refund)
    def charge(self, amount: int):
        log.append((self.name, amount))


class Shop:
    def __init__(self, name):
        self.durable_name, self.bank, self.other_bank = name, Bank(name), Bank("other")

    async def release(self, tx, amount):
        log.append((self.durable_name, "released"))

    @durable.transaction(compensation=release)
    async def book(self, tx, amount):
        return amount + 1

    @durable.step
    async def charge(self, amount):
        return 10 * amount

    @durable.workflow
    async def order(self, amount):
        await self.bank.charge(await self.charge(await self.book(amount)))
        return await durable.receive("paid")


@pytest.mark.parametrize("end", ["cancel", "abort"])
async def test_the_right_object_compensates_after_a_restart(tmp_path, end):
    def new_service():
        return CoordinationService(
            {}, journal=tmp_path / "j.db", workflows=[Shop("north").order, south.order]
        )

    south = Shop("south")
    async with new_service() as service:
        await service.start_workflow(south.order, 1, id="run")
        await next_due(service)
        with pytest.raises(InvalidRequest, match="method of another object"):
            await service.start_workflow(Shop("north").order, 1)
    async with CoordinationService({}, journal=tmp_path / "j.db", workflows=[]) as service:
        run = service.get_workflow("run")
        await (run.cancel() if end == "cancel" else service.abort_coordination("run", "stop"))
    async with new_service() as service:
        with pytest.raises(durable.WorkflowCancelled):
            await service.get_workflow("run").result()
        assert [it.workflow async for it in service.list_workflows()] == ["south.order"]
    assert log == [("south", 20), ("south", -20), ("south", "released")]
    assert await south.charge(2) == 20


async def test_a_replay_supplies_the_function_of_an_open_call(tmp_path):
    @durable.workflow
    async def agent():
        async def ask(question):
            log.append(question)
            if log == ["first", "second"]:
                raise durable.RetryAfter(3600)
            return question.upper()

        return [await durable.call("ask", lambda it=it: ask(it)) for it in ("first", "second")]

    for seconds in (0, 4000):
        async with CoordinationService({}, journal=tmp_path / "j.db", workflows=[agent]) as service:
            run = await service.start_workflow(agent, id="run")
            await skip_time(service, seconds)
            assert not seconds or await run.result() == ["FIRST", "SECOND"]
    assert log == ["first", "second", "second"]


@pytest.mark.parametrize("seconds", [None, 3600])
async def test_a_timeout_inside_a_step_is_not_reported_as_the_timeout_of_the_step(seconds):
    def ask():
        return asyncio.wait_for(asyncio.Event().wait(), 0.01)

    @durable.workflow
    async def impatient():
        await durable.call("ask", ask, timeout_seconds=seconds, max_retries=0)

    async with CoordinationService({}, journal="memory:", workflows=[impatient]) as service:
        with pytest.raises(asyncio.TimeoutError) as raised:
            await (await service.start_workflow(impatient)).result()
    assert raised.value.args == ()


async def test_the_timeout_applies_to_a_coroutine_from_a_lambda():
    @durable.workflow
    async def slow():
        await durable.call("wait", lambda: asyncio.sleep(3600), timeout_seconds=0.01, max_retries=0)

    async with CoordinationService({}, journal="memory:", workflows=[slow]) as service:
        with pytest.raises(TimeoutError, match="took more than"):
            await (await service.start_workflow(slow)).result()
