"""Replies that cross the bridge, and workflow runs: run under valgrind by `benches/counts.py`.

    python -m cases.replies SUBJECT COUNT

One caller on one event loop. Each reply is ready before the call returns, passes through the
bridge's queue, and completes a future on the loop's thread. This module measures nothing itself.
"""

from __future__ import annotations

import asyncio
import gc
import sys
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any

from payloads import check, order
from three_steps import Counted

from cases.order import workflow_for
from unanimity import CoordinationService, LocalLockManager, LockType
from unanimity.stores import MemoryStore


async def reads(count: int) -> None:
    """Read a key that is not there."""
    store = MemoryStore("accounts")
    for _ in range(count):
        assert await store.get("customer:1") is None


async def locks(count: int) -> None:
    """Acquire a free lock, and release it."""
    async with LocalLockManager() as manager:
        for _ in range(count):
            taken = await manager.acquire_lock("customer:1", LockType.EXCLUSIVE, "worker")
            assert taken.lock_id is not None
            assert await manager.release_lock(taken.lock_id, "worker")


async def runs(value: object, count: int) -> None:
    """Pass a value through a workflow of three steps."""
    workflow = workflow_for(type(value), Counted())
    async with CoordinationService({}, journal="memory:", workflows=[workflow]) as service:
        for _ in range(count):
            check(await (await service.start_workflow(workflow, value)).result(), value)


SUBJECTS: dict[str, Callable[[int], Coroutine[Any, Any, None]]] = {
    "bridge: a reply": reads,
    "bridge: a lock taken and released": locks,
    "workflow: a number": partial(runs, 1),
    "workflow: an order": partial(runs, order(1)),
}

if __name__ == "__main__":
    # Garbage collection depends on object counts, and could affect only one of the two runs.
    gc.disable()
    asyncio.run(SUBJECTS[sys.argv[1]](int(sys.argv[2])))
