"""One of several processes on one journal: `python -m crash.twin FOLDER DSN TABLE INDEX`.

Reads commands as JSON lines on stdin, and responds to each on stdout. Invariant: it calls
`recover()` only on command, so any other adoption is automatic.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import sys
import time
from typing import Any

from crash.heir import prepared
from crash.world import World
from unanimity import CoordinationService

PATIENCE = 30.0


class Twin:
    """A service, and the commands that operate on it."""

    def __init__(self, world: World, stores: dict[str, Any], service: CoordinationService) -> None:
        self.world, self.stores, self.service = world, stores, service
        self.told = os.open(world.acknowledged, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        self.numbers = itertools.count()
        self.lanes: list[asyncio.Task[None]] = []
        self.stopping = False

    async def work(self, lanes: int) -> dict[str, Any]:
        """Start adding facts until paused."""
        self.stopping = False
        self.lanes = [asyncio.create_task(self.lane()) for _ in range(lanes)]
        return {}

    async def lane(self) -> None:
        """Add facts sequentially, and log the results."""
        while not self.stopping:
            name = f"{os.getpid()}-{next(self.numbers)}"
            result = await self.service.coordinate_transaction(self.world.request(name))
            os.write(self.told, f"{name} {result.outcome.value}\n".encode())

    async def pause(self) -> dict[str, Any]:
        """Stop adding."""
        self.stopping = True
        await asyncio.gather(*self.lanes)
        return {"added": next(self.numbers)}

    async def settle(self, recover: bool) -> dict[str, Any]:
        """Wait until no process has anything open or prepared, and report the stores' contents."""
        began = time.monotonic()
        while True:
            if recover:
                await self.service.recover()
            left = await prepared(self.stores)
            rows = await self.service.history(
                state=["initiated", "preparing", "prepared", "committing", "aborting", "failed"]
            )
            left["open"] = [row.coordination_id for row in rows if row.has_begun]
            left = {name: ids for name, ids in left.items() if ids}
            seconds = time.monotonic() - began
            if not left or seconds > PATIENCE:
                facts = await self.world.facts(self.stores)
                return {"left": left, "seconds": seconds, "facts": facts}
            await asyncio.sleep(0.02)

    async def send(self, names: list[str], refuser: str) -> dict[str, Any]:
        """Run these coordinations concurrently."""
        requests = [self.world.request(name, refuser) for name in names]
        results = await asyncio.gather(*map(self.service.coordinate_transaction, requests))
        return {each.coordination_id: [each.outcome.value, each.code] for each in results}


async def serve(world: World) -> None:
    """Execute commands until stdin is closed."""
    stores = world.stores()
    loop = asyncio.get_running_loop()
    async with world.service(stores) as service:
        twin = Twin(world, stores, service)
        print(json.dumps({"pid": os.getpid()}), flush=True)
        while line := await loop.run_in_executor(None, sys.stdin.readline):
            command = json.loads(line)
            print(json.dumps(await getattr(twin, command.pop("do"))(**command)), flush=True)
        await twin.pause()


if __name__ == "__main__":
    asyncio.run(serve(World.from_arguments(sys.argv[1:6])))
