"""Counts the instructions of every hot path with valgrind, and compares them with the baseline.

    python benches/counts.py            # exits 1 where a path takes over 5 % more than is kept
    python benches/counts.py request    # only the paths with one of these words in their name
    python benches/counts.py --accept   # keeps what it counts, and writes `counts.md` of it
    python benches/counts.py --against DIR   # compares with the release build of another checkout

Unlike times, counts do not depend on machine load. They do depend on the compiler, the libraries
and the interpreter, so the baseline records their versions, and differences are reported.

Invariants: only `--accept` changes the baseline; a path that is missing from either the baseline or
the run fails too, so that none gets lost.
"""

from __future__ import annotations

import argparse
import json
import os
import platform
import re
import statistics
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from counted_paths import ON_THE_LOOP, OPERATIONS, TABLES, TABLES_OPERATIONS

_ROOT = Path(__file__).resolve().parent.parent
_MORE_MAX = 0.05
_PYTHON_PATHS = (*ON_THE_LOOP, *TABLES)
_TOTAL = re.compile(r"^totals: (\d+)", re.MULTILINE)
_COLLECTED = re.compile(r"Collected : (\d+)")
_HOW_TO_ACCEPT = "If the change is worth it, keep the new counts: make bench-counts ACCEPT=1"
_PREFACE = """\
# Instruction counts

`make bench-counts ACCEPT=1` writes this page. Do not edit it by hand. It lists the number of
processor instructions that one operation takes in a release build, as counted by valgrind.
Unlike times, these numbers do not depend on the load of the machine. `make bench-counts` repeats
the count, and fails if an operation exceeds its figure by more than 5 %. The kernel is not
included, and neither are other threads, unless noted.

- **rules**: the state machine alone, from start to end.
- **engine**: a coordination over two stores in memory, with a journal that responds immediately.
- **locks**: the lock manager of one process. The deadlock figure is for the request that closes the
  cycle.
- **journal**: one record in a SQLite journal, from the append to the response after the sync.
- **request**, **decision record**, **end record**: checking a request; writing and reading
  JSON.
- **bridge**: one `await` in Python, including the interpreter and asyncio.
- **transaction**, **workflow**: the event loop's thread, for one transaction or one run of three
  steps, on a journal in memory. Python's clock is stopped, so no periodic work is included.
- **tables**: reading the records of such an operation from a file journal's log, and applying them
  to its tables, in all threads. The records of 200 operations are applied together.

For the bridge, transactions and workflows, the figure is the median of 55 operations. These
counts need Linux 6.12 or later, where a thread can ask not to be preempted for a whole operation.

`BENCH="transaction engine"` counts only the paths with these words. `BENCH="--against DIR"`
compares with another checkout instead of this page; run `make python RELEASE=1` there first.
`BENCH="--pause 0.06"` blocks for 60 ms in each transaction and step, to check that no count depends
on a timer.
"""

Counts = dict[str, int]
Facts = dict[str, str]


