"""Formats benchmark results: for the terminal after each workload, and as `benchmarks.md`.

    python benches/report.py        # reads target/bench/results.jsonl, writes the page
    python benches/report.py --kept # regenerates it from the committed results

The results are committed next to the page, as `benchmarks.jsonl`. The README's table and the plots
are generated from them too. Goals are shown only in the terminal.

Invariants: every figure comes from the results; the page says how each subject is set up, and which
workloads were measured together; a quick trial run is never published.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

from plan import WORKLOADS, Workload
from plots import plot
from summary import Cell, cells_of, failures_of, shortened, verdicts_of

_ROOT = Path(__file__).resolve().parent.parent
_PAGE = _ROOT / "docs" / "reference" / "benchmarks.md"
_KEPT = _PAGE.with_suffix(".jsonl")
_PLOTS = _PAGE.parent / "plots"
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
    "cpu_us": ("CPU us", "{:.1f}"),
    "server_cpu_us": ("server CPU us", "{:.1f}"),
    "connections": ("connections", "{:.0f}"),
    "memory_mib": ("memory MiB", "{:.0f}"),
    "journal_mib": ("journal MiB", "{:.0f}"),
    "ms": ("ms", "{:.1f}"),
    "times_small": ("large / small", "{:.2f}x"),
    "times_plain": ("one hop / plain", "{:.2f}x"),
    "us": ("us", "{:.1f}"),
    "mib": ("MiB", "{:.1f}"),
    "count": ("count", "{:.0f}"),
}
# The workloads in which both sides change the same rows through a pool.
_POOLED = ("w2", "w2-last")
_HEADLINE_CALLERS = (1, 64)
_THREE_STEPS = "a workflow of three steps with"
# For the README: a workload, a subject, its title, and a peer by its name here and there.
_HEADLINES = (
    (
        "order",
        "order",
        f"{_THREE_STEPS} an order as a pydantic model, journal in a file",
        "Restate, order",
        "Restate",
    ),
    ("order-postgres", "order", "the same, journal in PostgreSQL", "DBOS, order", "DBOS"),
    ("order-postgres", "order", "the same", "absurd, order", "Absurd"),
    ("w1", "workflow", f"{_THREE_STEPS} a number, journal in a file", "Restate", "Restate"),
    ("w1-postgres", "workflow", "the same, journal in PostgreSQL", "DBOS", "DBOS"),
    ("w1", "saga", "a saga of three steps with a number, journal in a file", "Restate", "Restate"),
    ("w1", "transaction", "a transaction over two stores in memory, journal in a file", "", ""),
    (
        "w1-postgres",
        "transaction",
        "the same, journal in PostgreSQL",
        "3 inserts",
        "three inserts by asyncpg",
    ),
    (
        "w2",
        "unanimity",
        "a transaction over two PostgreSQL databases",
        "asyncpg, one message, no log",
        "a hand-written asyncpg version without a log",
    ),
    (
        "w2-last",
        "unanimity, last resource",
        "a transaction over a PostgreSQL row and a file",
        "two plain writes",
        "two plain writes, which a crash can separate",
    ),
    ("w5", "unanimity, leader", "a decision on a cluster of three nodes", "etcd, aetcd", "etcd"),
)
# A run's length is set by the driver, except where it is what is measured.
_TIMED = ("sustained", "recovery")
# The page's sections, each with its workloads.
_TOPICS = {
    "Transactions": ("w2", "w2-far-1", "w2-far-5", "w2-last", "request", "w3", "w3n", "outbox"),
    "Sagas and workflows": (
        *("order", "order-postgres", "large-values"),
        *("w1", "w1-postgres", "w1-cluster", "processes", "workers"),
        *(f"workflow-{it}" for it in ("step", "replay", "message", "space", "asleep")),
        *(
            f"workflow-{it}"
            for it in ("queue", "queue-postgres", "scale", "idle", "stream", "lists")
        ),
    ),
    "Agent memory": ("turns", "turns-sqlite", "memory-graph"),
    "Consistent reads": ("reads", "searches", "writes-beside-reads"),
    "Locks": tuple(each.name for each in WORKLOADS if each.name.startswith("w4")),
    "The cluster": ("w5", "raft-restart", "raft-failover"),
    "The journal": ("group-commit", "sustained", "recovery"),
}
_PREFACE = """\
# Benchmarks

