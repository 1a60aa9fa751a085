"""A result says what has failed, and has a saga's results, whoever asks and whenever."""

from __future__ import annotations

import asyncio
import sqlite3
from contextlib import AsyncExitStack, closing
from dataclasses import replace

import pytest

from servers.journal_databases import journal_dsn
from servers.server_places import free_ports
from unanimity import (
    CommitResult,
    CoordinationRequest,
    CoordinationService,
    Failure,
    FileStore,
    LockError,
    LockLost,
    MemoryStore,
    MySqlStore,
    OperationResult,
    Permanent,
    PostgresStore,
    PrepareResult,
    RaftConsensusService,
    RedisStore,
    SqliteStore,
    UnanimityError,
)
from unanimity.staged import StagedStore
from unanimity.testing import faults
from user_code.five_types import SAGAS, TYPES

TABLE = "CREATE TABLE t (id INTEGER PRIMARY KEY)"


class Quota:
    """Does what the operation's type says."""

    compensable_operations = ("ok", "veto", "bug", "down")

    def __init__(self, name):
        self.store_name, self.is_down = name, False

    def work(self, kind):
        if kind == "bug":
            raise KeyError("planted")
        if kind == "down":
            raise ConnectionRefusedError("planted")
        if kind == "veto":
            raise Permanent("over quota")

    async def prepare_transaction(self, request):
        try:
            self.work(request.operations[0]["type"])
        except Permanent as error:
            return PrepareResult(self.store_name, "ABORT", str(error))
        return PrepareResult(self.store_name, "COMMIT")

    async def commit_transaction(self, transaction_id):
        return CommitResult(self.store_name, "SUCCESS")

    async def abort_transaction(self, transaction_id):
        self.work("down" if self.is_down else "ok")

    async def execute_operation(self, request):
        self.work(request.operation["type"])
        return OperationResult(self.store_name, "SUCCESS", {"by": self.store_name})

    async def compensate_operation(self, request):
        return OperationResult(self.store_name, "SUCCESS")

    async def apply_event(self, event):
        pass


@pytest.fixture(params=["file", "postgres", pytest.param("raft", marks=pytest.mark.long)])
def start(request, tmp_path):
    """Return a function that starts a service on the same journal each time."""
    is_postgres = request.param == "postgres"
    journal = journal_dsn(request.getfixturevalue("postgres")) if is_postgres else tmp_path / "j.db"
    peers = [f"a=127.0.0.1:{free_ports(1)[0]}"]

    async def started(stack, **stores):
        stores = stores or {"a": Quota("a"), "b": Quota("b")}
        where = {"journal": journal}
        if request.param == "raft":
            node = RaftConsensusService("a", peers, data_dir=tmp_path / "node")
            where = {"consensus_service": await stack.enter_async_context(node)}
        config = {"timeouts": {"drain_seconds": 0.1}}
        return await stack.enter_async_context(CoordinationService(stores, config=config, **where))

    started.is_shared = request.param != "raft"
    return started


def request_of(kind, *operations, id="r"):
    stores = list(dict.fromkeys(it["store"] for it in operations))
    return CoordinationRequest(id, TYPES[kind], stores, list(operations), timeout_seconds=20)


def raised_by(result):
    with pytest.raises(UnanimityError) as raised:
        result.raise_for_state()
    assert (raised.value.failure, raised.value.store) == (result.failure, result.failure.store)
    return raised.value


CAUSES = {
    "veto": Failure("veto", False, "b", "second", reason="over quota"),
    "bug": Failure("error", False, "b", "second"),
    "down": Failure("outage", True, "b", "second"),
}


@pytest.mark.parametrize("kind", ["2pc", *SAGAS, "eventual"])
async def test_a_failure_is_the_same_for_everyone(start, kind):
    expected, requests = {}, {}
    for cause, failure in CAUSES.items():
        second = {"store": "b", "type": cause, "operation_id": "second", "max_retries": 0}
        requests[cause] = request_of(kind, {"store": "a", "type": "ok"}, second, id=cause)
        # A parked operation needs a redrive.
        expected[cause] = replace(failure, is_temporary=False) if kind == "eventual" else failure
    async with AsyncExitStack() as stack:
        service = await start(stack)
        for cause, request in requests.items():
            first = await service.coordinate_transaction(request)
            assert first.failure == expected[cause]
            assert raised_by(first).retryable is first.failure.is_temporary
            assert (await service.coordinate_transaction(request)).failure == first.failure
        for asked in (service, *([await start(stack)] if start.is_shared else [])):
            assert {
                it: (await asked.get_coordination_status(it)).failure for it in CAUSES
            } == expected
    async with AsyncExitStack() as stack:
        service = await start(stack)
        for cause, request in requests.items():
            assert (await service.coordinate_transaction(request)).failure == expected[cause]
            assert (await service.get_coordination_status(cause)).failure == expected[cause]
            assert (await service.describe(cause)).failure == expected[cause]