def main() -> None:
    """Count, and save or compare the results."""
    given = _arguments()
    kept_file = given.folder / "counts.jsonl"
    if given.counted:
        facts, counts = read_counts(given.counted)
    else:
        facts, counts = _facts(), _count_all(_ROOT, given.words, given.pause)
    if given.accept:
        kept_file.write_text(written(facts, counts))
        kept_file.with_suffix(".md").write_text(page(facts, counts))
        print(f"kept {len(counts)} paths in {kept_file}, and wrote the page beside it")
        return
    if given.against:
        kept_facts, kept = facts, _count_all(given.against.resolve(), given.words, given.pause)
    else:
        kept_facts, kept = read_counts(kept_file)
    kept = {path: count for path, count in kept.items() if _is_picked(path, given.words)}
    print(_screen_table(kept, counts))
    if troubles := troubles_of(kept, counts):
        troubles += [
            f"{name} is {facts[name]} now, and was {before}: that alone may change counts"
            for name, before in kept_facts.items()
            if facts.get(name, before) != before
        ]
        sys.exit("\n".join(["", *troubles, *([] if given.against else [_HOW_TO_ACCEPT])]))


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description="Instructions of every hot path.")
    parser.add_argument("words", nargs="*", metavar="WORD", help="count only paths with a WORD")
    parser.add_argument("--accept", action="store_true", help="keep what is counted")
    parser.add_argument("--counted", type=Path, help="a file of counts: nothing is counted")
    parser.add_argument("--against", type=Path, help="compare with the build in this checkout")
    parser.add_argument("--pause", type=float, default=0.0, help="seconds to block in each step")
    folder = _ROOT / "benches" / "results"
    parser.add_argument("--folder", type=Path, default=folder, help="where counts are kept")
    given = parser.parse_args()
    if given.words and given.accept:
        parser.error("--accept keeps the counts of all paths; give no words with it")
    if given.accept and (given.against or given.pause):
        parser.error("--accept cannot be combined with --against or --pause")
    # Otherwise the interpreter would find this checkout's package, and compare it with itself.
    if given.against and not any(given.against.glob("python/unanimity/_engine*.so")):
        parser.error(f"{given.against} has no built package; run `make python RELEASE=1` there")
    return given


def _is_picked(path: str, words: list[str]) -> bool:
    return not words or any(word in path for word in words)


def _facts() -> Facts:
    """Return what the counts depend on, apart from the code."""
    versions = {name: _version(_output([name, "--version"])) for name in ("rustc", "valgrind")}
    versions |= {"libc": platform.libc_ver()[1], "python": platform.python_version()}
    return {**versions, "Linux": _version(platform.release())}


def _version(text: str) -> str:
    found = re.search(r"\d[\w.]*", text)
    return found[0] if found else text


def _count_all(checkout: Path, words: list[str], pause: float) -> Counts:
    """Count the selected paths, one per core at a time; parallelism does not affect the counts."""
    jobs = {}
    # Listing the paths in Rust compiles them.
    if not words or set(words) - {*_PYTHON_PATHS, *(it.split(":")[0] for it in _PYTHON_PATHS)}:
        # With the wheel's features, Cargo reuses the package's build.
        bench = ["cargo", "bench", "--quiet", "--all-features", "--bench", "hot_path"]
        listed = _run([*bench, "--", "list"], checkout).stdout
        first, *rows = [json.loads(line) for line in listed.splitlines()]
        for row in rows:
            path = row["path"]
            jobs[path] = partial(_count_path, first["program"], path, row["operations"])
    # Otherwise each process would compile the modules under valgrind.
    _run([sys.executable, "-c", "import cases.replies, cases.order"], checkout)
    jobs |= {path: partial(_count_in_python, checkout, path, pause) for path in _PYTHON_PATHS}
    with ThreadPoolExecutor(len(os.sched_getaffinity(0))) as threads:
        begun = {path: threads.submit(job) for path, job in jobs.items() if _is_picked(path, words)}
        return {path: count.result() for path, count in begun.items()}


def _count_path(program: str, path: str, operations: int) -> int:
    toggle = "--toggle-collect=hot_path::counted*"
    return round(_collected([toggle, program, "run", path]) / operations)


def _count_in_python(checkout: Path, path: str, pause: float) -> int:
    command = [sys.executable, "-m", "cases.replies", path, str(pause)]
    if path in TABLES:
        # The first report covers the startup.
        return round(_reports(command, checkout, 2)[1] / TABLES_OPERATIONS)
    # With these options, each report covers only the calling thread.
    options = ["--separate-threads=yes", "--zero-before=getsid"]
    return round(statistics.median(_reports([*options, *command], checkout, OPERATIONS)))


