"""A backlog of blocking steps, which `unanimity worker` executes with one process or with four."""

from __future__ import annotations

import asyncio
import os
import sys
import time
from functools import partial
from pathlib import Path

from measure import Case, Row, main

from unanimity import CoordinationService, durable

_STEP_SECONDS = 0.05
_PER_PROCESS = 1
_SECONDS_MIN = 3.0


@durable.step
def block() -> tuple[int, float]:
    """Block a thread, and return the process and the time."""
    time.sleep(_STEP_SECONDS)
    return os.getpid(), time.time()


@durable.workflow(queue=durable.Queue("blocking", max_per_process=_PER_PROCESS))
async def job() -> tuple[int, float]:
    """Run one blocking step."""
    return await block()


def worker() -> CoordinationService:
    """Return the service of a worker process."""
    return CoordinationService({}, journal=os.environ["JOURNAL"], workflows=[job])


async def with_workers(count: int, case: Case) -> Row:
    """Count the steps that end between the start of the last worker and the end of the backlog."""
    journal = case.databases[0] if case.databases else str(case.folder / "journal.db")
    seconds = max(case.seconds, _SECONDS_MIN) + 1
    backlog = round(count * _PER_PROCESS * seconds / _STEP_SECONDS)
    async with CoordinationService({}, journal=journal, workflows=[]) as producer:
        runs = await asyncio.gather(*(producer.start_workflow(job) for _ in range(backlog)))
        workers = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "unanimity", "worker", "cases.workers:worker"),
            *("--processes", str(count), "--log-level", "warning"),
            cwd=Path(__file__).parents[1],
            env={**os.environ, "JOURNAL": journal},
        )
        try:
            ends = [await run.result() for run in runs]
        finally:
            workers.terminate()
            await workers.wait()
    by_process = [[at for pid, at in ends if pid == one] for one in dict(ends)]
    first, last = max(map(min, by_process)), min(map(max, by_process))
    return {"rate": sum(first < at <= last for _, at in ends) / (last - first)}


if __name__ == "__main__":
    main({"1 worker": partial(with_workers, 1), "4 workers": partial(with_workers, 4)})
