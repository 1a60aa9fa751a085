"""`coordinate_transaction` on PostgreSQL, ZooKeeper and Raft, beside hand-written scripts.

A transaction locks a key in each of two Python stores, and increments both by two-phase commit. The
layout is PostgreSQL alone, unless the case also gets a ZooKeeper. A conditional UPDATE decides for
the scripts, so only one variant of them has Raft nodes. Their locks end with their process.
"""

from __future__ import annotations

import asyncio
import importlib
import json
import mmap
import pickle
import sys
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from cluster import IDS, addresses, await_leader, cluster_with_pids, node_of
from measure import Case, Row, main, run_callers
from plain_stores import coordination_id

from cases.deployment_locks import PipelinedLocks
from cases.deployment_scripts import INDEX_PLANS, PlainScript, TunedScript
from unanimity import (
    AbortResult,
    CommitResult,
    CoordinationRequest,
    CoordinationService,
    CoordinationType,
    PrepareResult,
    RaftConsensusService,
    ZooKeeperLockManager,
)

NAMES = ["facts", "index"]
Operations = list[dict[str, Any]]
Transact = Callable[[str, Operations], Awaitable[None]]
Opener = Callable[["Process"], Awaitable[Transact]]


@dataclass(frozen=True)
class Cell:
    """Where the callers are, and which keys they use."""

    is_hot: bool = False
    has_new_keys: bool = False
    is_at_follower: bool = False
    is_spread: bool = False
    """Whether the callers are divided among three processes."""


CELLS = {
    "": Cell(),
    ", one key": Cell(is_hot=True),
    ", new keys": Cell(has_new_keys=True),
    ", at a follower": Cell(is_at_follower=True),
    ", three processes": Cell(is_hot=True, is_spread=True),
}


class SharedCount:
    """The value of a store's only key, in a file that all processes map."""

    def __init__(self, path: Path) -> None:
        """Create the file unless it exists."""
        with path.open("a+b") as file:
            file.truncate(8)
            self._count = memoryview(mmap.mmap(file.fileno(), 8)).cast("q")

    def __getitem__(self, key: str) -> int:
        """Read the value."""
        return self._count[0]

    def __setitem__(self, key: str, value: int) -> None:
        """Write the value."""
        self._count[0] = value

    def total(self) -> int:
        """Read the value."""
        return self._count[0]


class CountingStore:
    """Reads in the prepare phase and writes in the commit phase, so it needs the locks."""

    def __init__(self, name: str, values: Counter[str] | SharedCount) -> None:
        """Start with these values."""
        self.store_name, self.values = name, values
        self._staged: dict[str, dict[str, int]] = {}
        self._vote, self._done = PrepareResult(name, "COMMIT"), CommitResult(name, "SUCCESS")

    async def prepare_transaction(self, request: Any) -> PrepareResult:
        """Compute the new values."""
        new = {it["key"]: self.values[it["key"]] + it["amount"] for it in request.operations}
        self._staged[request.transaction_id] = new
        return self._vote

    async def commit_transaction(self, transaction_id: str) -> CommitResult:
        """Write the new values."""
        for key, value in self._staged.pop(transaction_id, {}).items():
            self.values[key] = value
        return self._done

    async def abort_transaction(self, transaction_id: str) -> AbortResult:
        """Forget the new values."""
        self._staged.pop(transaction_id, None)
        return AbortResult(self.store_name, "SUCCESS")


class Process(AsyncExitStack):
    """One process of a subject, with its stores and whatever it has opened."""

    def __init__(self, case: Case, cell: Cell, name: str, nodes: list[str]) -> None:
        """`name` is one of the `nodes`."""
        super().__init__()
        self.case, self.cell, self.name, self.nodes = case, cell, name, nodes
        self.is_first = name == IDS[0]
        self.stores = {
            it: CountingStore(it, SharedCount(case.folder / it) if cell.is_spread else Counter())
            for it in NAMES
        }
        self.helpers: list[int] = []
        """The ids of the subject's other processes."""

    async def node(self) -> RaftConsensusService:
        """Start this process's Raft node, and those that no other process with callers has."""
        folder, is_leader = self.case.folder, not self.cell.is_at_follower
        if not self.cell.is_spread:
            cluster = cluster_with_pids(folder, is_leader=is_leader)
            node, self.helpers = await self.enter_async_context(cluster)
            return node
        node = await self.enter_async_context(node_of(self.name, self.nodes, str(folder)))
        if self.is_first:
            await await_leader(node, self.name)
        return node


async def ours(process: Process) -> Transact:
    """A service with default settings. With ZooKeeper, it also has one of three Raft nodes."""
    journal, *ensemble = process.case.databases
    node = locks = None
    if ensemble:
        node = await process.node()
        locks = await process.enter_async_context(ZooKeeperLockManager(ensemble[0]))
    service = CoordinationService(process.stores, node, locks, journal=journal)
    await process.enter_async_context(service)

    async def transact(id: str, operations: Operations) -> None:
        kind = CoordinationType.TWO_PHASE_COMMIT
        request = CoordinationRequest(id, kind, NAMES, operations, 300, "strong", {})
        (await service.coordinate_transaction(request)).raise_for_state()

    return transact


