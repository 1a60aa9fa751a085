"""Journals for the tests of the command line, and ways to run it.

`write_story` creates one of everything that users inspect: coordinations that are committed,
aborted, waiting for an operator, parked or orphaned, and an event stream.
"""

from __future__ import annotations

import asyncio
import json
import os
import sqlite3
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import forked
from ledger import Ledger, request
from unanimity import (
    CommitResult,
    CoordinationRequest,
    CoordinationService,
    CoordinationType,
    Event,
    Participant,
    PrepareResult,
    ServiceClosed,
    TransactionState,
)
from waiting import eventually

PROGRAM = (sys.executable, "-m", "unanimity")
# The commands that inspect a journal, with their arguments for the journal of `write_story`.
JOURNAL_VERBS: dict[str, list[str]] = {
    "status": [],
    "list": [],
    "show": ["good"],
    "stuck": [],
    "top": ["--once"],
    "doctor": [],
    "events": ["tail"],
    "locks": [],
    "dead-letters": [],
    "redrive": ["parked:0"],
    "redrive-all": ["--store", "bank", "--dry-run"],
    "recover": ["--store", "left=files:left"],
    "resolve": ["good", "commit", "--reason", "it is"],
    "migrate": [],
    "gc": [],
    "export": [],
}


def environment(**more: str) -> dict[str, str]:
    """Return the environment without the variables that affect colours or journals."""
    names = ("NO_COLOR", "FORCE_COLOR", "UNANIMITY_JOURNAL")
    kept = {name: value for name, value in os.environ.items() if name not in names}
    return {**kept, "PYTHONWARNINGS": "error", "TERM": "xterm", **more}


def run(*arguments: str, cwd: Path | None = None, **more: str) -> subprocess.CompletedProcess[str]:
    """Run the command and capture its output; `more` are extra environment variables."""
    return run_forked(*arguments, cwd=cwd, environment=environment(**more))


def run_forked(
    *arguments: str, cwd: Path | None = None, environment: dict[str, str] | None = None
) -> subprocess.CompletedProcess[str]:
    """Run the command in a forked process, which saves the import time of a new interpreter."""
    # As in pyproject.toml: a free-threaded interpreter warns when it enables the GIL.
    filters = ["-W", "error", "-W", "ignore:The global interpreter lock:RuntimeWarning"]
    command = [sys.executable, *filters, "-m", "unanimity", *arguments]
    options = {"stdin": subprocess.DEVNULL, "capture_output": True, "timeout": 300}
    done = forked.run(command, env=environment, cwd=cwd, **options)
    # Text mode would hide carriage returns.
    done.stdout, done.stderr = (it.decode(errors="replace") for it in (done.stdout, done.stderr))
    return done


def wait_until_recorded(*place: str) -> None:
    """Wait until another process sees no open coordination in the journal that `place` names.

    A caller gets its result before the end record is written.
    """

    def is_recorded() -> bool:
        done = run("list", "--json", "--limit", "1000", *place)
        assert done.returncode == 0, done.stderr
        return all(row["completed_at"] for row in json.loads(done.stdout))

    eventually(is_recorded, "every end record is written")


def start(*arguments: str) -> subprocess.Popen[str]:
    """Start the command, its output in pipes."""
    return forked.Popen(
        [*PROGRAM, *arguments],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env=environment(),
    )


class _Streamed(Ledger):
    """A ledger that also accepts events."""

    async def apply_event(self, event: Event) -> None:
        self.values[f"{event.stream_id}:{event.version}"] = event.data


async def _story(path: Path) -> None:
    left, right, bank = _Streamed("left"), Ledger("right"), Participant("bank")

    @bank.operation("charge")
    async def charge(request: object) -> None:
        raise RuntimeError("the bank is closed")

    stores = {"left": left, "right": right, "bank": bank}
    service = CoordinationService(stores, journal=path)
    await service.coordinate_transaction(request("good"))
    right.answer = PrepareResult("right", "ABORT", "no room")
    await service.coordinate_transaction(request("bad"))
    await service.wait_for("bad", timeout=30)
    right.answer = None
    left.commit_answer = CommitResult("left", "FAILED", "disk on fire")
    await service.coordinate_transaction(request("contrary"))
    await service.coordinate_transaction(_charge("parked"))
    while not await service.dead_letters():
        await asyncio.sleep(0.01)
    appended = await service.coordinate_transaction(_append("events", range(5)))
    assert appended.success, appended
    # The events may not have reached the store yet, and until then the coordination is open.
    ended = await service.wait_for("events", timeout=60)
    assert ended.final_state is TransactionState.COMMITTED, ended
    # Decided but not delivered to its store, so it is still open when its process exits.
    left.commit_answer = RuntimeError("the network is away")
    late = asyncio.ensure_future(service.coordinate_transaction(request("orphan")))
    while left.asked("commit") < 3:
        await asyncio.sleep(0.01)
    await service.close(timeout=0.01)
    await asyncio.gather(late, return_exceptions=True)
    assert late.exception() is None or isinstance(late.exception(), ServiceClosed)


def _charge(name: str) -> CoordinationRequest:
    operation = {"store": "bank", "type": "charge", "max_retries": 0}
    kind = CoordinationType.EVENTUAL_CONSISTENCY
    return CoordinationRequest(name, kind, ["bank"], [operation], 30, "eventual", {})


def _append(name: str, numbers: Sequence[int]) -> CoordinationRequest:
    operations = [
        {
            "store": "left",
            "type": "Counted" if number % 2 else "Started",
            "stream": f"s{number % 2}",
            "data": {"number": number},
        }
        for number in numbers
    ]
    kind = CoordinationType.EVENT_SOURCING
    return CoordinationRequest(name, kind, ["left"], operations, 30, "eventual", {})


def write_story(path: Path) -> Path:
    """Create the journal, close it, and return it."""
    asyncio.run(_story(path))
    # Closing hands over whatever has no call in flight. A kill, as in this story, does not.
    with sqlite3.connect(path) as connection:
        connection.execute(
            "UPDATE coordination_transactions SET owner = "
            "(SELECT owner FROM coordination_transactions WHERE coordination_id = 'good')"
        )
    connection.close()
    return path


def copy_coordination(journal: Path | str, coordination_id: str, count: int) -> None:
    """Add copies of a coordination, with different ids, to a journal that is not in use."""
    with sqlite3.connect(journal) as connection:
        for table in ("coordination_transactions", "coordination_operations"):
            rows = connection.execute(f"PRAGMA table_info({table})")
            columns = [row[1] for row in rows]
            named = ("coordination_id", "operation_id")
            values = [f"{it} || '-' || number" if it in named else it for it in columns]
            connection.execute(
                "WITH numbers (number) AS "
                "(SELECT 1 UNION ALL SELECT number + 1 FROM numbers WHERE number < ?) "
                f"INSERT INTO {table} ({', '.join(columns)}) SELECT {', '.join(values)} "
                f"FROM numbers, {table} WHERE coordination_id = ?",
                (count, coordination_id),
            )
    connection.close()
