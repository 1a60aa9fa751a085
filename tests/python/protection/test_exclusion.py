"""A block excludes other work on its parts, and its own work shares its fate."""

import asyncio
import fcntl
import sqlite3
import sys
from concurrent import futures
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, closing, nullcontext, suppress
from functools import partial
from multiprocessing.pool import ThreadPool
from pathlib import Path
from queue import Queue
from threading import Event, Thread

import psycopg
import pytest

import forked
from unanimity import (
    CoordinationRequest,
    CoordinationService,
    CoordinationType,
    DeadlockDetected,
    InvalidRequest,
    JournalError,
    LockTimeout,
    LockType,
    OperationResult,
    Permanent,
    StoreError,
    TransactionAborted,
    durable,
    sync,
)
from unanimity._coordination.internals import Internals
from unanimity._coordination.protection import gate, membership
from unanimity.staged import StagedStore
from unanimity.stores import FileStore, MemoryStore, Part, PostgresStore, SqliteStore
from waiting import eventually, until

TABLES = """
CREATE TABLE facts (id TEXT PRIMARY KEY, who TEXT, size INT);
CREATE TABLE other (id TEXT PRIMARY KEY, facts TEXT);
"""


class Failure(Exception):
    pass


class Notes(StagedStore):
    def __init__(self):
        self.data = {}
        super().__init__("notes.db")

    def read(self, key):
        return self.data.get(key)

    def write(self, key, value):
        self.data[key] = value

    def delete(self, key):
        self.data.pop(key, None)

    def read_part(self, prefix):
        return {key: it for key, it in self.data.items() if key.startswith(prefix)}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("a/x", "ab", "b"):
        Path("files", name).mkdir(parents=True)
    with closing(sqlite3.connect("rows.db")) as own:
        own.executescript(TABLES)


def opened(**options):
    rows = SqliteStore("rows.db", last_resource="auto")
    stores = {"files": FileStore("files"), "rows": rows, "notes": Notes(), "cache": MemoryStore()}
    return CoordinationService({**stores, "alias": FileStore("files")}, **options)


def files(folder=""):
    return Part("files", folder=folder)


def facts(**where):
    return Part("rows", table="facts", where=where)


def put(key, store="files"):
    return {"store": store, "type": "put", "key": key, "value": "new"}


def sql(statement, *parameters):
    return {"store": "rows", "type": "execute", "statement": statement, "parameters": parameters}


async def commit(service, id, *operations, **options):
    async with service.transaction(id, **options) as tx:
        for operation in operations:
            tx.add(**operation)


@asynccontextmanager
async def held_elsewhere(service, *parts):
    """Keep a block open in a task of its own, and let it fail at the end."""

    async def hold():
        with suppress(Failure):
            async with service.protect("holder", *parts):
                has_begun.set()
                await may_fail.wait()
                raise Failure

    has_begun, may_fail = asyncio.Event(), asyncio.Event()
    task = asyncio.create_task(hold())
    await until(lambda: has_begun.is_set() or (task.done() and task.result()))
    try:
        yield
    finally:
        may_fail.set()
        await task


async def until_waiting(service, count=1):
    entries = Internals(service).gate.entries
    await until(lambda: sum(it.state == "waiting" for it in entries.own()) == count)


async def test_blocks_exclude_each_other_exactly_if_their_parts_may_overlap():
    ann, notes = facts(who="ann", size=[1, 2]), Part("notes", prefix="ann/")
    overlapping = [files(), files("a"), files("a/x"), Part("alias"), facts(), facts(size="2")]
    overlapping += [facts(who=["bob", "ann"]), facts(id="7"), Part("notes", prefix="")]
    disjoint = [files("ab"), files("b"), facts(who="bob"), facts(who="ann", size=3)]
    disjoint += [Part("rows", table="other"), Part("notes", prefix="anna/")]
    async with (
        opened() as service,
        opened() as other,
        held_elsewhere(other, files("a"), ann, notes),
    ):
        for part in overlapping:
            with pytest.raises(LockTimeout):
                async with service.protect("second", part, timeout_seconds=0):
                    pytest.fail(f"{part} was entered")
        async with service.protect("second", *disjoint, timeout_seconds=0):
            pass


async def test_only_the_transactions_on_its_parts_wait_for_a_block():
    waiting = [put("a/1"), put("a/x/2", "alias"), put("ann/1", "notes"), sql("DELETE FROM Facts")]
    waiting += [sql("UPDATE main.facts SET size = 1"), sql("INSERT INTO facts (id) VALUES ('1')")]
    passing = [put("ab/1"), put("bob/1", "notes"), sql("SELECT * FROM facts"), put("a/1", "cache")]
    passing += [sql("INSERT INTO other (id, facts) SELECT id, who FROM facts")]
    async with opened() as service, opened() as other:
        async with held_elsewhere(other, files("a"), facts(), Part("notes", prefix="ann/")):
            await commit(service, None, *passing)
            tasks = [asyncio.create_task(commit(service, None, it)) for it in waiting]
            await until_waiting(service, len(waiting))
            with pytest.raises(TransactionAborted) as caught:
                await commit(service, "late", put("a/late"), timeout_seconds=0.05)
            assert caught.value.code == "transaction.aborted.lock_timeout"
        await asyncio.gather(*tasks)
        await commit(service, "late", put("a/late"))
        assert {it.name for it in Path("files/a").iterdir()} == {"1", "late", "x"}
        assert await service.stores["rows"].fetch("SELECT id FROM facts") in ([], [{"id": "1"}])


@pytest.mark.parametrize(
    "kind", [CoordinationType.TWO_PHASE_COMMIT, CoordinationType.EVENTUAL_CONSISTENCY]
)
async def test_a_block_waits_for_a_request_that_is_under_way(kind):
    class Slow(FileStore):
        async def commit_transaction(self, transaction_id):
            return await slowly(super().commit_transaction(transaction_id))

        async def execute_operation(self, request):
            return await slowly(super().execute_operation(request))

    async def slowly(call):
        has_begun.set()
        await may_end.wait()
        return await call

    has_begun, may_end = asyncio.Event(), asyncio.Event()
    async with CoordinationService({"files": Slow("files")}) as service, opened() as other:
        task = asyncio.create_task(commit(service, "slow", put("a/1"), coordination_type=kind))
        await until(lambda: has_begun.is_set() or (task.done() and task.result()))
        with pytest.raises(LockTimeout):
            async with other.protect("block", files("a"), timeout_seconds=0.05):
                pass
        async with other.protect("block", files("b"), timeout_seconds=0):
            pass
        may_end.set()
        async with other.protect("block", files("a")):
            assert Path("files/a/1").exists()
        await task


