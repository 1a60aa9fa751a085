"""The time from sending a message to the start of the step that waits for it in another process."""

from __future__ import annotations

import asyncio
import os
from multiprocessing import get_context
from pathlib import Path

from measure import Case, Row, main, run_callers

from unanimity import CoordinationService, durable


@durable.step
async def respond(fifo: str) -> None:
    """Tell the sender that the step has started."""
    descriptor = os.open(fifo, os.O_WRONLY)
    os.write(descriptor, b"x")
    os.close(descriptor)


@durable.workflow
async def listens(fifo: str) -> None:
    """Run a step at the start, and after each message."""
    await respond(fifo)
    while await durable.receive("next"):
        await respond(fifo)


def _serve(journal: Path, fifo: str) -> None:
    async def serve() -> None:
        async with CoordinationService({}, journal=journal, workflows=[listens]) as service:
            await (await service.start_workflow(listens, fifo, id="listens")).result()

    asyncio.run(serve())


async def ours(case: Case) -> Row:
    """Send one message at a time."""
    journal, fifo = case.folder / "journal.db", str(case.folder / "responses")
    os.mkfifo(fifo)
    # Opened for writing too, so that it does not report the end of the file between steps.
    descriptor, responses = os.open(fifo, os.O_RDWR), asyncio.Semaphore(0)

    def read() -> None:
        os.read(descriptor, 1)
        responses.release()

    asyncio.get_running_loop().add_reader(descriptor, read)
    receiver = get_context("spawn").Process(target=_serve, args=(journal, fifo), daemon=True)
    receiver.start()
    await responses.acquire()
    async with CoordinationService({}, journal=journal, workflows=[]) as sender:

        async def exchange(number: int) -> None:
            await sender.send("listens", "next", True)
            await responses.acquire()

        assert receiver.pid is not None
        row = await run_callers(case, exchange, [receiver.pid])
        await sender.send("listens", "next", False)
    receiver.join()
    return row


if __name__ == "__main__":
    main({"unanimity": ours})
