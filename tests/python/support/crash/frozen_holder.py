"""Holds keys of the counter in every possible way, and then freezes.

Its arguments are the counter's folder, and the options of `block_counter.service_of` as JSON.
Another process must hold the key "wanted".
"""

import asyncio
import json
import os
import signal
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

from oracles.block_counter import Counter, service_of, write
from waiting import until

KEYS = ["named", "block", "committing", "queued", "wanted"]
KIND = "two_phase_commit/strong"


async def main(folder: str, options: str) -> None:
    counter = Counter(Path(folder))
    counter.is_open.clear()
    service = service_of({"counter": counter}, json.loads(options))

    async def is_queued() -> Any:
        return len(await service.lock_manager.check_lock_status("counter/wanted")) == 2

    async with service:
        first, second = (write(KIND, "queued", 1, key=it) for it in ("queued", "wanted"))
        requests = [
            write(KIND, "committing", 1, key="committing"),
            replace(first, operations=first.operations + second.operations),
        ]
        running = asyncio.gather(*map(service.coordinate_transaction, requests))
        await counter.is_called.wait()
        await until(is_queued)
        async with service.lock("counter/named"), service.transaction() as tx:
            await tx.lock(counter, "block")
            os.kill(os.getpid(), signal.SIGSTOP)
        await running


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
