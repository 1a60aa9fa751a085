"""Reduces the rows of single runs to medians, and compares the medians with goals.

Invariants: a median covers the runs of one subject with one number of callers; a goal without a
measurement counts as missed.
"""

from __future__ import annotations

import statistics
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from plan import Workload

Row = dict[str, Any]
_ABOUT = ("batch", "workload", "round", "subject", "callers", "failed")


@dataclass(frozen=True)
class Figure:
    """One figure over several runs."""

    median: float
    least: float
    greatest: float


@dataclass(frozen=True)
class Cell:
    """One subject at one number of callers."""

    subject: str
    callers: int
    runs: int
    figures: dict[str, Figure]


@dataclass(frozen=True)
class Verdict:
    """One goal, and whether it is met."""

    goal: str
    measured: str
    met: bool


def cells_of(rows: Iterable[Row]) -> list[Cell]:
    """Group by callers, then by subject, in the order of the plan's first round."""
    groups: dict[tuple[int, str], list[Row]] = {}
    for row in rows:
        if "failed" not in row:
            groups.setdefault((row["callers"], row["subject"]), []).append(row)
    cells = []
    for (callers, subject), group in groups.items():
        names = [name for name in group[0] if name not in _ABOUT]
        figures = {name: figure_of([row[name] for row in group]) for name in names}
        cells.append(Cell(subject, callers, len(group), figures))
    return sorted(cells, key=lambda cell: cell.callers)


def figure_of(values: list[float]) -> Figure:
    """Return the median, minimum and maximum of some runs."""
    return Figure(statistics.median(values), min(values), max(values))


def shortened(row: Row) -> Row:
    """Round a row's numbers to five significant digits for storage; more would be noise."""
    return {
        name: float(f"{each:.5g}") if isinstance(each, float) else each
        for name, each in row.items()
    }


def failures_of(rows: Iterable[Row]) -> list[str]:
    """List the cases that could not run, each reason once."""
    texts = {
        f"{row['subject']}"
        + (f" at {row['callers']}" if row.get("callers") else "")
        + f": {row['failed']}": None
        for row in rows
        if "failed" in row
    }
    return list(texts)


def verdicts_of(workload: Workload, cells: list[Cell]) -> list[Verdict]:
    """Compare the measurements with the workload's goals."""
    verdicts = []
    for compared, by_callers in workload.relative_goals.items():
        first = workload.subjects[0].name
        ours, peer = compared if isinstance(compared, tuple) else (first, compared)
        for callers, goal in by_callers.items():
            rate, other = (_median(cells, name, callers, "rate") for name in (ours, peer))
            times = None if rate is None or other is None else rate / other
            verdicts.append(
                Verdict(
                    f"{ours}, at {callers}: {goal:.3g}x {peer}",
                    "not measured" if times is None else f"{times:.2f}x",
                    times is not None and times >= goal,
                )
            )
    for (subject, callers), goal in workload.rates.items():
        rate = _median(cells, subject, callers, "rate")
        verdicts.append(
            Verdict(
                f"{subject}, at {callers}: {goal:,.0f} per second",
                "not measured" if rate is None else f"{rate:,.0f}",
                rate is not None and rate >= goal,
            )
        )
    for (subject, name), limit in workload.limits.items():
        found = [cell for cell in cells if cell.subject == subject and name in cell.figures]
        value = found[0].figures[name].median if found else None
        verdicts.append(
            Verdict(
                f"{subject}: {name} at most {limit:g}",
                "not measured" if value is None else f"{value:.3g}",
                value is not None and value <= limit,
            )
        )
    return verdicts


def _median(cells: list[Cell], subject: str, callers: int, name: str) -> float | None:
    for cell in cells:
        if cell.subject == subject and cell.callers == callers and name in cell.figures:
            return cell.figures[name].median
    return None
