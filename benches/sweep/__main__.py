"""Runs the scenarios, and writes `results/sweep.md`.

    python -m sweep [SCENARIO ...] [--journal file] [--interface async] [--scale 10]

Invariants: every run of a scenario has a new journal and new stores; only a complete sweep
writes the page.
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import tempfile
import time
from collections.abc import Callable, Coroutine, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from facts import machine_facts, others_seconds

from servers.postgres_cluster import PostgresCluster
from sweep import extensions, service
from sweep.bench import Bench, Timing, without_loop

Scenario = Callable[[Bench], Coroutine[Any, Any, None]]
_PAGE = Path(__file__).resolve().parent.parent / "results/sweep.md"
# The usual size of each scenario.
_SIZES: dict[Scenario, int] = {
    service.requests: 20,
    service.operations: 50,
    service.appends: 50,
    service.events: 1_000,
    service.history: 1_000,
    service.trouble: 50,
    extensions.workflows: 30,
    extensions.memory: 200,
}
_JOURNALS = {"file": "file", "postgres": "PostgreSQL"}
_INTRODUCTION = """\
# Every feature, through each interface

`make bench-sweep` writes this page; `BENCH="memory --journal file"` prints some rows only.
Each scenario runs at its usual size and at ten times that size, with a new journal and new SQL stores, all in files or all in PostgreSQL.

| column | meaning |
| --- | --- |
| small, large | milliseconds for the whole input. A write or a command is timed once; of other reads, the fastest of three counts. A command includes the start of Python |
| growth | large / small, divided by the growth of the work: by 10, or by 1 in the rows marked †, whose work does not depend on n. Above 1, the time grows faster than the work |
| plain | milliseconds for the large input with sqlite3 or psycopg alone, which sync every commit. For a command, a Python script runs the query. Empty if there is no plain equivalent |
| ratio | large / plain. The plain code keeps no journal, takes no locks, is not atomic across stores, and reads smaller records, so the ratio is an upper bound of the overhead |

Measured on {date} at commit {commit}, on {cores} cores ({processor}), with Python {python} and {postgresql}.
The sweep took {seconds:.0f} s, and other programs used {others:.1f} cores meanwhile. Unless that is near 0, single figures can be off by a factor of two or more.
"""  # noqa: E501


def main() -> None:
    """Measure what is asked for. Write the page if that is everything."""
    scenarios = {it.__name__: it for it in _SIZES}
    parser = argparse.ArgumentParser(description="Time every feature through each interface.")
    parser.add_argument("names", nargs="*", metavar="SCENARIO", help=", ".join(scenarios))
    parser.add_argument("--journal", choices=_JOURNALS)
    parser.add_argument("--interface", choices=("async", "blocking"))
    parser.add_argument("--scale", type=int, default=1, help="multiply both sizes")
    given = parser.parse_args()
    if unknown := set(given.names) - set(scenarios):
        parser.error(f"{', '.join(sorted(unknown))}: not a scenario")
    # One scenario parks steps on purpose.
    logging.disable(logging.CRITICAL)
    journals = [given.journal] if given.journal else list(_JOURNALS)
    started, busy, lines = time.monotonic(), others_seconds(), list[str]()
    for name in given.names or scenarios:
        size = _SIZES[scenarios[name]] * given.scale
        columns = [_measure(scenarios[name], size, it, given.interface) for it in journals]
        section = list(_section(scenarios[name], size, journals, columns))
        print("\n".join(section), flush=True)
        lines += section
    if not (given.names or given.journal or given.interface or given.scale != 1):
        seconds = time.monotonic() - started
        others = (others_seconds() - busy) / seconds
        facts = machine_facts(Path(tempfile.gettempdir()))
        head = _INTRODUCTION.format(**facts, seconds=seconds, others=others)
        _PAGE.write_text(head + "\n".join(lines) + "\n")


def _measure(
    scenario: Scenario, size: int, journal: str, interface: str | None
) -> list[tuple[Timing, Timing]]:
    """Return the small and the large timing of each row, with a feature's rows together."""
    pairs: list[tuple[Timing, Timing]] = []
    with ExitStack() as stack:
        server = None
        if journal == "postgres":
            server = stack.enter_context(PostgresCluster(256, shared_buffers="256MB"))
        for each in [interface] if interface else ["async", "blocking"]:
            small, large = (
                _run(scenario, n, each == "blocking", server) for n in (size, 10 * size)
            )
            pairs += zip(small, large, strict=True)
    order = [small.feature for small, _ in pairs]
    return sorted(pairs, key=lambda pair: order.index(pair[0].feature))


def _run(
    scenario: Scenario, n: int, is_blocking: bool, server: PostgresCluster | None
) -> list[Timing]:
    async def run(folder: str) -> list[Timing]:
        bench = Bench(n, is_blocking, Path(folder), server)
        async with bench.stack:
            await scenario(bench)
        return bench.timings

    with tempfile.TemporaryDirectory(prefix="sweep-") as folder:
        timings: list[Timing] = (without_loop if is_blocking else asyncio.run)(run(folder))
        return timings


def _section(
    scenario: Scenario, size: int, journals: list[str], columns: list[list[tuple[Timing, Timing]]]
) -> Iterator[str]:
    yield f"\n## {scenario.__name__.title()}\n"
    yield f"n is {size:,} and {10 * size:,}. {scenario.__doc__}\n"
    heads = (f"{_JOURNALS[it]}: small | large | growth | plain | ratio" for it in journals)
    yield f"| feature | interface | {' | '.join(heads)} |"
    yield "| --- | --- |" + " ---: |" * 5 * len(journals)
    for pairs in zip(*columns, strict=True):
        first = pairs[0][0]
        cells = [first.feature + " †" * (first.work == 1), first.interface]
        for small, large in pairs:
            growth = large.seconds / small.seconds * small.work / large.work
            cells += [_number(small.seconds * 1e3), _number(large.seconds * 1e3), f"{growth:.1f}"]
            plain = large.plain
            cells += [_number(plain * 1e3), _number(large.seconds / plain)] if plain else ["", ""]
        yield f"| {' | '.join(cells)} |"


def _number(value: float) -> str:
    return f"{value:,.0f}" if value >= 10 else f"{value:.2g}"


if __name__ == "__main__":
    main()