async def test_a_version_conflict_names_its_event(start):
    event = {"store": "a", "type": "added", "stream": "s", "data": {}}
    async with AsyncExitStack() as stack:
        service = await start(stack)
        done = await service.coordinate_transaction(request_of("events", event, id="first"))
        assert done.success and done.failure is None
        request = request_of("events", event | {"stream": "t"}, event | {"expected_version": 0})
        for _ in range(2):
            result = await service.coordinate_transaction(request)
            assert result.failure == Failure("version", False, "a", "r:1")
            assert not raised_by(result).retryable


async def test_another_process_sees_the_failure_while_the_rollback_continues(start):
    request = request_of("2pc", {"store": "a", "type": "ok"}, {"store": "b", "type": "veto"})
    request.consistency_level = "eventual"
    stores = {"a": Quota("a"), "b": Quota("b")}
    stores["a"].is_down = True
    async with AsyncExitStack() as stack:
        service = await start(stack, **stores)
        result = await service.coordinate_transaction(request)
        await service.history()
        other = await start(stack) if start.is_shared else service
        status = await other.get_coordination_status("r")
        assert status.final_state.value == "aborting"
        assert status.failure == result.failure == replace(CAUSES["veto"], operation_id="r:1")
        stores["a"].is_down = False


@pytest.mark.parametrize("kind", SAGAS)
async def test_a_saga_has_the_results_of_its_steps(start, kind):
    request = request_of(kind, {"store": "a", "type": "ok"}, {"store": "b", "type": "ok"})
    results = {"r:0": {"by": "a"}, "r:1": {"by": "b"}}
    for _ in ("first", "restarted"):
        async with AsyncExitStack() as stack:
            service = await start(stack)
            for _ in ("first", "repeat"):
                result = await service.coordinate_transaction(request)
                assert (result.results, result.failure) == (results, None)
            assert (await service.wait_for("r")).results == results
            assert (await service.get_coordination_status("r")).results == results


TRIGGERS = {
    "sqlite": "CREATE TRIGGER quota BEFORE INSERT ON t WHEN new.id = 9 "
    "BEGIN SELECT RAISE(ABORT, 'over quota'); END",
    "postgres": "CREATE FUNCTION quota() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN "
    "RAISE 'over quota'; END $$; CREATE TRIGGER quota BEFORE INSERT ON t FOR EACH ROW "
    "WHEN (new.id = 9) EXECUTE FUNCTION quota()",
    "mysql": "CREATE TRIGGER quota BEFORE INSERT ON t FOR EACH ROW IF new.id = 9 "
    "THEN SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = 'over quota'; END IF",
}
# The kind, and the codes of SQLite, PostgreSQL and MySQL.
STATEMENTS = {
    "DELETE FROM t WHERE id = 5": ("condition", None, None, (None, None)),
    "SELECT id FROM t WHERE id = 5": ("condition", None, None, (None, None)),
    "INSERT INTO t VALUES (2), (2)": ("constraint", 1555, "23505", ("23000", 1062)),
    "INSERT INTO t VALUES (9)": ("veto", 1811, "P0001", ("45000", 1644)),
    "DELETE FROM missing": ("rejected", 1, "42P01", ("42S02", 1146)),
}


@pytest.mark.parametrize("role", ["voter", "last resource", "saga"])
@pytest.mark.parametrize("server", TRIGGERS)
async def test_sql_stores_report_their_codes(server, role, request, tmp_path):
    setup, options = f"{TABLE}; {TRIGGERS[server]}", {"last_resource": role == "last resource"}
    if server == "sqlite":
        with closing(sqlite3.connect(tmp_path / "t.db")) as connection:
            connection.executescript(setup)
        store = SqliteStore(tmp_path / "t.db", **options)
    elif server == "postgres":
        postgres = request.getfixturevalue("postgres")
        store = PostgresStore(postgres.database_with(setup), **options)
    else:
        mariadb = request.getfixturevalue("mariadb")
        store = MySqlStore(mariadb.database_with(setup), **options)
    async with CoordinationService({"t": store}, journal=tmp_path / "j.db") as service:
        for number, (statement, (kind, sqlite, state, mysql)) in enumerate(STATEMENTS.items()):
            read = {"store": "t", "type": "execute", "statement": "SELECT 1", "compensation": None}
            failing = read | {"statement": statement, "expect_rows": 1, "operation_id": "it"}
            sent = request_of("saga" if role == "saga" else "2pc", read, failing, id=f"r{number}")
            codes = {"sqlite": (None, sqlite), "postgres": (state, None), "mysql": mysql}[server]
            reason = "over quota" if kind == "veto" else None
            expected = Failure(kind, False, "t", "it", *codes, reason)
            assert (await service.coordinate_transaction(sent)).failure == expected, statement


