"""Formats the processor time of each thread and server, for `run.py --threads`."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from statistics import median
from typing import Any

# Linux keeps 15 characters of a thread's name.
_COLUMNS = {
    "Python": ("python",),
    "journal": ("unanimity-journ",),
    "locks and Raft": ("unanimity-worke", "unanimity-raft-", "unanimity-heart", "async-io"),
    "other nodes": ("other nodes",),
    "server": ("server",),
    "lock server": ("lock server",),
}


def thread_table(rows: Iterable[Mapping[str, Any]]) -> str:
    """Return the median microseconds per operation, and how often the threads woke for it."""
    runs: dict[tuple[str, int], list[Mapping[str, float]]] = defaultdict(list)
    for row in rows:
        if "threads" in row:
            runs[row["subject"], row["callers"]].append(row["threads"])
    lines = [["subject", "callers", *_COLUMNS], ["---", *["---:"] * (len(_COLUMNS) + 1)]]
    for (subject, callers), found in runs.items():
        lines.append([subject, str(callers), *(_cell(found, it) for it in _COLUMNS.values())])
    return "".join(f"| {' | '.join(line)} |\n" for line in lines)


def _cell(runs: list[Mapping[str, float]], names: tuple[str, ...]) -> str:
    time, turns = (
        median(sum(run.get(f"{name}: {unit}", 0) for name in names) for run in runs)
        for unit in ("us", "turns")
    )
    return f"{time:,.0f} ({turns:.1f})" if time >= 0.5 else ""
