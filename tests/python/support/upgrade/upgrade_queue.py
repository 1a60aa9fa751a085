"""Keeps a queue with one slot busy, under any release from 216b51ef on: `JOURNAL [PREFIX]`.

Without a prefix for new runs, it waits for all runs in the file `started`, and for the queue to be
empty. A step that finds another one working writes a line to `overlaps`.
"""

from __future__ import annotations

import asyncio
import fcntl
import itertools
import sys
from pathlib import Path

from unanimity import CoordinationService, durable
from upgrade.upgrade_workflows import note, noted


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


async def main(journal: str, prefix: str | None = None) -> None:
    async with CoordinationService({}, journal=journal, workflows=[job]) as service:
        numbers = itertools.count()

        async def caller() -> None:
            for id in (f"{prefix}-{number}" for number in numbers):
                run = await service.start_workflow(job, id, id=id)
                note("started", id)
                note("ended", await run.result())

        if prefix is not None:
            await asyncio.gather(caller(), caller(), caller())
        for id in noted("started"):
            assert await service.get_workflow(id).result() == id
        while any(queue.waiting or queue.running for queue in await service.queues()):
            await asyncio.sleep(0.1)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