async def test_a_last_resource_that_loses_its_connection_is_named(postgres, tmp_path):
    store = PostgresStore(postgres.database_with(TABLE), last_resource=True)
    statement = "SELECT pg_terminate_backend(pg_backend_pid())"
    request = request_of("2pc", {"store": "t", "type": "execute", "statement": statement})
    async with CoordinationService({"t": store}, journal=tmp_path / "j.db") as service:
        await service.coordinate_transaction(request)
        failure = (await service.wait_for("r", 60)).failure
        assert (failure.store, failure.is_temporary) == ("t", True)
        assert (await service.describe("r")).failure == failure


class Shelf(StagedStore):
    def read(self, key):
        return None

    def write(self, key, value):
        pass

    def delete(self, key):
        pass


@pytest.mark.parametrize("kind", ["2pc", "saga"])
@pytest.mark.parametrize("name", ["memory", "files", "redis", "staged", "wrapped"])
async def test_key_value_stores_name_a_failed_check(name, kind, request, tmp_path):
    store = {
        "files": lambda: FileStore(tmp_path / "files"),
        "redis": lambda: RedisStore(request.getfixturevalue("redis").fresh_url()),
        "staged": lambda: Shelf(tmp_path / "staging.db"),
    }.get(name, lambda: MemoryStore("s"))()
    check = {"store": "s", "type": "check", "key": "k", "exists": False, "compensation": None}
    sent = request_of(kind, {"store": "a", "type": "ok"}, check, check | {"exists": True})
    with faults({"s": store} if name == "wrapped" else {}) as inject:
        stores = {"a": Quota("a"), "s": store, **inject.stores}
        async with CoordinationService(stores, journal=tmp_path / "j.db") as service:
            result = await service.coordinate_transaction(sent)
    assert result.failure == Failure("condition", False, "s", "r:2")
    assert not raised_by(result).retryable


async def test_the_engine_names_its_own_failures():
    put = {"store": "s", "type": "put", "key": "k", "value": 1}
    quick = replace(request_of("2pc", put), timeout_seconds=0.05)
    with faults({"s": MemoryStore("s")}) as inject:
        async with CoordinationService(inject.stores, journal="memory:") as service:
            async with service.transaction() as tx:
                await tx.lock("s", "k")
                waited = await asyncio.create_task(service.coordinate_transaction(quick))
            assert (waited.failure.kind, raised_by(waited).retryable) == ("lock_timeout", True)
            inject.delay("prepare:s", 0.2)
            slow = (await service.coordinate_transaction(quick)).failure
            assert (slow.kind, slow.store, slow.is_temporary) == ("timeout", "s", True)
            other = await service.coordinate_transaction(request_of("2pc", put | {"value": 2}))
            assert other.failure == Failure("duplicate", False) and not raised_by(other).retryable
            unknown = await service.coordinate_transaction(
                request_of("2pc", {"store": "x"}, id="u")
            )
            assert raised_by(unknown).failure == Failure("invalid", False)


async def test_a_block_that_gets_no_lock_says_why():
    async with CoordinationService({"s": MemoryStore("s")}, journal="memory:") as service:
        both_hold = asyncio.Barrier(2)

        async def block(id, *keys, **options):
            try:
                async with service.transaction(id) as tx:
                    await tx.lock("s", keys[0], **options)
                    for key in keys[1:]:
                        await both_hold.wait()
                        await tx.lock("s", key)
            except LockError as error:
                return error.failure, (await service.describe(id)).failure

        async with service.transaction() as tx:
            await tx.lock("s", "k")
            late = await asyncio.create_task(block("late", "k", timeout_seconds=0.05))
        assert late == (Failure("lock_timeout", True),) * 2
        ended = await asyncio.gather(block("one", "a", "b"), block("two", "b", "a"))
        assert [*filter(None, ended)] == [(Failure("deadlock", True),) * 2]


async def test_a_block_that_loses_its_lock_says_why():
    async with CoordinationService({"s": MemoryStore("s")}, journal="memory:") as service:
        with pytest.raises(LockLost) as raised:
            async with service.transaction() as tx:
                await tx.lock("s", "k")
                held = tx._locks._held[-1]
                await tx._locks._manager.release_lock(held.lock_id, held.requester_id)
                tx.on("s").put("k", 1)
        assert raised.value.failure == Failure("interrupted", True)


async def test_erase_removes_the_reason_of_a_veto(start):
    class Naming(Quota):
        def work(self, kind):
            raise Permanent("person-17 is over quota")

    async with AsyncExitStack() as stack:
        service = await start(stack, a=Naming("a"))
        result = await service.coordinate_transaction(
            request_of("2pc", {"store": "a", "type": "ok"})
        )
        assert "person-17" in result.failure.reason
        await service.wait_for("r", 20)
        await service.erase("person-17", confirmed=["journal/r"])
        left = [await service.get_coordination_status("r"), *await service.history()]
        assert "person-17" not in repr([(it.failure, it) for it in left if it is not None])
