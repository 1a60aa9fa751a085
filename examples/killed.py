"""Kill a process in the middle of a transaction, and see the next one finish it.

A child process stores a note and its vector atomically. It is killed after the row is written, and
before the vector. A new service on the same journal then completes the transaction.

Run it as `python examples/killed.py`.
"""

from __future__ import annotations

import asyncio
import json
import os
import sqlite3
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from unanimity import CoordinationService
from unanimity.staged import StagedStore
from unanimity.stores import SqliteStore

# Windows has no such signal, and ends the process with this exit code.
SIGKILL = 9


class Vectors(StagedStore):
    """A vector index without transactions, with one file per vector."""

    def __init__(self, folder: Path) -> None:
        """Open or create the folder."""
        folder.mkdir(exist_ok=True)
        super().__init__(folder / "staging.db", "vectors")
        self.folder = folder

    def read(self, key: str) -> Any:
        """Return the vector of a key."""
        path = self.folder / f"{key}.json"
        return json.loads(path.read_text()) if path.exists() else None

    def write(self, key: str, value: Any) -> None:
        """Set the vector of a key."""
        (self.folder / f"{key}.json").write_text(json.dumps(value))

    def delete(self, key: str) -> None:
        """Remove the vector of a key."""
        (self.folder / f"{key}.json").unlink(missing_ok=True)


class DeadlyVectors(Vectors):
    """Kills the process instead of writing, once the other store has committed."""

    def write(self, key: str, value: Any) -> None:
        """Wait for the row, then die."""
        while not rows_in(self.folder.parent):
            time.sleep(0.001)
        os.kill(os.getpid(), SIGKILL)


def rows_in(folder: Path) -> list[str]:
    """Read the notes directly, with `sqlite3`."""
    database = sqlite3.connect(folder / "notes.db")
    try:
        return [body for (body,) in database.execute("SELECT body FROM notes")]
    finally:
        database.close()


def stores_in(folder: Path, vectors: type[Vectors] = Vectors) -> dict[str, Any]:
    """Open both stores."""
    return {"rows": SqliteStore(folder / "notes.db"), "vectors": vectors(folder / "vectors")}


async def store(folder: Path, stores: Mapping[str, Any]) -> None:
    """Store a row and a vector atomically."""
    async with (
        CoordinationService(stores, journal=folder / "journal.db") as service,
        service.transaction(coordination_id="note-1") as tx,
    ):
        tx.on("rows").execute("INSERT INTO notes VALUES ('n1', 'Buy tea')")
        tx.on("vectors").put("n1", [0.2, 0.7, 0.1])


async def recover(folder: Path, stores: Mapping[str, Any]) -> None:
    """Start a service on the same journal, which finishes the open transaction."""
    async with CoordinationService(stores, journal=folder / "journal.db") as service:
        await service.wait_for("note-1")


def make_table(folder: Path) -> None:
    """Create the table of notes."""
    with sqlite3.connect(folder / "notes.db") as database:
        database.execute("CREATE TABLE notes (id TEXT PRIMARY KEY, body TEXT)")
    database.close()


def show(when: str, folder: Path) -> None:
    """Print what both stores hold."""
    vectors = Vectors(folder / "vectors")
    print(f"{when}: rows {rows_in(folder)}, vector {vectors.read('n1')}")
    asyncio.run(vectors.close())


def main() -> None:
    """Run the example."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        make_table(folder)
        child = subprocess.run([sys.executable, __file__, name], check=False)
        print("killed by SIGKILL:", abs(child.returncode) == SIGKILL)
        show("after the kill", folder)
        asyncio.run(recover(folder, stores_in(folder)))
        show("after recovery", folder)


if __name__ == "__main__":
    if len(sys.argv) > 1:
        where = Path(sys.argv[1])
        asyncio.run(store(where, stores_in(where, DeadlyVectors)))
    else:
        main()
