"""A long run of a workflow: what its late steps cost, and how fast another service replays it.

The replay is timed from the start of the second service until the function is where it was, so
reading the journal is in it.
"""

from __future__ import annotations

import asyncio
import statistics
from itertools import pairwise
from time import perf_counter

from measure import Case, Row, main

from unanimity import CoordinationService, durable

# How many steps run side by side.
_BRANCHES = 10
# When each step has returned, and whether the function has called all of them.
_returned: list[float] = []
_is_through: list[bool] = []


@durable.step
async def double(number: int) -> int:
    """A step that does nothing."""
    return 2 * number


@durable.workflow
async def long(count: int, branches: int) -> None:
    """Call so many steps, and wait."""

    async def branch() -> None:
        for number in range(count // branches):
            await double(number)
            _returned.append(perf_counter())

    await asyncio.gather(*(branch() for _ in range(branches)))
    await double(0)
    _is_through.append(True)
    await durable.receive("never")


async def _until_through() -> None:
    while not _is_through:
        await asyncio.sleep(0.001)
    _is_through.clear()


def _slowdown() -> float:
    """The median time of the last tenth of the steps, as a multiple of that of the first."""
    times = [later - earlier for earlier, later in pairwise(_returned[::_BRANCHES])]
    tenth = max(1, len(times) // 10)
    return statistics.median(times[-tenth:]) / statistics.median(times[:tenth])


async def _replayed(case: Case, branches: int) -> Row:
    journal = case.folder / "journal.db"
    async with CoordinationService({}, journal=journal, workflows=[long]) as service:
        await service.start_workflow(long, case.count, branches, id="long")
        await _until_through()
        slowdown = _slowdown()
    began = perf_counter()
    async with CoordinationService({}, journal=journal, workflows=[long]):
        await _until_through()
        seconds = perf_counter() - began
    return {"rate": case.count / seconds, "slowdown": slowdown}


async def in_a_row(case: Case) -> Row:
    """One step after the other."""
    return await _replayed(case, 1)


async def side_by_side(case: Case) -> Row:
    """Several branches."""
    return await _replayed(case, _BRANCHES)


if __name__ == "__main__":
    main({"steps in a row": in_a_row, "ten branches": side_by_side})
