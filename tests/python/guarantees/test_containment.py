"""The matrix of contained failures: a failure changes no outcome, and blocks nobody else.

A rule is one test, whose docstring is the guarantee and whose cases are its cells.
"""

import asyncio
import gc
import inspect
import logging
import signal
import sys
import time
from collections import Counter
from contextlib import ExitStack, nullcontext, suppress

import psycopg
import pytest

import forked
import ledger
import unanimity
from servers.journal_databases import journal_database
from servers.lock_backends import fresh, make_manager
from servers.pgbouncer_server import PgBouncer
from servers.sql_databases import ROUTES, Database
from suite import ROOT
from unanimity import (
    CoordinationRequest,
    CoordinationService,
    CoordinationType,
    JournalEventBus,
    LocalLockManager,
    LockError,
    LockLost,
    LockType,
    MemoryStore,
    MySqlStore,
    Participant,
    PostgresStore,
    PrepareRequest,
    TransactionAborted,
    durable,
    sync,
)
from unanimity._values import repeated_errors, tracebacks
from waiting import PATIENCE, eventually, until, wait_until_stopped

PAGE = ROOT / "docs" / "reference" / "guarantees.md"
RULES = []


def rule(failure, *cells, long=False):
    def add(test):
        RULES.append(f"| {failure} | {' '.join(inspect.getdoc(test).split())} |")
        test = pytest.mark.parametrize("cell", cells, ids=lambda it: it.strip("`"))(test)
        return pytest.mark.long(test) if long else test

    return add


def warnings_in(caplog):
    return [it.getMessage() for it in caplog.records if it.levelno >= logging.WARNING]


# ---- locks ---------------------------------------------------------------------------------------


class FailingReleases:
    """Stands between a manager and its engine, which then cannot reach the server to release."""

    def __init__(self, native):
        self.native, self.is_down = native, False

    def __getattr__(self, name):
        return getattr(self.native, name)

    def release(self, *lock):
        if not self.is_down:
            return self.native.release(*lock)
        response = asyncio.get_running_loop().create_future()
        response.set_exception(LockError("the server is down", code="lock.unavailable"))
        return response

    def release_many(self, ids, requester):
        if not self.is_down:
            return self.native.release_many(ids, requester)
        return [self.release(it, requester) for it in ids]


class CustomManager:
    def __init__(self, inner):
        self.acquire_lock, self.check_lock_status = inner.acquire_lock, inner.check_lock_status
        self.inner = inner

    async def release_lock(self, lock_id, requester_id):
        try:
            return await self.inner.release_lock(lock_id, requester_id)
        except LockError as error:
            raise OSError("the driver has failed") from error


@rule("an unlock fails", "`tx.lock`", "`service.lock`", "`manager.lock`", "a custom manager")
@pytest.mark.parametrize("raises", [False, True])
async def test_a_failed_unlock_changes_no_outcome(cell, raises, caplog):
    """Your block still returns normally, or raises the exception that its own code has raised. The
    failure is logged, and the release is retried in the background.
    """
    accounts = MemoryStore()
    async with LocalLockManager() as locks:
        locks._native = server = FailingReleases(locks._native)
        manager = CustomManager(locks) if cell == "a custom manager" else locks
        service = CoordinationService({"accounts": accounts}, None, manager, journal="memory:")
        async with service:
            if cell == "`manager.lock`":
                block = locks.lock("deposits", LockType.EXCLUSIVE, "worker")
            else:
                block = nullcontext() if cell == "`tx.lock`" else service.lock("deposits")
            with pytest.raises(KeyError) if raises else nullcontext():
                async with block, service.transaction(consistency_level="session") as tx:
                    if cell in ("`tx.lock`", "a custom manager"):
                        await tx.lock(accounts, "ann")
                    tx.on(accounts).put("ann", 10)
                    server.is_down = True
                    if raises:
                        raise KeyError
            assert await accounts.get("ann") == (None if raises else 10)
            assert await locks.list_locks() and warnings_in(caplog)
            server.is_down = False

            async def is_free():
                return not await locks.list_locks()

            await until(is_free)


