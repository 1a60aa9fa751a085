"""The rate that a large journal sustains with random ids, and then with ordered ones.

Both phases are long enough to include the work that a journal defers: the tables of a file, the
checkpoints of PostgreSQL, and the archive of a cluster.
"""

from __future__ import annotations

import asyncio
import resource
import time
import uuid
from collections.abc import Iterator
from dataclasses import replace
from functools import partial

from journals import service_for
from measure import Case, Row, main, percentiles

from unanimity import CoordinationService
from unanimity._engine import make_operations_view
from unanimity.stores import MemoryStore


async def _phase(service: CoordinationService, callers: int, ids: Iterator[str]) -> Row:
    """Commit a transaction for each id."""
    latencies: list[float] = []
    clock = time.perf_counter

    async def caller(key: str) -> None:
        for id in ids:
            began = clock()
            async with service.transaction(id, consistency_level="session") as tx:
                tx.on("left").put(key, 1)
                tx.on("right").put(key, 1)
            latencies.append(clock() - began)

    started = clock()
    await asyncio.gather(*(caller(f"key-{number}") for number in range(callers)))
    return {"rate": len(latencies) / (clock() - started), **percentiles(latencies)}


async def sustained(journal: str, case: Case) -> Row:
    """Fill one journal, and compare the two kinds of id in it."""
    fifth = max(1, case.count // 5)
    stores = {"left": MemoryStore("left"), "right": MemoryStore("right")}
    async with service_for(replace(case, journal=journal), stores) as service:
        if journal == "file":
            make_operations_view(service._journal)
        for _ in range(5):
            row = await _phase(service, case.callers, (str(uuid.uuid4()) for _ in range(fifth)))
        ordered = await _phase(service, case.callers, (f"z{it:035}" for it in range(fifth)))
    if size := sum(it.stat().st_size for it in case.folder.rglob("*") if it.is_file()):
        row["journal_mib"] = size / 2**20
    return row | {
        "count": fifth * 5,
        "ordered_rate": ordered["rate"],
        "slowdown": ordered["rate"] / row["rate"],
        "memory_mib": resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024,
    }


if __name__ == "__main__":
    main({name: partial(sustained, name) for name in ("file", "postgres", "cluster")})