def _reports(command: list[str], checkout: Path, expected: int) -> list[int]:
    """Return the instructions up to each call of `getpgrp`."""
    with tempfile.TemporaryDirectory() as folder:
        options = [f"--callgrind-out-file={folder}/part", "--dump-before=getpgrp"]
        _run(["valgrind", "--tool=callgrind", *options, *command], checkout)
        # Their names are `part.1`, or `part.1-01` with the number of a thread.
        parts = Path(folder).glob("part.*")
        in_order = sorted(parts, key=lambda it: int(it.suffix[1:].partition("-")[0]))
        totals = [int(total) for it in in_order for total in _TOTAL.findall(it.read_text())]
    if len(totals) != expected:
        raise SystemExit(f"valgrind made {len(totals)} of {expected} reports: {' '.join(command)}")
    return totals


def _collected(command: list[str]) -> int:
    callgrind = ["valgrind", "--tool=callgrind", "--callgrind-out-file=/dev/null"]
    done = _run([*callgrind, *command])
    found = _COLLECTED.search(done.stderr)
    if found is None or found[1] == "0":
        raise SystemExit(f"valgrind counted nothing in {' '.join(command)}:\n{done.stderr}")
    return int(found[1])


def _output(command: list[str]) -> str:
    return _run(command).stdout.strip()


def _run(command: list[str], checkout: Path = _ROOT) -> subprocess.CompletedProcess[str]:
    """Run a command with that checkout's package, and this checkout's cases."""
    path = f"{checkout / 'python'}:{_ROOT / 'benches'}"
    environment = {**os.environ, "PYTHONPATH": path, "PYTHONHASHSEED": "0"}
    try:
        done = subprocess.run(
            command, capture_output=True, text=True, cwd=checkout, env=environment
        )
    except FileNotFoundError:
        words = f"{command[0]} is not installed; valgrind is Debian's package of that name"
        raise SystemExit(words) from None
    if done.returncode != 0:
        raise SystemExit(f"{' '.join(command)} failed:\n{done.stderr.strip()[-2_000:]}")
    return done


def read_counts(path: Path) -> tuple[Facts, Counts]:
    """Return the tool versions, and the counts by path."""
    if not path.exists():
        raise SystemExit(f"there is no {path}; make bench-counts ACCEPT=1 writes it")
    first, *rows = [json.loads(line) for line in path.read_text().splitlines()]
    return first["facts"], {row["path"]: row["instructions"] for row in rows}


def written(facts: Facts, counts: Counts) -> str:
    """Format the counts for storage."""
    rows = [{"path": path, "instructions": count} for path, count in counts.items()]
    return "".join(json.dumps(row) + "\n" for row in [{"facts": facts}, *rows])


def page(facts: Facts, counts: Counts) -> str:
    """Format the counts for readers."""
    lines = [f"| {path} | {count:,} |" for path, count in counts.items()]
    table = ["| one operation | instructions |", "| --- | ---: |", *lines]
    versions = "Counted with " + ", ".join(f"{name} {words}" for name, words in facts.items()) + "."
    return "\n".join([_PREFACE, *table, "", versions, ""])


def troubles_of(kept: Counts, counts: Counts) -> list[str]:
    """Report the paths that have regressed, are new, or are missing."""
    troubles = []
    for path in [*kept, *(path for path in counts if path not in kept)]:
        if path not in counts:
            troubles.append(f"{path}: is kept, and was not counted")
        elif path not in kept:
            troubles.append(f"{path}: {counts[path]:,} instructions, and nothing is kept of it")
        elif counts[path] > kept[path] * (1 + _MORE_MAX):
            more = counts[path] / kept[path] - 1
            troubles.append(
                f"{path}: {kept[path]:,} instructions before, {counts[path]:,} now, {more:.1%} more"
            )
    return troubles


def _screen_table(kept: Counts, counts: Counts) -> str:
    width = max(map(len, counts))
    lines = [f"{'':{width}} {'kept':>9} {'now':>9}"]
    for path, count in counts.items():
        before = kept.get(path)
        change = "" if before is None else f"{count / before - 1:+7.1%}"
        lines.append(f"{path:{width}} {before or '-':>9} {count:>9} {change}")
    return "\n".join(lines)


if __name__ == "__main__":
    main()
