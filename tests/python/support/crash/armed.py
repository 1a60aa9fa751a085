"""Runs the programs of the kill tests."""

from __future__ import annotations

import os
import subprocess
import sys

import forked
from suite import SUPPORT


def run_armed(
    module: str, arguments: list[str], armed: str = "", **more: str
) -> subprocess.CompletedProcess[str]:
    """Run a module of `crash`, armed at that crash point, with `more` in its environment."""
    if armed:
        more["UNANIMITY_CRASH_AT"] = armed
    command = [sys.executable, "-m", f"crash.{module}", *arguments]
    options = {"capture_output": True, "text": True, "timeout": 60}
    return forked.run(command, env={**os.environ, **more}, cwd=SUPPORT, **options)