@pytest.mark.parametrize("is_first", [True, False])
@pytest.mark.parametrize("caller", ["waits", "is cancelled", "is in a lock"])
async def test_a_block_waits_for_a_request_that_is_not_in_the_journal_yet(is_first, caller):
    async def write():
        async with service.lock("own") if caller == "is in a lock" else nullcontext():
            await commit(service, "early", put("a/1"), timeout_seconds=100)

    async def fail(folder, seconds):
        with suppress(Failure):
            async with other.protect("block", files(folder), timeout_seconds=seconds):
                raise Failure

    async with opened() as service, opened() as other:
        if not is_first:
            await fail("b", None)
        # A request takes its locks before its first record.
        locks = await Internals(service).lock_manager()
        held = await locks.acquire_lock("files", LockType.EXCLUSIVE, "test", 100)
        task = asyncio.create_task(write())
        await until(Internals(service).requests_in_flight)
        if caller == "is cancelled":
            task.cancel()
        try:
            assert await other.describe("early") is None
            with pytest.raises(LockTimeout):
                await fail("a", 0)
            await fail("b", 0)
        finally:
            await locks.release_lock(held.lock_id, "test")
        await fail("a", None)
        await asyncio.wait([task])
        assert Path("files/a/1").exists()


async def test_the_first_block_waits_for_a_locked_key():
    async with opened() as service, opened() as other, service.transaction() as tx:
        await tx.lock("files", "a/1")
        with pytest.raises(LockTimeout):
            async with other.protect("block", files("a"), timeout_seconds=0):
                pass


async def test_requests_publish_nothing_unless_a_block_is_near_their_data(monkeypatch):
    async with opened() as service, opened() as other:
        monkeypatch.setattr(Internals(service).gate.entries, "publish", None)
        await commit(service, "before", put("a/1"))
        assert not Path("unanimity.db-saved").exists()
        async with held_elsewhere(other, files("a"), facts()):
            await commit(service, "beside", put("b/1"), sql("DELETE FROM other"))
        await commit(service, "after", put("a/2"), sql("DELETE FROM facts"))


@asynccontextmanager
async def serving_outbox():
    """Yield a service, and a function that writes a request to its outbox."""

    async def write(id, *operations, kind=CoordinationType.EVENTUAL_CONSISTENCY, level="eventual"):
        request = CoordinationRequest(id, kind, ["files"], list(operations), 100, level)
        with closing(sqlite3.connect("rows.db", timeout=100)) as own, own:
            await rows.outbox(own, request)

    rows = SqliteStore("rows.db", serves_outbox=True)
    async with CoordinationService({"files": FileStore("files"), "rows": rows}) as service:
        yield service, write


@pytest.mark.parametrize(
    "kind", [CoordinationType.TWO_PHASE_COMMIT, CoordinationType.EVENTUAL_CONSISTENCY]
)
async def test_a_request_in_an_outbox_waits_for_a_block_unless_that_awaits_it(kind):
    async with serving_outbox() as (service, write):
        async with held_elsewhere(service, files("a")):
            await write("on the part", put("a/1"), kind=kind)
            await write("beside it", put("b/1"), kind=kind)
            await until(Path("files/b/1").exists)
        assert (await service.wait_for("on the part")).success
        assert Path("files/a/1").exists()
        with suppress(Failure):
            async with service.protect("job", files("a")):
                await write("own", put("a/2"), kind=kind)
                await service.wait_for("own")
                await until(Path("files/a/2").exists)
                raise Failure
        assert not Path("files/a/2").exists() and await service.describe("own") is None


async def test_a_block_can_poll_for_the_request_that_it_has_written_to_an_outbox():
    async with serving_outbox() as (service, write):
        with suppress(Failure):
            async with service.protect("job", files("a")):
                await write("own", put("a/1"))
                await until(Path("files/a/1").exists)
                raise Failure


async def test_the_first_block_waits_for_a_request_between_an_outbox_and_the_journal():
    async with serving_outbox() as (service, write), opened() as other:
        locks = await Internals(service).lock_manager()
        held = await locks.acquire_lock("files", LockType.EXCLUSIVE, "test", 100)
        await write("early", put("a/1"), kind=CoordinationType.TWO_PHASE_COMMIT, level="strong")
        await until(Internals(service).gate.entries.own)
        assert await other.describe("early") is None
        with pytest.raises(LockTimeout):
            async with other.protect("block", files("a"), timeout_seconds=0):
                pass
        await locks.release_lock(held.lock_id, "test")
        async with other.protect("block", files("a")):
            assert Path("files/a/1").exists()


async def test_the_first_block_waits_for_the_lock_that_eventual_requests_share():
    lock = Path("unanimity.db-log/outbox.lock")
    async with serving_outbox() as (service, write):
        await write("before", put("a/1"))
        await until(Path("files/a/1").exists)
        with lock.open() as shared:
            fcntl.flock(shared, fcntl.LOCK_SH)
            with pytest.raises(LockTimeout):
                async with service.protect("block", files("b"), timeout_seconds=0):
                    pass
        async with service.protect("block", files("b")):
            await write("after", put("a/2"))
            await until(Path("files/a/2").exists)
        assert not lock.exists()


