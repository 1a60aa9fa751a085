"""A step runs only when the history says so: eviction has no side effects, and cannot hang."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from unanimity import CoordinationService, TransactionFailed, durable, sync
from unanimity._workflows.replay import event_loop
from unanimity._workflows.worker.service_workflows import SETTINGS
from waiting import PATIENCE, until

done: list[str] = []


@pytest.fixture(autouse=True)
def _evicts_immediately(monkeypatch: pytest.MonkeyPatch) -> None:
    done.clear()
    monkeypatch.setitem(SETTINGS, "run_idle_seconds", 0.01)


@durable.step
async def free(what: str) -> None:
    done.append(what)


@sync.durable.step
def free_plainly(what: str) -> None:
    done.append(what)


async def hold(topic: str = "end") -> None:
    try:
        try:
            await durable.receive(topic)
        finally:
            await free("inner")
    finally:
        await free("outer")


async def in_a_task() -> None:
    await asyncio.wait([asyncio.create_task(hold())])


async def in_an_abandoned_task() -> None:
    task = asyncio.create_task(hold("never"))
    await durable.receive("end")
    assert not task.done()


async def shielded() -> None:
    await asyncio.shield(hold())


def stubborn(suppressed: type[BaseException]) -> Any:
    async def function() -> None:
        try:
            await durable.receive("end")
        finally:
            for what in ("inner", "outer"):
                while True:
                    with suppress(suppressed):
                        await free(what)
                        break

    return function


async def in_a_generator() -> None:
    async def rooms() -> AsyncIterator[None]:
        try:
            yield
        finally:
            await free("outer")

    async for _ in rooms():
        await durable.receive("end")
        await free("inner")


def in_a_plain_generator() -> None:
    def rooms() -> Iterator[None]:
        try:
            yield
        finally:
            free_plainly("outer")

    generator = rooms()
    for _ in generator:
        sync.durable.receive("end")
        free_plainly("inner")


FUNCTIONS = {
    "task": in_a_task,
    "abandoned task": in_an_abandoned_task,
    "shield": shielded,
    "ignores cancellation": stubborn(asyncio.CancelledError),
    "ignores everything": stubborn(BaseException),
    "async generator": in_a_generator,
    "plain generator": in_a_plain_generator,
}


@pytest.fixture
def young_objects() -> Iterator[None]:
    """Keep new objects in generation 0, which is far cheaper to collect than the suite's heap."""
    gc.disable()
    yield
    gc.enable()


@pytest.mark.usefixtures("young_objects")
@pytest.mark.parametrize("name", FUNCTIONS)
@pytest.mark.sampled(every=2)
def test_cleanup_steps_run_once_and_not_on_eviction(name: str, tmp_path: Path) -> None:
    booking = durable.workflow(name="booking")(FUNCTIONS[name])

    async def main() -> None:
        async with CoordinationService({}, journal=tmp_path / "j.db", workflows=[booking]) as here:
            started = await here.start_workflow(booking)
            await until(lambda: not here._coordinator.active())
            gc.collect(0)
            await started.status()
            assert done == []
            await started.send("end")
            await started.result()
        # The survivors of the first collection have moved up.
        gc.collect(1)

    asyncio.run(asyncio.wait_for(main(), 60))
    assert done == ["inner", "outer"]


def test_endless_retries_in_a_failed_saga_block_park_the_run(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(event_loop, "_CALLBACKS_MAX", 1000)

    @durable.workflow
    async def trip() -> None:
        with suppress(ValueError), durable.saga():
            task = asyncio.create_task(stubborn(asyncio.CancelledError)())
            raise ValueError("no flight")
        await task

    async def main() -> None:
        async with CoordinationService({}, journal="memory:", workflows=[trip]) as service:
            started = await service.start_workflow(trip)
            await started.send("end")
            with pytest.raises(TransactionFailed, match="without waiting"):
                await started.result()

    asyncio.run(asyncio.wait_for(main(), 60))
    assert done == []


def test_the_cleanup_of_a_task_that_outlives_the_function_survives_a_restart(
    tmp_path: Path,
) -> None:
    @durable.step
    async def release() -> None:
        done.append("release")
        if done.count("release") == 1:
            await asyncio.Event().wait()

    async def lease() -> None:
        try:
            await durable.receive("never")
        finally:
            await free("first")
            await release()
            await free("last")

    @durable.workflow
    async def job() -> bool:
        task = asyncio.create_task(lease())
        await free("work")
        return task.done()

    async def live(is_last: bool) -> None:
        service = CoordinationService({}, journal=tmp_path / "j.db", workflows=[job])
        started = await service.start_workflow(job, id="job")
        await (started.result() if is_last else until(lambda: "release" in done))
        await service.close(0)

    for is_last in (False, True):
        asyncio.run(asyncio.wait_for(live(is_last), 60))
    assert done == ["work", "first", "release", "release", "last"]


def test_a_rerun_continues_after_a_compensation_that_was_retried(tmp_path):
    def release():
        done.append("release")
        if done.count("release") == 1:
            raise durable.RetryAfter(0.3)

    @sync.durable.step(compensation=release)
    def reserve():
        pass

    @sync.durable.step(max_retries=0)
    def check():
        if "checked" not in done:
            done.append("checked")
            raise ValueError("an outage")

    @sync.durable.workflow
    def order():
        check()
        with suppress(KeyError), sync.durable.saga():
            reserve()
            raise KeyError
        free_plainly("seat")
        return "done"

    with sync.CoordinationService(
        {}, journal=tmp_path / "journal.db", workflows=[order]
    ) as service:
        run = service.start_workflow(order)
        with pytest.raises(ValueError, match="an outage"):
            run.result(PATIENCE)
        assert run.rerun().result(PATIENCE) == "done"
    assert done == ["checked", "release", "release", "seat"]


def test_a_rerun_makes_a_call_that_another_tasks_compensation_has_held_back(tmp_path):
    has_begun, has_prepared = asyncio.Event(), asyncio.Event()

    def release():
        done.append("release")
        if done.count("release") == 1:
            raise durable.RetryAfter(0.3)

    # The second result reaches the engine while the function is handling the first.
    @durable.step
    async def prepare():
        await has_begun.wait()
        has_prepared.set()

    @durable.step(compensation=release)
    async def reserve():
        has_begun.set()
        await has_prepared.wait()

    @sync.durable.step(max_retries=0)
    def check():
        if "checked" not in done:
            done.append("checked")
            raise ValueError("an outage")

    async def branch(name):
        if name == "saga":
            with suppress(KeyError), durable.saga():
                await reserve()
                raise KeyError
        else:
            await prepare()
            await free("seat")

    @sync.durable.workflow
    def order():
        check()
        sync.durable.map(branch, ["saga", "calls"])
        return "done"

    with sync.CoordinationService(
        {}, journal=tmp_path / "journal.db", workflows=[order]
    ) as service:
        run = service.start_workflow(order)
        with pytest.raises(ValueError, match="an outage"):
            run.result(PATIENCE)
        assert run.rerun().result(PATIENCE) == "done"
    assert sorted(done) == ["checked", "release", "release", "seat"]