async def plain(process: Process) -> Transact:
    """A pool of 20 connections, with kazoo's locks or advisory locks."""

    async def keep_state(_: object) -> None:
        """Replace the pool's reset, which would cost a round trip."""

    case = process.case
    asyncpg: Any = importlib.import_module("asyncpg")
    pool = asyncpg.create_pool(case.databases[0], min_size=5, max_size=20, reset=keep_state)
    script = PlainScript(process.stores, await process.enter_async_context(pool))
    if process.is_first:
        await script.create_table()
    if len(case.databases) == 1:
        return script.with_advisory_locks
    return script.with_kazoo(_kazoo(case, process), process, case.callers)


async def tuned(process: Process, *, has_raft: bool = False) -> Transact:
    """Group commit on one connection, and pipelined requests to ZooKeeper."""
    node = await process.node() if has_raft else None
    journal, ensemble = process.case.databases
    asyncpg: Any = importlib.import_module("asyncpg")
    connection = await asyncpg.connect(journal, server_settings=INDEX_PLANS)
    process.push_async_callback(connection.close)
    locks = await PipelinedLocks.connect(ensemble)
    process.push_async_callback(locks.close)
    script = TunedScript(process.stores, connection, locks, node)
    if process.is_first:
        await script.create_table()
    process.callback(asyncio.ensure_future(script.write()).cancel)
    return script.transact


OPENERS: dict[str, Opener] = {
    "unanimity": ours,
    "by hand": plain,
    "tuned": tuned,
    "tuned, with Raft": partial(tuned, has_raft=True),
}


def _kazoo(case: Case, stack: AsyncExitStack) -> Any:
    client = importlib.import_module("kazoo.client").KazooClient(case.databases[1], timeout=30)
    client.start()
    stack.callback(client.close)
    stack.callback(client.stop)
    return client


class Other:
    """Another process of the subject, which runs the transactions that it reads from its stdin."""

    def __init__(self, child: asyncio.subprocess.Process) -> None:
        """Use `start`."""
        self._child = child
        self.ready = asyncio.get_running_loop().create_future()
        self._awaited = {"ready": self.ready}
        self._reading = asyncio.ensure_future(self._read())

    @classmethod
    async def start(cls, opener: str, first: Process, name: str) -> Other:
        """Start the process, and count its CPU time as the first one's."""
        settings = pickle.dumps((opener, first.case, vars(first.cell), name, first.nodes)).hex()
        pipe, command = asyncio.subprocess.PIPE, ("-m", "cases.deployment", "--serve", settings)
        child = await asyncio.create_subprocess_exec(
            sys.executable, *command, stdin=pipe, stdout=pipe
        )
        first.helpers.append(child.pid)
        return cls(child)

    async def transact(self, id: str, operations: Operations) -> None:
        """Run a transaction there."""
        assert self._child.stdin is not None
        done = self._awaited[id] = asyncio.get_running_loop().create_future()
        self._child.stdin.write(json.dumps([id, operations]).encode() + b"\n")
        await done

    async def close(self) -> None:
        """Let it exit."""
        assert self._child.stdin is not None
        self._child.stdin.close()
        await self._child.wait()

    async def _read(self) -> None:
        assert self._child.stdout is not None
        async for line in self._child.stdout:
            self._awaited.pop(line.decode().strip()).set_result(None)
        for it in self._awaited.values():
            it.set_exception(RuntimeError("another process has failed"))


async def _serve(opener: str, case: Case, cell: dict[str, bool], *node: Any) -> None:
    async def run(id: str, operations: Operations) -> None:
        try:
            await transact(id, operations)
        except Exception as error:
            requests.set_exception(error)
        else:
            print(id, flush=True)

    requests = asyncio.StreamReader()
    protocol = partial(asyncio.StreamReaderProtocol, requests)
    await asyncio.get_running_loop().connect_read_pipe(protocol, sys.stdin)
    async with Process(case, Cell(**cell), *node) as process:
        transact = await OPENERS[opener](process)
        print("ready", flush=True)
        running = set()
        async for line in requests:
            running.add(task := asyncio.ensure_future(run(*json.loads(line))))
            task.add_done_callback(running.remove)


async def measured(opener: str, cell: Cell, case: Case) -> Row:
    """Run a subject, and check that it has lost no update."""
    done = 0

    async def increment(number: int) -> None:
        nonlocal done
        caller = own, transact = idle.pop()
        key = f"new-{number}" if cell.has_new_keys else own
        operations = [{"store": it, "type": "add", "key": key, "amount": 1} for it in NAMES]
        await transact(coordination_id(number), operations)
        idle.append(caller)
        done += 1

    async with Process(case, cell, IDS[0], addresses()) as process, AsyncExitStack() as stack:
        others = [await Other.start(opener, process, it) for it in IDS[1:] if cell.is_spread]
        stack.push_async_callback(lambda: asyncio.gather(*(it.close() for it in others)))
        places = [await OPENERS[opener](process), *(it.transact for it in others)]
        await asyncio.gather(*(it.ready for it in others))
        idle = [
            ("hot" if cell.is_hot else f"key-{caller}", places[caller % len(places)])
            for caller in range(case.callers)
        ]
        row = await run_callers(case, increment, process.helpers)
    if any(store.values.total() != done for store in process.stores.values()):
        raise RuntimeError("an update was lost")
    return row


if __name__ == "__main__":
    if sys.argv[1] == "--serve":
        asyncio.run(_serve(*pickle.loads(bytes.fromhex(sys.argv[2]))))
    else:
        main(
            {
                opener + suffix: partial(measured, opener, cell)
                for opener in OPENERS
                for suffix, cell in CELLS.items()
            }
        )
