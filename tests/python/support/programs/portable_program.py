"""The other process of `test_platforms.py`: `python portable_program.py ROLE FOLDER`."""

import asyncio
import os
import sys
import time
import uuid
from pathlib import Path

from unanimity import CoordinationService, FileStore, SqliteStore, durable

JOBS = 8


def open_service(folder, workflows=()):
    stores = {"rows": SqliteStore(folder / "rows.db"), "files": FileStore(folder / "files")}
    return CoordinationService(stores, journal=folder / "journal.db", workflows=workflows)


async def transfer(service, id):
    """Add one to a counter that is kept in both stores."""
    async with service.transaction(id, timeout_seconds=120) as tx:
        await tx.lock("files", "zähler/n", timeout_seconds=120)
        count = int(await service.stores["files"].get_text("zähler/n") or 0) + 1
        tx.on("rows").execute("CREATE TABLE IF NOT EXISTS counter (id PRIMARY KEY, n)")
        tx.on("rows").execute(
            "INSERT INTO counter VALUES (1, 1) ON CONFLICT DO UPDATE SET n = n + 1"
        )
        tx.on("files").put("zähler/n", str(count))


@durable.step(queue=durable.Queue("alone", max_running=1))
def double(folder: str, number: int) -> int:
    busy = Path(folder, "busy")
    if busy.exists():
        Path(folder, "overlap").touch()
    busy.touch()
    time.sleep(0.02)
    busy.unlink()
    return 2 * number


@durable.workflow
async def job(folder: str, number: int) -> int:
    await durable.receive("go", int)
    return (await asyncio.gather(double(folder, number), double(folder, number)))[0]


async def transfer_forever(folder):
    async with open_service(folder) as service:
        while True:
            await transfer(service, id := str(uuid.uuid4()))
            print(id, flush=True)


async def work(folder):
    async with CoordinationService({}, journal=folder / "journal.db", workflows=[job]):
        print("ready", flush=True)
        await asyncio.to_thread(sys.stdin.read)
        os._exit(0)


async def leave(folder):
    """Return while another task has a service open."""

    async def serve():
        try:
            async with open_service(folder):
                started.set()
                await asyncio.Event().wait()
        finally:
            print("closed")

    started = asyncio.Event()
    task = asyncio.create_task(serve())
    await started.wait()
    return task


if __name__ == "__main__":
    # Workflows are recorded with their module, which must be the one that the test imports.
    from programs import portable_program as this

    roles = {"transfer": this.transfer_forever, "work": this.work, "leave": this.leave}
    asyncio.run(roles[sys.argv[1]](Path(sys.argv[2])))
