"""A test cannot escape its timeout by catching the exception."""

from __future__ import annotations

import os
import subprocess
import sys

from suite import python_path

HANGS = """
import contextlib, signal

def test_hangs():
    for _ in range(2):
        with contextlib.suppress(BaseException):
            signal.pause()
"""


def test_a_test_that_suppresses_its_timeout_fails(tmp_path):
    (tmp_path / "test_hangs.py").write_text(HANGS)
    plugins = ["--disable-plugin-autoload", "-p", "timeout", "-p", "suite_rules"]
    done = subprocess.run(
        [sys.executable, "-m", "pytest", *plugins, "--timeout=1", "-o", "timeout_func_only=true"],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": python_path()},
        capture_output=True,
        text=True,
        timeout=120,
    )
    assert done.returncode == 1 and "suppressed its timeout" in done.stdout, done.stdout
