"""The pages on workflows: their programs print what they say, and they name every function."""

from __future__ import annotations

import inspect
import sys
from pathlib import Path

import pytest

import forked
from operating.page_programs import programs_of, run_program
from suite import ROOT
from unanimity import durable

NAMES = [
    "workflows/first-workflow",
    "workflows/queues",
    "workflows/schedules",
    "workflows/debounce",
    "workflows/child-workflows",
    "workflows/streams",
    "workflows/runs-that-never-end",
    "workflows/pause-and-rerun",
    "memory/review-and-revert",
]
EXTENSIONS = ROOT / "docs" / "extensions"
PAGES = {name: (EXTENSIONS / f"{name}.md").read_text(encoding="utf-8") for name in NAMES}
REFERENCE = (EXTENSIONS / "workflows/workflow-reference.md").read_text(encoding="utf-8")
TEXT = "".join(PAGES.values()) + REFERENCE


@pytest.mark.parametrize("name", [it for it in NAMES if "asyncio.run(" in PAGES[it]])
def test_its_program_runs_and_prints_what_is_shown(name: str, tmp_path: Path) -> None:
    """`test_guides.py` runs the pages that consist of short examples."""
    ((program, shown),) = programs_of(PAGES[name])
    done = run_program(program, tmp_path)
    assert (done.returncode, done.stdout) == (0, shown)
    # The runs that fail are logged.
    is_first = name == "workflows/first-workflow"
    failure = "the run order-8 of order() has failed: ValueError: 10 is not enough"
    assert done.stderr.partition("\n")[0].endswith(failure) if is_first else not done.stderr


def test_every_function_and_every_option_of_a_step_is_on_it() -> None:
    missing = [name for name in durable.__all__ if f"durable.{name}" not in TEXT]
    # What `start_workflow` returns, and what `result()` may raise, are in the reference.
    assert missing == ["StepFailed", "WorkflowRun"]
    options = list(inspect.signature(durable.step).parameters)[1:]
    assert [name for name in options if f"| `{name}=" not in TEXT] == []


def test_the_agent_resumes_after_a_kill(tmp_path: Path) -> None:
    example = ROOT / "examples" / "agent_workflow.py"
    done = forked.run(
        [sys.executable, "-W", "error", str(example), str(tmp_path)],
        capture_output=True,
        text=True,
        timeout=120,
        check=True,
    )
    assert done.stderr == ""
    assert done.stdout.count("the model reads") == 2
    assert done.stdout.endswith("file: Ann drinks green tea\n")
