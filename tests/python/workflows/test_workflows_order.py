"""What is compensated and in which order, and where a patch applies."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import Any

import pytest

from unanimity import CoordinationService, Permanent, durable
from unanimity._workflows.worker.service_workflows import SETTINGS
from unanimity.testing import memory_service, skip_time
from waiting import until
from workflow_journals import next_due

DAY = 86_400
done: list[str] = []


@pytest.fixture(autouse=True)
def _nothing_done(monkeypatch: pytest.MonkeyPatch) -> None:
    done.clear()
    # `next_due` and `skip_time` see only the runs that are in memory.
    monkeypatch.setitem(SETTINGS, "run_idle_seconds", 3600)


def run(scenario: Any) -> None:
    asyncio.run(asyncio.wait_for(scenario, 120))


@durable.step(compensation=lambda name: done.append(f"undo {name}"))
async def make(name: str) -> None:
    done.append(name)
    if name == "slow":
        await asyncio.Event().wait()


@durable.step
async def refuse(after: str) -> None:
    await until(lambda: after in done)
    raise Permanent("no")


@durable.step(pivot=True)
async def pay() -> None:
    pass


@pytest.mark.parametrize("in_block", [False, True])
@pytest.mark.parametrize("by", ["cancel", "sibling"])
def test_an_interrupted_step_is_compensated_before_earlier_ones(in_block: bool, by: str) -> None:
    @durable.workflow
    async def build() -> None:
        with durable.saga() if in_block else nullcontext():
            await make("first")
            await make("second")
            await asyncio.gather(make("slow"), *([refuse("slow")] if by == "sibling" else ()))

    async def main() -> None:
        async with memory_service(workflows=[build]) as service:
            started = await service.start_workflow(build)
            if by == "cancel":
                await until(lambda: "slow" in done)
                await started.cancel()
            with pytest.raises((Permanent, durable.WorkflowCancelled)):
                await started.result()

    run(main())
    assert done[3:] == ["undo slow", "undo second", "undo first"]


def test_a_block_is_not_compensated_past_its_pivot() -> None:
    @durable.workflow
    async def trip() -> None:
        with suppress(Permanent), durable.saga():
            await make("room")
            await pay()
            await make("flowers")
            await refuse("flowers")

    async def main() -> None:
        async with memory_service(workflows=[trip]) as service:
            await (await service.start_workflow(trip)).result()

    run(main())
    assert done == ["room", "flowers", "undo flowers"]


@pytest.mark.parametrize("before", ["nothing", "step", "message"])
@pytest.mark.parametrize("wait", ["sleep", "receive"])
def test_a_patch_does_not_apply_to_a_run_that_waits_right_after_it(
    before: str, wait: str, tmp_path: Path
) -> None:
    def service(is_patched: bool) -> CoordinationService:
        @durable.workflow
        async def order() -> None:
            if before != "nothing":
                await (pay() if before == "step" else durable.receive("begin"))
            if is_patched and durable.patched("gift"):
                await make(durable.run_id())
            await (durable.sleep(DAY) if wait == "sleep" else durable.receive("end"))

        return CoordinationService({}, journal=tmp_path / "j.db", workflows=[order])

    async def main() -> None:
        async with service(False) as old:
            await (await old.start_workflow("order", id="old")).send("begin")
            due = await next_due(old)
        async with service(True) as new:
            assert await next_due(new) == due
            await (await new.start_workflow("order", id="new")).send("begin")
            await skip_time(new, 2 * DAY)
            for id in ("old", "new"):
                await new.send(id, "end")
                await new.get_workflow(id).result()

    run(main())
    assert done == ["new"]
