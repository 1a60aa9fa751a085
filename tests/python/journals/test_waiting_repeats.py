"""A repeat that waits is not executed again, although its original is removed in the meantime."""

import asyncio
import os
import signal
import subprocess
import sys
import time
from dataclasses import replace

import psycopg
import pytest

from servers.journal_databases import journal_dsn
from unanimity import CoordinationRequest, CoordinationService, CoordinationType, MemoryStore
from unanimity._coordination.internals import Internals
from waiting import PATIENCE, until, wait_until_stopped

# An append waits for no lock, and the lock of a choreographed saga is its step's.
KINDS = ["TWO_PHASE_COMMIT", "SAGA_ORCHESTRATION", "SAGA_CHOREOGRAPHY", "EVENTUAL_CONSISTENCY"]


def change(kind, value=1):
    put = {"store": "notes", "type": "put", "key": "k", "value": value}
    if "SAGA" in kind:
        put["compensation"] = {"type": "delete", "key": "k"}
    return CoordinationRequest("once", CoordinationType[kind], ["notes"], [put], 100, "strong", {})


class View:
    async def apply_event(self, event):
        pass


def service_of(journal, **retention):
    stores = {"notes": MemoryStore(), "view": View()}
    return CoordinationService(stores, journal=journal, config={"retention": retention})


@pytest.mark.parametrize("place", ["file", "postgres"])
@pytest.mark.parametrize("kind", KINDS)
async def test_a_repeat_gets_its_result_without_waiting_for_its_locks(
    request, tmp_path, kind, place
):
    is_file = place == "file"
    journal = tmp_path / "j.db" if is_file else journal_dsn(request.getfixturevalue("postgres"))
    async with service_of(journal, retention_interval_seconds=0.2) as service:
        assert (await service.coordinate_transaction(change(kind))).success
        await service.wait_for("once")
        held, done = asyncio.Event(), asyncio.Event()

        async def hold():
            async with service.lock("notes/k"):
                held.set()
                await done.wait()

        holder = asyncio.create_task(hold())
        await held.wait()
        try:
            async with asyncio.timeout(20):
                assert (await service.coordinate_transaction(change(kind))).success
                other = await service.coordinate_transaction(change(kind, 2))
            assert other.code == "request.conflict"
        finally:
            done.set()
            await holder
        await until(lambda: no_locks(service))


async def no_locks(service):
    return not await service.locks()


async def freeze_while_waiting(journal):
    async with service_of(journal, finished_days=1e-5, retention_interval_seconds=2) as service:
        await service.coordinate_transaction(change(KINDS[0]))
        go = asyncio.Event()

        async def repeat():
            await go.wait()
            return await service.coordinate_transaction(change(KINDS[0]))

        caller = asyncio.create_task(repeat())
        async with service.lock("notes/k"):
            go.set()
            await until(lambda: is_waiting(service))
            os.kill(os.getpid(), signal.SIGSTOP)
        print((await caller).code, flush=True)


async def is_waiting(service):
    return any(it.state == "waiting" for it in await service.locks())


@pytest.mark.long
async def test_a_repeat_does_not_begin_after_a_freeze_that_outlasts_the_retention(tmp_path):
    command = [sys.executable, __file__, tmp_path / "j.db"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            wait_until_stopped(process.pid)
            stopped_at = time.monotonic()
            async with service_of(tmp_path / "j.db") as service:
                await until(lambda: Internals(service).remove_finished(0))
            await until(lambda: time.monotonic() > stopped_at + 5.5, "the end of the retention")
            process.send_signal(signal.SIGCONT)
            assert process.communicate(timeout=PATIENCE)[0].strip() == "request.journal_unavailable"
        finally:
            process.kill()


@pytest.mark.long
async def test_a_begin_that_outlasts_the_retention_is_not_written(postgres):
    journal, append = journal_dsn(postgres), {"store": "view", "type": "noted", "stream": "s"}
    requests = [replace(change(kind), consistency_level="session") for kind in KINDS]
    requests.append(CoordinationRequest("", CoordinationType.EVENT_SOURCING, ["view"], [append]))
    requests = [replace(it, coordination_id=f"late-{n}") for n, it in enumerate(requests)]
    async with service_of(journal, finished_days=1e-5, retention_interval_seconds=2) as service:
        for it in requests:
            first = replace(it, coordination_id=f"before {it.coordination_id}")
            (await service.coordinate_transaction(first)).raise_for_state()
        async with await psycopg.AsyncConnection.connect(journal) as operator:
            await operator.execute("LOCK coordination_transactions IN SHARE MODE")
            # The first is then on the server, and the others are queued behind it.
            callers = [asyncio.create_task(service.coordinate_transaction(it)) for it in requests]
            began = time.monotonic()
            await until(lambda: time.monotonic() > began + 6, "the end of the retention")
        for it, result in zip(requests, await asyncio.gather(*callers), strict=True):
            assert result.code == "request.journal_unavailable"
            assert await service.get_coordination_status(it.coordination_id) is None
            assert (await service.coordinate_transaction(it)).success


@pytest.mark.long
async def test_a_large_batch_that_outlasts_the_retention_is_not_written(postgres):
    """Such a batch waits for a table inside a function, after its statement has started."""
    journal, lock = journal_dsn(postgres), "LOCK coordination_transactions IN SHARE MODE"
    connect = psycopg.AsyncConnection.connect

    def submit(id):
        request = replace(change(KINDS[0]), coordination_id=id, consistency_level="session")
        return asyncio.create_task(service.coordinate_transaction(request))

    async def is_waiting(mode):
        query = "SELECT FROM pg_locks WHERE relation = %s::regclass AND mode = %s AND NOT granted"
        return (await first.execute(query, ["coordination_transactions", mode])).rowcount

    async with service_of(journal, finished_days=1e-5, retention_interval_seconds=2) as service:
        for number in range(3):
            # Otherwise the first request would wait once to prepare its statement, and again.
            await submit(f"before-{number}")
            await service.history()
        async with await connect(journal) as first, await connect(journal) as second:
            # The requests gather behind one that waits for the first lock, and meet the second.
            await first.execute(lock)
            ahead = submit("ahead")
            await until(lambda: is_waiting("RowExclusiveLock"))
            callers = [submit(f"late-{number}") for number in range(10)]
            locking = asyncio.create_task(second.execute(lock))
            await until(lambda: is_waiting("ShareLock"))
            await first.commit()
            await locking
            began = time.monotonic()
            await until(lambda: time.monotonic() > began + 6, "the end of the retention")
        await ahead
        codes = {result.code for result in await asyncio.gather(*callers)}
        assert codes == {"request.journal_unavailable"}


if __name__ == "__main__":
    asyncio.run(freeze_while_waiting(sys.argv[1]))