@rule("a lock is lost", "local", "postgres", "raft")
async def test_a_holder_learns_that_its_lock_is_lost(cell, request, caplog):
    """The loss is logged and `is_held` becomes false. The block continues, and its exit raises
    `LockLost`.
    """
    async with make_manager(cell, request) as locks:
        async with locks.lock(fresh(), LockType.EXCLUSIVE, "other") as kept:
            with pytest.raises(LockLost):
                async with locks.lock(fresh(), "exclusive", "job", lease_seconds=1) as held:
                    await until(lambda: not held.is_held)
                    logged = [it for it in warnings_in(caplog) if held.lock_id in it]
            assert logged and kept.is_held
        assert not kept.is_held


async def test_is_held_follows_a_downgrade_a_release_and_a_close():
    async with LocalLockManager() as locks:
        async with locks.lock("a", LockType.EXCLUSIVE, "job") as held:
            await locks.downgrade(held, LockType.SHARED)
            assert held.is_held
        first, second = await locks.acquire_many([("a", "shared"), ("b", "shared")], "job")
        await locks.release_lock(first.lock_id, "job")
        await locks.release_lock(second.lock_id, "another requester")
        assert [it.is_held for it in (held, first, second)] == [False, False, True]
    assert not second.is_held


# ---- servers -------------------------------------------------------------------------------------

IDLE_SECONDS = {
    "postgres": "(SELECT setting::int / 1000 FROM pg_settings WHERE name = "
    "'idle_in_transaction_session_timeout')",
    "mysql": "@@wait_timeout",
}


@pytest.mark.parametrize("kind", ["postgres", "mysql"])
async def test_every_transaction_of_a_store_limits_its_idle_time(kind, request):
    database = Database(kind, request)
    database.sql("CREATE TABLE seen (seconds int)")
    async with database.served() as served:
        for route in ROUTES:
            await served.execute(route, f"INSERT INTO seen SELECT {IDLE_SECONDS[kind]}")
        (idle,) = await served.fetch(f"SELECT {IDLE_SECONDS[kind]} AS seconds")
    seen = [row["seconds"] for row in database.sql("SELECT seconds FROM seen")]
    assert len(seen) == len(ROUTES) and all(0 < it <= 302 for it in seen)
    # MySQL's limit would also close a pooled connection.
    assert idle["seconds"] == (10 if kind == "postgres" else 28_800)


@pytest.mark.long
async def test_a_prepared_transaction_keeps_its_mysql_connection(request):
    database = Database("mysql", request)
    database.sql("CREATE TABLE seen (id bigint)")
    rows = MySqlStore(database.address, "rows")
    insert = {"store": "rows", "type": "execute", "statement": "INSERT INTO seen VALUES (1)"}
    sessions = "SELECT id FROM information_schema.processlist WHERE db = DATABASE()"
    async with CoordinationService({"rows": rows}, journal="memory:"):
        assert (
            await rows.prepare_transaction(PrepareRequest("slow", [insert], 1))
        ).vote == "COMMIT"
        before = database.sql(f"{sessions} ORDER BY id")
        # The subject is that this outlasts the limit.
        await asyncio.sleep(4)
        assert database.sql(f"{sessions} ORDER BY id") == before
        await rows.commit_transaction("slow")
    assert database.sql("SELECT id FROM seen") == [{"id": 1}]


FROZEN = """
import sys
from unanimity import UnanimityError
from unanimity.sync import CoordinationService, MySqlStore, PostgresStore

address, route, statement = sys.argv[1:]
kind = MySqlStore if address.startswith("mysql") else PostgresStore
rows = kind(address, "rows", last_resource=route == "last resource")
with CoordinationService({"rows": rows}, journal="memory:") as service:
    while True:
        try:
            kind = "saga_orchestration" if route == "step" else "two_phase_commit"
            with service.transaction(coordination_type=kind, timeout_seconds=3) as tx:
                more = {"compensation": None} if route == "step" else {}
                tx.add("rows", "execute", statement=statement, expect_rows=1, **more)
        except UnanimityError:
            pass
"""


