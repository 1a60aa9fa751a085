"""The operations that `benches/counts.py` counts in an interpreter, under valgrind.

    python -m cases.replies PATH PAUSE

One caller runs one operation at a time. It calls `getsid` before each and `getpgrp` after it.
Nothing else calls these functions, so valgrind can report a count for each operation. Each
transaction and each step of a workflow first blocks for PAUSE seconds.

Invariant: a count depends neither on the time that passes, nor on which thread wins a race.
"""

from __future__ import annotations

import asyncio
import ctypes
import gc
import os
import platform
import sqlite3
import struct
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, closing
from functools import partial
from typing import Any, NoReturn

from counted_paths import OPERATIONS, TABLES, TABLES_OPERATIONS, WARM_UP

# The package imports this function by name, so it must be replaced first. A clock that stands
# still stops asyncio's timers, such as that of the alerts, and the time slices of the bridge.
if __name__ == "__main__":
    time.monotonic = time.monotonic().__float__

from plain_stores import PlainStore, put_both, put_request
from three_steps import Counted

from unanimity import CoordinationService, LocalLockManager, LockType, _engine
from unanimity.stores import MemoryStore

Operation = Callable[[int], Awaitable[None]]
Subject = Callable[[str, float], AbstractAsyncContextManager[Operation]]
"""Takes a journal and a pause."""

_NAMES = ("left", "right")
_CONFIG = {"recovery": {"recovery_interval_seconds": 86_400}}
_SETTLING_SECONDS = 0.005
_SCHED_SETATTR = {"x86_64": 314, "aarch64": 274}
_SLICE_NANOSECONDS = 100_000_000
_reset_count, _report_count = partial(os.getsid, 0), os.getpgrp


def _block(seconds: float) -> None:
    if seconds:
        time.sleep(seconds)


@asynccontextmanager
async def reads(journal: str, pause: float) -> AsyncIterator[Operation]:
    """Read a key that is not there."""
    store = MemoryStore("accounts")

    async def read(number: int) -> None:
        assert await store.get("customer:1") is None

    yield read


@asynccontextmanager
async def locks(journal: str, pause: float) -> AsyncIterator[Operation]:
    """Acquire a free lock, and release it."""

    async def hold(number: int) -> None:
        taken = await manager.acquire_lock("customer:1", LockType.EXCLUSIVE, "worker")
        assert taken.lock_id is not None
        assert await manager.release_lock(taken.lock_id, "worker")

    async with LocalLockManager() as manager:
        yield hold


@asynccontextmanager
async def blocks(journal: str, pause: float) -> AsyncIterator[Operation]:
    """Change two native stores in a `service.transaction()` block."""

    async def transact(number: int) -> None:
        _block(pause)
        await put_both(service, number)

    stores = {name: MemoryStore(name) for name in _NAMES}
    async with CoordinationService(stores, journal=journal, config=_CONFIG) as service:
        yield transact


@asynccontextmanager
async def requests(journal: str, pause: float) -> AsyncIterator[Operation]:
    """Change two Python stores with `coordinate_transaction`."""

    async def transact(number: int) -> None:
        _block(pause)
        assert (await service.coordinate_transaction(put_request(number))).success

    stores = {name: PlainStore(name) for name in _NAMES}
    async with CoordinationService(stores, journal=journal, config=_CONFIG) as service:
        yield transact


@asynccontextmanager
async def runs(journal: str, pause: float, *, is_order: bool) -> AsyncIterator[Operation]:
    """Pass a value through a workflow of three steps."""
    # Under valgrind, importing pydantic takes longer than the other paths do.
    from payloads import check, order

    from cases.order import workflow_for

    class Steps(Counted):
        def done(self, name: str, number: int) -> dict[str, object]:
            _block(pause)
            return super().done(name, number)

    async def run(number: int) -> None:
        check(await (await service.start_workflow(workflow, value)).result(), value)

    value = order(1) if is_order else 1
    workflow = workflow_for(type(value), Steps())
    service = CoordinationService({}, journal=journal, workflows=[workflow], config=_CONFIG)
    async with service:
        yield run


