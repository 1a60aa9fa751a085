"""Generates the growth page: the quantities, their measurements, and any performance cliffs.

`growth.py` takes the measurements. Invariants: the page and its plots depend only on the rows; each
rate is shown with the minimum and maximum of its runs; a cliff is reported both under its quantity
and at the top.
"""

from __future__ import annotations

from dataclasses import dataclass
from itertools import pairwise
from typing import Any

from plots import curve
from summary import Figure, figure_of

Row = dict[str, Any]
_NAMES = ("rate", "p50_us", "p99_us", "cpu_us", "memory_mib")
# Work that falls by more than this from one point to the next, in every run, is a cliff.
_FALL_MAX = 1 / 3


@dataclass(frozen=True)
class Axis:
    """One quantity that grows."""

    name: str
    points: tuple[int, ...]
    callers: int
    """0 where the quantity is the number of callers."""
    unit: str
    """The unit of a second rate, shown next to coordinations per second; empty if there is none."""
    words: str

    def work(self, point: int) -> float:
        """How much one coordination does at a point, in the axis's unit."""
        return {"": 1.0, "MiB": point / 2**19}.get(self.unit, point)


AXES = (
    Axis(
        "concurrent coordinations",
        (1, 4, 16, 64, 256, 1_000, 4_000, 10_000),
        0,
        "",
        "Each caller runs one coordination at a time. `max_concurrent_coordinations` equals the "
        "number of callers.",
    ),
    Axis(
        "participants",
        (2, 5, 10, 20, 50),
        64,
        "participants",
        "The number of stores per coordination varies. Each store gets one operation. There are "
        "64 callers.",
    ),
    Axis(
        "operations",
        (1, 10, 100, 1_000),
        16,
        "operations",
        "The number of operations per coordination varies. The operations are spread over two "
        "stores, unless there is only one operation. There are 16 callers.",
    ),
    Axis(
        "bytes of a value",
        (1, 1_024, 32_768, 1_048_576),
        16,
        "MiB",
        "Each coordination puts two values of the given size into two MemoryStores. There are 16 "
        "callers. The values are also written to the journal, so the journal's disk limits the "
        "rate.",
    ),
    Axis(
        "finished coordinations",
        (0, 10_000, 100_000, 1_000_000),
        64,
        "",
        "The journal starts with the given number of finished coordinations. There are 64 callers.",
    ),
)


@dataclass(frozen=True)
class Large:
    """A large operation that a service runs while a bystander runs small ones."""

    name: str
    points: tuple[int, int]
    """A usual size, and ten times that."""


LARGE_THINGS = (
    Large("steps of a saga", (300, 3_000)),
    Large("keys of a request", (1_000, 10_000)),
    Large("lock waits in a chain", (300, 3_000)),
    Large("rows of a history", (1_000, 10_000)),
    Large("parked steps", (1_000, 10_000)),
    Large("MiB of a value", (5, 50)),
)
# The limit on the bystander's longest wait.
BYSTANDER_MS_MAX = 10


def figures(rows: list[Row], axis: Axis) -> dict[int, dict[str, Figure]]:
    """Return each figure at each point, over the runs that completed."""
    found = {}
    for point in axis.points:
        own = [row for row in rows if (row.get("axis"), row["point"]) == (axis.name, point)]
        if own := [row for row in own if "failed" not in row]:
            found[point] = {name: figure_of([row[name] for row in own]) for name in _NAMES}
    return found


def cliffs(rows: list[Row], axis: Axis) -> list[str]:
    """Describe the points at which throughput is much lower than at the previous point."""
    found, named = figures(rows, axis), []
    for before, after in pairwise(found):
        high, low = found[before]["rate"], found[after]["rate"]
        more = axis.work(after) / axis.work(before)
        fall = 1 - low.median * more / high.median
        if fall > _FALL_MAX and low.greatest * more < high.least:
            what = f"{axis.unit or 'coordinations'} a second"
            named.append(
                f"**Cliff** from {before:,} to {after:,} {axis.name}: {fall:.0%} fewer {what}."
            )
    return named


def page(facts: Row, rows: list[Row]) -> str:
    """Write the whole page."""
    shown = ("date", "cores", "processor", "memory GiB", "kernel", "journals on", "python")
    lines = [f"| {name} | {facts[name]} |" for name in shown]
    broken = [
        f"- {words}" for axis in AXES for words in [*cliffs(rows, axis), *_failed(rows, axis)]
    ]
    preface = f"""\
# Growth

`make bench-growth` writes this page. Do not edit it by hand. It shows how the rate and the memory
of one service change as one aspect of the workload grows. Unless a section says otherwise, the
service has a SQLite journal with fsync and two native `MemoryStore`s. Each row is measured in a
separate process. Figures are {_runs(facts["rounds"])}, shown with the lowest and
the highest rate. Memory is the peak usage of the process, including the interpreter.

| | |
| --- | --- |
"""
    broken += [f"- {words}" for words in held_up(rows)]
    cliff_list = ["", "## Bottlenecks", "", *(broken or ["None in these runs."]), ""]
    sections = [*(_section(rows, axis) for axis in AXES), *_beside(facts, rows)]
    return "\n".join([preface + "\n".join(lines), *cliff_list, *sections])


