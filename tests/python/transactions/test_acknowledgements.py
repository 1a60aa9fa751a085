"""Responses to callers match the journal, with real journals and stores.

The engine simulation (`tests/simulation/simulated_cluster/engines`) covers these races step by
step.
"""

from __future__ import annotations

import asyncio
import gc
import signal
import sqlite3
import subprocess
import sys
import warnings
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

import forked
from deadlines import expire_heartbeat
from servers.journal_databases import journal_dsn
from servers.postgres_cluster import PostgresCluster
from servers.server_places import free_ports
from unanimity import (
    CoordinationRequest,
    CoordinationService,
    CoordinationType,
    FileStore,
    MemoryStore,
    OperationRequest,
    Outcome,
    Participant,
    Permanent,
    Saga,
    SqliteStore,
    TransactionState,
    UnanimityError,
    durable,
    sync,
)
from unanimity.stores import PostgresStore
from waiting import until


@durable.workflow
async def collect(count: int) -> list[str]:
    return [await durable.receive("line", str) for _ in range(count)]


def put(coordination_id: str, value: str, **more: Any) -> CoordinationRequest:
    operation = {"store": "index", "type": "put", "key": coordination_id, "value": value, **more}
    kind = CoordinationType.EVENTUAL_CONSISTENCY
    return CoordinationRequest(coordination_id, kind, ["index"], [operation], 30, "eventual")


async def test_a_request_that_conflicts_is_seen_by_no_query(tmp_path: Path) -> None:
    stores = {"index": MemoryStore("index")}
    async with CoordinationService(stores, journal=tmp_path / "journal.db") as service:
        await service.coordinate_transaction(put("one", "first"))
        await service.wait_for("one")
        for _ in range(15):
            other, record, status, active, repeated, is_aborted = await asyncio.gather(
                service.coordinate_transaction(put("one", "second")),
                service.describe("one"),
                service.get_coordination_status("one"),
                service.list_active_coordinations(),
                service.coordinate_transaction(put("one", "first")),
                service.abort_coordination("one", "too late"),
            )
            assert other.code == "request.conflict"
            assert record is not None and record.operations[0]["value"] == "first"
            assert status is not None and status.final_state is TransactionState.COMMITTED
            assert (active, repeated.success, is_aborted) == ([], True, False)


async def test_a_repeated_conflicting_request_is_not_acknowledged(tmp_path: Path) -> None:
    stores = {"index": MemoryStore("index")}
    async with CoordinationService(stores, journal=tmp_path / "journal.db") as service:
        await service.coordinate_transaction(put("one", "first"))
        await service.wait_for("one")
        for _ in range(15):
            both = [service.coordinate_transaction(put("one", "second")) for _ in range(2)]
            assert [it.code for it in await asyncio.gather(*both)] == ["request.conflict"] * 2


async def test_concurrent_messages_all_arrive_once(tmp_path: Path) -> None:
    lines = [f"line {number}" for number in range(25)]
    journal = tmp_path / "journal.db"
    async with (
        CoordinationService({}, journal=journal, workflows=[collect]) as service,
        CoordinationService({}, journal=journal, workflows=[]) as sender,
    ):
        run = await service.start_workflow(collect, len(lines) + 1)
        sends = [
            it.send(run.id, "line", line, id=line) for line in lines for it in (service, sender)
        ]
        assert all(await asyncio.gather(*sends))
        # Only now may the run finish, because `send` returns False for a finished run.
        assert await sender.send(run.id, "line", "the end")
        assert sorted(await run.result(timeout=60)) == [*sorted(lines), "the end"]


async def test_a_repeated_start_does_not_hide_the_result_of_a_run(tmp_path: Path) -> None:
    async with CoordinationService({}, journal=tmp_path / "j.db", workflows=[collect]) as service:
        run = await service.start_workflow(collect, 0, id="once")
        await run.result(timeout=60)
        for _ in range(15):
            _, record, status = await asyncio.gather(
                service.start_workflow(collect, 0, id="once"),
                service.describe("once"),
                run.status(),
            )
            assert record is not None and record.completed_at is not None
            assert (status.outcome, await run.result(timeout=60)) == (Outcome.COMMITTED, [])


async def test_a_redrive_right_after_a_start_is_carried_out(tmp_path: Path) -> None:
    labels, broken = Participant("labels"), {"printer"}

    @labels.operation("print")
    async def print_label(request: OperationRequest) -> None: ...

    @print_label.compensation
    async def void_label(request: OperationRequest) -> None:
        if broken:
            raise Permanent("the printer is offline")

    @labels.operation("hand_over")
    async def hand_over(request: OperationRequest) -> None:
        raise Permanent("no courier")

    for number in range(3):
        journal = tmp_path / f"journal-{number}.db"
        saga = Saga("parcel")
        saga.step("labels", "print", id="label")
        saga.step("labels", "hand_over", compensation=None)
        broken.add("printer")
        async with CoordinationService({"labels": labels}, journal=journal) as service:
            assert (await saga.run(service)).code == "saga.parked"
        broken.clear()
        async with CoordinationService({"labels": labels}, journal=journal) as service:
            assert await service.redrive("label")
            assert (await service.wait_for("parcel", 60)).outcome is Outcome.ABORTED


