"""Unmodified libraries survive kills in protected blocks, and in their restores."""

import json
import subprocess

import pytest

import suite

pytestmark = pytest.mark.long("clients")
PYTHON = suite.ROOT / "target/libraries-venv/bin/python"


@pytest.mark.parametrize("library", ["mem0", "lightrag", "langchain"])
def test_no_kill_tears_a_library(library, tmp_path):
    kills = suite.sized(gate=8, long=8, release=100)
    program = suite.SUPPORT / "crash/library_kills.py"
    command = [PYTHON, program, library, str(kills), str(suite.seed())]
    counts = json.loads(subprocess.check_output(command, cwd=tmp_path))
    assert counts["kills"] >= kills and counts["kills in a restore"]


def test_the_example_keeps_the_first_version(tmp_path):
    command = [PYTHON, suite.ROOT / "examples/protected_index.py"]
    printed = subprocess.check_output(command, cwd=tmp_path, text=True)
    assert printed == "['Ann likes tea', 'Ann lives in Rome'] 2\n"
