"""Formats benchmark results: for the terminal after each workload, and as `benchmarks.md`.

    python benches/report.py        # reads target/bench/results.jsonl, writes the page
    python benches/report.py --kept # regenerates it from the committed results

The results are committed next to the page, as `benchmarks.jsonl`. The README's tables are generated
from them too. Goals are shown only in the terminal.

Invariants: every figure comes from one complete batch, whose commit the page names; the page says
how each subject is set up; a quick trial run is never published.
"""

from __future__ import annotations

import json
import sys
from collections import Counter
from pathlib import Path
from typing import Any, NamedTuple

from plan import Workload
from published import FEW, MANY, PUBLISHED, SECTIONS
from summary import Cell, cells_of, failures_of, shortened, verdicts_of

_ROOT = Path(__file__).resolve().parent.parent
_PAGE = _ROOT / "docs" / "reference" / "benchmarks.md"
_KEPT = _PAGE.with_suffix(".jsonl")
_README = _ROOT / "README.md"
_MARKS = ("<!-- measured -->", "<!-- end of measured -->")
_RESULTS = _ROOT / "target" / "bench" / "results.jsonl"
_COLUMNS = {
    "rate": ("per second", "{:,.0f}"),
    "settled_rate": ("settled /s", "{:,.0f}"),
    "ordered_rate": ("ordered ids /s", "{:,.0f}"),
    "slowdown": ("slowdown", "{:.2f}x"),
    "seconds": ("seconds", "{:.2f}"),
    "start_seconds": ("in start() s", "{:.2f}"),
    "slowest_seconds": ("slowest s", "{:.2f}"),
    "p50_us": ("p50 us", "{:,.0f}"),
    "p99_us": ("p99 us", "{:,.0f}"),
    "cpu_us": ("CPU us", "{:,.0f}"),
    "server_cpu_us": ("server CPU us", "{:,.0f}"),
    "connections": ("connections", "{:.0f}"),
    "memory_mib": ("memory MiB", "{:.0f}"),
    "added_mb": ("added memory MB", "{:.0f}"),
    "journal_mib": ("journal MiB", "{:.0f}"),
    "ms": ("ms", "{:.1f}"),
    "times_small": ("large / small", "{:.2f}x"),
    "times_plain": ("one hop / plain", "{:.2f}x"),
    "us": ("us", "{:.1f}"),
    "mib": ("MiB", "{:.1f}"),
    "count": ("count", "{:.0f}"),
}
# A run's length is set by the driver, except where it is what is measured.
_TIMED = ("sustained", "recovery")
# Below this, a figure is shown with a decimal.
_SMALL = 10
_FACTS = (
    *("cores", "processor", "memory GiB", "load before", "journals on", "databases on", "python"),
    *("postgresql", "zookeeper", "asyncpg", "kazoo", "dbos", "absurd-sdk", "restate"),
    *("restate-sdk", "eventsourcing", "chromadb"),
)
_PREFACE = """\
# Benchmarks

`make bench-peers bench-docs` measures and generates this page. Do not edit it by hand.

## Method

All tables come from one batch, on a release build of commit `{commit}`.
Each run is a separate process. Within a table, the systems take turns on one machine, and clients
and servers share its cores. Callers are tasks on one asyncio loop, each running one operation at a
time. Journals and databases are on disk with fsync, and unanimity uses a file journal unless noted.

Figures are {runs} after a warm-up. Rates are measured for at least {seconds:g} s,
with their range in parentheses. "CPU us" and "server CPU us" are the microseconds of processor
time that the client and the server use per operation. `benchmarks.jsonl`, next to this page,
records every run. `make bench` measures further workloads, such as queues and recovery.
"""


class _Headline(NamedTuple):
    """A row of rates in the README."""

    workload: str
    subject: str
    title: str
    peers: dict[str, str]
    """The title of each peer, by its subject."""


