"""A service in a separate process that works on the same keys as its neighbours.

`test_neighbours` starts it, and controls it like a `raft_node`. Its stores provide no isolation:
only the locks of strong transactions keep their lines in order.
"""

from __future__ import annotations

import asyncio
import json
import random
import signal
import sys
import threading
from pathlib import Path
from typing import Any

from clusters.raft_node import Told, die_with_parent, listen_to
from unanimity import (
    AbortResult,
    CommitResult,
    CoordinationService,
    OperationRequest,
    OperationResult,
    PostgresLockManager,
    PrepareRequest,
    PrepareResult,
    RaftConsensusService,
    Saga,
    ZooKeeperLockManager,
)

TIMEOUT = 60
"""Longer than any takeover takes, and shorter than a test waits."""
SESSION_MS = 2_000
"""How long ZooKeeper takes to detect a dead process."""


class Lines:
    """Records each key's writers in commit order, in files that all neighbours share."""

    compensable_operations = ("add",)

    def __init__(self, folder: Path, name: str, slowness: float) -> None:
        self.folder = folder / name
        self._slowness = slowness
        self.folder.mkdir(parents=True, exist_ok=True)
        self._name = name
        self.seen: dict[str, list[str]] = {}
        self.sticks_at: tuple[str, str] | None = None

    def lines(self, key: str) -> list[str]:
        """Return the names recorded for a key."""
        file = self.folder / f"{key}.lines"
        return file.read_text().split() if file.exists() else []

    def prepare_transaction(self, request: PrepareRequest) -> PrepareResult:
        self._arrive("prepare")
        keys = [operation["key"] for operation in request.operations]
        if request.operations[0]["type"] == "look":
            self.seen[request.transaction_id] = self.lines(keys[0])
            return PrepareResult(self._name, "READ_ONLY")
        self._staged(request.transaction_id).write_text(json.dumps(keys))
        return PrepareResult(self._name, "COMMIT")

    def commit_transaction(self, transaction_id: str) -> CommitResult:
        self._arrive("commit")
        staged = self._staged(transaction_id)
        if staged.exists():
            for key in json.loads(staged.read_text()):
                self._add(key, transaction_id)
            staged.unlink(missing_ok=True)
        return CommitResult(self._name, "SUCCESS")

    def abort_transaction(self, transaction_id: str) -> AbortResult:
        self._staged(transaction_id).unlink(missing_ok=True)
        return AbortResult(self._name, "SUCCESS")

    def list_prepared_transactions(self) -> list[str]:
        found = self.folder.glob("staged-*")
        return [file.name.removeprefix("staged-") for file in found]

    def execute_operation(self, request: OperationRequest) -> OperationResult:
        self._arrive("execute")
        self._add(request.operation["key"], request.transaction_id)
        return OperationResult(self._name, "SUCCESS")

    def compensate_operation(self, request: OperationRequest) -> OperationResult:
        key = request.operation["key"]
        left = [line for line in self.lines(key) if line != request.transaction_id]
        (self.folder / f"{key}.lines").write_text("".join(f"{line}\n" for line in left))
        return OperationResult(self._name, "SUCCESS")

    def _staged(self, transaction_id: str) -> Path:
        return self.folder / f"staged-{transaction_id}"

    def _add(self, key: str, name: str) -> None:
        if name not in self.lines(key):
            with (self.folder / f"{key}.lines").open("a") as file:
                file.write(f"{name}\n")

    def _arrive(self, moment: str) -> None:
        # Simulate network latency, so that most kills happen when only one store has responded.
        threading.Event().wait(random.uniform(0, self._slowness))
        if self.sticks_at is None or self.sticks_at[0] != moment:
            return
        how, self.sticks_at = self.sticks_at[1], None
        while how == "pause" and moment == "commit" and any(self.folder.glob("../left/staged-*")):
            # `_add` is not atomic, so the other store must not be paused in the middle of it.
            threading.Event().wait(0.01)
        (self.folder / "stuck").touch()
        if how == "pause":
            # Signal this thread: after a signal to the process, it would keep running for a moment.
            signal.pthread_kill(threading.get_ident(), signal.SIGSTOP)
        else:
            threading.Event().wait()


class Neighbour(Told):
    """Writes and reads keys of both stores on command."""

    def __init__(self, options: dict[str, Any]) -> None:
        folder, journal = Path(options.pop("root")), options.pop("journal")
        locks, server = options.pop("locks"), options.pop("server")
        slowness, names = options.pop("slowness"), options.pop("stores", STORES)
        node = None if journal else RaftConsensusService(**options)
        if node is not None:
            super().__init__(node)
        else:
            self.verbs = {}
        manager: Any = None
        if locks == "postgres":
            manager = PostgresLockManager(server)
        elif locks == "zookeeper":
            manager = ZooKeeperLockManager(server, f"/test/{folder.name}", SESSION_MS)
        self._stores = {name: Lines(folder, name, slowness) for name in names}
        more = {"journal": journal} if journal else {}
        self._service = CoordinationService(self._stores, node, lock_manager=manager, **more)
        self.verbs |= {"serve": self._service.start, "write": self._write, "look": self._look}
        self.verbs |= {"read_whole": self._read, "peek": self._peek, "write_left": self._left}
        self.verbs |= {"stick": self._stick, "saga": self._saga, "leave": self._service.close}

    async def _stick(self, store: str, moment: str, how: str) -> None:
        self._stores[store].sticks_at = (moment, how)

    async def _write(self, name: str, key: str) -> str:
        async with self._service.transaction(coordination_id=name, timeout_seconds=TIMEOUT) as tx:
            for store in STORES:
                tx.add(store, "add", key=key)
        return "committed"

    async def _left(self, name: str, keys: list[str], seconds: float) -> str:
        async with self._service.transaction(coordination_id=name, timeout_seconds=seconds) as tx:
            for key in keys:
                tx.add("left", "add", key=key)
        return "committed"

    async def _saga(self, name: str, key: str) -> str:
        saga = Saga(name)
        for store in STORES:
            saga.step(store, "add", {"key": key})
        return (await saga.run(self._service, timeout_seconds=TIMEOUT)).outcome.value

    async def _look(self, name: str, key: str) -> list[list[str]]:
        async with self._service.transaction(coordination_id=name, timeout_seconds=TIMEOUT) as tx:
            for store in STORES:
                tx.add(store, "look", key=key, access="read")
        return [self._stores[store].seen.pop(name) for store in STORES]

    async def _read(self, key: str) -> list[list[str]]:
        keys = {store: [key] for store in STORES}
        return await self._service.read(self._peek, key, keys=keys, timeout_seconds=TIMEOUT)

    async def _peek(self, key: str) -> list[list[str]]:
        """Read the files as any program may, without locks."""
        return [self._stores[store].lines(key) for store in STORES]


STORES = ("left", "right")

if __name__ == "__main__":
    die_with_parent()
    given = json.loads(sys.argv[1])
    asyncio.run(listen_to(lambda: Neighbour(given)))
