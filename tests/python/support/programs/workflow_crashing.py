"""A supervisor whose workers have a run that kills its process, and a harmless run.

The arguments are the journal and the kind of call that crashes. It prints the alerts of the first
worker that survives and the number of deaths, and then lets a worker finish the run.
"""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from pathlib import Path
from typing import Any

from unanimity import CoordinationService, durable
from waiting import until

CRASHES = Path("crashes")


def crash() -> None:
    if not Path("repaired").exists():
        with CRASHES.open("a") as file:
            file.write("x")
        os.kill(os.getpid(), signal.SIGKILL)


@durable.step(max_retries=1)
async def parse() -> None:
    crash()


@durable.transaction()
async def store(tx: Any) -> None:
    crash()


@durable.step(compensation=crash)
async def reserve() -> None:
    pass


@durable.workflow
async def poisoned(kind: str) -> None:
    if kind == "compensation":
        try:
            with durable.saga():
                await reserve()
                raise ValueError("no courier")
        except ValueError:
            return
    await (parse() if kind == "step" else store())


@durable.step
async def resize() -> None:
    # It is still running during the first crashes.
    await until(lambda: CRASHES.exists() and len(CRASHES.read_text()) >= 3)


@durable.workflow
async def harmless() -> None:
    await resize()


class Alerts(list[str]):
    async def send_alert(self, severity: str, title: str, message: str, details: Any) -> None:
        self.append(message)


async def main(journal: str, kind: str) -> None:
    alerts, workflows = Alerts(), [poisoned, harmless]
    service = CoordinationService({}, journal=journal, workflows=workflows, alerting_service=alerts)
    async with service:
        neighbor = await service.start_workflow(harmless, id="harmless")
        run = await service.start_workflow(poisoned, kind, id="poisoned")
        await neighbor.result()
        if Path("repaired").exists():
            await run.retry()
            await run.result()
            print("completed")
        else:
            await until(lambda: any("died" in alert for alert in alerts))
            print(*alerts)


def survives() -> bool:
    """Run a worker. Forking saves the time of the imports."""
    if (worker := os.fork()) == 0:
        asyncio.run(asyncio.wait_for(main(*sys.argv[1:]), 100))
        sys.exit()
    return not os.WIFSIGNALED(os.waitpid(worker, 0)[1])


if __name__ == "__main__":
    print("deaths:", next((deaths for deaths in range(10) if survives()), "endless"), flush=True)
    Path("repaired").touch()
    survives()