_HEADLINES = (
    _Headline(
        "deployment-full",
        "unanimity",
        "a transaction over two Python stores, on PostgreSQL, ZooKeeper and Raft",
        {
            "by hand": "a plain script, without Raft",
            "tuned": "a tuned script, without Raft",
            "tuned, with Raft": "the tuned script, with Raft",
        },
    ),
    _Headline(
        "order",
        "order",
        "a workflow of three steps, journal in a file",
        {"Restate, order": "Restate"},
    ),
    _Headline(
        "order-postgres",
        "order",
        "a workflow of three steps, journal in PostgreSQL",
        {"DBOS, order": "DBOS", "absurd, order": "absurd"},
    ),
    _Headline(
        "w1", "transaction", "a transaction over two stores in memory, journal in a file", {}
    ),
    _Headline(
        "w2",
        "unanimity",
        "a transaction over two PostgreSQL databases",
        {"asyncpg, one message, no log": "a hand-written asyncpg version without a log"},
    ),
    _Headline(
        "w2-last",
        "unanimity, last resource",
        "a transaction over a PostgreSQL row and a file",
        {"two plain writes": "two plain writes, which a crash can separate"},
    ),
)


def screen_table(workload: Workload, rows: list[dict[str, Any]]) -> str:
    """Format a workload's results for the terminal."""
    header, lines = _table(workload, cells_of(rows))
    widths = [max(len(line[i]) for line in [header, *lines]) for i in range(len(header))]
    text = [f"\n{workload.title}"]
    for line in [header, *lines]:
        first = line[0].ljust(widths[0])
        rest = (cell.rjust(width) for cell, width in zip(line[1:], widths[1:], strict=True))
        text.append("  ".join([first, *rest]))
    for verdict in verdicts_of(workload, cells_of(rows)):
        text.append(f"{'met   ' if verdict.met else 'MISSED'} {verdict.goal} ({verdict.measured})")
    text += [f"CANNOT RUN  {each}" for each in failures_of(rows)]
    return "\n".join(text)


def _table(workload: Workload, cells: list[Cell]) -> tuple[list[str], list[list[str]]]:
    """The header and the lines: subject, callers, and every figure that was measured."""
    names = [name for name in _COLUMNS if any(name in cell.figures for cell in cells)]
    if workload.name not in _TIMED and "rate" in names:
        names = [name for name in names if name != "seconds"]
    has_rate = "rate" in names
    header = ["subject", "callers"] if has_rate else ["subject"]
    for name in names:
        header += [_COLUMNS[name][0]] + (["lowest", "highest"] if name == "rate" else [])
    return header, [_line(cell, names, has_rate) for cell in cells]


def _line(cell: Cell, names: list[str], has_rate: bool) -> list[str]:
    line = [cell.subject] + ([str(cell.callers)] if has_rate else [])
    for name in names:
        figure, form = cell.figures.get(name), _COLUMNS[name][1]
        if figure is not None and form == "{:,.0f}" and figure.median < _SMALL:
            form = "{:.1f}"
        if name == "rate" and figure is not None:
            line += [form.format(each) for each in (figure.median, figure.least, figure.greatest)]
        elif name == "rate":
            line += ["", "", ""]
        else:
            line.append("" if figure is None else form.format(figure.median))
    return line


def check_batch(facts: dict[str, Any], rows: list[dict[str, Any]]) -> None:
    """Raise ValueError unless the results are one complete batch of the published tables."""
    if "batch" not in facts or any(row.get("batch") != facts["batch"] for row in rows):
        raise ValueError("the results are not from one batch")
    if facts["quick"]:
        raise ValueError("the results are from a quick trial")
    # The page lists a run that has failed, but each case needs a figure.
    measured = {_case(row) for row in rows if "failed" not in row}
    if failures := failures_of(row for row in rows if _case(row) not in measured):
        raise ValueError(f"could not run {'; '.join(failures)}")
    runs = Counter(map(_case, rows))
    expected = {
        (workload.name, subject.name, callers): facts["rounds"]
        for workload in PUBLISHED
        for subject in workload.subjects
        for callers in workload.callers
    }
    for case in {**expected, **runs}:
        if runs[case] != expected.get(case, 0):
            raise ValueError(f"{case} has {runs[case]} runs, expected {expected.get(case, 0)}")


def _case(row: dict[str, Any]) -> tuple[str, str, int]:
    return row["workload"], row["subject"], row.get("callers", 0)


def page(facts: dict[str, Any], rows: list[dict[str, Any]]) -> str:
    """Generate the page."""
    machine = [f"| {name} | {facts[name]} |" for name in _FACTS]
    runs = f"medians of {facts['rounds']} runs" if facts["rounds"] > 1 else "those of a single run"
    preface = _PREFACE.format(runs=runs, **facts)
    parts = [preface, "| machine and versions | |", "| --- | --- |", *machine, ""]
    for title, workloads in SECTIONS.items():
        parts += [f"## {title}\n", *(_section(it, rows) for it in workloads)]
    return "\n".join(parts)


