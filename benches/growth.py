"""Measures how throughput and memory scale along each axis, and writes `growth.md`.

    python benches/growth.py [AXIS ...] [--rounds 3] [--quick]   # measures, writes the page
    python benches/growth.py --kept                              # writes it anew from what is kept

Every point runs in a separate process, and in each round the points of an axis run sequentially.
Invariants: `growth_page.py` generates the page from `growth.jsonl` alone; a failed point produces a
row with the reason and exit code 1, but does not affect other points.
"""

from __future__ import annotations

import argparse
import json
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from facts import machine_facts, others_seconds
from growth_page import AXES, LARGE_THINGS, Axis, Row, cliffs, held_up, page, plots_of
from summary import shortened

_ROOT = Path(__file__).resolve().parent.parent
_PAGE = _ROOT / "benches/results/growth.md"
_KEPT = _PAGE.with_suffix(".jsonl")
# Separate from the benchmarks' plots, which are generated from other results.
_PLOTS = _PAGE.with_suffix("")
_CASE_SECONDS_MAX = 600
# Selects the bystander measurements.
_BESIDE = "beside"


def main() -> None:
    """Measure what is asked for, and write the page."""
    given = _arguments()
    if not given.kept and not _measured(given):
        return
    first, *rows = [json.loads(line) for line in _KEPT.read_text().splitlines()]
    _PAGE.write_text(page(first["facts"], rows))
    _PLOTS.mkdir(exist_ok=True)
    for name, picture in plots_of(rows).items():
        (_PLOTS / name).write_text(picture)
    print(f"wrote {_PAGE.relative_to(_ROOT)}")
    raise SystemExit(1 if any("failed" in row for row in rows) else 0)


def _measured(given: argparse.Namespace) -> bool:
    """Measure, and return whether the results are complete and so may be saved."""
    facts = {**machine_facts(_ROOT / "target"), "rounds": given.rounds}
    rows: list[Row] = []
    started, busy = time.monotonic(), others_seconds()
    for number in range(given.rounds):
        rows += _round(number, given)
    seconds = time.monotonic() - started
    print(f"measured for {seconds:,.0f} s")
    others = (others_seconds() - busy) / seconds
    facts["beside"] = {"date": facts["date"], "rounds": given.rounds, "others": round(others, 2)}
    is_whole = not given.quick and not given.points and given.beside
    if is_whole and not given.axes:
        # The rest of the page stays as it was measured.
        first, *kept = [json.loads(line) for line in _KEPT.read_text().splitlines()]
        facts = first["facts"] | {"beside": facts["beside"]}
        rows = [*(row for row in kept if "beside" not in row), *rows]
    if is_whole and len(given.axes) in (0, len(AXES)):
        _KEPT.write_text("".join(json.dumps(row) + "\n" for row in [{"facts": facts}, *rows]))
        return True
    for words in [*(words for axis in given.axes for words in cliffs(rows, axis)), *held_up(rows)]:
        print(words)
    print("no page is written of a quick run, of some points, nor of some axes alone")
    if any("failed" in row for row in rows):
        raise SystemExit(1)
    return False


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description="How rate and memory go with size.")
    names = {axis.name.split()[0]: axis for axis in AXES}
    parser.add_argument("axes", nargs="*", metavar="AXIS", help=", ".join([*names, _BESIDE]))
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=1.0)
    parser.add_argument("--points", type=int, nargs="+", help="only these sizes")
    parser.add_argument("--quick", action="store_true", help="only see that everything runs")
    parser.add_argument("--kept", action="store_true", help="measure nothing")
    given = parser.parse_args()
    if unknown := set(given.axes) - {*names, _BESIDE}:
        parser.error(f"{', '.join(sorted(unknown))}: not an axis; there are {', '.join(names)}")
    given.beside = not given.axes or _BESIDE in given.axes
    given.axes = [names[name] for name in given.axes or names if name != _BESIDE]
    if given.quick:
        given.rounds, given.seconds = 1, 0.2
    return given


def _round(number: int, given: argparse.Namespace) -> Iterator[Row]:
    for axis in given.axes:
        for point in given.points or (axis.points[:2] if given.quick else axis.points):
            row = _run(axis, point, given.seconds)
            told = row.get("failed") or f"{row['rate']:,.0f} /s, {row['memory_mib']:,.0f} MiB"
            print(f"{number + 1}/{given.rounds} {axis.name} {point:,}: {told}", flush=True)
            yield {"axis": axis.name, "point": point, "round": number, **shortened(row)}
    for large in LARGE_THINGS if given.beside else ():
        for point in given.points or large.points[: 1 if given.quick else None]:
            row = _run_case(["cases.beside", "--thing", large.name, "--count", str(point)])
            told = row.get("failed") or (
                f"{row['seconds']:,.2f} s, others wait {row['p99_us'] / 1_000:,.1f} ms (p99), "
                f"{row['greatest_us'] / 1_000:,.1f} ms at most"
            )
            print(f"{number + 1}/{given.rounds} {large.name} {point:,}: {told}", flush=True)
            yield {"beside": large.name, "point": point, "round": number, **shortened(row)}


def _run(axis: Axis, point: int, seconds: float) -> Row:
    callers = axis.callers or point
    # With many callers, it takes longer for each to get a turn.
    seconds = max(seconds, callers / 5_000)
    command = ["cases.growth", "--subject", axis.name, "--callers", str(callers)]
    command += ["--seconds", str(seconds), "--count", str(point), "--warm-up", str(seconds / 4)]
    return _run_case(command)


def _run_case(arguments: list[str]) -> Row:
    """Run a module in its own process and folder, and return its row."""
    folder = Path(tempfile.mkdtemp(prefix="growth-", dir=_ROOT / "target"))
    command = [sys.executable, "-m", *arguments, "--folder", str(folder)]
    path = f"{_ROOT / 'python'}:{_ROOT / 'benches'}"
    try:
        done = subprocess.run(
            command,
            capture_output=True,
            text=True,
            env={"PYTHONPATH": path, "PATH": "/usr/bin:/bin"},
            timeout=_CASE_SECONDS_MAX,
        )
    except subprocess.TimeoutExpired:
        return {"failed": f"it took longer than {_CASE_SECONDS_MAX} s"}
    finally:
        shutil.rmtree(folder, ignore_errors=True)
    if done.returncode != 0:
        lines: list[str] = done.stderr.strip().splitlines()
        return {"failed": lines[-1][:300] if lines else f"exit code {done.returncode}"}
    row: dict[str, Any] = json.loads(done.stdout)
    return row


if __name__ == "__main__":
    main()
