"""A workflow that passes a value through three steps, and returns it. The peers are those of W1."""

from __future__ import annotations

import asyncio
import logging
import os
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from journals import service_for
from measure import Case, Row, main, run_callers
from payloads import Order, check, echo, embedding, order
from three_steps import NAMES, Counted

from unanimity import CoordinationService, durable


class DeclinedError(Exception):
    """The failure of the last step."""


def workflow_for(kind: Any, counted: Counted, failing: str = "") -> Any:
    """Define the workflow for values of this type. It handles the error of the `failing` step."""

    def step_for(name: str) -> Any:
        async def run(value: Any) -> Any:
            echo(counted, name, value)
            if name == failing:
                raise DeclinedError("the card was declined")
            return value

        run.__annotations__ = {"value": kind, "return": kind}
        return durable.step(name=name, max_retries=0)(run)

    steps = list(map(step_for, NAMES))

    async def purchase(value: Any) -> Any:
        try:
            for step in steps:
                value = await step(value)
        except DeclinedError:
            pass
        return value

    purchase.__annotations__ = {"value": kind, "return": kind}
    return durable.workflow(purchase)


async def in_process(kind: Any, make: Callable[[int], Any], case: Case, failing: str = "") -> Row:
    """The callers' process executes the runs."""
    counted = Counted()
    workflow = workflow_for(kind, counted, failing)
    logging.getLogger("unanimity").addHandler(logging.NullHandler())

    async def operation(number: int) -> None:
        value = make(number)
        check(await (await service.start_workflow(workflow, value)).result(), value)
        counted.ended()

    async with service_for(case, {}, [workflow]) as service:
        row = await run_callers(case, operation)
    counted.check(row["operations"])
    return row


def worker() -> CoordinationService:
    """Return the service of the worker process."""
    workflows = [workflow_for(Order, Counted())]
    return CoordinationService({}, journal=os.environ["JOURNAL"], workflows=workflows)


async def in_worker(case: Case) -> Row:
    """Another process executes the runs. Its CPU time is included."""
    workflow = workflow_for(Order, Counted())
    journal = str(case.folder / "journal.db") if case.journal == "file" else case.databases[0]

    async def operation(number: int) -> None:
        value = order(number)
        check(await (await service.start_workflow(workflow, value)).result(60), value)

    async with service_for(case, {}) as service:
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "unanimity", "worker", "cases.order:worker"),
            *("--log-level", "warning"),
            cwd=Path(__file__).parents[1],
            env={**os.environ, "JOURNAL": journal},
        )
        try:
            await operation(0)
            return await run_callers(case, operation, [process.pid])
        finally:
            process.terminate()
            await process.wait()


if __name__ == "__main__":
    main(
        {
            "order": partial(in_process, Order, order),
            "number": partial(in_process, int, int),
            "embedding": partial(in_process, list[float], embedding),
            "order, failing step": partial(in_process, Order, order, failing=NAMES[-1]),
            "order, separate worker": in_worker,
        }
    )
