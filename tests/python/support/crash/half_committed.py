"""Commits a transaction in one store, and dies before the other store or the decision record.

Arguments: the journal, a folder for the stores and the node, and the node's address.
"""

import asyncio
import os
import signal
import sys
from pathlib import Path

from unanimity import (
    AbortResult,
    CommitResult,
    CoordinationRequest,
    CoordinationService,
    CoordinationType,
    PrepareResult,
    RaftConsensusService,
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


async def main(journal, folder, address):
    async def die():
        while stores["a"].state("t") != "committed":
            await asyncio.sleep(0)
        os.kill(os.getpid(), signal.SIGKILL)

    stores = {"a": Store("a", folder), "b": Store("b", folder, die)}
    node = RaftConsensusService("x", [address], data_dir=Path(folder, "x"))
    async with node, CoordinationService(stores, node, journal=journal, config=NOTHING_LAZY) as it:
        await it.coordinate_transaction(request("t"))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
