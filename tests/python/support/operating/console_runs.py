"""Workflows that put runs into each of the states that the console shows."""

from __future__ import annotations

import asyncio
from typing import Any

from operating.console_service import RunningService
from unanimity import durable
from waiting import eventually

SHIPPING_ERROR = "parcel <too> heavy"
# The ids of the runs for which `ship` and `misspelled` succeed.
repaired: set[str] = set()
released: list[str] = []


async def release() -> None:
    released.append(durable.run_id())


@durable.step(compensation=release)
async def reserve() -> None: ...


@durable.step(pivot=True)
async def charge() -> None: ...


@durable.step(max_retries=1, backoff=durable.Backoff(first_seconds=0.01))
async def ship() -> str:
    if durable.run_id() not in repaired:
        raise RuntimeError(SHIPPING_ERROR)
    return "shipped"


@durable.workflow
async def order() -> Any:
    """Is parked in a step after its pivot."""
    await reserve()
    await charge()
    return await ship()


@durable.workflow
async def approval(about: str = "") -> Any:
    """Waits for a message, and returns it."""
    await reserve()
    return await durable.receive("review")


@durable.workflow
async def misspelled(is_past_pivot: bool) -> str:
    """Is parked in its function."""
    await (charge() if is_past_pivot else reserve())
    if durable.run_id() not in repaired:
        raise NameError("name 'totl' is not defined")
    return "repaired"


@durable.workflow
async def purchase() -> Any:
    """Makes a transaction, and waits for a child."""
    async with durable.transaction() as tx:
        tx.on("stock").put("lamp", 1)
    return await approval()


@durable.workflow
async def batch(count: int) -> None:
    """Finishes after `count` steps."""
    await asyncio.gather(*(reserve() for _ in range(count)))


WORKFLOWS = (order, approval, misspelled, purchase, batch)


def start(running: RunningService, workflow: Any, *args: Any, id: str, until: str) -> None:
    """Start a run, and wait until it has the state `until`."""
    repaired.discard(id)
    running.run(running.service.start_workflow(workflow, *args, id=id))
    wait_for_state(running, id, until)


def wait_for_state(running: RunningService, id: str, state: str) -> None:
    """Wait until a run has this state."""
    run = running.service.get_workflow(id)
    eventually(lambda: running.run(run.describe()).state == state, f"{id} is {state}")


def result_of(running: RunningService, id: str) -> Any:
    """Wait for the result of a run."""
    return running.run(running.service.get_workflow(id).result())


def suspend_waiting_runs(running: RunningService) -> None:
    """Make the service suspend a run as soon as it waits."""
    assert running.service._coordinator is not None
    running.service._coordinator.runs().suspend_after(10)