@pytest.mark.parametrize("id", ["mail", None])
async def test_a_redrive_waits_for_a_block_and_a_block_for_the_redriven_step(id):
    class Flaky(FileStore):
        async def execute_operation(self, request):
            if not is_fixed:
                raise Permanent("not yet")
            await may_end.wait()
            return await super().execute_operation(request)

    is_fixed, may_end = False, asyncio.Event()
    options = {"coordination_type": CoordinationType.EVENTUAL_CONSISTENCY}
    options["consistency_level"] = "eventual"
    async with CoordinationService({"files": Flaky("files")}) as service:
        await commit(service, "mail", put("a/1"), put("b/1"), **options)
        while len(await service.dead_letters()) < 2:
            await asyncio.sleep(0.01)
        await commit(service, "queued", put("b/1"), **options)
        is_fixed = True
        async with held_elsewhere(service, files("a")):
            task = asyncio.create_task(service.redrive("mail:0", id))
            await asyncio.wait(
                [task, waiting := asyncio.create_task(until_waiting(service))],
                return_when=asyncio.FIRST_COMPLETED,
            )
            assert not waiting.cancel()
        assert await task
        with pytest.raises(LockTimeout):
            async with service.protect("block", files("a"), timeout_seconds=0):
                pass
        async with service.protect("block", files("b"), timeout_seconds=0):
            may_end.set()
        async with service.protect("block", files("a")):
            assert Path("files/a/1").exists()


async def test_a_locked_key_is_read_after_the_restore():
    async def read():
        async with service.transaction() as tx:
            await tx.lock("files", "a/1")
            return await service.stores["files"].get("a/1")

    async with opened() as service:
        async with held_elsewhere(service, files("a")):
            Path("files/a/1").write_text("torn")
            task = asyncio.create_task(read())
            await until_waiting(service)
        assert await task is None


@pytest.mark.parametrize("database", ["sqlite", "postgres"])
async def test_an_enlisted_connection_commits_after_the_restore(database, request):
    async def insert(table):
        async with service.transaction() as tx:
            await tx.enlist(own)
            own.execute(f"INSERT INTO {table} (id) VALUES ('1')")

    if database == "sqlite":
        rows, own = SqliteStore("rows.db", last_resource="auto"), sqlite3.connect("rows.db")
    else:
        dsn = request.getfixturevalue("postgres").database_with(TABLES)
        rows, own = PostgresStore(dsn), psycopg.connect(dsn)
    with closing(own):
        async with CoordinationService({"rows": rows}) as service:
            async with held_elsewhere(service, facts()):
                if database == "postgres":
                    await insert("other")
                task = asyncio.create_task(insert("facts"))
                await until_waiting(service)
            await task
            assert await rows.fetch("SELECT id FROM facts") == [{"id": "1"}]


async def test_the_requests_of_a_block_pass_a_disjoint_one_unless_they_aim_at_it():
    insert = "INSERT INTO facts VALUES (?, ?, 1)"
    passing = [sql(insert, "1", "ann"), sql("UPDATE facts SET size = 2 WHERE id = ?", "1")]
    waiting = [sql(insert, "2", "bob"), sql("DELETE FROM facts WHERE who = 'bob'")]
    waiting += [sql("DELETE FROM facts"), put("b/1")]
    async with (
        opened() as service,
        held_elsewhere(service, facts(who="bob"), files("b")),
        service.protect("ann", facts(who="ann")),
    ):
        for operation in passing:
            await commit(service, None, operation, timeout_seconds=5)
        with closing(sqlite3.connect("rows.db")) as own:
            async with service.transaction() as tx:
                await tx.enlist(own)
                own.execute(insert, ["3", "ann"])
        for operation in waiting:
            with pytest.raises(TransactionAborted):
                await commit(service, None, operation, timeout_seconds=0.02)
    with closing(sqlite3.connect("rows.db")) as own:
        assert dict(own.execute("SELECT id, size FROM facts")) == {"1": 2, "3": 1}


async def test_a_block_never_makes_a_committed_request_look_aborted():
    async def hold():
        async with service.protect("holder", files("a")):
            await commit(service, "inside", put("a/2"))
            await may_end.wait()

    may_end = asyncio.Event()
    async with opened() as service:
        await commit(service, "before", put("a/1"), timeout_seconds=2)
        task = asyncio.create_task(hold())
        await until(Path("files/a/2").exists)
        try:
            await commit(service, "before", put("a/1"), timeout_seconds=2)
            with pytest.raises(LockTimeout):
                await commit(service, "inside", put("a/2"), timeout_seconds=0.05)
        finally:
            may_end.set()
            await task


async def test_a_block_does_not_wait_for_the_transaction_around_it():
    async with opened() as service, service.transaction() as tx:
        with suppress(Failure):
            async with service.protect("first", files("a")):
                await tx.lock("files", "a/1")
                Path("files/a/2").touch()
                raise Failure
        async with service.protect("second", files("a"), timeout_seconds=1):
            assert not Path("files/a/2").exists()


def test_a_blocking_block_does_not_wait_for_the_transaction_around_it():
    with sync.CoordinationService({"files": sync.FileStore("files")}) as service:
        with service.protect("first", files("a")):
            pass
        with service.transaction() as tx:
            tx.lock("files", "a/1")
            with service.protect("second", files("a"), timeout_seconds=1):
                tx.add(**put("a/1"))
    assert Path("files/a/1").exists()


async def in_group(work):
    if sys.version_info < (3, 11):
        return await work
    async with asyncio.TaskGroup() as group:
        group.create_task(work)


@pytest.mark.parametrize("hold", ["lock", "lock in a task", "enlist"])
async def test_a_block_does_not_wait_for_a_transaction_that_awaits_its_task(hold, monkeypatch):
    async def fail():
        with suppress(Failure):
            async with service.protect("block", files("a"), facts(), timeout_seconds=20):
                Path("files/a/2").touch()
                raise Failure

    async def nested(work):
        await asyncio.wait_for(asyncio.shield(work), 100)

    monkeypatch.setattr(membership, "is_long_wait", lambda *_: False)
    with closing(sqlite3.connect("rows.db")) as own:
        async with opened() as service, service.transaction() as tx:
            held = tx.enlist(own) if hold == "enlist" else tx.lock("files", "a/1")
            await (asyncio.create_task(held) if hold == "lock in a task" else held)
            for run in (asyncio.gather, asyncio.create_task, nested, in_group):
                await run(fail())
            tx.add(**put("a/1"))
    assert {it.name for it in Path("files/a").iterdir()} == {"1", "x"}


