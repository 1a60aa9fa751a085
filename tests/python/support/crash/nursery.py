"""Forks the processes of kill tests from a parent that has already imported the package.

`Nursery.run("child", ...)` is equivalent to `python -m crash.child ...`, in a third of the time.
Invariant: a process's environment is private to it, and visible to all modules of `crash`, which it
imports afresh.
"""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

from unanimity.testing._fork_server import ForkServer

HERE = Path(__file__).parents[1]
BOUND = 60.0


class Nursery(ForkServer):
    """A fork server that has preloaded the imports of the `crash` modules."""

    def __init__(self) -> None:
        ours = ("unanimity._config.reading", "unanimity.cli._demo.search_index")
        super().__init__("asyncpg", "servers.redis_server", "sqlite3", *ours)

    def run_armed(
        self, module: str, arguments: list[str], armed: str = "", **more: str
    ) -> subprocess.CompletedProcess[str]:
        """Run a module of `crash`, armed at that crash point, with `more` in its environment."""
        if armed:
            more["UNANIMITY_CRASH_AT"] = armed
        command = ["-m", f"crash.{module}", *arguments]
        return self.run(command, environment={**os.environ, **more}, folder=HERE, timeout=BOUND)
