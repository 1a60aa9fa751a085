"""`locks` and `deadlocks` show what they can, and never call an unknown graph free of deadlocks."""

from __future__ import annotations

import asyncio
import json
import os
import signal
from datetime import datetime, timezone

from boundary.programs import start_forked
from ledger import Ledger, request
from operating.cli_process import run
from unanimity import (
    CoordinationService,
    IDistributedLockManager,
    LockAcquisitionResult,
)
from unanimity._operate.control import client
from unanimity.cli import main
from waiting import until, wait_until_stopped


class OwnLocks(IDistributedLockManager):
    """Has only the required methods, and grants every request."""

    async def acquire_lock(self, resource_id, lock_type, requester_id, timeout_seconds=300):
        return LockAcquisitionResult.success(resource_id, datetime.now(timezone.utc))

    async def release_lock(self, lock_id, requester_id):
        return True

    async def check_lock_status(self, resource_id):
        return []


class WithGraph(OwnLocks):
    async def wait_for_graph(self):
        return {"ann": ["bob"], "bob": ["ann"]}


async def test_a_manager_that_lists_nothing_leaves_the_locks_of_the_journal(tmp_path):
    left = Ledger("left")
    left.gate = asyncio.Event()
    where = ("--journal", str(tmp_path / "journal.db"))
    async with CoordinationService({"left": left}, journal=where[1], lock_manager=OwnLocks()) as it:
        strong = request("t1", "left", consistency_level="strong")
        running = asyncio.create_task(it.coordinate_transaction(strong))
        await until(lambda: left.asked("prepare"))
        locks = await asyncio.to_thread(run, "locks", "left/k", "--json", *where)
        deadlocks = await asyncio.to_thread(run, "deadlocks", *where)
        left.gate.set()
        await running
    assert [row["requester_id"] for row in json.loads(locks.stdout)] == ["t1"]
    assert deadlocks.returncode == 1 and "wait_for_graph()" in deadlocks.stderr


async def test_a_manager_that_has_only_a_graph_shows_its_deadlock(tmp_path):
    journal = str(tmp_path / "journal.db")
    async with CoordinationService({}, journal=journal, lock_manager=WithGraph()):
        done = await asyncio.to_thread(run, "deadlocks", "--json", "--journal", journal)
    assert done.returncode == 1 and json.loads(done.stdout)["deadlocks"] == [["ann", "bob"]]


def test_a_service_that_is_hung_is_a_problem(tmp_path, monkeypatch, capsys):
    source = """
    async def main():
        async with CoordinationService(native(), journal="journal.db"):
            print("ready", flush=True)
            await asyncio.Event().wait()

    asyncio.run(main())
    """
    with start_forked(source, tmp_path) as process:
        assert process.stdout.readline() == "ready\n"
        os.kill(process.pid, signal.SIGSTOP)
        wait_until_stopped(process.pid)
        monkeypatch.setattr(client, "_QUICK_RESPONSE_SECONDS", 0.1)
        assert main(["deadlocks", "--journal", str(tmp_path / "journal.db")]) == 1
    assert "is not responding" in capsys.readouterr().err
