"""Runs short programs in subprocesses, to test behaviour that is only visible from outside.

A program is Python source with the test kit on its path. It runs in a separate folder, which holds
its journal.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import textwrap
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import forked
from suite import python_path, sized

# An unclosed service causes a warning, like an unclosed file.
DEVELOPMENT = ("-X", "dev", "-W", "error", "-W", "ignore:a service with")
# Detects a hang. The programs of the long suite do up to five times as much work.
PATIENCE = sized(gate=120.0, long=600.0)

PRELUDE = """
import asyncio, contextlib, gc, logging, os, signal, sys, threading, time, warnings
from boundary.stores import Gated, Plain, Stubborn
from ledger import Ledger, request
from unanimity import CoordinationService, Outcome, ServiceElsewhere, UnanimityError
from unanimity.stores import FileStore, MemoryStore, SqliteStore

def native():
    return {"memory": MemoryStore(), "files": FileStore("files"), "rows": SqliteStore("rows.db")}

def put(coordination_id, *stores):
    found = request(coordination_id, *stores)
    for operation in found.operations:
        operation["key"] = coordination_id
        operation["value"] = "1"
    return found

# Python 3.12 warns about any fork of a process with threads, which some programs test.
warnings.filterwarnings("ignore", "This process .* is multi-threaded", DeprecationWarning)
# Debug mode reports slow callbacks, which depend on the load of the machine.
logging.getLogger("asyncio").addFilter(lambda record: not str(record.msg).startswith("Executing "))
"""


@contextlib.contextmanager
def start(
    source: str, folder: Path, flags: Sequence[str] = (), via: Any = subprocess, **environment: str
) -> Iterator[subprocess.Popen[str]]:
    """Start a program in `folder` with its output piped, and kill it when the block exits."""
    folder.mkdir(parents=True, exist_ok=True)
    known = {**os.environ, "PYTHONPATH": python_path(), **environment}
    process = via.Popen(
        [sys.executable, *flags, "-c", PRELUDE + textwrap.dedent(source)],
        cwd=folder,
        env=known,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    with process:
        try:
            yield process
        finally:
            # A test that has failed does not wait for a program that may never end.
            process.kill()


def run(
    source: str, folder: Path, flags: Sequence[str] = (), **options: Any
) -> tuple[int, str, str]:
    """Run a program to completion, and return its exit code, stdout and stderr."""
    with start(source, folder, flags, **options) as process:
        try:
            output, complaints = process.communicate(timeout=PATIENCE)
        except subprocess.TimeoutExpired:
            process.kill()
            output, complaints = process.communicate()
            return (-1000, output, f"it did not end within {PATIENCE:g} s\n{complaints}")
    return (process.returncode, output, complaints)


# For programs that do not test how an interpreter starts or exits.
start_forked = partial(start, via=forked)
run_forked = partial(run, via=forked)


def line_of(process: subprocess.Popen[str], wanted: str) -> str:
    """Read what the program prints up to the line that starts with `wanted`."""
    assert process.stdout is not None
    for line in process.stdout:
        if line.startswith(wanted):
            return line.strip()
    process.wait(PATIENCE)
    complaints = process.stderr.read() if process.stderr else ""
    raise AssertionError(f"no line {wanted!r}; return code {process.returncode}\n{complaints}")