@pytest.mark.parametrize("wait", ["event", "event with a timeout", "queue", "polling"])
async def test_a_transaction_can_wait_for_a_block_that_it_has_started(wait, monkeypatch):
    async def block():
        try:
            async with service.protect("block", files("a"), timeout_seconds=2):
                pass
        finally:
            has_ended.set()
            results.put_nowait(None)

    if wait != "polling":
        monkeypatch.setattr(membership, "is_long_wait", lambda *_: False)
    has_ended, results = asyncio.Event(), asyncio.Queue()
    waits = {"event": has_ended.wait, "queue": results.get}
    waits["event with a timeout"] = lambda: asyncio.wait_for(has_ended.wait(), 100)
    waits["polling"] = lambda: until(has_ended.is_set)
    async with opened() as service, service.transaction() as tx:
        await tx.lock("files", "a/1")
        task = asyncio.create_task(block())
        await waits[wait]()
        await task


def test_a_transaction_can_wait_for_an_event_of_a_thread_that_it_has_started(monkeypatch):
    def block():
        try:
            with service.protect("block", files("a"), timeout_seconds=10):
                entered.append(True)
        finally:
            has_ended.set()

    monkeypatch.setattr(membership, "is_long_wait", lambda *_: False)
    has_ended, entered = Event(), []
    service = sync.CoordinationService({"files": sync.FileStore("files")})
    with service, service.transaction() as tx:
        tx.lock("files", "a/1")
        Thread(target=block).start()
        has_ended.wait()
    assert entered


async def test_a_block_does_not_wait_for_the_write_lock_of_its_own_connection(caplog):
    async with opened() as service:
        with closing(sqlite3.connect("rows.db")) as own, own:
            own.execute("INSERT INTO other (id) VALUES ('1')")
            for _ in range(2):
                async with service.protect("block", facts()):
                    pass
        # Its registration has not timed out, but gets the lock now.
        query = "SELECT 1 FROM unanimity_fencing_tokens WHERE resource LIKE 'unanimity.block/%'"
        assert "other journals" not in caplog.text
        while not await service.stores["rows"].fetch(query):
            await asyncio.sleep(0.01)


def test_a_block_does_not_wait_for_a_transaction_that_awaits_its_thread():
    def block():
        with service.protect("block", files("a"), timeout_seconds=10):
            pass

    service = sync.CoordinationService({"files": sync.FileStore("files")})
    with service, service.transaction() as tx, ThreadPoolExecutor(1) as pool:
        tx.lock("files", "a/1")
        pool.submit(block).result()


async def test_a_block_in_the_background_of_a_transaction_waits_for_its_commit(monkeypatch):
    async def fail():
        with suppress(Failure):
            async with service.protect("block", Part("notes", prefix=""), timeout_seconds=None):
                service.stores["notes"].data["1"] = "torn"
                raise Failure

    monkeypatch.setattr(membership, "_WAIT_SECONDS_MIN", 1000)
    async with opened() as service:
        async with service.transaction() as tx:
            await tx.lock("notes", "1")
            task = asyncio.create_task(fail())
            await until_waiting(service)
            tx.add(**put("1", "notes"))
        await task
        assert service.stores["notes"].data == {"1": "new"}


async def test_a_cancelled_eventual_request_holds_up_no_block_for_another_store():
    class Stuck:
        async def execute_operation(self, request):
            await may_end.wait()
            return OperationResult("store", "SUCCESS")

    may_end, kind = asyncio.Event(), CoordinationType.EVENTUAL_CONSISTENCY
    async with CoordinationService({"files": FileStore("files"), "stuck": Stuck()}) as service:
        await service.start()
        steps = [put("a/1"), {"store": "stuck", "type": "add"}]
        request = CoordinationRequest("late", kind, ["files", "stuck"], steps, 1000)
        task = asyncio.create_task(service.coordinate_transaction(request))
        await asyncio.sleep(0)
        assert Internals(service).requests_in_flight()
        task.cancel()
        try:
            async with service.protect("block", files("a"), timeout_seconds=20):
                assert Path("files/a/1").exists()
        finally:
            may_end.set()


async def test_a_cancelled_request_keeps_blocks_out_while_it_cannot_be_looked_up(
    monkeypatch, caplog
):
    async def fail(*_):
        lookups.append(None)
        raise JournalError("the disk is gone")

    lookups = []
    async with opened() as service, opened() as other:
        locks = await Internals(service).lock_manager()
        held = await locks.acquire_lock("files", LockType.EXCLUSIVE, "test", 100)
        task = asyncio.create_task(commit(service, "early", put("a/1"), timeout_seconds=100))
        await until(Internals(service).requests_in_flight)
        with monkeypatch.context() as patch:
            patch.setattr(Internals, "describe", fail)
            task.cancel()
            await until(lambda: len(lookups) > 1)
        try:
            assert caplog.text.count("the disk is gone") == 1
            with pytest.raises(LockTimeout):
                async with other.protect("block", files("a"), timeout_seconds=0):
                    pass
        finally:
            await locks.release_lock(held.lock_id, "test")
        async with other.protect("block", files("a")):
            assert Path("files/a/1").exists()


async def test_waiting_requests_do_not_read_each_other(monkeypatch):
    def counting(*, with_requests):
        counts.append(len(found := read(with_requests=with_requests)))
        return found

    counts = []
    async with opened() as service, opened() as other:
        entries = Internals(service).gate.entries
        read = entries.read
        monkeypatch.setattr(entries, "read", counting)
        # The periodic recovery reads all entries, but is no request.
        monkeypatch.setattr(entries, "remove_dead", lambda: None)
        async with held_elsewhere(other, files("a")):
            tasks = [asyncio.create_task(commit(service, None, put(f"a/{it}"))) for it in range(5)]
            await until(lambda: len(counts) > 20)
        await asyncio.gather(*tasks)
    assert max(counts) == 1


async def test_an_undone_transaction_with_a_generated_id_runs_again():
    async with opened() as service:
        with suppress(Failure):
            async with service.protect("block", files("a")):
                async with service.transaction() as tx:
                    tx.add(**put("a/1"))
                raise Failure
        await commit(service, tx.coordination_id, put("a/1"))
    assert Path("files/a/1").exists()


@pytest.mark.parametrize(
    "kind", [CoordinationType.TWO_PHASE_COMMIT, CoordinationType.EVENTUAL_CONSISTENCY]
)
async def test_an_undone_request_runs_again_in_a_subclass_of_a_store(kind):
    class Audited(FileStore):
        async def commit_transaction(self, transaction_id):
            return await super().commit_transaction(transaction_id)

    async def write():
        await commit(service, "own", put("a/1"), coordination_type=kind)
        await service.wait_for("own")

    async with CoordinationService({"files": Audited("files")}) as service:
        with suppress(Failure):
            async with service.protect("block", files("a")):
                await write()
                raise Failure
        assert not Path("files/a/1").exists()
        await write()
    assert Path("files/a/1").exists()


