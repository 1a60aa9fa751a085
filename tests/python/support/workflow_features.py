"""Fills a journal with a queue, schedules, a joined run, generations, a stream and a child.

As a program, it fills the journal in its argument, cancels the runs, and then kills itself.
"""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from datetime import datetime

from unanimity import CoordinationService, durable
from unanimity.testing import skip_time
from waiting import PATIENCE, until

DAY = 86_400
MARKUP = "<img src=x onerror=alert(1)>"
OPEN_RUNS = {"first", "second", "urgent", "chat", "late", "parent", "chosen"}
IMPORTS = durable.Queue("imports", max_per_key=1, max_starts=100, per_seconds=60)


@durable.workflow(queue=IMPORTS, key="tenant")
async def ingest(tenant: str) -> str:
    return await durable.receive("go", str)


@durable.workflow(debounce_seconds=DAY / 2)
async def summarize(turn: int) -> str:
    return f"{turn} {await durable.receive('go', str)}"


@durable.workflow
async def chat(last: str = "") -> str:
    text = await durable.receive("says", str)
    if text == "bye":
        return last
    await durable.publish("replies", text.upper())
    await durable.continue_as_new(chat, text)


@durable.workflow
async def tidy(at: datetime, user: str) -> str:
    return user


@durable.workflow
async def parent() -> str:
    return await chat.options(id="chosen")("child")


WORKFLOWS = [ingest, summarize, chat, tidy, parent]


def new_service(journal: str = "memory:") -> CoordinationService:
    """Create a service with these workflows."""
    return CoordinationService({}, journal=journal, workflows=WORKFLOWS)


async def until_receiving(service: CoordinationService, id: str, generation: int = 0) -> None:
    """Wait until this generation of a run waits for a message."""

    async def is_receiving() -> bool:
        if await service.describe(id) is None:
            return False
        run = await service.get_workflow(id).describe()
        return run.generation == generation and "a message" in (run.waits_for or "")

    await until(is_receiving, f"{id} waits for a message")


async def fill(service: CoordinationService) -> None:
    """Start `OPEN_RUNS` and two schedules, and wait until nothing changes."""
    await service.start_workflow(ingest, "acme", id="first")
    await until_receiving(service, "first")
    await service.start_workflow(ingest, "acme", id="second")
    await service.start_workflow(ingest.options(priority=1), "acme", id="urgent")
    await service.start_workflow(summarize, 1, id="early")
    await service.start_workflow(summarize, 2, id="late")
    await service.wait_for("early", PATIENCE)
    await service.start_workflow(parent, id="parent")
    await until_receiving(service, "chosen")
    await service.start_workflow(chat, id="chat")
    for text in ("green", "tea"):
        await service.send("chat", "says", text, id=text)
    await until_receiving(service, "chat", generation=2)

    async def is_queued() -> bool:
        return [(it.waiting, it.running) for it in await service.queues()] == [(2, 0)]

    await until(is_queued, "two runs wait in the queue")
    await service.schedule(tidy, "ann", id="daily", every_seconds=DAY)
    await (await service.schedule(tidy, "eve", id="deleted", every_seconds=DAY)).delete()
    paused = await service.schedule(tidy, "bob", id=MARKUP, cron="30 2 * * *", zone="Asia/Tokyo")
    await paused.pause()


async def finish(service: CoordinationService) -> None:
    """Check that everything from `fill` continues where it was."""
    run = service.get_workflow
    order = ["first", "urgent", "second"]
    for position, id in enumerate(order, 1):
        await until_receiving(service, id)
        for later in order[position:]:
            assert (await run(later).describe()).state == "queued"
        assert await run(id).send("go", id)
        assert await run(id).result(PATIENCE) == id
    for text in ("green", "please", "bye"):
        await run("chat").send("says", text, id=text)
    replies = [(it.position, it.value) async for it in run("chat").follow("replies")]
    assert replies == [(1, "GREEN"), (2, "TEA"), (3, "PLEASE")]
    assert await run("chat").result(PATIENCE) == "please"
    assert await run("chosen").send("says", "bye")
    assert await run("parent").result(PATIENCE) == "child"
    paused, daily = await service.schedules()
    assert (paused.id, paused.is_paused, daily.id) == (MARKUP, True, "daily")
    assert await run("early").send("go", "turns")
    await skip_time(service, DAY)
    assert await run("early").result(PATIENCE) == "2 turns"
    scheduled = f"daily@{daily.next_time:%Y-%m-%dT%H:%M:%SZ}"
    await until(lambda: service.describe(scheduled), "the scheduled run")
    assert await run(scheduled).result(PATIENCE) == "ann"
    assert [it.id async for it in service.list_workflows(workflow=tidy)] == [scheduled]


async def _fill_and_die(journal: str) -> None:
    async with new_service(journal) as service:
        await fill(service)
        await cancel_all(service)
        os.kill(os.getpid(), signal.SIGKILL)


async def cancel_all(service: CoordinationService) -> None:
    """Leave only the queues and the schedules open."""
    for id in sorted(OPEN_RUNS):
        await service.get_workflow(id).cancel()
    for id in OPEN_RUNS:
        await service.wait_for(id, PATIENCE)

    async def is_recorded() -> bool:
        return all(it.completed_at for it in await service.history())

    await until(is_recorded, "the end of every run")
    # This write is synced, and with it all earlier ones.
    await service.get_schedule(MARKUP).pause()


if __name__ == "__main__":
    asyncio.run(_fill_and_die(sys.argv[1]))
