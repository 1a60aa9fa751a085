"""docs/how-to/consistent-reads.md is accurate."""

from __future__ import annotations

from pathlib import Path

from operating.page_programs import programs_of, run_program
from suite import ROOT

PAGE = ROOT / "docs/how-to/consistent-reads.md"


def test_its_programs_print_what_is_shown(tmp_path: Path) -> None:
    programs = list(programs_of(PAGE.read_text(encoding="utf-8")))
    assert len(programs) == 2
    for program, shown in programs:
        done = run_program(program, tmp_path)
        assert (done.returncode, done.stderr, done.stdout) == (0, "", shown)
