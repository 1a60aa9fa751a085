"""A process that is frozen while an id is removed and used again leaves the new request alone."""

import asyncio
import logging.handlers
import os
import signal
import subprocess
import sys
import time
from contextlib import AsyncExitStack, contextmanager
from dataclasses import replace

import psycopg
import pytest

from ledger import Ledger, request
from servers.journal_databases import journal_dsn
from servers.server_places import free_port
from unanimity import (
    CoordinationService,
    CoordinationType,
    OperationResult,
    RaftConsensusService,
    durable,
)
from unanimity._coordination.internals import Internals
from unanimity._engine import INCARNATION_KEY, RUN_KEY, Coordinator
from waiting import PATIENCE, until, wait_until_stopped

KINDS = ["TWO_PHASE_COMMIT", "SAGA_ORCHESTRATION", "EVENTUAL_CONSISTENCY"]


class Steps(Ledger):
    compensable_operations = ("put",)

    async def execute_operation(self, request):
        self.calls.append(("execute", request.transaction_id))
        if self.gate is not None:
            await self.gate.wait()
        return OperationResult("left", "SUCCESS")

    async def compensate_operation(self, request):
        return OperationResult("left", "SUCCESS")


def change(kind, value):
    operations = [{"store": "left", "type": "put", "key": "k", "value": value}]
    level = "strong" if kind == "EVENTUAL_CONSISTENCY" else "session"
    fields = {"operations": operations, "timeout_seconds": 100, "consistency_level": level}
    return request("reused", "left", coordination_type=CoordinationType[kind], **fields)


async def freeze_in_call(journal, kind):
    store, log = Steps("left"), logging.handlers.BufferingHandler(1_000)
    store.gate = asyncio.Event()
    logging.getLogger("unanimity").addHandler(log)

    def is_deposed():
        return any("journal.deposed" in it.getMessage() for it in log.buffer)

    async with CoordinationService({"left": store}, journal=journal) as service:
        caller = asyncio.create_task(service.coordinate_transaction(change(kind, "old")))
        await until(lambda: store.calls)
        os.kill(os.getpid(), signal.SIGSTOP)
        store.gate.set()
        await until(lambda: caller.done() or is_deposed())
        print("answered" if caller.done() and not is_deposed() else "deposed", flush=True)
        print((await caller).outcome.name, flush=True)


SHORT = {"retention": {"finished_days": 1e-5, "retention_interval_seconds": 2}}
HOLD_BEGINS = """
CREATE FUNCTION hold() RETURNS trigger LANGUAGE plpgsql
    AS 'BEGIN PERFORM pg_advisory_xact_lock(7); RETURN NEW; END';
CREATE TRIGGER hold BEFORE INSERT ON coordination_transactions FOR EACH ROW EXECUTE FUNCTION hold();
SELECT pg_advisory_lock(7)
"""
ADVISORY = (
    "FROM pg_locks WHERE locktype = 'advisory' "
    "AND database = (SELECT oid FROM pg_database WHERE datname = current_database())"
)
LOCKS = f"{ADVISORY} AND objid = 7"


async def freeze_in_begin(journal, kind):
    store = Steps("left")
    async with CoordinationService({"left": store}, journal=journal, config=SHORT) as service:
        with psycopg.connect(journal, autocommit=True) as operator:
            operator.execute(HOLD_BEGINS)
            caller = asyncio.create_task(service.coordinate_transaction(change(kind, "old")))
            await until(lambda: operator.execute(f"SELECT {LOCKS} AND NOT granted").rowcount)
            os.kill(os.getpid(), signal.SIGSTOP)
        await caller
    print(store.calls, flush=True)


async def freeze_before_effect(journal, kind):
    class Slow(Steps):
        async def take_effect(self, _):
            if not self.calls:
                self.calls.append("began")
                asyncio.get_running_loop().call_soon(os.kill, os.getpid(), signal.SIGSTOP)
                await asyncio.sleep(0.1)
            self.calls.append("took effect")

        prepare_transaction = execute_operation = take_effect

    store = Slow("left")
    async with CoordinationService({"left": store}, journal=journal, config=SHORT) as service:
        await service.coordinate_transaction(change(kind, "old"))
    print(store.calls[1:], flush=True)


async def freeze_on_route(journal):
    store = Steps("left")
    async with CoordinationService({"left": store}, journal=journal, config=SHORT) as service:
        saga = change("SAGA_CHOREOGRAPHY", "old")
        saga.operations[0]["compensation"], saga.timeout_seconds = True, 5
        # The first saga creates the tables of the bus.
        await service.coordinate_transaction(replace(saga, coordination_id="first"))
        store.calls.clear()
        store.gate = asyncio.Event()
        caller = asyncio.create_task(service.coordinate_transaction(saga))
        await until(lambda: store.calls)
        os.kill(os.getpid(), signal.SIGSTOP)
        await caller

        async def is_idle():
            return not await service.list_active_coordinations()

        await until(is_idle, seconds=30)
        print("idle", flush=True)


async def freeze_in_migration(journal):
    with psycopg.connect(journal, autocommit=True) as operator:
        key = "hashtextextended('unanimity_journal_schema', 0)"
        operator.execute(f"SELECT pg_advisory_lock({key})")
        starting = asyncio.create_task(CoordinationService({}, journal=journal).start())
        await until(lambda: operator.execute(f"SELECT {ADVISORY} AND NOT granted").rowcount)
        os.kill(os.getpid(), signal.SIGSTOP)
    await starting