async def test_a_waiting_block_leaves_its_name_to_a_nested_one():
    async def request():
        await has_begun.wait()
        async with service.protect("ann", files("a")):
            Path("files/a/request").touch()

    has_begun = asyncio.Event()
    async with opened() as service:
        task = asyncio.create_task(request())
        with suppress(Failure):
            async with service.protect("import", files()):
                has_begun.set()
                await until_waiting(service)
                async with service.protect("ann", files("a")):
                    Path("files/a/import").touch()
                raise Failure
        await task
    assert {it.name for it in Path("files/a").iterdir()} == {"request", "x"}


async def test_nested_blocks_that_wait_for_each_other_are_a_deadlock():
    async def nest(own, other):
        async with service.protect(own, files(own)):
            inside.append(own)
            await until(lambda: len(inside) == 2)
            async with service.protect(f"{other} in {own}", files(other)):
                pass

    inside = []
    async with opened() as service:
        ends = await asyncio.gather(nest("a", "b"), nest("b", "a"), return_exceptions=True)
    assert {type(it) for it in ends} == {DeadlockDetected, type(None)}


def through_queue(write, keys, *_):
    done = Queue()
    for key in keys:
        Thread(target=lambda key=key: done.put(write(key))).start()
    return [done.get(timeout=100) for _ in keys]


def by_polling(write, keys, executor, _):
    calls = [executor.submit(write, it) for it in keys]
    eventually(lambda: all(it.done() for it in calls))


def by_polling_threads(write, keys, *_):
    threads = [Thread(target=write, args=[it]) for it in keys]
    for thread in threads:
        thread.start()
    eventually(lambda: not any(it.is_alive() for it in threads))


def in_reverse(write, keys, *_):
    with ThreadPoolExecutor(1) as own:
        return [it.result() for it in reversed([own.submit(write, key) for key in keys])]


WAYS_TO_WAIT = {
    "executor": lambda write, keys, executor, _: list(executor.map(write, keys)),
    "pool": lambda write, keys, _, pool: pool.map(write, keys),
    "lazy pool": lambda write, keys, _, pool: list(pool.imap_unordered(write, keys)),
    "two levels": lambda write, keys, first, pool: first.submit(pool.map, write, keys).result(),
    "queue": through_queue,
    "polling": by_polling,
    "polling threads": by_polling_threads,
    "reverse": in_reverse,
    "pool in a thread": lambda write, keys, *_: through_queue(partial(in_reverse, write), [keys]),
}


@pytest.mark.parametrize("way", WAYS_TO_WAIT)
def test_the_threads_that_a_block_waits_for_belong_to_it(way, monkeypatch):
    def write(key):
        with service.protect(key, files("a"), timeout_seconds=30), service.transaction(key) as tx:
            tx.add(**put(key))

    monkeypatch.setattr(membership, "_WAIT_SECONDS_MIN", 0 if way == "polling threads" else 100)
    with (
        sync.CoordinationService({"files": sync.FileStore("files")}) as service,
        ThreadPoolExecutor(2) as executor,
        ThreadPool(2) as pool,
    ):
        for fails in (True, False):
            with suppress(Failure), service.protect("outer", files()):
                WAYS_TO_WAIT[way](write, ["a/1", "a/2"], executor, pool)
                if fails:
                    raise Failure
            assert Path("files/a/1").exists() == Path("files/a/2").exists() != fails


@pytest.mark.parametrize("wait", [futures.as_completed, futures.wait])
def test_a_block_can_wait_for_the_futures_of_a_generator(wait):
    def write():
        with service.transaction() as tx:
            tx.add(**put("a/1"))

    def submit():
        yield (call := pool.submit(write))
        entries = Internals(service._async).gate.entries
        eventually(lambda: call.done() or any(it.waits_for for it in entries.own()))

    with (
        sync.CoordinationService({"files": sync.FileStore("files")}) as service,
        ThreadPoolExecutor(1) as pool,
        service.protect("block", files("a")),
    ):
        list(wait(submit()))
    assert Path("files/a/1").exists()


@pytest.mark.parametrize("kind", [ThreadPoolExecutor, ThreadPool])
def test_another_request_in_the_pool_of_a_block_does_not_belong_to_it(kind):
    def write(_):
        with service.transaction() as tx:
            tx.add(**put("a/1"))

    def request():
        has_begun.wait()
        list(pool.map(write, [0]))

    def until_it_waits(_):
        has_begun.set()
        entries = Internals(service._async).gate.entries
        eventually(lambda: not other.is_alive() or any(it.waits_for for it in entries.own()))

    has_begun, other = Event(), Thread(target=request)
    with sync.CoordinationService({"files": sync.FileStore("files")}) as service, kind(2) as pool:
        other.start()
        with suppress(Failure), service.protect("block", files("a")):
            list(pool.map(until_it_waits, [0]))
            raise Failure
        other.join()
    assert Path("files/a/1").exists()


@pytest.mark.parametrize(
    "kind", [CoordinationType.SAGA_ORCHESTRATION, CoordinationType.SAGA_CHOREOGRAPHY]
)
async def test_a_step_of_a_saga_does_not_wait_for_its_saga(kind):
    class Library:
        async def execute_operation(self, request):
            async with service.protect("index", files("a"), timeout_seconds=30):
                Path("files/a/2").touch()
            return OperationResult("library", "SUCCESS")

        async def compensate_operation(self, request):
            pass

    async with CoordinationService({"files": FileStore("files"), "library": Library()}) as service:
        for id in ("first block", "later block"):
            steps = [put("a/1"), {"store": "library", "type": "add"}]
            steps = [{**it, "compensation": {"type": "delete", "key": "a/1"}} for it in steps]
            request = CoordinationRequest(id, kind, ["files", "library"], steps, 100)
            assert (await service.coordinate_transaction(request)).success


