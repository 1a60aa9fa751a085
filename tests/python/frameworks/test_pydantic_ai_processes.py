"""pydantic-ai agents in real processes, which are killed."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from itertools import takewhile
from pathlib import Path

import pytest

if sys.version_info < (3, 11):
    pytest.skip("platform: pydantic-ai needs Python 3.11", allow_module_level=True)
pytest.importorskip("pydantic_ai")
from operating.page_programs import run_program
from suite import ROOT, SUPPORT
from unanimity.contrib.pydantic_ai import send_answer
from unanimity.sync import CoordinationService

pytestmark = pytest.mark.long

CALLS = ["model 0", "find 2", "find 1", "find 0", "model 1", "ask", "lend", "model 2"]
OUTPUT = "find-0=0 find-1=10 find-2=20 lend=lent"


def run_until(point: str, folder: Path) -> list[str]:
    """Run the agent, kill it at this point, and return what it has printed."""
    command = [
        sys.executable,
        SUPPORT / "programs/pydantic_ai_program.py",
        folder / "journal.db",
        point,
    ]
    environment = {**os.environ, "PYTHONHASHSEED": "1" if point == "nowhere" else "2"}
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True) as process:
        try:
            return list(takewhile(lambda line: line != "ready", map(str.strip, process.stdout)))
        finally:
            process.kill()


def test_calls_that_finish_in_reverse_order_keep_their_results_after_a_kill(tmp_path: Path) -> None:
    assert run_until("tools", tmp_path) == CALLS[:4]
    assert run_until("nowhere", tmp_path) == [*CALLS[3:], OUTPUT]


def test_only_the_interrupted_model_request_is_repeated(tmp_path: Path) -> None:
    assert run_until("model", tmp_path) == CALLS[:5]
    assert run_until("nowhere", tmp_path) == [*CALLS[4:], OUTPUT]


def test_a_person_is_asked_once_and_can_answer_while_the_agent_is_down(tmp_path: Path) -> None:
    assert run_until("person", tmp_path) == CALLS[:6]
    with CoordinationService({}, journal=tmp_path / "journal.db", workflows=[]) as service:
        token = service.get_workflow("run").latest("tokens")
        assert send_answer(service, token, {"approvals": {"lend": True}})
        send_answer(service, token, {"approvals": {"lend": False}})
    assert run_until("nowhere", tmp_path) == [*CALLS[6:], OUTPUT]


def test_the_program_of_the_page_prints_what_it_shows(tmp_path: Path) -> None:
    page = ROOT / "docs/extensions/integrations/pydantic-ai.md"
    text = page.read_text(encoding="utf-8")
    program = "\n".join(re.findall(r"```python\n(.*?)```", text, re.S))
    shown = "".join(map("".join, re.findall(r"print\(.*\)  # (.*\n)|```text\n([^`]*)```", text)))
    ended = run_program(program, tmp_path)
    # That warning measures elapsed time, so it depends on the load of the machine.
    logged = [it for it in ended.stderr.splitlines() if "blocked the event loop" not in it]
    assert (ended.stdout, logged) == (shown, [])
