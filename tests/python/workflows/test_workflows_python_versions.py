"""A run continues on a version of Python whose `asyncio.wait_for` creates other tasks."""

from __future__ import annotations

import asyncio
import random
import sys
from collections import defaultdict
from contextlib import suppress
from itertools import count

import pytest

from suite import seed, sized
from unanimity import CoordinationService, durable
from waiting import until

DAY = 86_400
PHASES = 3


async def other_wait_for(awaitable, seconds):
    """Create a task exactly if this interpreter's `wait_for` does not."""
    if seconds is None or seconds <= 0:
        return await asyncio.wait_for(awaitable, seconds)
    task = asyncio.current_task()
    cancellations = task.cancelling()
    try:
        async with asyncio.timeout(seconds) as limit:
            if sys.version_info >= (3, 12):
                awaitable = asyncio.ensure_future(awaitable)
            return await awaitable
    except asyncio.CancelledError as error:
        # Before Python 3.11.3, a timeout during the cleanup after a cancellation raises this.
        if limit.expired() and task.cancelling() <= cancellations:
            raise TimeoutError from error
        raise


def random_program(rng, numbers, depth):
    if depth == 0 or rng.random() < 0.15:
        return ["step", next(numbers)]
    kind = rng.choice(["limit", "limit", "none", "zero", "task", "expire", "fail", "all", "set"])
    return [kind, *(random_program(rng, numbers, depth - 1) for _ in range(rng.randint(1, 2)))]


def workflow_with(wait_for, calls, step_name="note"):
    @durable.step(name=step_name)
    async def note(number: int) -> None:
        calls[durable.idempotency_key().partition("/")[0]].append(number)

    async def in_order(parts, error=None):
        for part in parts:
            await execute(*part)
        if error:
            raise error

    async def clean_up_with(parts):
        try:
            await asyncio.sleep(DAY)
        finally:
            await in_order(parts)

    async def execute(kind, *parts):
        with suppress(TimeoutError, KeyError):
            if kind == "step":
                await note(*parts)
            elif kind == "all":
                await asyncio.gather(*(execute(*part) for part in parts))
            elif kind == "set":
                await asyncio.wait({asyncio.create_task(execute(*part)) for part in parts})
            elif kind == "task":
                await wait_for(asyncio.create_task(in_order(parts)), DAY)
            elif kind == "expire":
                await wait_for(clean_up_with(parts), 0.001)
            elif kind == "fail":
                await wait_for(in_order(parts, KeyError), DAY)
            else:
                await wait_for(in_order(parts), {"limit": DAY, "none": None, "zero": 0}[kind])

    @durable.workflow(name="program")
    async def program(phases: list) -> None:
        for number, phase in enumerate(phases):
            await execute(*phase)
            await wait_for(durable.receive(f"after {number}"), DAY)

    return program


def steps_of(kind, *parts):
    if kind == "step":
        return list(parts)
    return [] if kind == "zero" else [step for part in parts for step in steps_of(*part)]


async def stop_of(run, phase):
    """Wait until a run has finished a phase or is parked, and return its description."""

    async def has_stopped():
        found = await run.describe()
        return found.state == "parked" or f"after {phase}" in (found.message or "")

    await until(has_stopped)
    return await run.describe()


async def test_random_runs_continue_on_another_python_and_back(tmp_path):
    rng, numbers, calls = random.Random(seed()), count(), defaultdict(list)
    programs = {
        # The first step commits the run to the other version's paths.
        f"run-{n}": [["limit", ["step", -1], random_program(rng, numbers, 4)]]
        + [random_program(rng, numbers, 4) for _ in range(PHASES - 1)]
        for n in range(sized(gate=10, long=150))
    }
    for phase, wait_for in enumerate([other_wait_for, asyncio.wait_for, other_wait_for]):
        program = workflow_with(wait_for, calls)
        async with CoordinationService({}, journal=tmp_path / "j", workflows=[program]) as service:
            for id, phases in programs.items():
                if phase == 0:
                    await service.start_workflow(program, phases, id=id)
                else:
                    await service.send(id, f"after {phase - 1}", None)
            for id, phases in programs.items():
                found = await stop_of(service.get_workflow(id), phase)
                assert found.state != "parked", (found.message, phases)
                assert sorted(calls[id]) == steps_of("all", *phases[: phase + 1])


@pytest.mark.parametrize("recorded_with", [asyncio.wait_for, other_wait_for])
async def test_changed_code_still_parks_the_run(tmp_path, recorded_with):
    calls, phases = defaultdict(list), [["limit", ["step", 1]], ["step", 2]]
    program = workflow_with(recorded_with, calls)
    async with CoordinationService({}, journal=tmp_path / "j", workflows=[program]) as service:
        await stop_of(await service.start_workflow(program, phases, id="run"), 0)
    program = workflow_with(asyncio.wait_for, calls, "renamed")
    async with CoordinationService({}, journal=tmp_path / "j", workflows=[program]) as service:
        await service.send("run", "after 0", None)
        found = await stop_of(service.get_workflow("run"), 1)
    assert "recorded: note(); the code calls: renamed()" in found.message
    assert calls == {"run": [1]}


@pytest.mark.parametrize("shared", ["random", "topic"])
@pytest.mark.parametrize("recorded_by", ["this Python", "other Python", "earlier release"])
async def test_tasks_that_raced_never_swap_their_values(tmp_path, monkeypatch, shared, recorded_by):
    seen = []

    @durable.step
    async def work() -> None: ...

    async def branch():
        value = str(durable.uuid4()) if shared == "random" else await durable.receive("value")
        await work()
        return value

    @durable.workflow
    async def race() -> None:
        values = await asyncio.gather(wait_for(branch(), DAY), branch())
        for phase in range(2):
            seen.append(values)
            await durable.receive(f"after {phase}")

    wait_for = other_wait_for if recorded_by == "earlier release" else asyncio.wait_for
    with monkeypatch.context() as patch:
        if recorded_by == "other Python":
            kind = "task" if sys.version_info >= (3, 12) else "inline"
            patch.setattr(
                "unanimity._workflows.replay.run_state.OWN_PIN", f"unanimity.wait_for {kind}"
            )
        async with CoordinationService({}, journal=tmp_path / "j", workflows=[race]) as service:
            run = await service.start_workflow(race, id="run")
            for value in (1, 2):
                await service.send("run", "value", value)
            await stop_of(run, 0)
    wait_for = asyncio.wait_for
    async with CoordinationService({}, journal=tmp_path / "j", workflows=[race]) as service:
        await service.send("run", "after 0", None)
        found = await stop_of(service.get_workflow("run"), 1)
    if recorded_by == "this Python":
        assert found.state != "parked" and seen[-1] == seen[0]
    else:
        assert found.state == "parked"
        # Swapped messages make an unpinned replay fail at a step instead.
        is_vague = (shared, recorded_by) == ("topic", "earlier release")
        assert is_vague or "must finish on Python" in found.message