@rule(
    "a process freezes in a store's transaction",
    *("PostgreSQL", "a pooler", "a failed statement behind a pooler", "MySQL"),
    long=True,
)
@pytest.mark.parametrize("route", ["last resource", "step"])
def test_the_server_ends_the_transaction_of_a_frozen_process(cell, route, request):
    """Unless the transaction is prepared, the server ends it soon after the request's timeout."""
    database = Database("mysql" if cell == "MySQL" else "postgres", request)
    database.sql("CREATE TABLE orders (n int)")
    if cell == "MySQL":
        statement = "INSERT INTO orders SELECT SLEEP(1)"
        sessions = "SELECT 1 FROM information_schema.processlist WHERE db = DATABASE() AND "
        running = f"{sessions} info LIKE 'INSERT INTO orders%%'"
        idle = "SELECT 1 FROM information_schema.innodb_trx WHERE trx_query IS NULL"
    else:
        value = "1 / length(it::text)" if "failed" in cell else "1"
        statement = f"INSERT INTO orders SELECT {value} FROM pg_sleep(1) AS it"
        sessions = "SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND "
        running = f"{sessions} wait_event = 'PgSleep'"
        idle = f"{sessions} state LIKE 'idle in transaction%%'"

    def is_idle():
        # MySQL refreshes its list only after a pause.
        time.sleep(0.15)
        return database.sql(idle)

    with ExitStack() as stack:
        address = database.address
        if "pooler" in cell:
            pooler = stack.enter_context(PgBouncer(request.getfixturevalue("postgres").port, 2))
            address = pooler.dsn(address.rpartition("/")[2])
        child = forked.Popen([sys.executable, "-c", FROZEN, address, route, statement])
        stack.callback(child.wait)
        stack.callback(child.kill)

        def freezes_in_transaction():
            child.send_signal(signal.SIGCONT)
            eventually(lambda: database.sql(running))
            child.send_signal(signal.SIGSTOP)
            wait_until_stopped(child.pid)
            eventually(lambda: not database.sql(running))
            return is_idle()

        eventually(freezes_in_transaction)
        eventually(lambda: not is_idle(), "that the server ends the transaction")


@rule("a pooler stalls", "the journal and the locks", "`PostgresStore`", long=True)
async def test_a_stalled_pooler_gets_no_further_clients(cell, postgres):
    """Each component, such as the journal or a store, opens at most two more connections to the
    pooler, and waits for their responses.
    """
    name = journal_database(postgres)
    with PgBouncer(postgres.port, 1, settings=["admin_users = postgres"]) as pooler:
        dsn = pooler.dsn(name)
        is_store = cell == "`PostgresStore`"
        rows = PostgresStore(dsn, max_connections=2) if is_store else MemoryStore()
        operation = ("execute", {"statement": "SELECT 1"}) if is_store else ("delete", {"key": "a"})

        async def commits():
            with suppress(unanimity.UnanimityError, asyncio.TimeoutError):
                async with service.transaction(timeout_seconds=1) as tx:
                    tx.add("rows", operation[0], **operation[1])
                return True
            return False

        def clients():
            return pooler.query("pgbouncer", "SHOW CLIENTS").count(f"|{name}|")

        async with CoordinationService(
            {"rows": rows}, journal="memory:" if is_store else dsn
        ) as service:
            await until(commits)
            with psycopg.connect(dsn) as other:
                await asyncio.to_thread(other.execute, "SELECT 1")
                # The subject is a stall that outlasts several timeouts.
                end = time.monotonic() + (12 if is_store else 40)
                while time.monotonic() < end:
                    await commits()
                during = clients() - 1
            await until(commits)
    assert during <= (3 if is_store else 11)


# ---- repairs -------------------------------------------------------------------------------------


class Index(MemoryStore):
    """Outlives its services."""

    is_down = False

    async def commit_transaction(self, transaction_id):
        if self.is_down:
            raise ConnectionError("the index is down")
        return await super().commit_transaction(transaction_id)

    async def close(self):
        pass


async def service_behind(journal, has_block=False):
    """Start a service whose index lacks the turn "two" of a service that is gone."""
    index = Index()
    config = {"timeouts": {"commit_phase_timeout_seconds": 0.1}}
    earlier = CoordinationService({"index": index}, journal=journal, config=config)
    async with earlier.transaction() as tx:
        tx.on(index).put("turns", ["one"])
    index.is_down = True
    async with (
        earlier.lock("chat") if has_block else nullcontext(),
        earlier.transaction("old") as tx,
    ):
        tx.on(index).put("turns", ["one", "two"])
    await earlier.close(0)
    service = CoordinationService({"index": index, "other": MemoryStore()}, journal=journal)
    await service.start()
    return service, index


