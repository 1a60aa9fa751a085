"""Growth: how a service's throughput and memory scale with one quantity, with the others fixed.

Run by `benches/growth.py`, one process for each point; `count` is the quantity. It uses native
MemoryStores and a SQLite journal with fsync. Invariants: a run that loses a coordination fails;
concurrent coordinations never share a key, because a store would reject the second one.
"""

from __future__ import annotations

import asyncio
import resource
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from measure import Case, Operation, Row, main, run_callers
from plain_stores import coordination_id

from unanimity import CoordinationService
from unanimity.stores import MemoryStore

_FILLING = 64
"""The number of concurrent callers that fill the journal."""
_FILLED_FROM = 10_000_000
"""The first number used for the coordinations that precede the measured ones."""


def _names(count: int) -> list[str]:
    return [f"store-{number:02d}" for number in range(count)]


@asynccontextmanager
async def _service(case: Case, stores: int) -> AsyncIterator[CoordinationService]:
    config = {"performance": {"max_concurrent_coordinations": max(100, case.callers)}}
    service = CoordinationService(
        {name: MemoryStore(name) for name in _names(stores)},
        journal=case.folder / "journal.db",
        config=config,
    )
    async with service:
        yield service


def _puts(service: CoordinationService, stores: int, operations: int, value: object) -> Operation:
    """An operation of a caller: puts spread over the stores, all committed when it returns."""
    names, free, places = _names(stores), list[int](), 0

    async def put(number: int) -> None:
        nonlocal places
        if not free:
            free.append(places)
            places += 1
        place = free.pop()
        async with service.transaction(coordination_id(number), consistency_level="session") as tx:
            for index in range(operations):
                tx.on(names[index % stores]).put(f"key-{place}-{index}", value)
        free.append(place)

    return put


async def _measured(case: Case, stores: int, operations: int, value: object) -> Row:
    async with _service(case, stores) as service:
        return await _run(case, _puts(service, stores, operations, value))


async def _run(case: Case, operation: Operation) -> Row:
    row = await run_callers(case, operation)
    # The process's peak memory, in KiB.
    return {**row, "memory_mib": resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024}


async def concurrent(case: Case) -> Row:
    """That many callers."""
    return await _measured(case, 2, 2, 1)


async def participants(case: Case) -> Row:
    """That many stores in each coordination, one operation each."""
    return await _measured(case, case.count, case.count, 1)


async def operations(case: Case) -> Row:
    """That many operations in each coordination, over two stores."""
    return await _measured(case, min(2, case.count), case.count, 1)


async def value_bytes(case: Case) -> Row:
    """Values of that many bytes, one for each of two stores."""
    return await _measured(case, 2, 2, "x" * case.count)


async def finished(case: Case) -> Row:
    """That many finished coordinations in the journal before it is measured."""
    async with _service(case, 2) as service:
        put = _puts(service, 2, 2, 1)
        numbers = iter(range(_FILLED_FROM, _FILLED_FROM + case.count))

        async def fill() -> None:
            for number in numbers:
                await put(number)

        await asyncio.gather(*(fill() for _ in range(_FILLING)))
        # This returns once the tables have caught up with the log, so the measurement excludes the
        # backlog from filling the journal.
        await service.history(limit=1)
        return await _run(case, put)


if __name__ == "__main__":
    main(
        {
            "concurrent coordinations": concurrent,
            "participants": participants,
            "operations": operations,
            "bytes of a value": value_bytes,
            "finished coordinations": finished,
        }
    )
