"""A type checker finds mistakes in operations and wiring before a program runs."""

from __future__ import annotations

import re
import subprocess
import sys

import pytest

from suite import ROOT, SUPPORT


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("name", ["checked_by_editors.py", "checked_wiring.py", "checked_port.py"])
def test_mypy_finds_each_mistake_and_nothing_else(name: str) -> None:
    source = SUPPORT / "user_code" / name
    wrong = {
        number
        for number, line in enumerate(source.read_text().splitlines(), 1)
        if line.endswith("# wrong")
    }
    # The same checking options as `make lint`, so that its cache of the package is reused.
    options = ["--strict", "--no-error-summary", "--hide-error-context"]
    checked = subprocess.run(
        [sys.executable, "-m", "mypy", *options, str(source)],
        capture_output=True,
        text=True,
        cwd=ROOT,
    )
    found = {int(number) for number in re.findall(r"\.py:(\d+): error", checked.stdout)}
    assert found == wrong, checked.stdout + checked.stderr
