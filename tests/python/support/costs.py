"""Measures the processor time of tests, including their child processes and servers, on Linux.

As a pytest plugin, it appends a line for each test to the file `UNANIMITY_TEST_COSTS`: the name,
and the user, system and elapsed seconds. As a program, it summarizes that file.
"""

from __future__ import annotations

import os
import sys
import time
from collections import defaultdict
from collections.abc import Generator
from contextlib import suppress
from pathlib import Path

import pytest


def processor_seconds() -> tuple[float, float]:
    """Return the user and system time of this process and its descendants, running or exited."""
    children, ticks = defaultdict(list), {}
    for pid in (it.name for it in os.scandir("/proc") if it.name.isdigit()):
        with suppress(FileNotFoundError, ProcessLookupError):
            descriptor = os.open(f"/proc/{pid}/stat", os.O_RDONLY)
            try:
                fields = os.read(descriptor, 1024).rpartition(b")")[2].split()
            finally:
                os.close(descriptor)
            children[int(fields[1])].append(int(pid))
            ticks[int(pid)] = fields[11:15]
    family = [os.getpid()]
    for member in family:
        family += children[member]
    user, system = (sum(int(it) for pid in family for it in ticks[pid][at::2]) for at in (0, 1))
    return user / os.sysconf("SC_CLK_TCK"), system / os.sysconf("SC_CLK_TCK")


class _Recorder:
    """Charges each test with all time since the previous one, so nothing goes uncounted."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self._reset()
        os.register_at_fork(after_in_child=self._reset)

    def _reset(self) -> None:
        self._last = (0.0, 0.0, time.monotonic())

    def pytest_collection_finish(self) -> None:
        self._record("(collection)")

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> Generator[None, object, object]:
        result = yield
        self._record(item.nodeid)
        return result

    def _record(self, name: str) -> None:
        before, self._last = self._last, (*processor_seconds(), time.monotonic())
        # The time of a killed server's children is lost, which can make a difference negative.
        spent = (f"{max(new - old, 0):.3f}" for new, old in zip(self._last, before, strict=True))
        with self._file.open("a") as file:
            file.write("\t".join([name, *spent]) + "\n")


def pytest_configure(config: pytest.Config) -> None:
    if file := os.environ.get("UNANIMITY_TEST_COSTS"):
        config.pluginmanager.register(_Recorder(Path(file)))


def summary(lines: list[str]) -> list[str]:
    """Return a table of each Python file and each Rust test, with the most expensive last."""
    groups = defaultdict(list)
    for line in lines:
        name, user, system, elapsed = line.split("\t")
        for group in (name.partition("::")[0] if ".py::" in name else name, "total"):
            groups[group].append((float(user) + float(system), float(elapsed), 1))
    rows = sorted((*map(sum, zip(*costs, strict=True)), name) for name, costs in groups.items())
    table = ["{:9.1f} {:9.1f} {:6}  {}".format(*row) for row in rows]
    return [*table, "processor   elapsed  tests"]


if __name__ == "__main__":
    print(*summary(Path(sys.argv[1]).read_text().splitlines()), sep="\n")