def _cells(rows: list[dict[str, Any]], workload: str) -> list[Cell]:
    return cells_of(row for row in rows if row["workload"] == workload)


def _section(workload: Workload, rows: list[dict[str, Any]]) -> str:
    own = [row for row in rows if row["workload"] == workload.name]
    header, *lines = _condensed(*_table(workload, cells_of(own)))
    rule = ["---"] + ["---:"] * (len(header) - 1)
    about = f"Workload `{workload.name}`. {workload.note}"
    text = [f"### {workload.title}", "", about.rstrip(), ""]
    text += [f"- **{each.name}**: {each.how}." for each in workload.subjects if each.how]
    text += [f"- A run failed, and is not counted: {it}" for it in failures_of(own)]
    return "\n".join([*text, "", *map(_markdown_row, [header, rule, *lines]), ""])


def _markdown_row(cells: list[str]) -> str:
    return f"| {' | '.join(cells)} |"


def _condensed(header: list[str], lines: list[list[str]]) -> list[list[str]]:
    """Return a table for the page, with the range of each rate in the rate's cell."""
    # These runs have too few operations for a 99th percentile.
    kept = [name for name in header if name not in ("lowest", "highest", "p99 us")]
    table = [kept]
    for line in lines:
        cells = dict(zip(header, line, strict=True))
        if cells.get("lowest"):
            cells["per second"] += f" ({cells['lowest']}-{cells['highest']})"
        table.append([cells[name] for name in kept])
    return table


def readme_table(rows: list[dict[str, Any]]) -> str:
    """The README's table of rates."""

    def rates(workload: str, *subjects: str) -> list[str]:
        """Return a cell for each number of callers, with a line for each subject."""
        found = {(it.subject, it.callers): it.figures["rate"] for it in _cells(rows, workload)}
        return [
            "<br>".join(f"{found[subject, callers].median:,.0f}" for subject in subjects)
            for callers in (FEW, MANY)
        ]

    callers = [f"{FEW} caller", f"{MANY} callers"]
    table = [["per second", *callers, "compared with", *callers], ["---", "---:", "---:"] * 2]
    for it in _HEADLINES:
        ours, theirs = rates(it.workload, it.subject), rates(it.workload, *it.peers)
        table.append([it.title, *ours, "<br>".join(it.peers.values()), *theirs])
    return "\n".join(map(_markdown_row, table))


def readme_with(text: str, table: str) -> str:
    """Return the README with that table inserted."""
    before, first, rest = text.partition(_MARKS[0])
    _, last, after = rest.partition(_MARKS[1])
    if not first or not last:
        raise ValueError(f"the README has no place for the table: {' … '.join(_MARKS)}")
    return f"{before}{first}\n\n{table}\n\n{last}{after}"


def read_results(path: Path) -> tuple[dict[str, Any], list[dict[str, Any]]]:
    """Return the description of the run, and its rows."""
    first, *rows = [json.loads(line) for line in path.read_text(encoding="utf-8").splitlines()]
    return first["facts"], rows


def _kept_lines(facts: dict[str, Any], rows: list[dict[str, Any]]) -> str:
    lines = [{"facts": facts}, *map(shortened, rows)]
    return "".join(json.dumps(line) + "\n" for line in lines)


def main() -> None:
    """Read the results, and write the files that are generated from them."""
    from_kept = "--kept" in sys.argv[1:]
    source = _KEPT if from_kept else _RESULTS
    if not source.exists():
        sys.exit("nothing was measured yet; run `make bench-peers` first")
    facts, rows = read_results(source)
    try:
        check_batch(facts, rows)
    except ValueError as error:
        sys.exit(f"cannot publish {source.relative_to(_ROOT)}: {error}; run `make bench-peers`")
    if not from_kept:
        _KEPT.write_text(_kept_lines(facts, rows))
        facts, rows = read_results(_KEPT)
    _PAGE.write_text(page(facts, rows))
    _README.write_text(readme_with(_README.read_text(), readme_table(rows)))
    print(f"wrote {_PAGE.relative_to(_ROOT)}, its results, and the README's table")


if __name__ == "__main__":
    main()
