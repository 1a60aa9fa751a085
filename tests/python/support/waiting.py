"""Polls a condition for tests that have no event to wait for."""

from __future__ import annotations

import asyncio
import inspect
import select
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

PATIENCE = 60.0


def _pause(waited: float) -> float:
    """Poll less often during a long wait, because a condition may cost a query or a process."""
    return min(0.005 + waited / 10, 0.1)


async def until(
    condition: Callable[[], object], what: str = "the condition", seconds: float = PATIENCE
) -> None:
    """Wait until `condition`, which may be async, is true. Fail after `seconds`."""
    deadline = time.monotonic() + seconds
    while True:
        result = condition()
        if await result if inspect.isawaitable(result) else result:
            return
        assert time.monotonic() < deadline, f"timed out waiting for: {what}"
        await asyncio.sleep(_pause(time.monotonic() - deadline + seconds))


def eventually(condition: Callable[[], object], what: str = "the condition") -> None:
    """Block until `condition` is true. Fail after `PATIENCE` seconds."""
    deadline = time.monotonic() + PATIENCE
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting for: {what}"
        time.sleep(_pause(time.monotonic() - deadline + PATIENCE))


def wait_until_stopped(pid: int) -> None:
    """Block until SIGSTOP has stopped all threads of a process. Fail if it exits instead."""

    def is_stopped() -> bool:
        states = set()
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with suppress(FileNotFoundError, ProcessLookupError):
                states.add((thread / "stat").read_text().rpartition(")")[2].split()[0])
        assert states != {"Z"}, "the process has exited"
        return states == {"T"}

    eventually(is_stopped, "the process to stop")


def is_readable(file: Any, seconds: float) -> bool:
    """Wait until a file can be read. Unlike `select.select`, this accepts any descriptor."""
    poll = select.poll()
    poll.register(file, select.POLLIN)
    return bool(poll.poll(seconds * 1000))
