"""docs/learn is accurate: its programs, run in order in one folder, print what is shown."""

from __future__ import annotations

import re
import sys
from pathlib import Path

import forked
from operating.page_programs import programs_of, run_program
from suite import ROOT
from unanimity import CoordinationType

LEARN = ROOT / "docs" / "learn"
FIRST = (LEARN / "first-transaction.md").read_text(encoding="utf-8")


def test_every_program_of_the_first_transaction_prints_what_is_shown(tmp_path: Path) -> None:
    programs = programs_of(FIRST)
    assert len(programs) == FIRST.count("```python") == 3
    # The reader is asked to repeat the first program.
    for program, shown in [programs[0], *programs]:
        done = run_program(program, tmp_path)
        assert (done.returncode, done.stderr, done.stdout) == (0, "", shown)
    for command in re.findall(r"^unanimity (.*)$", FIRST, re.MULTILINE):
        run = [sys.executable, "-m", "unanimity", *command.split()]
        told = forked.run(run, capture_output=True, text=True, cwd=tmp_path, timeout=120)
        assert (told.returncode, told.stderr) == (0, "")
        assert "order-1" in told.stdout


def test_every_type_has_its_row() -> None:
    text = (LEARN / "which-type.md").read_text(encoding="utf-8")
    assert [kind.name for kind in CoordinationType if f"`{kind.name}`" not in text] == []


def test_the_explicit_request_prints_what_is_shown(tmp_path: Path) -> None:
    ((program, shown),) = programs_of((LEARN / "which-type.md").read_text(encoding="utf-8"))
    done = run_program(program, tmp_path)
    assert (done.returncode, done.stderr, done.stdout) == (0, "", shown)