SUBJECTS: dict[str, Subject] = {
    "bridge: a reply": reads,
    "bridge: a lock taken and released": locks,
    "transaction: a block over two native stores": blocks,
    "transaction: a request over two Python stores": requests,
    "workflow: a number": partial(runs, is_order=False),
    "workflow: an order": partial(runs, is_order=True),
}


def _take_turns() -> None:
    """Let a thread that is woken wait until the running one blocks. Later threads inherit this.

    Otherwise the journal may respond before its caller suspends, which saves the caller a fifth of
    a transaction's instructions.
    """
    cores = sorted(os.sched_getaffinity(0))
    os.sched_setaffinity(0, {cores[os.getpid() % len(cores)]})
    os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    # Under valgrind, an operation outlasts the default time slice. Linux 6.12 allows a longer one.
    if call := _SCHED_SETATTR.get(platform.machine()):
        fields = (os.SCHED_BATCH, 0, os.nice(0), 0, _SLICE_NANOSECONDS, 0, 0)
        attributes = struct.pack("IIQiIQQQ", 48, *fields)
        if ctypes.CDLL(None, use_errno=True).syscall(call, 0, attributes, 0):
            raise OSError(ctypes.get_errno(), "could not set the time slice")


async def _run_each(subject: Subject, pause: float) -> NoReturn:
    async with subject("memory:", pause) as operation:
        for number in range(WARM_UP):
            await operation(number)
        for number in range(WARM_UP, WARM_UP + OPERATIONS):
            # The other threads finish the previous operation, and this one gets a new time slice.
            time.sleep(_SETTLING_SECONDS)
            _reset_count()
            await operation(number)
            _report_count()
        # Closing may wait for a timer.
        os._exit(0)


async def _fill_log(subject: Subject, pause: float, journal: str) -> NoReturn:
    async with subject(journal, pause) as operation:
        print("started", flush=True)
        input()
        for number in range(TABLES_OPERATIONS):
            await operation(number)
        # Closing would update the tables.
        os._exit(0)


def _update_tables(path: str, pause: float) -> None:
    """Apply a journal's log to its tables, between two reports.

    A journal updates its tables whenever it has been idle for a moment, in batches of any size. So
    another process, which valgrind does not follow, fills the log while the tables are locked.
    """
    with tempfile.TemporaryDirectory() as folder:
        journal, pipe = f"{folder}/journal.db", subprocess.PIPE
        command = [sys.executable, "-m", "cases.replies", path, str(pause), journal]
        with subprocess.Popen(command, stdin=pipe, stdout=pipe) as filler:
            assert filler.stdout is not None and filler.stdout.readline()
            with closing(sqlite3.connect(journal, timeout=60)) as tables:
                tables.execute("BEGIN IMMEDIATE")
                filler.communicate(b"\n")
        assert filler.returncode == 0
        earlier = _rows_in(journal)
        _report_count()
        # A reader keeps the log's records in memory, and writes the tables when it closes.
        reader: Any = _engine.JournalReader(journal)
        assert reader.history({"limit": 1})
        reader.close()
        _report_count()
        assert _rows_in(journal) - earlier >= TABLES_OPERATIONS


def _rows_in(journal: str) -> int:
    with closing(sqlite3.connect(journal)) as tables:
        return int(tables.execute("SELECT count(*) FROM coordination_transactions").fetchone()[0])


def main(path: str, pause: str, journal: str = "") -> None:
    """Run the operations of one path."""
    # Garbage collection depends on object counts, and would affect only some operations.
    gc.disable()
    if journal:
        asyncio.run(_fill_log(SUBJECTS[path], float(pause), journal))
    _take_turns()
    if path in TABLES:
        _update_tables(TABLES[path], float(pause))
    else:
        asyncio.run(_run_each(SUBJECTS[path], float(pause)))


if __name__ == "__main__":
    main(*sys.argv[1:])
