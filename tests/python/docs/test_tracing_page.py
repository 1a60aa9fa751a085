"""The examples of tracing.md print what it shows, and the reference has every attribute."""

from __future__ import annotations

import re
from pathlib import Path

from operating.page_programs import run_program
from suite import ROOT

TEXT = (ROOT / "docs/extensions/integrations/tracing.md").read_text()
FILES = [
    ROOT / "python" / "unanimity" / name for name in ("_observe/tracing.py", "_observe/spans.py")
]
SOURCE = "".join(file.read_text() for file in FILES)


def test_its_program_runs_and_prints_what_is_shown(tmp_path: Path) -> None:
    program = "\n".join(re.findall(r"```python\n(.*?)```", TEXT, re.S))
    shown = "".join(map("".join, re.findall(r"print\(.*\)  # (.*\n)|```text\n([^`]*)```", TEXT)))
    done = run_program(program, tmp_path)
    assert (done.returncode, done.stderr) == (0, "")
    # Stores are called concurrently, so the order of their spans varies.
    assert sorted(done.stdout.splitlines()) == sorted(shown.splitlines())


def test_every_attribute_is_in_the_reference() -> None:
    attributes = set(re.findall(r'"((?:unanimity|error|db)\.[a-z_.]+)"', SOURCE))
    attributes -= {"unanimity.stores", "unanimity.tracing"}
    assert "error.type" in attributes
    reference = (ROOT / "docs/extensions/integrations/integration-reference.md").read_text()
    told = set(re.findall(r"`((?:unanimity|error|db)\.[a-z_.]+)`", reference))
    assert attributes == told - {"unanimity.engine", "unanimity.tracing"}
