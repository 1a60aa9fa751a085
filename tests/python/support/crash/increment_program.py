"""Increments a counter once under `tx.lock`, and prints the outcome.

Its arguments are the counter's folder, and the options of `block_counter.service_of` as JSON.
"""

import asyncio
import json
import sys
from pathlib import Path

from oracles.block_counter import Counter, service_of
from unanimity import UnanimityError


async def increment(service, id, after_read=lambda: None, **options):
    counter = service.stores["counter"]
    async with service.transaction(id, timeout_seconds=120, **options) as tx:
        await tx.lock(counter, "n", timeout_seconds=120)
        tx.add(counter, "set", key="n", data={"id": id, "value": counter.read() + 1})
        after_read()


async def main(folder, options):
    async with service_of({"counter": Counter(Path(folder))}, json.loads(options)) as service:
        try:
            await increment(service, "frozen")
        except UnanimityError as error:
            print(type(error).__name__, flush=True)
        else:
            print("committed", flush=True)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