async def freeze_in_erasure(journal):
    async with CoordinationService({"left": Ledger("left")}, journal=journal) as service:
        await service.coordinate_transaction(change(KINDS[0], "old"))
        done = 0, [], []
        while not done[0]:
            done = await Internals(service).call_engine(Coordinator.remove, ["reused"])
        print(*done, flush=True)


@contextmanager
def frozen(*arguments, **variables):
    """Run one of the functions above in a process, until that has stopped."""
    command, environment = [sys.executable, __file__, *arguments], os.environ | variables
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=environment) as process:
        try:
            wait_until_stopped(process.pid)
            yield process
        finally:
            process.kill()


async def resume(process):
    process.send_signal(signal.SIGCONT)
    return await next_line(process)


async def next_line(process):
    return (await asyncio.to_thread(process.stdout.readline)).strip()


@pytest.mark.long
@pytest.mark.parametrize("kind", KINDS)
async def test_a_replaced_owner_does_not_finish_a_new_request_with_its_id(postgres, kind):
    journal, store = journal_dsn(postgres), Steps("left")
    with frozen("freeze_in_call", journal, kind) as process:
        async with CoordinationService({"left": store}, journal=journal) as service:
            await service.wait_for("reused")
            await until(lambda: Internals(service).remove_finished(0))
            store.gate = asyncio.Event()
            store.calls.clear()
            caller = asyncio.create_task(service.coordinate_transaction(change(kind, "new")))
            await until(lambda: store.calls)
            try:
                assert await resume(process) == "deposed"
            finally:
                store.gate.set()
            assert (await caller).success
            assert await next_line(process) == "UNKNOWN"


@pytest.mark.long
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("point", ["freeze_in_begin", "freeze_before_effect"])
async def test_a_replaced_owner_changes_no_store_once_its_request_is_removed(postgres, point, kind):
    journal = journal_dsn(postgres)
    with frozen(point, journal, kind) as process:
        stopped_at = time.monotonic()
        with psycopg.connect(journal) as operator:
            operator.execute(f"SELECT pg_terminate_backend(pid) {LOCKS} AND granted")
        async with CoordinationService({"left": Steps("left")}, journal=journal) as service:
            await until(lambda: service.get_coordination_status("reused"))
            await service.wait_for("reused")
            await until(lambda: Internals(service).remove_finished(0))
            await until(lambda: time.monotonic() > stopped_at + 6.5, "the end of the retention")
            assert await resume(process) == "[]"


@pytest.mark.long
async def test_a_replaced_owner_drops_a_choreographed_saga_that_was_removed(postgres):
    journal = journal_dsn(postgres)
    with frozen("freeze_on_route", journal) as process:
        stopped_at = time.monotonic()
        async with CoordinationService({"left": Steps("left")}, journal=journal) as service:
            await service.wait_for("reused")
            await until(lambda: Internals(service).remove_finished(0))
            await until(lambda: time.monotonic() > stopped_at + 6.5, "the end of the retention")
            assert await resume(process) == "idle"


@pytest.mark.long
async def test_a_process_that_froze_in_a_migration_does_not_block_the_others(postgres):
    journal = journal_dsn(postgres)
    with frozen("freeze_in_migration", journal):
        with psycopg.connect(journal) as operator:
            held = "SELECT pid FROM pg_stat_activity WHERE query LIKE 'SELECT FROM pg_locks%'"
            operator.execute(f"SELECT pg_terminate_backend(pid) {ADVISORY} AND pid IN ({held})")
        service = CoordinationService({}, journal=journal)
        await asyncio.wait_for(service.start(), PATIENCE)
        await service.close()


@pytest.mark.long
async def test_an_erasure_does_not_take_a_new_request_for_one_that_it_has_kept(postgres):
    journal = journal_dsn(postgres)
    with frozen("freeze_in_erasure", journal, UNANIMITY_STOP_AT="removal:removed") as process:
        async with CoordinationService({"left": Ledger("left")}, journal=journal) as service:
            # The id is free once its tombstone is gone too.
            await until(lambda: Internals(service).remove_finished(0))
            assert (await service.coordinate_transaction(change(KINDS[0], "new"))).success
            assert await resume(process) == "1 [] []"


@pytest.mark.parametrize("place", ["file", "postgres", "cluster"])
async def test_a_run_that_was_removed_begins_no_transaction(tmp_path, postgres, place):
    @durable.transaction
    async def pay(tx) -> None:
        tx.add("left", "put", key="k", value=1)

    @durable.workflow
    async def order() -> None:
        await pay()

    async def is_removed():
        await Internals(service).remove_finished(0)
        return not await service.history()

    async def send_late(marks):
        """Submit what a process does that was frozen in `pay`."""
        late = request("late", "left", metadata=marks)
        return (await Internals(service).submit(late)).code

    async with AsyncExitStack() as stack:
        options = {"journal": journal_dsn(postgres) if place == "postgres" else tmp_path / "j.db"}
        if place == "cluster":
            name = f"127.0.0.1:{free_port()}"
            node = RaftConsensusService(name, [name], 5_000, 100, data_dir=tmp_path / "node")
            options = {"consensus_service": await stack.enter_async_context(node)}
        service = CoordinationService({"left": Ledger("left")}, workflows=[order], **options)
        await stack.enter_async_context(service)
        await (await service.start_workflow(order, id="run")).result()
        started = (await service.describe("run")).metadata["unanimity.workflow"]
        marks = {RUN_KEY: "run", INCARNATION_KEY: started}
        await until(is_removed)
        assert await send_late(marks) == "journal.deposed"
        # Another run takes the id.
        await (await service.start_workflow(order, id="run")).result()
        assert await send_late(marks) == "journal.deposed"


if __name__ == "__main__":
    asyncio.run(globals()[sys.argv[1]](*sys.argv[2:]))
