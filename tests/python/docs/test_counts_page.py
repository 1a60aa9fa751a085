"""The instruction-count check fails when it should, and its page matches the recorded counts.

The recorded counts are those of a release build, so only `make bench-counts` compares with them.
"""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from suite import ROOT

pytestmark = pytest.mark.long

KEPT = ROOT / "benches/results/counts.jsonl"


def gate(*arguments: str | Path, timeout: float = 60) -> subprocess.CompletedProcess[str]:
    """Run the check on the given counts."""
    command = [sys.executable, ROOT / "benches" / "counts.py", *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=timeout)


def counted(folder: Path, times: float) -> Path:
    """Write the recorded counts, with the first path's count scaled."""
    facts, first, *rows = [json.loads(line) for line in KEPT.read_text().splitlines()]
    first["instructions"] = round(first["instructions"] * times)
    path = folder / "counted.jsonl"
    path.write_text("".join(json.dumps(row) + "\n" for row in [facts, first, *rows]))
    return path


def test_the_page_is_that_of_the_kept_counts(tmp_path: Path) -> None:
    done = gate("--accept", "--counted", KEPT, "--folder", tmp_path)
    assert done.returncode == 0, done.stderr
    assert (tmp_path / "counts.md").read_text() == KEPT.with_suffix(".md").read_text()
    assert (tmp_path / "counts.jsonl").read_text() == KEPT.read_text()


@pytest.mark.parametrize("times", [0.5, 1.0, 1.04])
def test_an_increase_of_up_to_5_percent_passes(tmp_path: Path, times: float) -> None:
    done = gate("--counted", counted(tmp_path, times))
    assert (done.returncode, done.stderr) == (0, "")


def test_a_regression_reports_both_counts_and_how_to_accept_it(tmp_path: Path) -> None:
    done = gate("--counted", counted(tmp_path, 1.06))
    first = json.loads(KEPT.read_text().splitlines()[1])
    before, now = first["instructions"], round(first["instructions"] * 1.06)
    assert done.returncode == 1
    assert f"{first['path']}: {before:,} instructions before, {now:,} now, 6.0% more" in done.stderr
    assert "make bench-counts ACCEPT=1" in done.stderr


def test_a_path_that_is_new_or_gone_fails_until_it_is_accepted(tmp_path: Path) -> None:
    facts, first, *rows = KEPT.read_text().splitlines(keepends=True)
    fewer = tmp_path / "counts.jsonl"
    fewer.write_text("".join([facts, *rows]))
    name = json.loads(first)["path"]
    gone, new = gate("--counted", fewer), gate("--counted", KEPT, "--folder", tmp_path)
    assert (gone.returncode, new.returncode) == (1, 1)
    assert f"{name}: is kept, and was not counted" in gone.stderr
    assert f"{name}: " in new.stderr and "nothing is kept of it" in new.stderr
    assert gate("--accept", "--counted", KEPT, "--folder", tmp_path).returncode == 0
    assert gate("--counted", KEPT, "--folder", tmp_path).returncode == 0


def test_a_checkout_without_a_build_is_not_compared(tmp_path: Path) -> None:
    done = gate("workflow", "--against", tmp_path)
    assert done.returncode == 2
    assert "has no built package" in done.stderr


@pytest.mark.skipif(shutil.which("valgrind") is None, reason="valgrind is not installed")
@pytest.mark.timeout(1_800)
@pytest.mark.parametrize("path", ["workflow: a number", "tables: a workflow with a number"])
def test_a_count_does_not_depend_on_time(path: str) -> None:
    def count(pause: float) -> int:
        done = gate(path, "--pause", str(pause), timeout=900)
        rows = [it for it in done.stdout.splitlines() if it.startswith(path)]
        assert rows, done.stderr
        _kept, now, *_ = rows[0].removeprefix(path).split()
        return int(now)

    # A journal updates its tables after 20 ms without a record.
    assert count(0.03) == pytest.approx(count(0), rel=0.02)
