"""A step runs in a copy of its workflow's context, and `id=` never takes a workflow's parameter."""

from __future__ import annotations

import asyncio
import decimal
from contextlib import suppress
from contextvars import ContextVar
from pathlib import Path
from typing import Any

import pytest

from unanimity import CoordinationService, InvalidRequest, MemoryStore, durable, sync
from unanimity.testing import memory_service
from waiting import until

TENANT = ContextVar("tenant", default="default")
AT_ONCE = durable.Backoff(0.001, 1, 0.001)


@durable.step
async def on_loop() -> str:
    tenant = TENANT.get()
    TENANT.set("of a step")
    return tenant


@durable.step
def in_thread() -> str:
    return TENANT.get()


@durable.transaction
async def in_transaction(tx: Any) -> str:
    tx.on("keys").put("a", 1)
    return TENANT.get()


async def result_of(workflow: Any, *others: Any) -> Any:
    async with memory_service(["keys"], workflows=[workflow, *others]) as service:
        TENANT.set("of the caller")
        return await (await service.start_workflow(workflow)).result(30)


async def test_every_kind_of_call_sees_the_variables_as_they_were_at_the_call() -> None:
    @durable.workflow
    async def child() -> str:
        return await on_loop()

    async def branch(tenant: str) -> str:
        TENANT.set(tenant)
        return await on_loop()

    @durable.workflow
    async def job() -> list[str]:
        seen = [await on_loop()]
        TENANT.set("a")
        seen += [await step() for step in (on_loop, in_thread, in_transaction)]
        seen += await asyncio.gather(branch("b"), branch("c"))
        return [*seen, TENANT.get(), await child()]

    assert await result_of(job, child) == ["default", *"aaabca", "default"]


async def test_attempts_are_isolated_and_a_compensation_has_an_empty_context() -> None:
    seen = []

    async def undo(*_: Any, **__: Any) -> None:
        seen.append((TENANT.get(), decimal.getcontext().prec))

    @durable.step(backoff=AT_ONCE, compensation=undo)
    async def flaky() -> None:
        await undo()
        TENANT.set("of an attempt")
        decimal.getcontext().prec = 2
        if len(seen) == 1:
            raise LookupError

    @durable.workflow
    async def job() -> int:
        TENANT.set("a")
        decimal.getcontext().prec = 5
        with suppress(KeyError), durable.saga():
            await flaky()
            raise KeyError
        return decimal.getcontext().prec

    assert await result_of(job) == 5
    assert seen == [("a", 5), ("a", 5), ("default", decimal.DefaultContext.prec)]


async def test_a_replay_sets_the_variables_again(tmp_path: Path) -> None:
    reached = []

    @durable.workflow
    async def job() -> list[str]:
        TENANT.set("a")
        first = await on_loop()
        reached.append(first)
        await durable.receive("go")
        return [first, await on_loop(), await in_thread()]

    def new_service() -> CoordinationService:
        return CoordinationService({}, journal=tmp_path / "journal.db", workflows=[job])

    async with new_service() as service:
        await service.start_workflow(job, id="job")
        await until(lambda: reached)
    async with new_service() as service:
        await service.send("job", "go", None)
        assert await service.get_workflow("job").result(30) == ["a"] * 3


def test_a_synchronous_workflow_passes_its_variables_too() -> None:
    @sync.durable.workflow
    def job() -> list[str]:
        TENANT.set("a")
        return [in_thread(), TENANT.get()]

    with sync.CoordinationService({}, journal="memory:", workflows=[job]) as service:
        assert service.start_workflow(job).result(30) == ["a", "a"]


@durable.workflow
async def order(id: str = "default") -> str:
    return id


async def test_an_id_that_may_be_meant_for_a_parameter_is_rejected() -> None:
    @durable.workflow
    async def parent() -> str:
        return await (await durable.start_child(order, id="7")).result()

    stores = {"keys": MemoryStore()}
    async with CoordinationService(stores, journal="memory:", workflows=[order, parent]) as service:
        with pytest.raises(InvalidRequest, match="parameter"):
            await service.start_workflow(order, id="7")
        with pytest.raises(InvalidRequest, match="parameter"):
            async with service.transaction() as tx:
                tx.start_workflow(order, id="7")
        assert await (await service.start_workflow(parent)).result(30) == "7"
        run = await service.start_workflow(order, "7", id="a")
        assert (run.id, await run.result(30)) == ("a", "7")
        run = await service.start_workflow(order.options(id="b"), id="8")
        assert (run.id, await run.result(30)) == ("b", "8")


async def test_a_schedule_does_not_take_the_parameters_of_its_workflow() -> None:
    @durable.workflow
    async def report(at: Any, zone: str = "north") -> str:
        return zone

    async with memory_service(workflows=[report]) as service:
        with pytest.raises(InvalidRequest, match="parameter"):
            await service.schedule(report, id="a", cron="0 0 * * *", zone="UTC")
        schedule = await service.schedule(report, "south", id="a", cron="0 0 * * *", zone="UTC")
        assert await (await schedule.run_now()).result(30) == "south"
