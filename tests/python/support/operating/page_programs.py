"""Runs the programs of a documentation page as a reader would, each in a separate process.

The page's own test compares their output with the page.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import forked

_PATIENCE = 120.0
_SHOWN = re.compile(r"```python\n(.*?)```\n\n```text\n(.*?)```", re.S)


def programs_of(text: str) -> list[tuple[str, str]]:
    """Each program whose output the next block shows, with that output."""
    return _SHOWN.findall(text)


def run_program(program: str, folder: Path, **environment: str) -> subprocess.CompletedProcess[str]:
    """Run a program in `folder`; a warning is an error."""
    return forked.run(
        [sys.executable, "-W", "error", "-c", program],
        capture_output=True,
        text=True,
        cwd=folder,
        env={**os.environ, **environment},
        timeout=_PATIENCE,
    )
