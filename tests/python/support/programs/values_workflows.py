"""A program that passes generated values through workflows: `JOURNAL SEED CASES first|second`.

The first process is killed when all runs wait for a message. The second one replays and finishes
them. Both check every value that they get, and print what differs.
"""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from typing import Any

from oracles.generated_values import Generator, fingerprint
from unanimity import CoordinationService, durable
from waiting import until

checked: list[str] = []
waiting: set[int] = set()


def case(seed: int, number: int) -> tuple[Any, Any]:
    kind = Generator(seed, number).kind()
    value = kind.make()
    expected = fingerprint(value)

    def check(where: str, got: Any) -> None:
        checked.append(where)
        if got != value or fingerprint(got) != expected:
            print(f"case {number}, {where}: {value!a} became {got!a} for {kind.annotation!a}")

    def annotated(function: Any) -> Any:
        function.__annotations__ = {"given": kind.annotation, "return": kind.annotation}
        return function

    def undo(given: Any, result: Any) -> None:
        check("argument of a compensation", given)
        check("result for a compensation", result)

    @durable.step(name=f"echo_{number}", compensation=undo)
    @annotated
    async def echo(given: Any, printed: str) -> Any:
        check("argument of a step", given)
        return given

    @durable.workflow(name=f"pass_on_{number}")
    @annotated
    async def pass_on(given: Any) -> Any:
        check("argument of a workflow", given)
        try:
            with durable.saga():
                # The replay does not match if a set prints in another order.
                result = await echo(given, ascii(given))
                check("result of a step", result)
                waiting.add(number)
                check("message", await durable.receive("value"))
                raise LookupError
        except LookupError:
            return result

    async def finish(service: CoordinationService) -> None:
        await service.send(f"run-{number}", "value", value)
        check("result of a workflow", await service.get_workflow(f"run-{number}").result(60))

    return (pass_on, value), finish


async def main(journal: str, seed: int, count: int, which: str) -> None:
    starts, ends = zip(*(case(seed, number) for number in range(count)), strict=True)
    workflows = [workflow for workflow, _ in starts]
    async with CoordinationService({}, journal=journal, workflows=workflows) as service:
        for number, (workflow, value) in enumerate(starts):
            await service.start_workflow(workflow, value, id=f"run-{number}")
        if which == "first":
            await until(lambda: len(waiting) == count)
            for number in range(count):
                await service.wait_for(f"run-{number}//0")
            print(len(set(checked)), "places checked", flush=True)
            os.kill(os.getpid(), signal.SIGKILL)
        await asyncio.gather(*(finish(service) for finish in ends))
    print(len(set(checked)), "places checked")


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]), sys.argv[4]))
