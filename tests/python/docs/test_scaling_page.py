"""scaling.md: its program prints what it says, and the simulation gives what it claims."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from operating.page_programs import programs_of, run_program
from suite import ROOT

TEXT = next((ROOT / "docs").rglob("scaling.md")).read_text()
# One shard per machine, because more shards take longer to simulate.
_SIMULATION = ["--groups", "100", "--count", "20000", "--leader-us", "100", "--follower-us", "40"]


def test_its_program_prints_what_is_shown(tmp_path: Path) -> None:
    ((program, shown),) = programs_of(TEXT)
    done = run_program(program, tmp_path)
    assert (done.returncode, done.stderr, done.stdout) == (0, "", shown)


@pytest.mark.long
def test_with_one_shard_for_each_machine_some_machine_has_three_times_the_load() -> None:
    done = subprocess.run(
        [sys.executable, str(ROOT / "benches" / "sharding.py"), *_SIMULATION],
        capture_output=True,
        text=True,
        timeout=300,
    )
    assert (done.returncode, done.stderr) == (0, "")
    assert "| 100 | by chance | 2.97x |" in done.stdout and "three times the average" in TEXT


def test_it_refuses_fewer_nodes_than_copies() -> None:
    script = str(ROOT / "benches" / "sharding.py")
    done = subprocess.run(
        [sys.executable, script, "--nodes", "2"], capture_output=True, text=True, timeout=60
    )
    assert done.returncode == 2 and "give at least 3" in done.stderr
