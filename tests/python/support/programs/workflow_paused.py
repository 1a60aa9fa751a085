"""A process with a run whose first step returns the process's id, once a file allows that."""

from __future__ import annotations

import asyncio
import os
import sys
from pathlib import Path

from unanimity import CoordinationService, durable
from unanimity._workflows.worker.service_workflows import SETTINGS
from unanimity.stores import MemoryStore

used: list[int] = []


def is_told(what: str) -> bool:
    return Path(f"{what}-{os.getpid()}").exists()


@durable.step
async def draw() -> int:
    print("draws", flush=True)
    while not is_told("go"):
        await asyncio.sleep(0.01)
    return os.getpid()


@durable.step
async def use(number: int) -> None:
    print("uses", number, flush=True)
    used.append(number)


@durable.workflow
async def drawing() -> int:
    return await draw()


@durable.workflow
async def lottery(way: str) -> int:
    number = await (drawing() if way == "child" else draw())
    if way == "transaction":
        async with durable.transaction() as tx:
            tx.on("winners").put("first", number)
    await use(number)
    if way == "child":
        await durable.receive("end")
    return number


async def serve(journal: str, way: str) -> None:
    SETTINGS["run_idle_seconds"] = 0.01
    stores = {"winners": MemoryStore()}
    service = CoordinationService(stores, journal=journal, workflows=[lottery, drawing])
    async with service:
        run = await service.start_workflow(lottery, way, id="lottery")
        while not is_told("send"):
            # A parent is also suspended while it waits for its child.
            is_due = is_told("go") and (used or way != "child")
            if is_due and "lottery" not in service._coordinator.active():
                print("has let go", flush=True)
                break
            await asyncio.sleep(0.01)
        else:
            await run.send("end")
        print("result", await run.result(), await stores["winners"].get("first"), flush=True)


if __name__ == "__main__":
    asyncio.run(asyncio.wait_for(serve(*sys.argv[1:]), 60))
