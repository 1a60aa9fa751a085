"""Increments a counter in lock blocks, through every kind of request, until it is killed.

Prints the id of each increment that was acknowledged. A test can leave a file `POINT.SIGNAL` in the
folder: the first process that reaches that point removes it, and sends itself the signal.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import random
import signal
import sys
from pathlib import Path
from typing import Any

import unanimity
from unanimity import (
    AbortResult,
    CommitResult,
    CoordinationRequest,
    CoordinationService,
    CoordinationType,
    OperationResult,
    Outcome,
    PrepareResult,
)

LEVELS = ("strong", "session", "eventual")
DELIVERIES = ["eventual_consistency/eventual", "event_sourcing/eventual"]
KINDS = [f"{kind.value}/{level}" for kind in CoordinationType for level in LEVELS]
COVERED = [kind for kind in KINDS if kind not in DELIVERIES]


class Counter:
    """A store in an append-only file, which no frozen process can lock. It checks no tokens."""

    store_name = "counter"
    compensable_operations = ("set",)

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.is_open = asyncio.Event()
        self.is_open.set()
        self.is_called = asyncio.Event()
        self.error: Exception | None = None
        self.delay = 0.0
        (folder / "counter").touch()

    def writes(self) -> dict[str, int]:
        """The values by request, in the order in which they took effect."""
        lines = [it.split() for it in (self.folder / "counter").read_text().split("\n")[:-1]]
        values = {id: int(value) for id, verb, value in lines if verb == "stage"}
        undone = {id for id, verb, _ in lines if verb == "undo"}
        return {id: values[id] for id, verb, _ in lines if verb == "apply" and id not in undone}

    def read(self) -> int:
        return [0, *self.writes().values()][-1]

    def reach(self, point: str) -> None:
        for fault in self.folder.glob(f"{point}.SIG*"):
            try:
                fault.unlink()
            except FileNotFoundError:
                continue
            os.kill(os.getpid(), signal.Signals[fault.suffix[1:]])

    def _append(self, id: str, verb: str, value: int = 0) -> None:
        with (self.folder / "counter").open("a") as file:
            file.write(f"{id} {verb} {value}\n")

    async def _apply(self, id: str) -> None:
        self.reach("apply")
        self.is_called.set()
        await self.is_open.wait()
        await asyncio.sleep(self.delay)
        if self.error is not None:
            raise self.error
        self._append(id, "apply")

    async def prepare_transaction(self, request: Any) -> PrepareResult:
        self._append(verb="stage", **request.operations[0]["data"])
        return PrepareResult("counter", "COMMIT")

    async def commit_transaction(self, id: str) -> CommitResult:
        await self._apply(id)
        return CommitResult("counter", "SUCCESS")

    async def abort_transaction(self, id: str) -> AbortResult:
        return AbortResult("counter", "SUCCESS")

    async def execute_operation(self, request: Any) -> OperationResult:
        self._append(verb="stage", **request.operation["data"])
        await self._apply(request.operation["data"]["id"])
        return OperationResult("counter", "SUCCESS")

    async def compensate_operation(self, request: Any) -> OperationResult:
        self._append(request.operation["data"]["id"], "undo")
        return OperationResult("counter", "SUCCESS")

    async def apply_event(self, event: Any) -> None:
        self._append(verb="stage", **event.data)
        await self._apply(event.data["id"])


def write(kind: str, id: str, value: int, **fields: Any) -> CoordinationRequest:
    """A request that sets the counter. `kind` is one of `KINDS`."""
    name, level = kind.split("/")
    place = "stream" if name == "event_sourcing" else "key"
    operation = {"store": "counter", "type": "set", place: "n", "data": {"id": id, "value": value}}
    operations = [operation | fields]
    return CoordinationRequest(id, CoordinationType(name), ["counter"], operations, 30, level, {})


def service_of(stores: dict[str, Any], options: dict[str, Any]) -> CoordinationService:
    """Create a service. A list among its options has a class name and that class's arguments."""
    parts = {
        name: getattr(unanimity, it[0])(*it[1], **it[2])
        for name, it in options.items()
        if isinstance(it, list)
    }
    return CoordinationService(stores, **options | parts)


def acknowledge(id: str) -> None:
    os.write(1, f"{id}\n".encode())


def plant(bug: str) -> None:
    from unanimity._coordination import block_requests

    if bug == "does not wait":
        block_requests.Guard.earlier_requests = lambda *_: asyncio.sleep(0, [])
    elif bug == "does not ask":
        block_requests.locks_to_confirm = list


async def main(name: str, folder: str, options: str, bug: str = "") -> None:
    chance = random.Random(name)
    counter = Counter(Path(folder))
    counter.delay = 0.02
    service = service_of({"counter": counter}, json.loads(options))
    plant(bug)
    for number, kind in enumerate(itertools.cycle(chance.sample(COVERED, len(COVERED)))):
        id = f"{kind}/{name}-{number}"
        try:
            async with service.lock("counter job", timeout_seconds=10):
                value = counter.read()
                counter.reach("read")
                result = await service.coordinate_transaction(write(kind, id, value + 1))
                if result.success:
                    acknowledge(id)
            # At the level "eventual", a saga may respond before it has an outcome.
            if result.outcome is Outcome.UNKNOWN and (await service.wait_for(id)).success:
                acknowledge(id)
        except unanimity.UnanimityError as error:
            print(f"{id}: {error!r}", file=sys.stderr, flush=True)
            await asyncio.sleep(0.2)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
