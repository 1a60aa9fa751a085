"""One of several processes that share a queue, a schedule and a run that continues as new.

    python queue_worker.py JOURNAL NAME COUNT

A slot is a file lock in the working directory, which a kill releases.
"""

import asyncio
import fcntl
import sys
from contextlib import ExitStack, suppress
from datetime import datetime
from pathlib import Path

from clusters.raft_node import die_with_parent
from unanimity import CoordinationService, durable

NAMES = "abcd"


def take(stack, *slots):
    for slot in slots:
        with suppress(BlockingIOError):
            file = stack.enter_context(Path(slot).open("w"))  # noqa: SIM115
            return fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    Path(f"exceeded {slots}").touch()


@durable.step
async def work(tenant):
    with ExitStack() as stack:
        take(stack, "first", "second")
        take(stack, f"tenant {tenant}")
        await asyncio.sleep(0.01)


@durable.workflow(queue=durable.Queue("jobs", max_running=2, max_per_key=1), key="tenant")
async def job(tenant):
    await work(tenant)
    await durable.sleep(0.01)
    await work(tenant)


@durable.workflow
async def echo():
    for _ in range(5):
        await durable.publish("echo", await durable.receive("says"))
    await durable.continue_as_new(echo)


@durable.workflow
async def tick(at: datetime):
    await job("schedule")


async def main(journal, name, count):
    async with CoordinationService({}, journal=journal, workflows=[job, echo, tick]) as service:
        await service.schedule(tick, id="tick", every_seconds=1, missed="all")
        await service.start_workflow(echo, id="echo")
        for number in range(int(count)):
            run = await service.start_workflow(job, number % 3, id=f"{name}{number}")
            if number % 3 == 2:
                await run.result()
            assert await service.send("echo", "says", [name, number], id=run.id)
        await asyncio.Event().wait()


if __name__ == "__main__":
    die_with_parent()
    asyncio.run(main(*sys.argv[1:]))
