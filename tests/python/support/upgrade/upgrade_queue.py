"""A workflow in a queue with one slot. A step that finds another one working notes that."""

from __future__ import annotations

import asyncio
import fcntl
from pathlib import Path

from unanimity import durable
from upgrade.upgrade_workflows import note


@durable.step
async def exclusive(id: str) -> str:
    with Path("slot").open("w") as slot:
        try:
            fcntl.flock(slot, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            note("overlaps", id)
        await asyncio.sleep(0.01)
    return id


@durable.workflow(queue=durable.Queue("one", max_running=1))
async def job(id: str) -> str:
    return await exclusive(id)