@rule(
    "a service starts while a store lacks a recovered commit",
    *("a block", "`retry`", "`tx.lock`", "`service.lock`"),
)
async def test_a_block_overwrites_no_repair_that_it_has_not_seen(cell, tmp_path):
    """A transaction block is aborted if it began before the store had applied that commit, and
    would overwrite one of the commit's keys without having locked it. `service.retry` runs the
    block again once the commit has finished.
    """

    async def append(tx):
        turns = await index.get("turns")
        index.is_down = False
        tx.on(index).put("turns", [*turns, "three"])

    service, index = await service_behind(str(tmp_path / "journal.db"))
    async with service:
        if cell == "`retry`":
            await service.retry("new", append, attempts=2)
        elif cell == "a block":
            with pytest.raises(TransactionAborted) as raised:
                async with service.transaction("new") as tx:
                    await append(tx)
                    await service.wait_for("old")
            assert raised.value.code == "transaction.aborted.unseen_repair"
            assert raised.value.retryable and not (await service.describe("new")).has_begun
            async with service.transaction("new") as tx:
                await append(tx)
        else:
            async with service.transaction() as tx:
                index.is_down = False
                if cell == "`tx.lock`":
                    await tx.lock(index, "turns")
                async with nullcontext() if cell == "`tx.lock`" else service.lock("index/turns"):
                    await append(tx)
        assert await index.get("turns") == ["one", "two", "three"]


@pytest.mark.parametrize("name", ["chat", "another"])
async def test_only_the_named_lock_of_a_repair_lets_a_block_replace_its_key(name, tmp_path):
    service, index = await service_behind(str(tmp_path / "journal.db"), has_block=True)
    async with service:
        with nullcontext() if name == "chat" else pytest.raises(TransactionAborted):
            async with service.transaction() as tx:
                index.is_down = False
                await service.wait_for("old")
                async with service.lock(name):
                    tx.on(index).put("turns", [])
        assert await index.get("turns") == ([] if name == "chat" else ["one", "two"])


async def test_a_repair_aborts_no_other_key_no_prebuilt_request_and_no_repeat(tmp_path):
    service, index = await service_behind(str(tmp_path / "journal.db"))
    async with service:
        async with service.transaction() as tx:
            tx.on("other").put("turns", 1)
        async with service.transaction() as tx:
            async with service.transaction("old") as repeat:
                repeat.on(index).put("turns", ["one", "two"])
                index.is_down = False
            tx.on(index).put("title", "a chat")
            put = {"store": "index", "type": "put", "key": "turns", "value": []}
            kind = CoordinationType.TWO_PHASE_COMMIT
            result = await service.coordinate_transaction(
                CoordinationRequest("prebuilt", kind, ["index"], [put])
            )
        assert result.success and await index.get("turns") == []


# ---- tasks ---------------------------------------------------------------------------------------


@rule("a failed `gather` leaves a task that hangs", "workflow step", "saga step")
async def test_a_failed_attempt_cancels_only_its_own_tasks(cell, tmp_path, monkeypatch):
    """The task is cancelled after ten seconds, or after half of the attempt's remaining time if
    that is shorter. If it was passed as a task or awaits one, it has until the attempt's timeout,
    or else 60 seconds. The compensation starts only once the task has finished. Background tasks,
    and tasks that other code also awaits, keep running.
    """
    monkeypatch.setattr("unanimity._runtime.gathers._SHARED_SECONDS", 0.25)
    never, log, others = asyncio.Event(), [], []

    async def upload():
        try:
            await never.wait()
        finally:
            await asyncio.sleep(0)
            log.append("ended")

    async def fail():
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        raise ValueError("unsupported format")

    async def serve():
        with suppress(ValueError):
            await asyncio.gather(never.wait(), fail())
        await never.wait()

    async def work(_=None):
        others.append(asyncio.create_task(serve()))
        await asyncio.gather(upload(), asyncio.create_task(upload()), others[0], fail())

    async def undo(_=None):
        log.append("undone")

    step = durable.step(compensation=undo, max_retries=0, timeout_seconds=0.5)(work)

    @durable.workflow
    async def publish():
        await step()

    shop = Participant("shop")
    shop.operation("work")(work)
    shop.operation("undo")(undo)
    stores = {"shop": shop}
    others.append(asyncio.create_task(never.wait()))
    service = CoordinationService(stores, journal=tmp_path / "journal.db", workflows=[publish])
    async with service:
        if cell == "workflow step":
            await service.wait_for((await service.start_workflow(publish)).id, PATIENCE)
        else:
            saga = unanimity.Saga("publish")
            saga.step(
                "shop", "work", compensation={"type": "undo"}, max_retries=0, timeout_seconds=0.5
            )
            await saga.run(service)
            await service.wait_for("publish", PATIENCE)
    assert log == ["ended", "ended", "undone"]
    assert not any(it.done() for it in others)
    never.set()
    await asyncio.gather(*others)


