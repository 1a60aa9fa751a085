"""examples/killed.py prints the expected output, and the manual's picture matches it.

`UPDATE_DOCS=1` redraws the picture.
"""

from __future__ import annotations

import os
import re
import sys
from pathlib import Path

import forked
from suite import ROOT

PICTURE = ROOT / "docs" / "learn" / "killed.svg"


def run(*command: str) -> str:
    done = forked.run(
        [sys.executable, *command], capture_output=True, text=True, cwd=ROOT, timeout=120
    )
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout


def shown(path: Path) -> list[str]:
    """Return the bars and labels of a picture in order, without durations."""
    found = re.findall(r'<rect class="(\w+)"|>([^<>\n]+)</text', path.read_text(encoding="utf-8"))
    return [bar or text for bar, text in found if not text[:1].isdigit()]


def test_it_prints_the_expected_output() -> None:
    assert run("examples/killed.py") == (
        "killed by SIGKILL: True\n"
        "after the kill: rows ['Buy tea'], vector None\n"
        "after recovery: rows ['Buy tea'], vector [0.2, 0.7, 0.1]\n"
    )


def test_the_picture_shows_what_happens(tmp_path: Path) -> None:
    drawn = PICTURE if os.environ.get("UPDATE_DOCS") else tmp_path / "killed.svg"
    run("website/killed.py", str(drawn))
    assert shown(drawn) == shown(PICTURE)
    assert "killed, started again" in shown(drawn)