class Step:
    """A store that runs one function."""

    def __init__(self, function, undo=None):
        self.function, self.undo = function, undo

    async def execute_operation(self, request):
        await self.function()
        return OperationResult("store", "SUCCESS")

    async def compensate_operation(self, request):
        if self.undo is not None:
            await self.undo()
        return OperationResult("store", "SUCCESS")


def choreograph(service, id, *stores):
    undo = {"type": "delete", "key": "a/1"}
    steps = [{**put("a/1", it), "compensation": undo} for it in stores]
    kind = CoordinationType.SAGA_CHOREOGRAPHY
    return service.coordinate_transaction(CoordinationRequest(id, kind, [*stores], steps, 30))


@pytest.mark.parametrize(
    "kind", [CoordinationType.SAGA_ORCHESTRATION, CoordinationType.SAGA_CHOREOGRAPHY]
)
async def test_a_run_does_not_wait_for_the_saga_whose_step_has_started_it(kind):
    @durable.step
    async def index() -> bool:
        with suppress(LockTimeout):
            async with service.protect("index", files("a"), timeout_seconds=0):
                return True
        return False

    @durable.workflow
    async def inner() -> bool:
        return await index()

    @durable.workflow
    async def outer() -> bool:
        return await inner()

    async def run():
        entered.append(await (await service.start_workflow(outer)).result())

    entered, stores = [], {"files": FileStore("files"), "library": Step(run)}
    async with CoordinationService(stores, workflows=[inner, outer]) as service:
        for id in ("first block", "later block"):
            undo = {"type": "delete", "key": "a/1"}
            steps = [{**put("a/1", it), "compensation": undo} for it in stores]
            request = CoordinationRequest(id, kind, [*stores], steps, 100)
            assert (await service.coordinate_transaction(request)).success
    assert entered == [True, True]


@pytest.mark.parametrize(
    "kind", [CoordinationType.SAGA_ORCHESTRATION, CoordinationType.SAGA_CHOREOGRAPHY]
)
@pytest.mark.parametrize("in_run", [False, True])
def test_a_pool_thread_of_a_step_does_not_wait_for_its_saga(kind, in_run):
    @sync.durable.step
    def index() -> bool:
        with suppress(LockTimeout), service.protect("index", files("a"), timeout_seconds=0):
            return True
        return False

    @sync.durable.workflow
    def job() -> bool:
        return index()

    def work():
        return service.start_workflow(job).result(timeout=30) if in_run else index()

    class Library:
        def execute_operation(self, request):
            with ThreadPoolExecutor(1) as pool:
                entered.append(pool.submit(work).result())
            return OperationResult("library", "SUCCESS")

        def compensate_operation(self, request):
            pass

    entered, stores = [], {"files": FileStore("files"), "library": Library()}
    with sync.CoordinationService(stores, workflows=[job]) as service:
        for id in ("first block", "later block"):
            undo = {"type": "delete", "key": "a/1"}
            steps = [{**put("a/1", it), "compensation": undo} for it in stores]
            request = CoordinationRequest(id, kind, [*stores], steps, 100)
            assert service.coordinate_transaction(request).success
    assert entered == [True, True]


@pytest.mark.parametrize(
    "kind", [CoordinationType.SAGA_ORCHESTRATION, CoordinationType.SAGA_CHOREOGRAPHY]
)
@pytest.mark.parametrize("names", ["aaa", "abc"])
async def test_sagas_that_write_a_part_take_turns_in_their_blocks_on_it(kind, names):
    async def block():
        begun.append(number := len(begun))
        await until(lambda: len(begun) >= len(names))
        with suppress(Failure):
            async with service.protect(names[number % len(names)], files("a")):
                Path(f"files/a/block{number}").touch()
                if number:
                    raise Failure

    def saga(id):
        undo = {"type": "delete", "key": f"a/{id}"}
        steps = [{**put(f"a/{id}", it), "compensation": undo} for it in stores]
        return service.coordinate_transaction(CoordinationRequest(id, kind, [*stores], steps, 100))

    begun, stores = [], {"files": FileStore("files"), "library": Step(block)}
    async with CoordinationService(stores) as service:
        results = await asyncio.gather(*map(saga, "123"))
    assert all(it.success for it in results) and len(begun) == len(names)
    assert {it.name for it in Path("files/a").iterdir()} == {"1", "2", "3", "block0", "x"}


async def test_transactions_that_lock_a_part_take_turns_in_their_blocks_on_it():
    async def lock_and_protect(key):
        async with service.transaction() as tx:
            await tx.lock("files", key)
            locked.append(key)
            await until(lambda: len(locked) == 2)
            async with service.protect(key, files("a")):
                Path(f"files/{key}0").touch()
            tx.add(**put(key))

    locked = []
    async with opened() as service:
        await asyncio.gather(lock_and_protect("a/1"), lock_and_protect("a/2"))
    assert {it.name for it in Path("files/a").iterdir()} == {"1", "10", "2", "20", "x"}


async def test_a_block_is_parked_if_a_saga_that_it_has_overtaken_has_gone_on():
    async def block():
        await until(lambda: len(steps) == 2)
        async with service.protect(f"block {id(asyncio.current_task())}", files("a")):
            [other] = (it for it in steps if it is not asyncio.current_task())
            other.cancel()
            await until(lambda: any(it.done() for it in sagas))
            raise Failure

    async def step():
        steps.append(task := asyncio.create_task(block()))
        ends.extend(await asyncio.gather(task, return_exceptions=True))

    def saga(id):
        undo, kind = {"type": "delete", "key": f"a/{id}"}, CoordinationType.SAGA_ORCHESTRATION
        calls = [{**put(f"a/{id}", it), "compensation": undo} for it in stores]
        return service.coordinate_transaction(CoordinationRequest(id, kind, [*stores], calls, 100))

    steps, ends, stores = [], [], {"library": Step(step), "files": FileStore("files")}
    async with CoordinationService(stores) as service:
        await asyncio.gather(*(sagas := [asyncio.create_task(saga(it)) for it in "12"]))
    assert Path("files/a/1").exists() and Path("files/a/2").exists()
    assert ends[1].code == "store.not_restored"


