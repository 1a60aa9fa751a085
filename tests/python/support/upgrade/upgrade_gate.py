"""A service for the tests of the gate, under any release. Its argument is its settings as JSON.

It prints "serves", or why it cannot start. Each line of its input is a command and an id.
"""

import asyncio
import json
import sys
from pathlib import Path
from typing import Any

from unanimity import CoordinationService, Participant, Saga, UnanimityError

office = Participant("office")


@office.operation("work")
async def work(request: Any) -> None:
    """Block while the file `closed` exists, and note that the step is running."""
    Path("working").touch()
    while Path("closed").exists():
        await asyncio.sleep(0.05)


async def obey(service: CoordinationService, command: str, id: str) -> object:
    if command == "wait":
        return (await service.wait_for(id)).success
    if command == "lock":
        async with service.transaction() as tx:
            await tx.lock("office", "desk", timeout_seconds=3)
        return True
    saga = Saga(id)
    saga.step("office", "work", {"key": "desk"}, compensation=None, timeout_seconds=600)
    return (await saga.run(service, timeout_seconds=600)).success


async def main(config: dict[str, Any]) -> None:
    try:
        async with CoordinationService({"office": office}, config=config) as service:
            print("serves", flush=True)
            while line := await asyncio.to_thread(sys.stdin.readline):
                try:
                    print(await obey(service, *line.split()), flush=True)
                except UnanimityError as error:
                    print(error.code, flush=True)
    except UnanimityError as error:
        print(error.code, " ".join(str(error).split()), flush=True)


if __name__ == "__main__":
    asyncio.run(main(json.loads(sys.argv[1])))
