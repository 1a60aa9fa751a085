"""W3n: two-phase commit over two native MemoryStores, with a SQLite journal.

The history tables lag behind the log, so the rate is also given with the time that they need to
catch up.
"""

from __future__ import annotations

import time

from measure import Case, Row, main, run_callers
from plain_stores import put_both

from unanimity import CoordinationService
from unanimity.stores import MemoryStore


async def burst(case: Case) -> Row:
    """Run callers for some seconds."""
    stores = {"left": MemoryStore("left"), "right": MemoryStore("right")}
    service = CoordinationService(stores, journal=case.folder / "journal.db")
    await service.start()
    row = await run_callers(case, lambda number: put_both(service, number, "session"))
    started = time.perf_counter()
    # This returns once the tables have caught up with the log.
    await service.history(limit=1)
    row["settled_rate"] = row["operations"] / (row["seconds"] + time.perf_counter() - started)
    await service.close()
    return row


if __name__ == "__main__":
    main({"unanimity": burst})
