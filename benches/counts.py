"""Counts the instructions of every hot path with valgrind, and compares them with the baseline.

    python benches/counts.py            # exits 1 where a path takes over 5 % more than is kept
    python benches/counts.py request    # only the paths with one of these words in their name
    python benches/counts.py --accept   # keeps what it counts, and writes `counts.md` of it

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
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

_ROOT = Path(__file__).resolve().parent.parent
_MORE_MAX = 0.05
# With repetitions few enough for valgrind. A second run with twice as many isolates their cost.
_REPLY_PATHS = {
    "bridge: a reply": 2_000,
    "bridge: a lock taken and released": 2_000,
    "workflow: a number": 200,
    "workflow: an order": 200,
}
_COLLECTED = re.compile(r"Collected : (\d+)")
_HOW_TO_ACCEPT = "If the change is worth it, keep the new counts: make bench-counts ACCEPT=1"
_PREFACE = """\
# Instruction counts

`make bench-counts ACCEPT=1` writes this page. Do not edit it by hand. It lists the number of
processor instructions that one operation takes in a release build, as counted by valgrind.
Unlike times, these numbers do not depend on the load of the machine. `make bench-counts` repeats
the count, and fails if an operation exceeds its figure by more than 5 %. The kernel and other
threads are not included.

- **rules**: the state machine alone, from start to end.
- **engine**: a coordination over two stores in memory, with a journal that responds immediately.
- **locks**: the lock manager of one process. The deadlock figure is for the request that closes the
  cycle.
- **journal**: one record in a SQLite journal, from the append to the response after the sync.
- **request**, **decision record**, **end record**: checking a request; writing and reading
  JSON.
- **bridge**: one `await` in Python, including the interpreter and asyncio.
- **workflow**: a run of three steps on a journal in memory, including all threads. Their periodic
  work is counted too, so count these on an idle machine.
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
        facts, counts = _facts(), _count_all(given.words)
    if given.accept:
        kept_file.write_text(written(facts, counts))
        kept_file.with_suffix(".md").write_text(page(facts, counts))
        print(f"kept {len(counts)} paths in {kept_file}, and wrote the page beside it")
        return
    kept_facts, kept = read_counts(kept_file)
    kept = {path: count for path, count in kept.items() if _is_picked(path, given.words)}
    print(_screen_table(kept, counts))
    if troubles := troubles_of(kept, counts):
        troubles += [
            f"{name} is {facts[name]} now, and was {before}: that alone may change counts"
            for name, before in kept_facts.items()
            if facts.get(name, before) != before
        ]
        sys.exit("\n".join(["", *troubles, _HOW_TO_ACCEPT]))


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description="Instructions of every hot path.")
    parser.add_argument("words", nargs="*", metavar="WORD", help="count only paths with a WORD")
    parser.add_argument("--accept", action="store_true", help="keep what is counted")
    parser.add_argument("--counted", type=Path, help="a file of counts: nothing is counted")
    folder = _ROOT / "docs" / "internals"
    parser.add_argument("--folder", type=Path, default=folder, help="where counts are kept")
    given = parser.parse_args()
    if given.words and given.accept:
        parser.error("--accept keeps the counts of all paths; give no words with it")
    return given


def _is_picked(path: str, words: list[str]) -> bool:
    return not words or any(word in path for word in words)


def _facts() -> Facts:
    """Return what the counts depend on, apart from the code."""
    versions = {name: _version(_output([name, "--version"])) for name in ("rustc", "valgrind")}
    return {**versions, "libc": platform.libc_ver()[1], "python": platform.python_version()}


def _version(text: str) -> str:
    found = re.search(r"\d[\w.]*", text)
    return found[0] if found else text


def _count_all(words: list[str]) -> Counts:
    """Count the selected paths, one per core at a time; parallelism does not affect the counts."""
    # With the wheel's features, Cargo reuses the package's build.
    bench = ["cargo", "bench", "--quiet", "--all-features", "--bench", "hot_path"]
    listed = _output([*bench, "--", "list"])
    program, *paths = [json.loads(line) for line in listed.splitlines()]
    paths = [each for each in paths if _is_picked(each["path"], words)]
    reply_paths = [path for path in _REPLY_PATHS if _is_picked(path, words)]
    with ThreadPoolExecutor(len(os.sched_getaffinity(0))) as threads:
        engine = threads.map(
            lambda each: _count_path(program["program"], each["path"], each["operations"]), paths
        )
        replies = threads.map(_count_reply, reply_paths)
        names = [each["path"] for each in paths]
        return dict(zip([*names, *reply_paths], [*engine, *replies], strict=True))


def _count_path(program: str, path: str, operations: int) -> int:
    toggle = "--toggle-collect=hot_path::counted*"
    return round(_collected([toggle, program, "run", path]) / operations)


def _count_reply(path: str) -> int:
    """Return the difference between two runs of one program, excluding startup and shutdown."""
    python = [sys.executable, "-m", "cases.replies", path]
    # Run without valgrind first, because the first run also compiles modules.
    _output([*python, "1"])
    replies = _REPLY_PATHS[path]
    few, many = (_collected([*python, str(count)]) for count in (replies, 2 * replies))
    return round((many - few) / replies)


def _collected(command: list[str]) -> int:
    callgrind = ["valgrind", "--tool=callgrind", "--callgrind-out-file=/dev/null"]
    done = _run([*callgrind, *command])
    found = _COLLECTED.search(done.stderr)
    if found is None or found[1] == "0":
        raise SystemExit(f"valgrind counted nothing in {' '.join(command)}:\n{done.stderr}")
    return int(found[1])


def _output(command: list[str]) -> str:
    return _run(command).stdout.strip()


def _run(command: list[str]) -> subprocess.CompletedProcess[str]:
    path = f"{_ROOT / 'python'}:{_ROOT / 'benches'}"
    environment = {**os.environ, "PYTHONPATH": path, "PYTHONHASHSEED": "0"}
    try:
        done = subprocess.run(command, capture_output=True, text=True, cwd=_ROOT, env=environment)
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