PAUSED = """
import asyncio, os, signal, sys
from unanimity import AbortResult, CommitResult, CoordinationService, PrepareResult, SqliteStore

class Search:
    store_name = "search"

    async def prepare_transaction(self, request):
        while not await rows.fetch("SELECT * FROM unanimity_staged"):
            await asyncio.sleep(0.01)
        print("prepared", flush=True)
        os.kill(os.getpid(), signal.SIGSTOP)
        return PrepareResult("search", "COMMIT")

    async def commit_transaction(self, transaction_id):
        return CommitResult("search", "SUCCESS")

    async def abort_transaction(self, transaction_id):
        return AbortResult("search", "SUCCESS")

async def main():
    async with CoordinationService({"rows": rows, "search": Search()}, journal=sys.argv[1]) as it:
        async def sell():
            async with it.transaction("sale") as tx:
                tx.on(rows).execute("INSERT INTO sold VALUES ('lamp')")
                tx.add("search", "put", key="lamp", value=1)
        await asyncio.gather(sell(), asyncio.Event().wait(), return_exceptions=True)

rows = SqliteStore(sys.argv[2])
asyncio.run(main())
"""


async def test_a_replaced_process_unlocks_its_sqlite_file_when_it_continues(
    tmp_path: Path, postgres: PostgresCluster
) -> None:
    journal, file = journal_dsn(postgres), tmp_path / "rows.db"
    with closing(sqlite3.connect(file)) as connection:
        connection.execute("CREATE TABLE sold (item TEXT)")
    rows = SqliteStore(file)
    stores = {"rows": rows, "search": MemoryStore("search")}

    async def is_decided() -> bool:
        record = await service.describe("sale")
        return record is not None and record.decision == "ABORT"

    async with CoordinationService(stores, journal=journal) as service:
        command = [sys.executable, "-c", PAUSED, journal, str(file)]
        with forked.Popen(command, stdout=subprocess.PIPE, text=True) as paused:
            try:
                assert paused.stdout is not None
                assert await asyncio.to_thread(paused.stdout.readline) == "prepared\n"
                expire_heartbeat(postgres, journal, paused.pid)
                await until(is_decided, "the takeover")
                paused.send_signal(signal.SIGCONT)
                assert (await service.wait_for("sale", 60)).final_state is TransactionState.ABORTED
                async with service.transaction() as tx:
                    tx.on(rows).execute("INSERT INTO sold VALUES ('desk')")
                assert paused.poll() is None
            finally:
                paused.kill()
        assert await rows.fetch("SELECT * FROM sold") == [{"item": "desk"}]


@pytest.mark.parametrize("max_retries", [0, 1, 2])
async def test_an_outage_uses_up_the_retries_that_an_eventual_operation_sets(
    max_retries: int,
) -> None:
    index, tries = Participant("index"), []

    @index.operation("put")
    async def fail(request: OperationRequest) -> None:
        tries.append(request.attempt)
        raise ConnectionError("the server is down")

    async with CoordinationService({"index": index}, journal="memory:") as service:
        await service.coordinate_transaction(put("one", "first", max_retries=max_retries))
        assert (await service.wait_for("one", 60)).code == "eventual.parked"
        assert tries == list(range(1, max_retries + 2))


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("limit", [{}, {"max_retries": 1_000_000}])
async def test_an_outage_uses_up_no_retry_without_a_limit(limit: dict[str, int]) -> None:
    index, tries = Participant("index"), []

    @index.operation("put")
    async def fail_at_first(request: OperationRequest) -> None:
        tries.append(request.attempt)
        if len(tries) <= 5:
            raise ConnectionRefusedError("the server is down")

    async with CoordinationService({"index": index}, journal="memory:") as service:
        await service.coordinate_transaction(put("one", "first", **limit))
        assert (await service.wait_for("one", 60)).success
        assert len(tries) == 6


async def test_a_read_that_raises_on_a_partial_commit_is_repeated(tmp_path: Path) -> None:
    names, files = MemoryStore("names"), FileStore(tmp_path)
    versions = []

    async def replace(version: int) -> None:
        async with service.transaction() as tx:
            tx.on(names).put("document", f"{version}.txt")
            tx.on(files).put(f"{version}.txt", f"version {version}")
            tx.on(files).delete(f"{version - 1}.txt")

    async def document() -> str:
        versions.append(name := await names.get("document"))
        if len(versions) == 1:
            await replace(2)
        return (tmp_path / name).read_text()

    async def missing() -> str:
        versions.append("missing")
        return (tmp_path / "missing.txt").read_text()

    async with CoordinationService({"names": names, "files": files}, journal="memory:") as service:
        await replace(1)
        assert await service.read(document) == "version 2"
        with pytest.raises(FileNotFoundError):
            await service.read(missing)
    assert versions == ["1.txt", "2.txt", "missing"]


def test_a_blocking_read_that_raises_on_a_partial_commit_is_repeated() -> None:
    calls = []

    def look(always_raises: bool) -> int:
        calls.append(always_raises)
        if len(calls) == 1:
            with service.transaction() as tx:
                tx.add("a", "put", key="k", value=1)
                tx.add("b", "put", key="k", value=1)
        if len(calls) == 1 or always_raises:
            raise KeyError("k")
        return len(calls)

    stores = {name: MemoryStore(name) for name in "ab"}
    with sync.CoordinationService(stores, journal="memory:") as service:
        assert service.read(look, False) == 2
        with pytest.raises(KeyError):
            service.read(look, True)
    assert calls == [False, False, True]


async def test_a_failed_start_leaves_nothing_but_its_error(monkeypatch: pytest.MonkeyPatch) -> None:
    ignored: list[Any] = []
    gc.collect()
    monkeypatch.setattr(sys, "unraisablehook", ignored.append)
    (port,) = free_ports(1)
    rows = PostgresStore(f"postgresql://app@127.0.0.1:{port}/shop", "rows")
    service = CoordinationService({"rows": rows}, journal="memory:")
    with pytest.raises(UnanimityError):
        await service.start()
    with warnings.catch_warnings(record=True) as warned:
        warnings.simplefilter("always")
        # The garbage collector calls this at a time that the test cannot control.
        service.__del__()
        del service
        gc.collect()
    assert (ignored, warned) == ([], [])
