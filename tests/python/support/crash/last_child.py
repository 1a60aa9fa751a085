"""Coordinates with a last resource until it is killed, or recovers after another process.

Usage: `python -m crash.last_child work|enlist|heir FOLDER PLACE`. PLACE is the address of a
PostgreSQL or MariaDB database, or the path of a SQLite file; "enlist" uses the caller's own
connection. Each result is logged durably before the work continues. Invariant: the heir only
reports; the test makes the assertions.
"""

from __future__ import annotations

import asyncio
import json
import os
import sys
import time
from pathlib import Path
from typing import Any

from unanimity import (
    CoordinationRequest,
    CoordinationService,
    CoordinationType,
    RaftConsensusService,
)
from unanimity.stores import FileStore, MySqlStore, PostgresStore, SqliteStore

COUNT = 40
PATIENCE = 30.0


class LastWorld:
    """A last resource, a folder of files, and a store that is only checked."""

    def __init__(self, folder: Path, place: str) -> None:
        self.folder = folder
        self.rows: Any
        self.is_postgres = place.startswith("postgresql:")
        if self.is_postgres:
            self.rows = PostgresStore(place, "rows", last_resource=True)
        elif place.startswith("mysql:"):
            self.rows = MySqlStore(place, "rows", last_resource=True)
        else:
            self.rows = SqliteStore(place, "rows", last_resource=True)
        self.files = FileStore(folder / "files", "files")
        self.looks = SqliteStore(folder / "looks.db", "looks")
        self.told = folder / "told"

    def service(self) -> CoordinationService:
        """A service over all three."""
        stores = {"rows": self.rows, "files": self.files, "looks": self.looks}
        raft = None
        if address := os.environ.get("LAST_CHILD_RAFT"):
            raft = RaftConsensusService("a", [f"a={address}"], data_dir=self.folder / "raft")
        return CoordinationService(stores, raft, journal=self.folder / "journal.db")

    def request(self, number: int) -> CoordinationRequest:
        """Build a request for a row and a file with the same name."""
        mark = "$1" if self.is_postgres else "?"
        insert = f"INSERT INTO t VALUES ({mark})"
        return CoordinationRequest(
            f"c{number}",
            CoordinationType.TWO_PHASE_COMMIT,
            ["looks", "files", "rows"],
            [
                {"store": "looks", "type": "execute", "statement": "SELECT 1"},
                {"store": "files", "type": "put", "key": str(number), "value": "x"},
                {"store": "rows", "type": "execute", "statement": insert, "parameters": [number]},
            ],
            30,
            "session",
        )

    async def close(self) -> None:
        """Close the connections."""
        for store in (self.rows, self.files, self.looks):
            await store.close()


async def work(world: LastWorld) -> None:
    """Run coordinations sequentially."""
    told = os.open(world.told, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    async with world.service() as service:
        for number in range(COUNT):
            result = await service.coordinate_transaction(world.request(number))
            os.write(told, f"{number} {result.outcome.value}\n".encode())
            os.fsync(told)


async def enlist(world: LastWorld, dsn: str) -> None:
    """Run coordinations sequentially on an enlisted connection."""
    told = os.open(world.told, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    import asyncpg  # Only this role pays for the import.

    connection = await asyncpg.connect(dsn)
    async with world.service() as service:
        for number in range(COUNT):
            async with service.transaction(coordination_id=f"c{number}") as tx:
                await tx.enlist(connection)
                await connection.execute("INSERT INTO t VALUES ($1)", number)
                tx.add("files", "put", key=str(number), value="x")
            os.write(told, f"{number} committed\n".encode())
            os.fsync(told)


async def judge(world: LastWorld) -> dict[str, Any]:
    """Recover, inspect the stores, and commit a new transaction."""
    deadline = time.monotonic() + PATIENCE
    async with world.service() as service:
        while True:
            await service.recover()
            left = await service.list_active_coordinations()
            left += await world.files.list_prepared_transactions()
            if not left or time.monotonic() > deadline:
                break
            await asyncio.sleep(0.05)
        fresh = await service.coordinate_transaction(world.request(1000))
        rows = [row["n"] for row in await world.rows.fetch("SELECT n FROM t ORDER BY n")]
        history = [it for it in await service.history(limit=1000) if it.has_begun]
        return {
            "left": left,
            "rows": rows,
            "fresh": fresh.outcome.value,
            "states": {row.coordination_id: row.state.value for row in history},
        }


async def main() -> None:
    """Run the mode that the arguments name."""
    role, folder, place = sys.argv[1:]
    world = LastWorld(Path(folder), place)
    if role == "work":
        await work(world)
    elif role == "enlist":
        await enlist(world, place)
    else:
        print(json.dumps(await judge(world)))
    await world.close()


if __name__ == "__main__":
    asyncio.run(main())
