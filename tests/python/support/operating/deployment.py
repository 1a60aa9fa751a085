"""Runs `examples/deployment` in real processes, and derives later releases from its source.

The example's `reports.py` is replaced with one that appends each side effect to a log.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import subprocess
import sys
import time
import urllib.error
import urllib.request
from dataclasses import dataclass
from pathlib import Path

from servers.server_places import free_port
from suite import ROOT
from waiting import eventually

EXAMPLE = ROOT / "examples" / "deployment"
TICK_SECONDS = 0.5
_REPORTS = """
import asyncio, os, time

def note(*words):
    with open(os.environ["EFFECTS"], "a") as log:
        log.write(" ".join(map(str, (*words, os.getpgrp()))) + "\\n")

def render(report):
    note("begin", "render", report)
    time.sleep(0.15)
    note("end", "render", report)
    return report

async def announce(report):
    note("begin", "announce", report)
    await asyncio.sleep(0.05)
    note("end", "announce", report)

def remove_old(at):
    note("begin", "tick", at.timestamp())
    note("end", "tick", at.timestamp())
"""
_NEW_NAMES = """
build_report = durable.workflow(name="build_report", queue=rendering, key="customer")(
    make_report.function
)
clean = durable.workflow(name="clean")(tidy.function)
service = make_service([build_report, clean, make_report, tidy])"""
# The edits that lead to each release from the previous one: a file, the old text and the new text.
_EDITS = [
    [("schedules.py", 'cron="30 2 * * *"', f'every_seconds={TICK_SECONDS}, missed="all"')],
    [
        ("worker.py", "report: str) -> str", "report: str, pages: int = 1) -> str"),
        ("web.py", "customer, report, id=", "customer, report, pages=2, id="),
    ],
    [("worker.py", "max_running=4, max_per_process=2", "max_running=2, max_per_process=1")],
    [
        ("worker.py", "service = make_service([make_report, tidy])", _NEW_NAMES),
        ("worker.py", "max_running=2, max_per_process=1", "max_running=5, max_per_process=3"),
        ("web.py", 'remote("make_report"', 'remote("build_report"'),
        ("schedules.py", 'remote("tidy")', 'remote("clean")'),
    ],
    [("worker.py", "clean, make_report, tidy]", "clean]")],
]
LIMITS = [(4, 2), (4, 2), (2, 1), (5, 3), (5, 3)]
"""`max_running` and `max_per_process` of each release."""


def write_releases(folder: Path) -> list[Path]:
    """Create the folders of all releases."""
    releases, previous = [], EXAMPLE
    for number, edits in enumerate(_EDITS):
        release = folder / f"release-{number}"
        previous = shutil.copytree(previous, release, ignore=shutil.ignore_patterns("__pycache__"))
        (release / "reports.py").write_text(_REPORTS)
        for name, old, new in edits:
            text = (release / name).read_text()
            assert text.count(old) == 1, (name, old)
            (release / name).write_text(text.replace(old, new))
        releases.append(release)
    return releases


def request(port: int, path: str, method: str = "GET") -> tuple[int, str]:
    """Return the status and the body, or 0 if there was no response."""
    asked = urllib.request.Request(f"http://127.0.0.1:{port}{path}", method=method)
    try:
        with urllib.request.urlopen(asked, timeout=20) as response:
            return response.status, response.read().decode()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read().decode()
    except OSError as error:
        return 0, str(error)


@dataclass
class Server:
    """A command in its own process group, whose id is that of the process."""

    process: subprocess.Popen[bytes]
    port: int

    def until_ready(self) -> Server:
        def is_ready() -> bool:
            assert self.process.poll() is None, "the server has exited"
            time.sleep(0.05)
            return request(self.port, "/ready")[0] == 200

        eventually(is_ready, "the readiness of a server")
        return self

    def stop(self) -> int:
        self.process.terminate()
        return self.process.wait(60)

    def kill(self) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()


class Site(contextlib.ExitStack):
    """Starts the commands of a release. Their output goes to `output.log`."""

    def __init__(self, folder: Path, journal: str) -> None:
        super().__init__()
        self.effects, self.output = folder / "effects.log", folder / "output.log"
        self.effects.touch()
        self._environment = {
            **os.environ,
            **{
                "JOURNAL": journal,
                "EFFECTS": str(self.effects),
                "REPORTS": str(folder / "reports"),
            },
        }

    def start(
        self,
        release: Path,
        *arguments: object,
        port: int = 0,
        variables: dict[str, str] | None = None,
    ) -> Server:
        with self.output.open("ab") as output:
            process = subprocess.Popen(
                [sys.executable, *map(str, arguments)],
                cwd=release,
                env={**self._environment, **(variables or {})},
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        server = Server(process, port)
        self.callback(lambda: process.returncode is None and server.kill())
        return server

    def run(self, release: Path, *arguments: str) -> int:
        return self.start(release, *arguments).process.wait(60)

    def worker(self, release: Path, *options: str) -> Server:
        port = free_port()
        command = ("-m", "unanimity", "worker", "worker:service", "--listen", f"127.0.0.1:{port}")
        return self.start(release, *command, *options, port=port)

    def web(self, release: Path) -> Server:
        port = free_port()
        options = ("--workers", 2, "--port", port, "--log-level", "warning")
        return self.start(release, "-m", "uvicorn", "web:app", *options, port=port)

    def note(self, *words: object) -> None:
        """Add an event of the test to the log of side effects."""
        with self.effects.open("a") as log:
            log.write(" ".join(map(str, words)) + "\n")

    def lines(self) -> list[list[str]]:
        return [line.split() for line in self.effects.read_text().splitlines()]
