"""Commits a transaction in one store, and dies before the other store or the decision record.

Arguments: the journal, a folder for the stores and the node, the node's address, and optionally a
SQLite file for the store that commits.
"""

import asyncio
import os
import signal
import sqlite3
import sys
from contextlib import closing
from pathlib import Path

from unanimity import (
    AbortResult,
    CommitResult,
    CoordinationRequest,
    CoordinationService,
    CoordinationType,
    PrepareResult,
    RaftConsensusService,
    SqliteStore,
)

# No timer then writes a lazy record, but a periodic query still does.
NOTHING_LAZY = {"performance": {"batch_timeout_ms": 60_000}}


class Store:
    """Keeps the state of each transaction in a file, and waits for `gate` before it commits."""

    def __init__(self, name, folder, gate=None):
        self.store_name, self._folder, self._gate = name, Path(folder), gate

    def state(self, id):
        path = self._folder / f"{self.store_name}.{id}"
        return path.read_text() if path.exists() else None

    def _set(self, id, state):
        (self._folder / f"{self.store_name}.{id}").write_text(state)

    async def prepare_transaction(self, request):
        self._set(request.transaction_id, "prepared")
        return PrepareResult(self.store_name, "COMMIT")

    async def commit_transaction(self, id):
        if self._gate:
            await self._gate()
        self._set(id, "committed")
        return CommitResult(self.store_name, "SUCCESS")

    async def abort_transaction(self, id):
        self._set(id, "aborted")
        return AbortResult(self.store_name, "SUCCESS")


def request(id):
    operations = [{"store": it, "type": "put", "key": "k"} for it in "ab"]
    return CoordinationRequest(id, CoordinationType.TWO_PHASE_COMMIT, ["a", "b"], operations)


async def main(journal, folder, address, file=None):
    def has_committed():
        if not file:
            return stores["a"].state("t") == "committed"
        with closing(sqlite3.connect(file, timeout=60)) as connection:
            return connection.execute("SELECT 1 FROM sqlite_master WHERE name = 'made'").fetchone()

    async def die():
        while not has_committed():
            await asyncio.sleep(0)
        os.kill(os.getpid(), signal.SIGKILL)

    stores = {"a": SqliteStore(file) if file else Store("a", folder), "b": Store("b", folder, die)}
    sent = request("t")
    if file:
        sent.operations[0] = {"store": "a", "type": "execute", "statement": "CREATE TABLE made (a)"}
    node = RaftConsensusService("x", [address], data_dir=Path(folder, "x"))
    async with node, CoordinationService(stores, node, journal=journal, config=NOTHING_LAZY) as it:
        await it.coordinate_transaction(sent)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
