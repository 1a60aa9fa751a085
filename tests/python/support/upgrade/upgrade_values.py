"""A workflow with large values, for any release. As a program, it obeys commands on its input.

Its arguments are the journal, and "worker" or "client".
"""

import asyncio
import sys
from typing import Any

from unanimity import CoordinationService, UnanimityError, durable

DOCUMENT = " ".join(map(str, range(10_000)))
VECTOR = [n / 7 for n in range(200)]
RESULT = [VECTOR, VECTOR[::-1], VECTOR]


@durable.step
async def embed(prompt: str, vector: list[float]) -> list[float]:
    assert prompt[:-1] == DOCUMENT
    return vector[::-1]


@durable.workflow
async def index(document: str, vector: list[float], user: str = "annabelle") -> Any:
    await embed(document + "?", vector)
    return [vector, await embed(document + "!", vector), await durable.receive("more")]


async def obey(service: CoordinationService, command: str, run_id: str) -> object:
    if command == "start":
        return (await service.start_workflow(index, DOCUMENT, VECTOR, id=run_id)).id
    run = service.get_workflow(run_id)
    if command == "send":
        return await run.send("more", VECTOR)
    if command == "state":
        found = await run.describe()
        return f"{found.state}: {found.message}"
    return await run.result(60) == RESULT


async def main(journal: str, role: str) -> None:
    workflows = [index] if role == "worker" else []
    async with CoordinationService({}, journal=journal, workflows=workflows) as service:
        print("ready", flush=True)
        while line := await asyncio.to_thread(sys.stdin.readline):
            try:
                print(await obey(service, *line.split()), flush=True)
            except UnanimityError as error:
                print(repr(error), flush=True)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
