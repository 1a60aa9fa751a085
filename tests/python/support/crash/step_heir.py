"""Recovers after a killed child, and prints its findings as one line of JSON.

Usage: `python -m crash.step_heir WORLD...`. It only reports; the test makes the assertions.
Invariant: it is a new process with new stores on the old journal, as after any crash.
"""

from __future__ import annotations

import asyncio
import json
import os
import sys
import time
from typing import Any

from crash.step_world import StepWorld
from unanimity import CoordinationService

PATIENCE = 30.0


async def settle(service: CoordinationService) -> list[str]:
    """Recover until nothing is open; return whatever remains at the timeout."""
    deadline = time.monotonic() + PATIENCE
    while True:
        await service.recover()
        left = await service.list_active_coordinations()
        if not left or time.monotonic() > deadline:
            return left
        await asyncio.sleep(0.05)


async def judge(world: StepWorld) -> dict[str, Any]:
    """Recover, inspect the stores, and run a new coordination."""
    stores = world.stores()
    async with world.service(stores) as service:
        left = await settle(service)
        facts = await world.facts(stores)
        rows = await service.history(limit=9999)
        states = {row.coordination_id: row.state.value for row in rows if row.has_begun}
        parked = [letter.operation_id for letter in await service.dead_letters()]
        fresh = [f"fresh-{os.getpid()}"]
        requests = map(world.request, fresh)
        answers = await asyncio.gather(*map(service.coordinate_transaction, requests))
        after = await world.facts(stores)
    return {
        "left": left,
        "facts": facts,
        "states": states,
        "parked": parked,
        "fresh": fresh,
        "fresh_errors": [str(answer.error_message) for answer in answers if not answer.success],
        "after": after,
    }


if __name__ == "__main__":
    print(json.dumps(asyncio.run(judge(StepWorld.from_arguments(sys.argv[1:5])))))