async def test_a_step_waits_for_another_choreographed_saga():
    async def pause():
        has_begun.set()
        await may_end.wait()

    async def block():
        with suppress(LockTimeout):
            async with service.protect("block", files("a"), timeout_seconds=0):
                entered.append(True)

    has_begun, may_end, entered = asyncio.Event(), asyncio.Event(), []
    stores = {"files": FileStore("files"), "pause": Step(pause), "library": Step(block)}
    async with CoordinationService(stores) as service:
        other = asyncio.create_task(choreograph(service, "other", "files", "pause"))
        await has_begun.wait()
        result = await choreograph(service, "own", "library")
        may_end.set()
        assert (await other).success and result.success and not entered


async def test_a_compensation_or_a_nested_choreography_does_not_wait_for_its_saga():
    async def block():
        async with service.protect("block", files("a"), timeout_seconds=0):
            entered.append(True)

    async def nest():
        await choreograph(service, "inner", "library")

    async def fail():
        raise Permanent("no")

    entered = []
    stores = {"library": Step(block), "nest": Step(nest, undo=block), "fail": Step(fail)}
    async with CoordinationService({"files": FileStore("files"), **stores}) as service:
        await choreograph(service, "outer", "files", "nest", "fail")
    assert len(entered) == 2


async def test_a_transaction_on_a_parked_block_leaves_the_restore_to_an_operator():
    async with opened() as service:
        with pytest.raises(StoreError):
            async with service.protect("first", files("a")):
                Path("files/a/link").symlink_to("x")
                raise Failure
        with pytest.raises(StoreError) as caught:
            async with service.protect("second", files()):
                pass
        assert caught.value.code == "store.not_restored"
        await commit(service, None, put("a/1"))
        Path("files/a/link").unlink()
        await service.recover()
        assert Path("files/a/1").exists() and len(await service.stuck()) == 1


NESTED = """
import os, pathlib, sys
from unanimity.sync import CoordinationService, FileStore
files, note = FileStore("files"), pathlib.Path("files/a/note")
with (service := CoordinationService({"files": files})).protect(sys.argv[1], files.part()):
    note.write_text("outer")
    with service.transaction("inside") as tx:
        tx.on(files).put("b/1", "new")
    with service.protect(sys.argv[2], files.part("a")):
        note.write_text("inner")
        os._exit(7)
"""


@pytest.mark.parametrize("names", ["ab", "ba"])
async def test_dead_blocks_are_restored_from_the_inside_before_a_transaction(names):
    Path("killed.py").write_text(NESTED)
    async with opened(config={"recovery": {"recovery_interval_seconds": 3600}}) as service:
        done = await asyncio.to_thread(
            forked.run, [sys.executable, "killed.py", *names], cwd=Path.cwd()
        )
        assert done.returncode == 7
        async with service.lock("a"):
            await commit(service, "inside", put("b/1"))
        assert Path("files/b/1").exists() and not Path("files/a/note").exists()
        assert not await service.stuck()


REPEATED = """
import contextlib, os, sqlite3, sys, time
from unanimity import CoordinationRequest, CoordinationType
from unanimity.staged import StagedStore
from unanimity.stores import Part
from unanimity.sync import CoordinationService, SqliteStore

class Notes(StagedStore):
    def read(self, key):
        return data.get(key)

    def read_part(self):
        return dict(data)

    def delete(self, key):
        del data[key]

    def write(self, key, value):
        data[key] = value
        # Die before the end record, but after the cleanup of the earlier transactions.
        while "other" in data and key == "payment":
            if own.execute(IS_CLEAN).fetchall()[0][0]:
                os._exit(7)
            time.sleep(0.01)

def commit(id, origin="caller"):
    insert = f"INSERT INTO facts (id) VALUES ('{id}')"
    steps = [{"store": "rows", "type": "execute", "statement": insert}]
    steps += [{"store": "notes", "type": "put", "key": id, "value": 1}]
    kind = CoordinationType.TWO_PHASE_COMMIT
    request = CoordinationRequest(id, kind, ["rows", "notes"], steps, 100)
    if origin == "caller":
        return service.coordinate_transaction(request).raise_for_state()
    with contextlib.closing(sqlite3.connect("outbox.db", timeout=100)) as connection:
        with connection:
            outbox.outbox(connection, request)
        service.wait_for(id).raise_for_state()
        while connection.execute("SELECT id FROM unanimity_outbox").fetchall():
            time.sleep(0.01)

IS_CLEAN = (
    "SELECT count(*) = 2 AND 'other' NOT IN (SELECT transaction_id FROM unanimity_applied) "
    "FROM facts"
)
data, rows, own = {}, SqliteStore("rows.db"), sqlite3.connect("rows.db", check_same_thread=False)
outbox = SqliteStore("outbox.db", serves_outbox=True)
stores = {"rows": rows, "notes": Notes("notes.db"), "outbox": outbox}
service = CoordinationService(stores, config={"retention": {"marker_days": 0}})
with contextlib.suppress(KeyError), service.protect("job", rows.part("facts"), Part("notes")):
    commit("payment", sys.argv[1])
    raise KeyError
commit("other")
commit("payment")
"""


@pytest.mark.parametrize("origin", ["caller", "outbox"])
async def test_the_cleanup_of_an_undone_transaction_spares_its_repetition(origin):
    Path("killed.py").write_text(REPEATED)
    command = [sys.executable, "killed.py", origin]
    done = await asyncio.to_thread(forked.run, command, cwd=Path.cwd())
    assert done.returncode == 7
    # Without its marker, the store would tell recovery that it never prepared the transaction.
    with closing(sqlite3.connect("rows.db")) as own:
        assert ("payment",) in own.execute("SELECT transaction_id FROM unanimity_applied")


INSERT = "INSERT INTO facts VALUES (?, ?, 1)"
FATES = {
    "files": ([put("a/1"), put("a/2")], "again"),
    "two stores": ([put("a/1"), sql(INSERT, "1", "ann"), put("ann/1", "notes")], "again"),
    "update in the filter": (
        [sql("UPDATE facts SET size = size + 1 WHERE who = ?", "ann")],
        "again",
    ),
    "other folder": ([put("b/1")], "kept"),
    "other rows": ([sql(INSERT, "1", "bob")], "kept"),
    "other keys": ([put("bob/1", "notes")], "kept"),
    "two folders": ([put("a/1"), put("b/1")], "raises"),
    "store without parts": ([put("a/1"), put("1", "cache")], "raises"),
    "update across the filter": ([sql("UPDATE facts SET size = size + 1")], "raises"),
}


