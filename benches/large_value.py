"""Measures which callers are delayed while a service changes a large value, and for how long.

    python benches/large_value.py [--mib 50] [--journals file memory postgres] [--stores ...]

For each journal and store, a value of `--mib` MiB is put while three bystanders run continuously:
one only yields to the event loop, one changes a key of a MemoryStore on the same service, and one
changes a key of the same store. A row has the longest wait of each, in milliseconds. Every pair
runs in a separate process, and uses the tests' servers.
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).resolve().parent.parent / "tests/python/support"))

from servers.mariadb_server import MariaDbServer
from servers.postgres_cluster import PostgresCluster
from servers.redis_server import RedisServer
from unanimity import CoordinationService
from unanimity.stores import (
    FileStore,
    MemoryStore,
    MySqlStore,
    PostgresStore,
    RedisStore,
    SqliteStore,
)

_JOURNALS = ("file", "memory", "postgres")
_STORES = ("memory", "sqlite", "files", "postgres", "mysql", "redis")
_SQL = ("sqlite", "postgres", "mysql")
_PAUSE_SECONDS = 0.002


def _store(kind: str, url: str, folder: Path) -> Any:
    makers: dict[str, Callable[[], Any]] = {
        "memory": lambda: MemoryStore("texts"),
        "sqlite": lambda: SqliteStore(folder / "texts.db"),
        "files": lambda: FileStore(folder / "texts"),
        "postgres": lambda: PostgresStore(url),
        "mysql": lambda: MySqlStore(url),
        "redis": lambda: RedisStore(url),
    }
    return makers[kind]()


async def _measure(journal: str, kind: str, url: str, folder: Path, mib: int) -> list[float]:
    stores = {"notes": MemoryStore("notes"), "texts": _store(kind, url, folder)}
    async with CoordinationService(stores, journal=journal) as service:

        async def put(store: str, key: str, value: str) -> None:
            async with service.transaction() as tx:
                if store == "texts" and kind in _SQL:
                    mark = {"postgres": "$1, $2"}.get(kind, "?, ?")
                    statement = f"INSERT INTO texts VALUES ({mark})"
                    tx.add(store, "execute", statement=statement, parameters=[key, value])
                else:
                    tx.add(store, "put", key=key, value=value)

        if kind in _SQL:
            text = "LONGTEXT" if kind == "mysql" else "TEXT"
            async with service.transaction() as tx:
                create = f"CREATE TABLE texts (name VARCHAR(40) PRIMARY KEY, body {text})"
                tx.add("texts", "execute", statement=create)
        longest = [0.0, 0.0, 0.0]

        async def bystander(at: int, work: Callable[[int], Awaitable[object]]) -> None:
            turn = 0
            while True:
                began = time.perf_counter()
                await work(turn)
                longest[at] = max(longest[at], time.perf_counter() - began)
                turn += 1
                await asyncio.sleep(_PAUSE_SECONDS)

        value = "x" * (mib << 20)
        others = [
            asyncio.create_task(bystander(0, lambda _: asyncio.sleep(0))),
            asyncio.create_task(bystander(1, lambda turn: put("notes", "mine", str(turn)))),
            asyncio.create_task(bystander(2, lambda turn: put("texts", f"mine-{turn}", "y"))),
        ]
        await asyncio.sleep(0.3)
        longest[:] = [0.0] * 3
        began = time.perf_counter()
        await put("texts", "long", value)
        seconds = time.perf_counter() - began
        # Later deliveries and writes to the tables count too.
        await asyncio.sleep(1.5)
        for other in others:
            other.cancel()
        await asyncio.gather(*others, return_exceptions=True)
    return [seconds, *longest]


def _servers(stack: ExitStack, kinds: set[str]) -> dict[str, Callable[[], str]]:
    """Start the servers; each function makes a new database."""
    made: dict[str, Callable[[], str]] = {}
    if "postgres" in kinds:
        postgres = stack.enter_context(PostgresCluster())
        made["postgres"] = lambda: postgres.dsn(postgres.create_database())
    if "mysql" in kinds:
        mariadb = MariaDbServer("--max-allowed-packet=256M", "--innodb-log-file-size=1G")
        mariadb.start()
        stack.callback(mariadb.close)
        made["mysql"] = lambda: mariadb.url(mariadb.create_database())
    if "redis" in kinds:
        redis = RedisServer()
        redis.start()
        stack.callback(redis.close)
        made["redis"] = redis.fresh_url
    return made


def main() -> None:
    """Measure every pair in a separate process."""
    parser = argparse.ArgumentParser(description="Who waits while a large value is changed.")
    parser.add_argument("--mib", type=int, default=50)
    parser.add_argument("--journals", nargs="+", choices=_JOURNALS, default=_JOURNALS)
    parser.add_argument("--stores", nargs="+", choices=_STORES, default=_STORES)
    parser.add_argument("--one", nargs=4, help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.one is not None:
        logging.basicConfig(level="CRITICAL")
        journal, kind, url, folder = given.one
        found = asyncio.run(_measure(journal, kind, url, Path(folder), given.mib))
        cells = [f"{found[0]:10.2f} s", *(f"{each * 1_000:8,.0f} ms" for each in found[1:])]
        print("  ".join(cells))
        return
    print(f"{'journal':<10}{'store':<10}{'takes':>12}{'loop':>13}{'service':>13}{'store':>13}")
    with ExitStack() as stack:
        servers = _servers(stack, {*given.journals, *given.stores})
        for journal in given.journals:
            for kind in given.stores:
                folder = Path(tempfile.mkdtemp(prefix="large-", dir="target"))
                places = {"file": str(folder / "journal.db"), "memory": "memory:"}
                place = places[journal] if journal in places else servers[journal]()
                url = servers[kind]() if kind in servers else ""
                print(f"{journal:<10}{kind:<10}", end="", flush=True)
                command = [sys.executable, __file__, "--mib", str(given.mib)]
                subprocess.run([*command, "--one", place, kind, url, str(folder)])
                shutil.rmtree(folder, ignore_errors=True)


if __name__ == "__main__":
    main()
