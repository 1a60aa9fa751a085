"""One run of a service whose store accepts any value, in a separate process.

`test_values` starts it twice. The first time, the store kills the process instead of doing its
work; the second time, it records its input and returns it as the result. Arguments: the journal,
the folder, and the name of the journal's kind.
"""

from __future__ import annotations

import asyncio
import os
import pickle
import sys
from pathlib import Path
from typing import Any

import any_values  # noqa: F401 - the enums are found by their names
from unanimity import (
    CoordinationRequest,
    CoordinationService,
    CoordinationType,
    OperationRequest,
    OperationResult,
    RaftConsensusService,
)

ID = "values"


class Taker:
    """Dies on its first request, or returns its input."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.is_heir = (folder / "died").exists()

    def execute_operation(self, request: OperationRequest) -> OperationResult:
        if not self.is_heir:
            (self.folder / "died").touch()
            os._exit(9)
        (self.folder / "taken").write_bytes(pickle.dumps(request.operation["value"]))
        return OperationResult("taker", "SUCCESS", request.operation["value"])


async def live(place: str, folder: Path, kind: str) -> None:
    """Coordinate, or finish the first run's work, and record the stored values."""
    stores = {"taker": Taker(folder)}
    if kind == "raft":
        raft = RaftConsensusService("a", [f"a={place}"], 1_500, 40, data_dir=folder / "raft")
        service = CoordinationService(stores, raft)
    else:
        service = CoordinationService(stores, journal=place)
    async with service:
        if not stores["taker"].is_heir:
            values: Any = pickle.loads((folder / "given").read_bytes())
            operation = {"store": "taker", "type": "take", "value": values}
            kind_of_work = CoordinationType.EVENTUAL_CONSISTENCY
            await service.coordinate_transaction(
                CoordinationRequest(
                    ID, kind_of_work, ["taker"], [operation], 60, "session", {"value": values}
                )
            )
        await service.wait_for(ID, timeout=60)
        record = await service.describe(ID)
        assert record is not None
        kept = [record.operations[0]["value"], record.metadata["value"], record.steps[0].result]
        (folder / "kept").write_bytes(pickle.dumps(kept))


if __name__ == "__main__":
    asyncio.run(live(sys.argv[1], Path(sys.argv[2]), sys.argv[3]))
