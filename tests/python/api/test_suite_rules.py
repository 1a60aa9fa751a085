"""A run cannot pass if a test was skipped, was expected to fail, or escaped its timeout."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from suite import python_path

HANGS = """
import contextlib, signal

def test_hangs():
    for _ in range(2):
        with contextlib.suppress(BaseException):
            signal.pause()
"""


def run_pytest(folder, source, *options):
    (folder / "test_it.py").write_text(f"import pytest\n{source}")
    plugins = ["--disable-plugin-autoload", "-p", "timeout", "-p", "suite_rules"]
    return subprocess.run(
        [sys.executable, "-m", "pytest", *plugins, *options],
        cwd=folder,
        env={**os.environ, "PYTHONPATH": python_path()},
        capture_output=True,
        text=True,
        timeout=120,
    )


def test_a_test_that_suppresses_its_timeout_fails(tmp_path):
    done = run_pytest(tmp_path, HANGS, "--timeout=1", "-o", "timeout_func_only=true")
    assert done.returncode == 1 and "suppressed its timeout" in done.stdout, done.stdout


@pytest.mark.parametrize(
    ("mark", "code", "output"),
    [
        ("skip('no server')", 1, "unexpected skip"),
        ("skip('platform: needs root')", 0, "1 skipped"),
        ("xfail", 1, "xfail is not allowed"),
        ("long", 5, "add --part=all"),
    ],
)
def test_only_the_platform_excuses_a_test(tmp_path, mark, code, output):
    done = run_pytest(tmp_path, f"@pytest.mark.{mark}\ndef test_it(): assert False")
    assert done.returncode == code and output in done.stdout, done.stdout
