"""A saga with large results, for any release. As a program, it obeys commands on its input.

Its arguments are the journal, and "worker", "stuck" (the last step never returns) or "eraser".
"""

import asyncio
import sqlite3
import sys
from contextlib import closing
from typing import Any

from unanimity import (
    CoordinationService,
    OperationRequest,
    Participant,
    Saga,
    SqliteStore,
    UnanimityError,
)

TEXT = " ".join(map(str, range(300)))
LETTER = {"user": "annabelle", "text": TEXT, "copies": [{"to": "benedict"}]}
RESULTS = [LETTER, "small", [TEXT, b"\0" * 200, (1.5,)]]

office = Participant("office")


@office.operation("work")
async def work(request: OperationRequest) -> Any:
    return RESULTS[request.operation["number"]]


@office.operation("check")
async def check(request: OperationRequest) -> bool:
    if "stuck" in sys.argv:
        await asyncio.Event().wait()
    return list(request.context.values()) == RESULTS


def saga_of(id: str) -> Saga:
    saga = Saga(id)
    for number in range(len(RESULTS)):
        saga.step("office", "work", {"number": number}, compensation=None)
    saga.step("office", "check", compensation=None, timeout_seconds=10**9)
    return saga


async def obey(service: CoordinationService, tasks: list[Any], command: str, id: str) -> object:
    if command == "start":
        tasks.append(asyncio.create_task(saga_of(id).run(service, timeout_seconds=10**9)))
        return id
    if command == "erase":
        return (await service.erase(id, {"rows": "facts.id"}, patience=0.1)).left
    await service.wait_for(id)
    return [it.result for it in (await service.describe(id)).steps] == [*RESULTS, True]


async def main(journal: str, role: str) -> None:
    stores: dict[str, Any] = {"office": office}
    if role == "eraser":
        with closing(sqlite3.connect("rows.db")) as rows:
            rows.execute("CREATE TABLE IF NOT EXISTS facts (id TEXT PRIMARY KEY, subject TEXT)")
        stores = {"rows": SqliteStore("rows.db")}
    tasks: list[Any] = []
    async with CoordinationService(stores, journal=journal) as service:
        print("ready", flush=True)
        while line := await asyncio.to_thread(sys.stdin.readline):
            try:
                print(await obey(service, tasks, *line.split()), flush=True)
            except UnanimityError as error:
                print(repr(error), flush=True)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
