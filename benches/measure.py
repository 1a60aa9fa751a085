"""Code shared by all cases: argument parsing, callers on one event loop, and measurement.

Invariants: every caller has exactly one operation in progress; the clock runs from the first
operation after the warm-up to the end of the last; CPU time covers the entire process, including
its threads, and is counted separately for all processes of a server.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import json
import os
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

Operation = Callable[[int], Awaitable[object]]
Row = dict[str, Any]


@dataclass(frozen=True)
class Case:
    """What the driver asks of a case."""

    subject: str
    callers: int
    seconds: float
    warm_up: float
    count: int
    folder: Path
    databases: tuple[str, ...]
    postmaster: int | None
    journal: str = "file"
    """The kind of journal, for cases that support several: "file", "postgres" or "cluster"."""
    lock_server: int | None = None
    """The process id of a second server."""
    has_threads: bool = False
    """Whether to divide the CPU time among the threads."""


Subject = Callable[[Case], Awaitable[Row]]


def main(subjects: Mapping[str, Subject]) -> None:
    """Run the subject that the command line names, and print its row."""
    case = arguments(list(subjects))
    row = asyncio.run(_awaited(subjects[case.subject], case))
    print(json.dumps(row))


async def _awaited(subject: Subject, case: Case) -> Row:
    return await subject(case)


def arguments(subjects: list[str]) -> Case:
    """Parse the command line of a case."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--subject", choices=subjects, required=True)
    parser.add_argument("--callers", type=int, default=1)
    parser.add_argument("--seconds", type=float, default=1.0)
    parser.add_argument("--warm-up", type=float, default=0.2)
    parser.add_argument("--count", type=int, default=1)
    parser.add_argument("--folder", type=Path, required=True)
    parser.add_argument("--database", action="append", default=[])
    parser.add_argument("--postmaster", type=int)
    parser.add_argument("--journal", choices=("file", "postgres", "cluster"), default="file")
    parser.add_argument("--lock-server", type=int)
    parser.add_argument("--threads", action="store_true")
    given = parser.parse_args()
    return Case(
        given.subject,
        given.callers,
        given.seconds,
        given.warm_up,
        given.count,
        given.folder,
        tuple(given.database),
        given.postmaster,
        given.journal,
        given.lock_server,
        given.threads,
    )


async def run_callers(case: Case, operation: Operation, helpers: Sequence[int] = ()) -> Row:
    """Warm up, then measure `case.callers` callers for `case.seconds`.

    `helpers` are the ids of other processes whose CPU time is the client's.
    """
    numbers = itertools.count()
    await _callers(case.callers, case.warm_up, operation, numbers)
    threads = _thread_counters(case, helpers)
    # Our own time is read last, because reading that of others takes milliseconds.
    server_cpu = server_cpu_seconds(case.postmaster)
    cpu = sum(map(server_cpu_seconds, helpers)) + time.process_time()
    started = time.perf_counter()
    latencies = await _callers(case.callers, case.seconds, operation, numbers)
    elapsed = time.perf_counter() - started
    cpu = time.process_time() + sum(map(server_cpu_seconds, helpers)) - cpu
    row = {
        "operations": len(latencies),
        "seconds": elapsed,
        "rate": len(latencies) / elapsed,
        "cpu_us": cpu * 1e6 / len(latencies),
        **percentiles(latencies),
    }
    if case.postmaster is not None:
        used = server_cpu_seconds(case.postmaster) - server_cpu
        row["server_cpu_us"] = used * 1e6 / len(latencies)
    if case.has_threads:
        since = _thread_counters(case, helpers) - threads
        row["threads"] = {name: count / len(latencies) for name, count in since.items()}
    return row


def _thread_counters(case: Case, helpers: Sequence[int]) -> Counter[str]:
    """Read the microseconds and the turns of this process's threads, and of other processes."""
    counters = Counter[str]()
    groups = [(None, os.getpid()), *(("other nodes", it) for it in helpers)]
    groups += [("server", case.postmaster or 0), ("lock server", case.lock_server or 0)]
    for group, process in groups if case.has_threads else ():
        for name, nanoseconds, turns in threads_of(process, children=group is not None):
            counters[f"{group or name}: us"] += nanoseconds // 1000
            counters[f"{group or name}: turns"] += turns
    return counters


async def _callers(
    callers: int, seconds: float, operation: Operation, numbers: Iterator[int]
) -> list[float]:
    latencies: list[float] = []
    clock = time.perf_counter
    until = clock() + seconds

    async def caller() -> None:
        while (started := clock()) < until:
            await operation(next(numbers))
            latencies.append(clock() - started)

    await asyncio.gather(*(caller() for _ in range(callers)))
    return latencies


def percentiles(latencies: list[float]) -> Row:
    """Return p50 and p99 in microseconds."""
    latencies.sort()
    last = len(latencies) - 1
    return {
        "p50_us": latencies[round(last * 0.50)] * 1e6,
        "p99_us": latencies[round(last * 0.99)] * 1e6,
    }


def server_cpu_seconds(postmaster: int | None) -> float:
    """Add up the CPU time of a process and its children, excluding those that have exited."""
    return sum(nanoseconds for _, nanoseconds, _ in threads_of(postmaster)) / 1e9


def threads_of(parent: int | None, *, children: bool = True) -> Iterator[tuple[str, int, int]]:
    """Yield the name of each thread, its CPU time in nanoseconds, and how often it has run."""
    for path in Path("/proc").glob("[0-9]*" if children else str(parent)) if parent else ():
        try:
            # The name in parentheses may contain anything, so fields are counted from its end.
            own_parent = int((path / "stat").read_text().rpartition(")")[2].split()[1])
            if parent in (int(path.name), own_parent):
                # Avoid the ticks in `stat`, whose rounding errors dominate with many processes. A
                # process's own file counts only its first thread.
                for task in (path / "task").iterdir():
                    nanoseconds, _, turns = map(int, (task / "schedstat").read_text().split())
                    yield (task / "comm").read_text().strip(), nanoseconds, turns
        except (OSError, ValueError):
            continue  # it has just exited
