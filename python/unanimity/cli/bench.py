"""`unanimity bench`: measure the coordinations per second that this machine and disk sustain.

It uses two stores of the same kind and a journal in a temporary folder. It is meant to reveal a
slow machine; it is not a comparison or the project's benchmark. Invariant: only committed
coordinations are counted.
"""

from __future__ import annotations

import asyncio
import shutil
import tempfile
import time
from argparse import Namespace
from pathlib import Path
from typing import Any

from .._base.paths import is_dir
from .._exceptions import ConfigError, TransactionError
from .._service import CoordinationService
from ..stores import FileStore, MemoryStore, SqliteStore
from .output import pairs, report

_NAMES = ("left", "right")
_TABLE = "CREATE TABLE items (key TEXT PRIMARY KEY, value INTEGER)"
_INSERT = "INSERT INTO items VALUES (?, ?)"


def bench_verb(arguments: Namespace) -> int:
    """Run the benchmark and print the results. Returns 1 if any coordination failed to commit."""
    parent = Path(arguments.into) if arguments.into is not None else Path(tempfile.gettempdir())
    if not is_dir(parent):
        raise ConfigError(
            f"{parent} is not a folder; specify a folder on the disk that you want to measure"
        )
    folder = Path(tempfile.mkdtemp(prefix=".unanimity-bench-", dir=parent))
    try:
        results = asyncio.run(_Bench(folder, arguments).run())
    finally:
        shutil.rmtree(folder, ignore_errors=True)
    facts = {"folder": str(parent), "stores": f"2 of {arguments.stores}", **results}
    report(arguments, facts, pairs({name.replace("_", " "): it for name, it in facts.items()}))
    return 1 if results["not_committed"] else 0


class _Bench:
    """A single benchmark run."""

    def __init__(self, folder: Path, arguments: Namespace) -> None:
        self._kind: str = arguments.stores
        self._callers: int = arguments.callers
        self._seconds: float = arguments.seconds
        self._stores = {name: _store(self._kind, folder, name) for name in _NAMES}
        self._service = CoordinationService(self._stores, journal=folder / "journal.db")
        self._times: list[float] = []
        self._failed = 0

    async def run(self) -> dict[str, Any]:
        async with self._service:
            if self._kind == "sqlite":
                await self._put({"type": "execute", "statement": _TABLE})
                self._times.clear()
            begin = time.perf_counter()
            end = begin + self._seconds
            await asyncio.gather(*(self._call(number, end) for number in range(self._callers)))
            elapsed = time.perf_counter() - begin
        times = sorted(self._times) or [0.0]
        return {
            "callers": self._callers,
            "seconds": round(elapsed, 3),
            "committed": len(self._times),
            "not_committed": self._failed,
            "per_second": round(len(self._times) / elapsed, 1),
            "median_ms": round(times[len(times) // 2] * 1000, 3),
            "p99_ms": round(times[len(times) * 99 // 100] * 1000, 3),
        }

    async def _call(self, caller: int, end: float) -> None:
        number = 0
        while time.perf_counter() < end:
            number += 1
            key = f"{caller}-{number}"
            if self._kind == "sqlite":
                parameters = [key, number]
                operation = {"type": "execute", "statement": _INSERT, "parameters": parameters}
            else:
                operation = {"type": "put", "key": key, "value": str(number)}
            await self._put(operation)

    async def _put(self, operation: dict[str, Any]) -> None:
        begin = time.perf_counter()
        try:
            async with self._service.transaction() as tx:
                for name in _NAMES:
                    tx.add(name, **operation)
        except TransactionError:
            self._failed += 1
        else:
            self._times.append(time.perf_counter() - begin)


def _store(kind: str, folder: Path, name: str) -> Any:
    if kind == "memory":
        return MemoryStore(name)
    if kind == "files":
        return FileStore(folder / name, name)
    return SqliteStore(folder / f"{name}.db", name)
