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


@pytest.mark.parametrize(
    ("mark", "part", "output"),
    [
        ("long(part='faults')", "faults", "4 passed"),
        ("long(prat='faults')", "faults", "takes one argument, part"),
        ("sampled(2)", None, "2 passed, 2 deselected"),
    ],
)
def test_the_argument_of_a_mark_is_never_ignored(tmp_path, mark, part, output):
    source = f"@pytest.mark.{mark}\n@pytest.mark.parametrize('n', range(4))\ndef test_it(n): pass"
    done = run_pytest(tmp_path, source, *([f"--part={part}"] if part else []))
    assert output in done.stdout + done.stderr, done.stdout
