"""Sets a counter in a transaction that borrows its locks, which a session's first one never does.

Its arguments are the counter's folder, and the options of `block_counter.service_of` as JSON.
"""

import asyncio
import json
import sys
from pathlib import Path

from oracles.block_counter import Counter, service_of, write
from unanimity import MemoryStore


async def main(folder: str, options: str) -> None:
    stores = {"counter": Counter(Path(folder)), "other": MemoryStore()}
    async with service_of(stores, json.loads(options)) as service:
        for number in range(3):
            async with service.transaction() as tx:
                tx.on("other").put("idle", number)
        await service.coordinate_transaction(write("two_phase_commit/strong", "frozen", 1))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
