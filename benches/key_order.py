"""Compares the rates of eventual operations and the outbox in one process, between builds.

    python benches/key_order.py DSN OLD/bin/python NEW/bin/python

The builds take turns. Each line has the medians of the rate, and of this process's processor time
per operation, until the store has applied them all. The databases are created on the given server.
"""

from __future__ import annotations

import asyncio
import importlib
import json
import socket
import subprocess
import sys
import tempfile
import time
import uuid
from contextlib import AsyncExitStack
from itertools import product
from statistics import median
from typing import Any

from unanimity import CoordinationService, CoordinationType, Participant, RaftConsensusService
from unanimity.stores import PostgresStore

COUNT, ROUNDS = 320, 5
CASES = list(product(("eventual", "outbox"), ("file", "postgres", "cluster"), (1, 16)))
_WRITE = "INSERT INTO unanimity_outbox (participating_stores, operations) VALUES ($1, $2)"


async def measure(server: str, kind: str, journal: str, callers: int) -> tuple[float, float]:
    """Return the operations per second, and the processor milliseconds for each."""
    asyncpg: Any = importlib.import_module("asyncpg")
    store, name = Participant("index"), f"bench_{uuid.uuid4().hex}"
    arrived: list[asyncio.Queue[None]] = [asyncio.Queue() for _ in range(callers)]

    @store.operation("put")
    async def put(request: Any) -> None:
        arrived[request.operation["value"]].put_nowait(None)

    async def call(caller: int, count: int) -> None:
        for number in range(count):
            fields: dict[str, Any] = {"key": f"{caller}-{number}", "value": caller}
            if kind == "outbox":
                operations = json.dumps([{"store": "index", "type": "put", **fields}])
                await pool.execute(_WRITE, '["index"]', operations)
            else:
                eventual = CoordinationType.EVENTUAL_CONSISTENCY
                async with service.transaction(coordination_type=eventual) as tx:
                    tx.add("index", "put", **fields)
            await arrived[caller].get()

    async with AsyncExitStack() as stack:
        admin = await asyncpg.connect(server)
        stack.push_async_callback(admin.close)
        await admin.execute(f"CREATE DATABASE {name}")
        stack.push_async_callback(admin.execute, f"DROP DATABASE {name} WITH (FORCE)")
        dsn = f"{server.rpartition('/')[0]}/{name}"
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        stores: dict[str, Any] = {"index": store}
        if kind == "outbox":
            stores["rows"] = PostgresStore(dsn, serves_outbox=True)
            pool = await stack.enter_async_context(asyncpg.create_pool(dsn, min_size=4, max_size=4))
        options: dict[str, Any] = {"journal": dsn if journal == "postgres" else f"{folder}/j.db"}
        if journal == "cluster":
            with socket.create_server(("127.0.0.1", 0)) as free:
                peers = [f"a=127.0.0.1:{free.getsockname()[1]}"]
            node = RaftConsensusService("a", peers, data_dir=folder)
            options = {"consensus_service": await stack.enter_async_context(node)}
        service = await stack.enter_async_context(CoordinationService(stores, **options))
        await call(0, 10)
        began, used = time.monotonic(), time.process_time()
        await asyncio.gather(*(call(caller, COUNT // callers) for caller in range(callers)))
        return COUNT / (time.monotonic() - began), (time.process_time() - used) * 1000 / COUNT


def compare(server: str, *pythons: str) -> None:
    """Print one line for each case."""
    for case in CASES:
        command = [__file__, json.dumps([server, *case])]
        rounds = [
            [json.loads(subprocess.check_output([python, *command])) for python in pythons]
            for _ in range(ROUNDS)
        ]
        old, new = ([median(it[build][n] for it in rounds) for n in (0, 1)] for build in (0, 1))
        rates = f"{old[0]:.0f}/s to {new[0]:.0f}/s ({new[0] / old[0]:.2f}),"
        print(*case, rates, f"{old[1]:.2f} ms to {new[1]:.2f} ms", flush=True)


if __name__ == "__main__":
    if len(sys.argv) == 2:
        print(json.dumps(asyncio.run(measure(*json.loads(sys.argv[1])))))
    else:
        compare(*sys.argv[1:])