# ---- outages -------------------------------------------------------------------------------------


@rule(
    "many items wait for one outage", "eventual requests", "operations", "workflow steps", long=True
)
async def test_waiting_items_share_their_backoff(cell):
    """The more of them are waiting, the less often each is retried. All of them proceed soon after
    the outage is over.
    """
    count, calls, done, is_down = 200, Counter(), set(), True

    async def call(item):
        calls[item] += 1
        if is_down:
            raise ConnectionError("the index is down")
        done.add(item)

    async def put(request):
        await call(request.operation["key"])

    step = durable.step(call)

    @durable.workflow
    async def index_one(item):
        await step(item)

    index = Participant("index")
    index.operation("put")(put)
    async with CoordinationService(
        {"index": index}, journal="memory:", workflows=[index_one]
    ) as service:
        size = count if cell == "operations" else 1
        for first in range(0, count, size):
            if cell == "workflow steps":
                await service.start_workflow(index_one, str(first))
                continue
            kind = CoordinationType.EVENTUAL_CONSISTENCY
            async with service.transaction(
                coordination_type=kind, consistency_level="eventual"
            ) as tx:
                for item in range(first, first + size):
                    tx.add("index", "put", key=str(item))
        await until(lambda: len(calls) == count and min(calls.values()) >= 3)
        # Alone, each would have been called at least ten times by now.
        assert calls.total() < 6 * count
        is_down, before = False, calls.total()
        await until(lambda: len(done) == count, seconds=9)
        assert calls.total() - before <= count + 10


async def test_the_retries_of_an_outage_format_no_further_tracebacks(monkeypatch):
    calls, formatted, text = [], [], tracebacks._Formatter.text
    monkeypatch.setattr(tracebacks._Formatter, "text", lambda *it: formatted.append(1) or text(*it))
    monkeypatch.setattr("unanimity._values.repeated_errors._REUSE_SECONDS", PATIENCE)

    async def put(request):
        calls.append(request.attempt)
        if request.attempt < 4:
            raise ConnectionError("the index is down")

    index = Participant("index")
    index.operation("put")(put)
    async with CoordinationService({"index": index}, journal="memory:") as service:
        kind = CoordinationType.EVENTUAL_CONSISTENCY
        async with service.transaction("many", coordination_type=kind) as tx:
            for key in range(10):
                tx.add("index", "put", key=str(key))
    assert len(calls) == 40 and len(formatted) <= 12


async def test_an_outage_of_a_transactions_store_is_searched_for_secrets_once(monkeypatch):
    searched, find = Counter(), tracebacks._Formatter.find_secrets

    def count(formatter, error):
        searched[str(error)] += 1
        find(formatter, error)

    monkeypatch.setattr(tracebacks._Formatter, "find_secrets", count)
    monkeypatch.setattr(repeated_errors, "_reports", {})
    monkeypatch.setattr("unanimity._values.repeated_errors._REUSE_SECONDS", PATIENCE)

    class Down(ledger.Ledger):
        async def prepare_transaction(self, request):
            raise ConnectionError("the ledger is down")

    # A sampled span gets its own traceback, and an earlier test may have set up tracing.
    config = {"monitoring": {"distributed_tracing_enabled": False}}
    stores = {"left": Down("left")}
    async with CoordinationService(stores, journal="memory:", config=config) as service:
        for number in range(20):
            result = await service.coordinate_transaction(ledger.request(f"t{number}", "left"))
            assert "ConnectionError: the ledger is down" in result.error_message
    # The second search is for the traceback in the log.
    assert 1 <= searched["the ledger is down"] <= 2


