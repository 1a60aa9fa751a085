"""Runs the command line as a process, on a small journal."""

from __future__ import annotations

import asyncio
import json
import subprocess
from pathlib import Path
from typing import Any

import pytest

from ledger import Ledger, request
from operating.cli_journals import run_forked
from unanimity import CoordinationService, PrepareResult


def run(*arguments: str, cwd: Path | None = None) -> subprocess.CompletedProcess[str]:
    """Run the command."""
    return run_forked(*arguments, cwd=cwd)


def run_json(*arguments: str) -> Any:
    done = run(*arguments, "--json")
    assert (done.returncode, done.stderr) == (0, "")
    return json.loads(done.stdout)


@pytest.fixture
def journal(tmp_path: Path) -> str:
    """A journal with one committed and one aborted coordination, closed."""
    path = tmp_path / "journal.db"
    left, right = Ledger("left"), Ledger("right")

    async def fill() -> None:
        async with CoordinationService({"left": left, "right": right}, journal=path) as service:
            await service.coordinate_transaction(request("good"))
            right.answer = PrepareResult("right", "ABORT", "no room")
            await service.coordinate_transaction(request("bad"))
            await service.wait_for("bad", timeout=30)

    asyncio.run(fill())
    return str(path)