`make bench-docs` generates this page from the results of `make bench`. Do not edit it by hand.

## Method

The engine is a release build.
Each run is a separate process. Within a table, the systems take turns on one machine, and clients
and servers share its cores. Callers are tasks on one asyncio loop, each running one operation at a
time. Journals and databases are on disk with fsync, and unanimity uses a file journal unless noted.

Figures are medians of at least {rounds} runs of {seconds} s after a warm-up, except in tables
marked as a single run. The lowest and highest rates are in parentheses. "CPU us" and
"server CPU us" are the microseconds of processor time that the client and the server use per
operation. The journal writes to a log first and updates its tables later; "settled" rates include
the time until the tables are up to date.
`benchmarks.jsonl`, next to this page, records every run.
"""
_MIXED = """\
**Compare figures only within a table.** The workloads were measured in the batches below, which did
not all run on the same machine or at the same commit. The machine is recorded only for the latest
batch.
"""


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
        if name == "rate" and figure is not None:
            line += [form.format(each) for each in (figure.median, figure.least, figure.greatest)]
        elif name == "rate":
            line += ["", "", ""]
        else:
            line.append("" if figure is None else form.format(figure.median))
    return line


def page(facts: dict[str, Any], rows: list[dict[str, Any]]) -> str:
    """Generate the page."""
    measured = {
        workload.name: (workload, own)
        for workload in WORKLOADS
        if (own := [row for row in rows if row["workload"] == workload.name])
    }
    counts = [_rounds(own) for _, own in measured.values()]
    rounds = min((count for count in counts if count > 1), default=facts["rounds"])
    lengths = sorted({row.get("length", facts["seconds"]) for row in rows})
    parts = [_PREFACE.format(rounds=rounds, seconds=" or ".join(f"{it:g}" for it in lengths))]
    parts += [*_batches(facts, rows), _machine(facts), *_unmeasured(rows)]
    listed = {name for names in _TOPICS.values() for name in names}
    others = tuple(name for name in measured if name not in listed)
    for topic, names in {**_TOPICS, "Other measurements": others}.items():
        if sections := [_section(*measured[name]) for name in names if name in measured]:
            parts += [f"## {topic}\n", *sections]
    return "\n".join(parts)


def _rounds(rows: list[dict[str, Any]]) -> int:
    return 1 + max(int(row["round"]) for row in rows)


def _batches(facts: dict[str, Any], rows: list[dict[str, Any]]) -> list[str]:
    """List the workloads that were measured together; nothing if all of them were."""
    batches: dict[str, dict[str, None]] = {}
    for row in rows:
        batches.setdefault(row.get("date", facts["date"]), {})[f"`{row['workload']}`"] = None
    if len(batches) == 1:
        return []
    lines = [f"| {date} | {', '.join(batches[date])} |" for date in sorted(batches, reverse=True)]
    return [_MIXED, "\n".join(["| batch | workloads |", "| --- | --- |", *lines, ""])]


def _unmeasured(rows: list[dict[str, Any]]) -> list[str]:
    """Name the workloads that the run has left out."""
    measured = {row["workload"] for row in rows}
    names = ", ".join(f"`{each.name}`" for each in WORKLOADS if each.name not in measured)
    return [f"`make bench BENCH=NAME` also measures {names}.\n"] if names else []


def _machine(facts: dict[str, Any]) -> str:
    shown = [name for name in facts if name not in ("rounds", "seconds", "quick")]
    lines = [f"| {name} | {facts[name]} |" for name in shown]
    return "\n".join(["| machine and versions | |", "| --- | --- |", *lines, ""])


def _section(workload: Workload, rows: list[dict[str, Any]]) -> str:
    cells = cells_of(rows)
    is_single = _rounds(rows) == 1
    header, *lines = _condensed(*_table(workload, cells), has_range=not is_single)
    rule = ["---"] + ["---:"] * (len(header) - 1)
    about = f"Workload `{workload.name}`{', a single run' if is_single else ''}. {workload.note}"
    if workload.name in _POOLED and _has_unequal_pools(cells, *(it.subject for it in cells)):
        about += "The pools differed in size, so the rates with many callers are not comparable."
    text = [f"### {workload.title}", "", about.rstrip(), ""]
    shown = [each for each in workload.subjects if any(it["subject"] == each.name for it in rows)]
    setup = [f"- **{each.name}**: {each.how}." for each in shown if each.how]
    setup += [f"- Could not run {failure}" for failure in failures_of(rows)]
    text += [*setup, ""] if setup else []
    text += ["| " + " | ".join(line) + " |" for line in [header, rule, *lines]]
    if len({cell.callers for cell in cells if "rate" in cell.figures}) > 1:
        text += ["", f"![Rates of {workload.name}](plots/{workload.name}.svg)"]
    return "\n".join([*text, ""])


def _condensed(header: list[str], lines: list[list[str]], *, has_range: bool) -> list[list[str]]:
    """Return a table for the page, with the range of each rate in the rate's cell."""
    kept = [name for name in header if name not in ("lowest", "highest")]
    table = [kept]
    for line in lines:
        cells = dict(zip(header, line, strict=True))
        if has_range and cells.get("lowest"):
            cells["per second"] += f" ({cells['lowest']}-{cells['highest']})"
        table.append([cells[name] for name in kept])
    return table


