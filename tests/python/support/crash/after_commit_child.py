"""Commits rows with work that follows them until it is killed, or recovers after another process.

Usage: `python -m crash.after_commit_child work|voter|heir FOLDER JOURNAL last|prepared`. JOURNAL is
a path, a database URL, or "raft:ADDRESS". A "voter" recovers with only the voting store. Every
fourth transaction is rejected. Invariant: the heir only reports; the test makes the assertions.
"""

from __future__ import annotations

import asyncio
import json
import os
import sys
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

from unanimity import (
    CoordinationRequest,
    CoordinationService,
    CoordinationType,
    RaftConsensusService,
    SqliteStore,
)

KEYS = 2
PATIENCE = 40


class Audit:
    """The store that the events name."""

    store_name = "audit"

    async def apply_event(self, event: Any) -> None:
        """Do nothing, because the stream itself is checked."""


def request_of(number: int) -> CoordinationRequest:
    """Build a request for a row, its event, and its copy in another database."""
    key = f"k{number % KEYS}"
    insert = {"type": "execute", "key": key, "statement": "INSERT INTO t (number) VALUES (?)"}
    event = {"type": "added", "stream": key, "data": {"number": number}}
    operations = [
        {"store": "rows", **insert, "parameters": [None if number % 4 == 3 else number]},
        {"store": "audit", **event, "after_commit": True},
        {"store": "copies", **insert, "parameters": [number], "after_commit": True},
    ]
    kind, stores = CoordinationType.TWO_PHASE_COMMIT, ["rows", "audit", "copies"]
    return CoordinationRequest(f"c{number}", kind, stores, operations, PATIENCE, "strong")


async def work(service: CoordinationService, folder: Path) -> None:
    """Run transactions, and note each acknowledged commit. A new process repeats the latest."""
    told = os.open(folder / "told", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    first = max(map(int, (folder / "told").read_text().split()), default=0)
    numbers = iter(range(first, first + 2000))

    async def caller() -> None:
        for number in numbers:
            if (await service.coordinate_transaction(request_of(number))).success:
                os.write(told, f"{number}\n".encode())

    await asyncio.gather(*(caller() for _ in range(int(os.environ.get("CALLERS", "1")))))


async def settle(service: CoordinationService, is_heir: bool) -> None:
    """Wait until the transactions have finished, and in the heir also their follow-ups."""
    while True:
        await service.recover()
        left = [it for it in await service.history(limit=100_000) if it.completed_at is None]
        if not any(is_heir or "@" not in it.coordination_id for it in left):
            return
        await asyncio.sleep(0.05)


async def main() -> None:
    """Run the role that the arguments name."""
    role, place, journal, mode = sys.argv[1:]
    folder = Path(place)
    stores: dict[str, Any] = {
        "rows": SqliteStore(folder / "rows.db", "rows", last_resource=mode == "last")
    }
    if role != "voter":
        stores |= {"copies": SqliteStore(folder / "copies.db", "copies"), "audit": Audit()}
    async with AsyncExitStack() as stack:
        where: dict[str, Any] = {"journal": journal}
        if journal.startswith("raft:"):
            node = RaftConsensusService("a", [f"a={journal[5:]}"], data_dir=folder / "raft")
            where = {"consensus_service": await stack.enter_async_context(node)}
        service = await stack.enter_async_context(CoordinationService(stores, **where))
        if role == "work":
            return await work(service, folder)
        await asyncio.wait_for(settle(service, role == "heir"), PATIENCE)
        streams = [await service.read_stream(f"k{key}") for key in range(KEYS)]
        print(json.dumps([[it.data["number"] for it in events] for events in streams]))


if __name__ == "__main__":
    asyncio.run(main())
