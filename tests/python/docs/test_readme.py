"""The README is accurate: its programs run and print what it says, its commands and links exist."""

from __future__ import annotations

import argparse
import re
from pathlib import Path

import pytest

from operating.page_programs import run_program
from suite import ROOT
from unanimity.cli.parser import build_parser

TEXT = (ROOT / "README.md").read_text()
# A program, and the output that the next block shows for it.
PROGRAMS = re.findall(r"```python\n(.*?)```(?:\n\n```text\n(.*?)```)?", TEXT, re.S)
COMMANDS = [
    line for block in re.findall(r"```sh\n(.*?)```", TEXT, re.S) for line in block.splitlines()
]
INLINE = [code for code in re.findall(r"`([^`\n]+)`", TEXT) if code.startswith(("make ", "unan"))]


@pytest.mark.parametrize("index", range(len(PROGRAMS)))
def test_every_program_runs_and_prints_what_is_shown(index: int, tmp_path: Path) -> None:
    program, shown = PROGRAMS[index]
    done = run_program(program, tmp_path)
    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout == shown


def test_there_is_something_to_check() -> None:
    assert PROGRAMS
    assert all(shown for _, shown in PROGRAMS)
    commands = [it.partition("#")[0].strip() for it in COMMANDS]
    assert commands == ["make demo", "make test", "pip install ."]
    assert "result.raise_for_state()" in PROGRAMS[0][0]
    assert "await service.coordinate_transaction(" in PROGRAMS[0][0]


def verbs() -> dict[str, argparse.ArgumentParser]:
    for action in build_parser()._actions:
        if isinstance(action, argparse._SubParsersAction):
            return dict(action.choices)
    raise AssertionError("the parser has no verbs")


@pytest.mark.parametrize("command", sorted({*COMMANDS, *INLINE}))
def test_every_command_exists(command: str) -> None:
    tool, _, rest = command.partition(" ")
    word = rest.split()[0] if rest else ""
    if tool == "make":
        rules = "".join(it.read_text() for it in [ROOT / "Makefile", *ROOT.glob("make/*.mk")])
        targets = re.findall(r"^([a-z][\w-]*):", rules, re.M)
        assert word in targets
    elif tool == "unanimity":
        assert word in verbs()
        known = {name for action in verbs()[word]._actions for name in action.option_strings}
        assert set(re.findall(r"--[a-z-]+", rest)) <= known
    elif tool == "python":
        assert (ROOT / word).is_file()
    else:
        assert command.partition("#")[0].strip() == "pip install ."


@pytest.mark.parametrize("link", sorted(set(re.findall(r"\]\(([^)]+)\)", TEXT))))
def test_every_link_leads_somewhere(link: str) -> None:
    assert (ROOT / link.partition("#")[0]).exists()


@pytest.mark.parametrize("index", range(len(PROGRAMS)))
def test_every_program_runs_twice_in_a_cell(index: int, tmp_path: Path) -> None:
    program, shown = PROGRAMS[index]
    cell = re.sub(r"(?m)^.*  # in a notebook: ", "", program)
    kernel = f"""
import ast, asyncio
async def run():
    for _ in range(2):
        await eval(compile({cell!r}, "cell", "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT), globals())
asyncio.run(run())
"""
    done = run_program(kernel, tmp_path)
    assert (done.returncode, done.stderr, done.stdout) == (0, "", shown * 2)