def _has_unequal_pools(cells: list[Cell], *subjects: str) -> bool:
    """Whether pools of different sizes make the rates with many callers incomparable."""
    busy = (it for it in cells if it.subject in subjects and it.callers == _HEADLINE_CALLERS[1])
    return len({it.figures["connections"].median for it in busy}) > 1


def readme_table(rows: list[dict[str, Any]]) -> str:
    """The headlines: ours and one peer, for a single caller and for many."""
    few, many = _HEADLINE_CALLERS
    lines = [
        f"| per second | {few} caller | {many} callers | compared with | {few} caller "
        f"| {many} callers |",
        "| --- | ---: | ---: | --- | ---: | ---: |",
    ]
    for name, ours, title, peer, known_as in _HEADLINES:
        # A number flatters a workflow, so it is shown only if the order was not measured.
        if ours == "workflow" and any(row["workload"] == "order" for row in rows):
            continue
        cells = cells_of(row for row in rows if row["workload"] == name)
        rates = {
            (cell.subject, cell.callers): f"{cell.figures['rate'].median:,.0f}"
            for cell in cells
            if "rate" in cell.figures
        }
        if name in _POOLED and _has_unequal_pools(cells, ours, peer):
            rates[peer, many] = "unequal pools"
        if (ours, few) in rates:
            own, other = ([rates.get((it, n), "") for n in (few, many)] for it in (ours, peer))
            lines.append(f"| {' | '.join([title, *own, known_as, *other])} |")
    return "\n".join(lines)


def readme_with(text: str, table: str) -> str:
    """Return the README with that table inserted."""
    before, first, rest = text.partition(_MARKS[0])
    _, last, after = rest.partition(_MARKS[1])
    if not first or not last:
        raise ValueError(f"the README has no place for the table: {' … '.join(_MARKS)}")
    return f"{before}{first}\n\n{table}\n\n{last}{after}"


def plots_of(rows: list[dict[str, Any]]) -> dict[str, str]:
    """Return a plot for each workload that ran with several numbers of callers, by file name."""
    pictures = {}
    for workload in WORKLOADS:
        cells = cells_of(row for row in rows if row["workload"] == workload.name)
        with_rates = [cell for cell in cells if "rate" in cell.figures]
        if len({cell.callers for cell in with_rates}) > 1:
            pictures[f"{workload.name}.svg"] = plot(workload.title, with_rates)
    return pictures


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
        sys.exit("nothing was measured yet; run `make bench` first")
    facts, rows = read_results(source)
    if facts["quick"]:
        sys.exit("the last run was a quick one, which shows nothing; run `make bench` first")
    if not from_kept:
        _KEPT.write_text(_kept_lines(facts, rows))
        facts, rows = read_results(_KEPT)
    _PAGE.write_text(page(facts, rows))
    _README.write_text(readme_with(_README.read_text(), readme_table(rows)))
    _PLOTS.mkdir(exist_ok=True)
    for name, picture in plots_of(rows).items():
        (_PLOTS / name).write_text(picture)
    print(f"wrote {_PAGE.relative_to(_ROOT)}, what belongs to it, and the README's table")


if __name__ == "__main__":
    main()
