"""The workflow of `w1` in several processes that share a journal."""

from __future__ import annotations

import asyncio
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace
from functools import partial
from multiprocessing import get_context

from measure import Case, Row, main

from cases.w1 import as_workflow, in_queue

# Long enough that the processes are measured at the same time, although they start separately.
_SECONDS_MIN = 3.0


def _measure(case: Case, processes: int, is_queued: bool) -> Row:
    return asyncio.run(in_queue(case, processes) if is_queued else as_workflow(case))


async def in_processes(count: int, is_queued: bool, case: Case) -> Row:
    """Add up the rates of the processes."""
    each = replace(case, seconds=max(case.seconds, _SECONDS_MIN), postmaster=None)
    with ProcessPoolExecutor(count, get_context("spawn")) as pool:
        rows = await asyncio.gather(
            *(
                asyncio.wrap_future(pool.submit(_measure, each, count, is_queued))
                for _ in range(count)
            )
        )
    return {"rate": sum(row["rate"] for row in rows), "p50_us": max(it["p50_us"] for it in rows)}


if __name__ == "__main__":
    main(
        {
            "1 process": partial(in_processes, 1, False),
            "4 processes": partial(in_processes, 4, False),
            "4 processes, queued": partial(in_processes, 4, True),
        }
    )
