"""The benchmarks page and the README's tables match the recorded results."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from suite import ROOT

pytestmark = pytest.mark.long

PAGE = "docs/reference/benchmarks.md"
KEPT = "docs/reference/benchmarks.jsonl"
GENERATED = (PAGE, "README.md")


def kept_lines() -> list[dict[str, Any]]:
    return [json.loads(line) for line in (ROOT / KEPT).read_text().splitlines()]


def report(folder: Path, lines: list[dict[str, Any]]) -> str:
    """Publish these results in a copy of the repository. Returns the error message, if any."""
    # Other tests may be writing bytecode there.
    bytecode = shutil.ignore_patterns("__pycache__")
    shutil.copytree(ROOT / "benches", folder / "benches", ignore=bytecode)
    (folder / PAGE).parent.mkdir(parents=True)
    for name in GENERATED:
        shutil.copy(ROOT / name, folder / name)
    (folder / KEPT).write_text("".join(json.dumps(line) + "\n" for line in lines))
    command = [sys.executable, "benches/report.py", "--kept"]
    done = subprocess.run(command, capture_output=True, text=True, cwd=folder, timeout=120)
    assert bool(done.returncode) == bool(done.stderr)
    return done.stderr


def changed(folder: Path) -> list[str]:
    return [it for it in GENERATED if (folder / it).read_text() != (ROOT / it).read_text()]


def test_the_page_and_the_readme_are_those_of_the_results(tmp_path: Path) -> None:
    lines = kept_lines()
    assert report(tmp_path, lines) == ""
    assert changed(tmp_path) == []
    assert lines[0]["facts"]["commit"] in (ROOT / PAGE).read_text()


@pytest.mark.parametrize("figure", ["rate", "cpu_us"])
def test_other_results_give_other_tables(tmp_path: Path, figure: str) -> None:
    lines = [it | {figure: 2 * it[figure]} if figure in it else it for it in kept_lines()]
    assert report(tmp_path, lines) == ""
    # The README shows only rates.
    assert changed(tmp_path) == list(GENERATED if figure == "rate" else [PAGE])


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"batch": "earlier"}, "not from one batch"),
        ({"failed": "no server", "subject": "another"}, "no server"),
        ({"subject": "another"}, "runs, expected"),
    ],
)
def test_only_one_complete_batch_is_published(
    tmp_path: Path, change: dict[str, str], message: str
) -> None:
    *lines, last = kept_lines()
    assert message in report(tmp_path, [*lines, last | change])
    assert changed(tmp_path) == []


@pytest.mark.parametrize("workload", ["w2", "w2-last"])
def test_transactions_are_compared_with_equal_pools(workload: str) -> None:
    rows = [it for it in kept_lines()[1:] if it["workload"] == workload and "rate" in it]
    assert {(it["callers"], it["connections"]) for it in rows} == {(1, 2), (64, 16)}
