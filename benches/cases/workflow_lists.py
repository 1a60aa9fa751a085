"""The cost of listing queues and schedules, and of finding a label, as finished runs pile up."""

from __future__ import annotations

import asyncio
import statistics
import time

from journals import service_for
from measure import Case, Row, main

from unanimity import CoordinationService, durable

_CALLERS = 64
_SAMPLES = 15


@durable.workflow
async def nothing() -> None:
    """Finish immediately."""


@durable.workflow(queue=durable.Queue("only", max_running=1))
async def queued() -> None:
    """Make its queue exist."""


async def _fill(service: CoordinationService, numbers: range) -> None:
    left = iter(numbers)

    async def caller() -> None:
        for number in left:
            run = await service.start_workflow(nothing.options(labels={"order": str(number)}))
            await run.result()

    await asyncio.gather(*(caller() for _ in range(_CALLERS)))


async def _seconds(service: CoordinationService) -> float:
    times = []
    for _ in range(_SAMPLES):
        began = time.perf_counter()
        found = await service.queues(), await service.schedules()
        runs = [run async for run in service.list_workflows(labels={"order": "0"})]
        times.append(time.perf_counter() - began)
        if [len(it) for it in (*found, runs)] != [1, 0, 1]:
            raise AssertionError(f"found {found} and {runs}")
    return statistics.median(times)


async def lists(case: Case) -> Row:
    """Measure at a tenth of the runs, and at all of them."""
    tenth = max(1, case.count // 10)
    async with service_for(case, {}, [nothing, queued]) as service:
        await (await service.start_workflow(queued)).result()
        await _fill(service, range(tenth))
        small = await _seconds(service)
        await _fill(service, range(tenth, case.count))
        large = await _seconds(service)
    return {"count": case.count, "ms": large * 1e3, "times_small": large / small}


if __name__ == "__main__":
    main({"unanimity": lists})
