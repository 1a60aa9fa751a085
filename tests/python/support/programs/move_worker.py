"""A service under load whose journal is moved, in a separate process.

`test_move` starts it. It changes a database and a folder atomically, and logs its requests and
their results. It exits when it learns that the journal has moved. When restarted with the new
address, it first repeats the requests that got no response.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import sys
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from suite import sized
from unanimity import (
    CoordinationRequest,
    CoordinationService,
    CoordinationType,
    NoQuorum,
    RaftConsensusService,
)
from unanimity.stores import FileStore, PostgresStore

CALLERS = 4
PAUSE_SECONDS = sized(gate=0.1, long=0.1, release=0.0)
"""Between the calls of one caller. Without it, the load takes the CPU from other tests."""
MOVED = 7
"""The exit code of a worker whose journal has moved."""


@asynccontextmanager
async def service_on(
    journal: str, stores: dict[str, Any], **more: Any
) -> AsyncIterator[CoordinationService]:
    """Run a service. `journal` is a path, an address, or the arguments of a node as JSON."""
    if not journal.startswith("{"):
        async with CoordinationService(stores, journal=journal, **more) as service:
            yield service
        return
    node = RaftConsensusService(**json.loads(journal))
    async with node:
        await caught_up(node)
        async with CoordinationService(stores, node, **more) as service:
            yield service


async def caught_up(node: RaftConsensusService) -> None:
    """Wait until a new node has the copy, as one that `unanimity node` ran during the move has."""
    until = time.monotonic() + 60
    while True:
        try:
            await node.get_consensus_status("any")
            return
        except NoQuorum:
            if time.monotonic() > until:
                raise
            await asyncio.sleep(0.02)


class Worker:
    """Runs transactions sequentially, each with a unique id."""

    def __init__(self, journal: str, rows: str, folder: Path, name: str) -> None:
        self._stop = folder / "stop"
        self._asked, self._told = folder / f"{name}.asked", folder / f"{name}.told"
        known = set(words_in(self._told))
        self._left = [id for id in words_in(self._asked) if id not in known]
        first = len(words_in(self._asked))
        self._new = (f"{name}-{number}" for number in itertools.count(first))
        self._has_moved = False
        self._parent = os.getppid()
        stores = {"rows": PostgresStore(rows, "rows"), "files": FileStore(folder / "files")}
        self._service = service_on(journal, stores)

    async def run(self) -> int:
        """Work until asked to stop, or until the journal has moved."""
        async with self._service as service:
            await asyncio.gather(*(self._call(service) for _ in range(CALLERS)))
        return MOVED if self._has_moved else 0

    async def _call(self, service: CoordinationService) -> None:
        while not self._has_moved and (self._left or not self._stop.exists()):
            if os.getppid() != self._parent:
                return  # The test was interrupted.
            if self._left:
                id = self._left.pop()
            else:
                id = next(self._new)
                note(self._asked, id)
            result = await service.coordinate_transaction(request(id))
            if "has moved to" in (result.error_message or ""):
                self._has_moved = True
            elif result.outcome.value in ("committed", "aborted"):
                note(self._told, id, result.outcome.value)
            else:
                # The outcome is unknown, so the request is retried.
                self._left.append(id)
            await asyncio.sleep(PAUSE_SECONDS)


def request(id: str) -> CoordinationRequest:
    """Build a request for a row and a file; the row's store rejects every tenth."""
    insert = "INSERT INTO facts (name) VALUES ($1)"
    expected = 2 if id.endswith("7") else 1
    operations = [
        {"store": "files", "type": "put", "key": id, "value": id},
        {
            "store": "rows",
            "type": "execute",
            "statement": insert,
            "parameters": [id],
            "expect_rows": expected,
        },
    ]
    kind = CoordinationType.TWO_PHASE_COMMIT
    return CoordinationRequest(id, kind, ["files", "rows"], operations, 30, "session", {})


def note(file: Path, *words: str) -> None:
    """Add a line."""
    with file.open("a") as lines:
        lines.write(" ".join(words) + "\n")


def words_in(file: Path) -> list[str]:
    """The first word of each line."""
    lines = file.read_text().splitlines() if file.exists() else []
    return [line.split()[0] for line in lines]


if __name__ == "__main__":
    journal, rows, folder, name = sys.argv[1:]
    sys.exit(asyncio.run(Worker(journal, rows, Path(folder), name).run()))