def _runs(rounds: int) -> str:
    return f"medians of {rounds} runs" if rounds > 1 else "those of a single run"


def held_up(rows: list[Row]) -> list[str]:
    """Describe the operations that failed or delayed the bystander for too long."""
    named = []
    for large in LARGE_THINGS:
        for point in large.points:
            own = [row for row in rows if (row.get("beside"), row["point"]) == (large.name, point)]
            failed = [row["failed"] for row in own if "failed" in row]
            named += [
                f"**Failed** at {point:,} {large.name}: {why}" for why in dict.fromkeys(failed)
            ]
            # The bystander makes so few calls that a percentile would hide a single stall.
            waits = [row["greatest_us"] / 1_000 for row in own if "failed" not in row]
            if waits and figure_of(waits).median > BYSTANDER_MS_MAX:
                wait = f"{figure_of(waits).median:,.1f} ms"
                during = f'while the workload "{large.name}" runs at size {point:,}'
                named.append(f"**Other callers wait** up to {wait} {during}.")
    return named


def _beside(facts: Row, rows: list[Row]) -> list[str]:
    """The section about the bystander; nothing if it was not measured."""
    if not any("beside" in row for row in rows):
        return []
    header = ["workload", "size", "duration s", "p50 ms", "p99 ms", "longest ms"]
    table = ["| " + " | ".join(header) + " |", "| --- |" + " ---: |" * (len(header) - 1)]
    for large in LARGE_THINGS:
        for point in large.points:
            own = [row for row in rows if (row.get("beside"), row["point"]) == (large.name, point)]
            if own := [row for row in own if "failed" not in row]:
                seconds = figure_of([row["seconds"] for row in own]).median
                waits = [
                    figure_of([row[name] / 1_000 for row in own]).median
                    for name in ("p50_us", "p99_us", "greatest_us")
                ]
                cells = [large.name, f"{point:,}", f"{seconds:,.2f}", *(f"{w:,.1f}" for w in waits)]
                table.append("| " + " | ".join(cells) + " |")
    words = (
        "While a service runs a large workload, another task on the same service and event loop "
        "changes a key of a MemoryStore every two milliseconds. The last three columns are the "
        "latency of that change. With many rows or keys, the longest delays come from Python code "
        "that adds 10,000 operations in a loop, and from Python's garbage collector. "
    )
    if measured := facts.get("beside"):
        words += (
            f"The figures are {_runs(measured['rounds'])}, measured on "
            f"{measured['date']} while other programs used {measured['others']:.1f} of "
            f"{facts['cores']} cores."
        )
    return ["\n".join(["## Latency during large workloads", "", words, "", *table, ""])]


def _failed(rows: list[Row], axis: Axis) -> list[str]:
    """List the failed runs, each reason once."""
    own = [row for row in rows if row.get("axis") == axis.name and "failed" in row]
    return list(
        dict.fromkeys(f"**Failed** at {row['point']:,} {axis.name}: {row['failed']}" for row in own)
    )


def _section(rows: list[Row], axis: Axis) -> str:
    header = [axis.name, "per second", "lowest", "highest"]
    header += [f"{axis.unit} /s"] if axis.unit else []
    header += ["p50 us", "p99 us", "CPU us", "memory MiB"]
    table = ["| " + " | ".join(header) + " |", "| " + " | ".join(["---:"] * len(header)) + " |"]
    for point, found in figures(rows, axis).items():
        rate = found["rate"]
        cells = [f"{each:,.0f}" for each in (point, rate.median, rate.least, rate.greatest)]
        cells += [f"{rate.median * axis.work(point):,.0f}"] if axis.unit else []
        cells += [f"{found[name].median:,.0f}" for name in ("p50_us", "p99_us")]
        cells += [f"{found['cpu_us'].median:,.1f}", f"{found['memory_mib'].median:,.0f}"]
        table.append("| " + " | ".join(cells) + " |")
    picture = f"![per second by {axis.name}](growth/{_file_of(axis)})"
    named = [line for words in cliffs(rows, axis) for line in (words, "")]
    title = f"## {axis.name.capitalize()}"
    return "\n".join([title, "", axis.words, "", *named, *table, "", picture, ""])


def _file_of(axis: Axis) -> str:
    return f"{axis.name.replace(' ', '-')}.svg"


def plots_of(rows: list[Row]) -> dict[str, str]:
    """Return a plot for each measured axis, by file name."""
    pictures = {}
    for axis in AXES:
        points = {point: found["rate"] for point, found in figures(rows, axis).items()}
        if points:
            title = f"Coordinations per second by {axis.name}"
            pictures[_file_of(axis)] = curve(title, points)
    return pictures