@pytest.mark.parametrize("case", FATES)
async def test_a_repeated_transaction_runs_again_or_raises_if_it_was_undone(case):
    async def state():
        rows = await service.stores["rows"].fetch("SELECT * FROM facts ORDER BY id")
        return rows, sorted(Path("files").glob("[ab]/[12]")), dict(service.stores["notes"].data)

    async def work(tx):
        for operation in operations:
            tx.add(**operation)

    operations, fate = FATES[case]
    parts = files("a"), facts(who="ann"), Part("notes", prefix="ann/")
    async with opened() as service:
        await commit(service, "before", sql(INSERT, "a", "ann"), sql(INSERT, "b", "bob"))
        with suppress(Failure):
            async with service.protect("job", *parts):
                await commit(service, "before", sql(INSERT, "a", "ann"), sql(INSERT, "b", "bob"))
                await service.retry("payment", work)
                once = await state()
                raise Failure
        assert (await state() == once) == (fate == "kept")
        assert await service.describe("before") is not None
        if fate != "raises":
            await service.retry("payment", work)
            assert await state() == once
            return
        for repeat in (service.retry("payment", work), commit(service, "payment", *operations)):
            with pytest.raises(InvalidRequest) as caught:
                await repeat
            assert caught.value.code == "request.undone"


@durable.step
async def write_file(path: str) -> None:
    Path(path).touch()


@durable.workflow
async def with_step(path: str) -> None:
    await write_file(f"files/{path}")


@durable.workflow
async def with_transaction(path: str) -> None:
    async with durable.transaction() as tx:
        tx.add(**put(path))


@pytest.mark.parametrize(
    ("workflow", "path", "fate"),
    [(with_transaction, "a/1", "again"), (with_step, "a/1", "raises"), (with_step, "b/1", "kept")],
)
async def test_a_repeated_run_runs_again_or_raises_if_it_was_undone(workflow, path, fate):
    async def run():
        await (await service.start_workflow(workflow, path, id="run")).result(timeout=30)

    async with opened(workflows=[workflow]) as service:
        with suppress(Failure):
            async with service.protect("job", files("a")):
                await run()
                raise Failure
        assert Path("files", path).exists() == (fate == "kept")
        if fate == "raises":
            with pytest.raises(InvalidRequest) as caught:
                await run()
            assert caught.value.code == "request.undone"
        else:
            await run()
            assert Path("files", path).exists()


async def test_a_restore_rewinds_the_checkpoints_of_its_block():
    @durable.step(backoff=durable.Backoff(first_seconds=0.01))
    async def index() -> None:
        seen.append(durable.info().checkpoint)
        if len(seen) == 3:
            return
        durable.heartbeat("before")
        async with service.protect("outer", files()):
            async with service.protect("inner", files("a")):
                await asyncio.to_thread(durable.heartbeat, "inner")
            with suppress(Failure):
                async with service.protect("inner", files("a")):
                    durable.heartbeat("failed")
                    raise Failure
            if len(seen) == 1:
                raise ConnectionError
        raise ConnectionError

    @durable.workflow
    async def job() -> None:
        await index()

    seen = []
    async with opened(workflows=[job]) as service:
        await (await service.start_workflow(job)).result(timeout=30)
    assert seen == [None, "before", "inner"]


@pytest.mark.parametrize("in_pool", [False, True])
def test_a_restore_rewinds_the_checkpoint_of_a_block_in_a_thread_of_its_step(in_pool):
    def index(checkpoint):
        with suppress(Failure), service.protect("index", files("a")):
            durable.heartbeat(checkpoint)
            if checkpoint == "undone":
                raise Failure

    @sync.durable.step(backoff=durable.Backoff(first_seconds=0.01))
    def ingest() -> str:
        if durable.info().attempt > 1:
            return durable.info().checkpoint
        for checkpoint in ("kept", "undone"):
            if in_pool:
                with ThreadPoolExecutor(1) as pool:
                    pool.submit(index, checkpoint).result()
            else:
                (thread := Thread(target=index, args=[checkpoint])).start()
                thread.join()
        raise ConnectionError

    @sync.durable.workflow
    def job() -> str:
        return ingest()

    with sync.CoordinationService({"files": FileStore("files")}, workflows=[job]) as service:
        assert service.start_workflow(job).result(timeout=30) == "kept"


async def test_a_later_block_yields_longer_to_a_request_than_to_a_block(monkeypatch):
    monkeypatch.setattr(gate, "_COURTESY_SECONDS", 0)
    monkeypatch.setattr(gate, "_COURTESY_TO_REQUEST_SECONDS", 1000)
    order = []

    async def block():
        async with service.protect("later", facts(who="bob"), timeout_seconds=None):
            order.append(await service.stores["rows"].fetch("SELECT id FROM facts"))

    async with opened() as service:
        async with held_elsewhere(service, facts(who="ann")):
            insert = sql("INSERT INTO facts VALUES ('note', 'cy', 1)")
            request = asyncio.create_task(commit(service, "note", insert))
            await until_waiting(service)
            later = asyncio.create_task(block())
            await until_waiting(service, 2)
        await asyncio.gather(request, later)
    assert order == [[{"id": "note"}]]


async def test_a_long_wait_for_a_block_of_the_same_process_is_logged_once(monkeypatch, caplog):
    monkeypatch.setattr(gate, "_SILENT_SECONDS", 0)
    async with opened() as service:
        async with held_elsewhere(service, files("a")):
            request = asyncio.create_task(commit(service, "late", put("a/key")))
            await until(lambda: caplog.records)
        await request
    [message] = caplog.messages
    assert all(it in message for it in ("late", "holder", "copy_context"))


async def test_a_restore_logs_each_committed_request_that_it_undoes_and_nothing_else(caplog):
    async with opened() as service:
        with suppress(Failure):
            async with service.protect("block", files("new")):
                await commit(service, "inside", put("new/key"))
                await commit(service, "outside", put("b/key"))
                raise Failure
    undone, restoring = caplog.records
    assert undone.coordination_id == "inside" and "the request inside" in undone.getMessage()
    assert "restoring" in restoring.getMessage()
