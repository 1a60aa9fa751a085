"""Recovers after a killed child, and prints its findings as one line of JSON.

Usage: `python -m crash.heir FOLDER DSN TABLE INDEX LEVEL`. It only reports; the test makes the
assertions. Invariant: it is a new process with new stores on the old journal, as after any crash.
"""

from __future__ import annotations

import asyncio
import json
import os
import sys
import time
from dataclasses import replace
from typing import Any

from crash.world import World
from unanimity import CoordinationService

PATIENCE = 30.0
SAME = 4
"""The number of transactions whose keys are immediately written again."""
BEHIND = "behind-"
"""The id prefix of the transactions that write them again."""


async def prepared(stores: dict[str, Any]) -> dict[str, list[str]]:
    """Return the prepared transactions of each store that can list them."""
    found = {}
    for name, store in stores.items():
        if store.list_prepared_transactions is not None:
            answer = store.list_prepared_transactions()
            found[name] = list(await answer if asyncio.iscoroutine(answer) else answer)
    return found


async def settle(
    world: World, service: CoordinationService, stores: dict[str, Any]
) -> dict[str, list[str]]:
    """Recover until nothing is open, prepared or locked; return whatever remains at the timeout.

    A permanent rejection by a store is left for an operator, so waiting stops there.
    """
    deadline = time.monotonic() + PATIENCE
    while True:
        await service.recover()
        left = await prepared(stores)
        left["active"] = await service.list_active_coordinations()
        left["locks"] = await world.locks(stores)
        left = {name: ids for name, ids in left.items() if ids}
        if not left or time.monotonic() > deadline or await _need_an_operator(service, left):
            return left
        await asyncio.sleep(0.05)


async def _need_an_operator(service: CoordinationService, left: dict[str, list[str]]) -> bool:
    found = [await service.get_coordination_status(id) for ids in left.values() for id in ids]
    return all(result is not None and result.final_state.value == "failed" for result in found)


async def write_behind(world: World, service: CoordinationService) -> None:
    """Write the keys that the dead process was writing, while its transactions are recovered."""
    latest = await service.history(limit=SAME)
    # An heir may have died while it did the same.
    names = {row.coordination_id.removeprefix(BEHIND) for row in latest}
    requests = [replace(world.request(name), coordination_id=f"{BEHIND}{name}") for name in names]
    await asyncio.gather(*map(service.coordinate_transaction, requests))


async def judge(world: World) -> dict[str, Any]:
    """Recover, inspect the stores, and commit a new transaction."""
    stores = world.stores()
    began = time.monotonic()
    async with (
        world.lock_manager() as manager,
        world.service(stores, lock_manager=manager) as service,
    ):
        # A store that contradicts its decisions would do so again.
        if world.index != "refusing":
            await write_behind(world, service)
        left = await settle(world, service, stores)
        seconds = time.monotonic() - began
        before = await world.facts(stores)
        names = {name for shown in before.values() for name in shown}
        rows = await service.history(limit=1000)
        states = {row.coordination_id: row.state.value for row in rows if row.has_begun}
        fresh = [f"fresh-{os.getpid()}"]
        requests = map(world.request, fresh)
        answers = await asyncio.gather(*map(service.coordinate_transaction, requests))
        after = await world.facts(stores)
        left_after = await settle(world, service, stores)
    return {
        "left": left,
        "left_after": left_after,
        "facts": before,
        "states": states,
        "names": sorted(names),
        "fresh": fresh,
        "fresh_errors": [str(answer.error_message) for answer in answers if not answer.success],
        "after": after,
        "leftovers": world.leftovers(),
        "seconds": seconds,
    }


if __name__ == "__main__":
    print(json.dumps(asyncio.run(judge(World.from_arguments(sys.argv[1:6])))))
