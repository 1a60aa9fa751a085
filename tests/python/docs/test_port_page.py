"""port.md is accurate: its files run, and its names exist."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

import unanimity
from operating.page_programs import run_program
from suite import ROOT

TEXT = (ROOT / "docs" / "learn" / "port.md").read_text(encoding="utf-8")


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    for name, content in re.findall(r"```\w+\n# (\w+\.\w+)\n(.*?)```", TEXT, re.S):
        (tmp_path / name).write_text(content)
    return tmp_path


def test_its_program_runs_all_five_types_and_can_be_repeated(folder: Path) -> None:
    ((program, shown),) = re.findall(
        r"```python\n(import [^`]*)```\n\n```text\n(.*?)```", TEXT, re.S
    )
    for _ in range(2):
        done = run_program(program, folder)
        assert (done.returncode, done.stderr, done.stdout) == (0, "", shown)


def test_its_test_passes_twice(folder: Path) -> None:
    program = "from test_facts import *\n" + "test_a_veto_changes_no_store()\n" * 2
    done = run_program(program, folder)
    assert (done.returncode, done.stderr) == (0, "")


def test_its_imports_exist() -> None:
    names = re.findall(r"`([A-Z]\w+)`", TEXT[TEXT.index("## 1.") : TEXT.index("## 2.")])
    assert names
    assert [it for it in names if not hasattr(unanimity, it)] == []
