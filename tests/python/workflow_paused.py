"""A process with a run whose first step returns the process's id, once a file allows that."""

from __future__ import annotations

import asyncio
import os
import sys
from pathlib import Path

from unanimity import CoordinationService, durable
from unanimity.stores import MemoryStore


@durable.step
async def draw() -> int:
    print("draws", flush=True)
    while not Path(f"go-{os.getpid()}").exists():
        await asyncio.sleep(0.01)
    return os.getpid()


@durable.step
async def use(number: int) -> None:
    print("uses", number, flush=True)


@durable.workflow
async def lottery(next_call: str) -> int:
    number = await draw()
    if next_call == "transaction":
        async with durable.transaction() as tx:
            tx.on("winners").put("first", number)
    await use(number)
    return number


async def serve(journal: str, next_call: str) -> None:
    stores = {"winners": MemoryStore()}
    async with CoordinationService(stores, journal=journal, workflows=[lottery]) as service:
        run = await service.start_workflow(lottery, next_call, id="lottery")
        while not Path(f"go-{os.getpid()}").exists() or "lottery" in service._coordinator.active():
            await asyncio.sleep(0.01)
        print("has let go", flush=True)
        print("result", await run.result(), await stores["winners"].get("first"), flush=True)


if __name__ == "__main__":
    asyncio.run(asyncio.wait_for(serve(*sys.argv[1:]), 60))
