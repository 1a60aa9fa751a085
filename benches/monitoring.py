"""The cost of the console's overview and of a scrape, as a journal grows tenfold.

    python benches/monitoring.py [--finished 1000000] [--journal file] [--through-queue]

A service records a completed, a failed and a queued run. Their rows are copied until a tenth of the
finished runs have failed, and as many are waiting. The copies have no tickets in their queue;
`--through-queue` starts the waiting runs instead, which takes much longer. Nothing is cached
between the samples. Exits with 1 if a cost more than doubles.
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import sqlite3
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import server  # noqa: F401 (it adds the support code of the tests to the path)

from servers.postgres_cluster import PostgresCluster
from servers.server_places import free_port
from unanimity import CoordinationService, RaftConsensusService, durable
from unanimity._operate.console.router import Console
from unanimity._operate.control.handler import source_of
from unanimity._runtime.http_server import Request

_SAMPLES = 9
_KINDS = ("file", "postgres", "cluster")
# The copies of each state, per ten finished runs.
_SHARES = {"completed": 9, "failed": 1, "queued": 1}


@durable.workflow(queue=durable.Queue("imports", max_running=1))
async def ingest(fails: bool) -> None:
    """Finish immediately."""
    if fails:
        raise ValueError("the file is empty")


@dataclass
class Journal:
    """A journal of one kind. A cluster has one node, because every node has all data."""

    kind: str
    folder: Path
    server: PostgresCluster | None
    port: int

    @asynccontextmanager
    async def service(self, **options: Any) -> AsyncIterator[CoordinationService]:
        """Open it. The options are those of a node."""
        async with AsyncExitStack() as stack:
            if self.kind == "cluster":
                members = [f"a=127.0.0.1:{self.port}"]
                node = RaftConsensusService("a", members, data_dir=self.folder, **options)
                service = CoordinationService(
                    {}, await stack.enter_async_context(node), workflows=[ingest]
                )
            else:
                where = self.server.dsn() if self.server else self.folder / "journal.db"
                service = CoordinationService({}, journal=where, workflows=[ingest])
            yield await stack.enter_async_context(service)

    def execute(self, sql: str) -> list[str]:
        """Execute a statement while no service is open, and return the first column."""
        if self.server:
            return [row[0] for row in self.server.query("postgres", sql)]
        name = "journal.db" if self.kind == "file" else "archive.db"
        with closing(sqlite3.connect(self.folder / name, isolation_level=None)) as tables:
            tables.executescript("PRAGMA synchronous=OFF; PRAGMA cache_size=-400000")
            return [row[0] for row in tables.execute(sql)]

    def copy(self, state: str, numbers: range) -> None:
        """Copy the run with this state. Each copy has started a millisecond before the last."""
        pattern, id = f"'pattern-{state}'", f"'{state}-' || (100000000 + n)"
        tables = {"coordination_transactions": "coordination_id", "workflow_runs": "run_id"}
        earlier = "strftime('%Y-%m-%dT%H:%M:%f000+00:00', created_at, (-n / 1000.0) || ' seconds')"
        changes = {"created_at": earlier}
        columns = "SELECT name FROM pragma_table_info('{}')"
        if self.server:
            changes = {"created_at": "created_at - n * interval '1 ms'"}
            columns = (
                "SELECT column_name FROM information_schema.columns "
                "WHERE table_name = '{}' AND is_identity = 'NO'"
            )
        elif self.kind == "cluster":
            tables = {"coordinations": "id", "run_states": "id"}
            body = f"replace(replace(body, {pattern}, {id}), began, began - n * 1000)"
            changes = {
                "began": "began - n * 1000",
                "number": "n - number * 100000000",
                "body": body,
            }
        for table, key in tables.items():
            names = self.execute(columns.format(table))
            values = ", ".join({**changes, key: id}.get(it, it) for it in names)
            self.execute(
                f"WITH RECURSIVE copies(n) AS (SELECT {numbers.start + 1} UNION ALL "
                f"SELECT n + 1 FROM copies WHERE n < {numbers.stop}) "
                f"INSERT INTO {table} ({', '.join(names)}) "
                f"SELECT {values} FROM {table} CROSS JOIN copies WHERE {key} = {pattern}"
            )


async def _write_patterns(journal: Journal) -> None:
    async with journal.service(log_compaction_threshold=2) as service:
        for state in ("completed", "failed"):
            run = await service.start_workflow(ingest, state == "failed", id=f"pattern-{state}")
            await asyncio.gather(run.result(), return_exceptions=True)
        await service.get_queue("imports").pause()
        run = await service.start_workflow(ingest, False, id="pattern-queued")
        while (await run.describe()).process is not None:
            await asyncio.sleep(0.1)
        # A node archives the suspended run with its next snapshot.
        for limit in range(1, 10):
            await service.get_queue("imports").override(max_running=limit)


def _milliseconds(read: Callable[[], object], expected: str) -> float:
    times = []
    for _ in range(_SAMPLES):
        began = time.perf_counter()
        text = str(read())
        times.append(time.perf_counter() - began)
        if expected not in text:
            raise AssertionError(f"{expected!r} is missing from {text}")
    return min(times) * 1e3


async def _measure(journal: Journal, waiting: int, starts: range) -> tuple[float, float]:
    async with journal.service() as service:
        for first in range(0, len(starts), 100):
            batch = starts[first : first + 100]
            await asyncio.gather(*(service.start_workflow(ingest, False) for _ in batch))
        while 'coordination_workflow_runs{state="queued"} 0' not in service.metrics.render():
            await asyncio.sleep(0.5)
        console, count = (
            Console(source_of(service, asyncio.get_running_loop())),
            min(waiting + 1, 10_000),
        )
        overview = await asyncio.to_thread(
            _milliseconds, lambda: console(Request("GET", "/")).body, f'queued">{count:,}'
        )
        return overview, _milliseconds(service.metrics.render, f'state="queued"}} {count}')


async def _compare(journal: Journal, finished: int, through_queue: bool) -> bool:
    await _write_patterns(journal)
    results = []
    for tens in (range(finished // 100), range(finished // 100, finished // 10)):
        for state, share in _SHARES.items():
            if state != "queued" or not through_queue:
                journal.copy(state, range(tens.start * share, tens.stop * share))
        if journal.server:
            journal.execute("VACUUM ANALYZE")
        results.append(await _measure(journal, tens.stop, tens if through_queue else range(0)))
    pairs = list(zip(*results, strict=True))
    for name, (small, large) in zip(("overview", "scrape"), pairs, strict=True):
        print(
            f"| {journal.kind} | {name} | {small:.1f} ms | {large:.1f} ms | {large / small:.2f} |",
            flush=True,
        )
    return all(large <= 2 * small for small, large in pairs)


def main() -> int:
    """Print the fastest sample at a tenth of the size and at the full size, and their ratio."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--finished", type=int, default=1_000_000)
    parser.add_argument("--journal", action="append", choices=_KINDS)
    parser.add_argument("--through-queue", action="store_true")
    arguments, has_passed = parser.parse_args(), True
    logging.disable(logging.ERROR)
    for kind in arguments.journal or _KINDS:
        with ExitStack() as stack:
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            server = stack.enter_context(PostgresCluster()) if kind == "postgres" else None
            journal = Journal(kind, folder, server, free_port())
            has_passed &= asyncio.run(
                _compare(journal, arguments.finished, arguments.through_queue)
            )
    return 0 if has_passed else 1


if __name__ == "__main__":
    sys.exit(main())