async def test_an_outage_whose_attributes_raise_is_still_masked():
    class Unavailable(ConnectionError):
        def __getattr__(self, name):
            raise KeyError(name)

    class Down(ledger.Ledger):
        async def prepare_transaction(self, request):
            password = "swordfish-4711"
            raise Unavailable(f"no server for {password}")

    async with CoordinationService({"left": Down("left")}, journal="memory:") as service:
        result = await service.coordinate_transaction(ledger.request("t1", "left"))
    assert "no server for ***" in result.error_message


@rule("an event's type has no handler any more", "a bus without a service", long=True)
async def test_a_bus_logs_a_stalled_stream(cell, tmp_path, caplog):
    """The bus logs the type within about ten seconds."""

    async def handle(event):
        pass

    for kinds in (["VIEWED", "PAID"], ["PAID"]):
        async with JournalEventBus(tmp_path / "events.db") as bus:
            for kind in kinds:
                await bus.subscribe(kind, handle, group="shipping")
            if kinds == ["PAID"]:
                await bus.publish_event({"type": "VIEWED", "stream": "order"})
                await until(lambda: any("VIEWED" in it for it in warnings_in(caplog)), seconds=30)


# ---- interrupts ----------------------------------------------------------------------------------


def interrupted_at(point, work):
    """Interrupt `work` at the nth point of the package at which Python checks for signals.

    Returns False if it has fewer.
    """
    package, checks = unanimity.__path__[0], 0

    def profile(frame, event, _):
        nonlocal checks
        if event in ("call", "c_return") and frame.f_code.co_filename.startswith(package):
            # Python ignores an exception in a finalizer, and a loop repeats its points.
            checks += frame.f_code.co_name not in ("__del__", "_dropped", "<genexpr>")
            if checks == point:
                sys.setprofile(None)
                raise KeyboardInterrupt

    gc.disable()
    sys.setprofile(profile)
    try:
        work()
    except KeyboardInterrupt:
        return True
    finally:
        sys.setprofile(None)
        gc.enable()
    assert checks < point, "the interrupt was lost"
    return False


@rule("Ctrl-C in a blocking call", "`service.lock`", "`tx.lock`", "`retry`")
@pytest.mark.filterwarnings("ignore::RuntimeWarning")
def test_an_interrupt_reaches_its_caller_and_leaves_no_lock(cell, tmp_path):
    """The call raises `KeyboardInterrupt`. Its locks are released once the requests that it has
    submitted have finished.
    """
    locks, files = sync.LocalLockManager(), sync.FileStore(tmp_path / "files")

    def put(tx):
        tx.lock(files, "note")
        tx.on(files).put("note", "text")

    def work():
        if cell == "`retry`":
            service.retry(fresh(), put)
        elif cell == "`tx.lock`":
            with service.transaction() as tx:
                put(tx)
        else:
            with service.lock("job"):
                pass

    journal = tmp_path / "journal.db"
    with locks, sync.CoordinationService({"files": files}, None, locks, journal=journal) as service:
        work()
        point = 1
        while interrupted_at(point, work):
            eventually(lambda: not locks.list_locks(), f"no lock after the point {point}")
            point += 1
    gc.collect()
    assert point > 50


def test_a_lock_that_is_entered_without_a_statement_stays_held():
    with sync.LocalLockManager() as locks:
        block = locks.lock("leader", LockType.EXCLUSIVE, "worker")
        assert hasattr(block, "__exit__")
        held = block.__enter__()
        assert hasattr(block, "__exit__")
        with pytest.raises(LockError), block:
            pass
        assert held.is_held
        block.__exit__(None, None, None)
        assert not locks.list_locks()


def test_the_page_shows_the_rules():
    table = ["| failure | guarantee |", "| --- | --- |", *RULES, "\n"]
    assert "\n".join(table) in PAGE.read_text(), "\n".join(table)
