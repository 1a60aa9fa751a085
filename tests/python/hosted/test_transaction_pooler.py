"""The journal and the locks behind a pooler in transaction mode."""

import asyncio
import itertools
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import psycopg
import pytest

from faulty.postgres_proxy import PostgresProxy
from operating.cli_process import run as command
from servers.hosted_postgres import left_in_pool
from servers.journal_databases import journal_database
from servers.pgbouncer_server import PgBouncer
from servers.postgres_cluster import PostgresCluster
from unanimity import (
    CoordinationRequest,
    CoordinationService,
    CoordinationType,
    LockType,
    MemoryStore,
    PostgresEventBus,
    PostgresLockManager,
    PostgresStore,
    durable,
)
from unanimity._engine import postgres_pool_mode
from waiting import until

ROUND_ROBIN = ["server_round_robin = 1"]


@durable.workflow(queue=durable.Queue("orders", max_running=1))
async def order(text: str) -> int:
    return await durable.receive("payment")


@pytest.mark.parametrize("current", [True, pytest.param(False, marks=pytest.mark.long)])
async def test_services_work_despite_the_defaults_and_leave_nothing_in_a_session(postgres, current):
    database = postgres.create_database()
    for default in ("isolation = 'serializable'", "read_only = on"):
        postgres.query("postgres", f"ALTER DATABASE {database} SET default_transaction_{default}")
    with PgBouncer(postgres.port, 2, current=current, settings=ROUND_ROBIN) as pooler:
        dsn = pooler.dsn(database)
        assert left_in_pool(dsn, 2) == []
        web = CoordinationService({"cache": MemoryStore()}, journal=dsn, workflows=[])
        worker = CoordinationService({}, journal=dsn, workflows=[order])
        # Both try to create the tables.
        await asyncio.gather(web.start(), worker.start())
        async with web, worker:
            run = await web.start_workflow(order, "long text " * 1000)
            await web.send(run.id, "payment", 5)
            assert await run.result(timeout=60) == 5
            async with web.lock("report"), web.transaction() as tx:
                tx.on("cache").put("key", 1)
            assert left_in_pool(dsn, 2) == []
            # Earlier releases give an instance without an advisory lock three seconds.
            ahead = "SELECT count(*) FROM journal_instances WHERE heartbeat_at > now() + '6 s'"
            await until(lambda: postgres.query(database, ahead) == [["2"]])


async def test_two_services_take_turns_on_a_key_that_they_keep(postgres):
    class Exclusive(MemoryStore):
        async def prepare_transaction(self, request):
            events.append("prepare")
            return await super().prepare_transaction(request)

        async def commit_transaction(self, id):
            events.append("commit")
            return await super().commit_transaction(id)

    async def write(service):
        for number in range(10):
            async with service.transaction() as tx:
                tx.on("cache").put("key", number)

    database, events = journal_database(postgres), []
    with PgBouncer(postgres.port, 4, settings=ROUND_ROBIN) as pooler:
        dsn = pooler.dsn(database)
        one, other = (CoordinationService({"cache": Exclusive()}, journal=dsn) for _ in range(2))
        async with one, other:
            await asyncio.gather(*(write(it) for it in (one, other) * 3))
    assert events == ["prepare", "commit"] * 60
    assert postgres.query(database, "SELECT count(*) FROM distributed_locks") == [["0"]]


@pytest.mark.parametrize("mode", ["transaction", "session"])
async def test_large_values_are_compressed_with_lz4(postgres, mode):
    if not postgres.query("postgres", "SELECT 1 FROM pg_settings WHERE 'lz4' = ANY (enumvals)"):
        pytest.skip("platform: the server has no lz4")
    database = journal_database(postgres)
    with PgBouncer(postgres.port, 5, mode) as pooler:
        service = CoordinationService({"cache": MemoryStore()}, journal=pooler.dsn(database))
        async with service, service.transaction() as tx:
            for number in range(20):
                tx.on("cache").put(f"key{number}", "text " * 40)
    methods = "SELECT pg_column_compression(operations) FROM coordination_transactions"
    assert postgres.query(database, methods) == [["lz4"]]


async def test_a_choreographed_saga_is_rejected_until_the_bus_has_a_session(postgres):
    database = journal_database(postgres)
    step = {"store": "cache", "type": "put", "key": "a", "value": 1, "compensation": None}
    saga = CoordinationRequest("saga", CoordinationType.SAGA_CHOREOGRAPHY, ["cache"], [step], 30)
    with PgBouncer(postgres.port, 2) as pooler:
        dsn = pooler.dsn(database)
        async with CoordinationService({"cache": MemoryStore()}, journal=dsn) as service:
            assert "PostgresEventBus" in (await service.coordinate_transaction(saga)).error_message
            assert await service.list_active_coordinations() == []
        async with (
            PostgresEventBus(postgres.dsn(database)) as bus,
            CoordinationService({"cache": MemoryStore()}, journal=dsn, event_bus=bus) as service,
        ):
            assert (await service.coordinate_transaction(saga)).success


async def test_a_waiter_learns_of_a_grant_and_of_a_deadlock_through_a_pool_of_one(postgres):
    with PgBouncer(postgres.port, 1, current=True) as pooler:
        dsn = pooler.dsn(journal_database(postgres))
        # With this timeout, the periodic reconciliation comes too late.
        one, other = (PostgresLockManager(dsn, session_timeout_ms=3_000_000) for _ in range(2))

        async def cross(manager, held, wanted, requester):
            result = await manager.acquire_lock(wanted, LockType.EXCLUSIVE, requester, 600)
            await manager.release_lock(held.lock_id, requester)
            return result.acquired

        async with one, other:
            left = await one.acquire_lock("left", LockType.EXCLUSIVE, "a")
            right = await other.acquire_lock("right", LockType.EXCLUSIVE, "b")
            both = asyncio.gather(cross(one, left, "right", "a"), cross(other, right, "left", "b"))
            assert sorted(await asyncio.wait_for(both, 30)) == [False, True]


@pytest.mark.long
async def test_fencing_tokens_advance_after_a_failover_that_the_pooler_hides():
    with (
        PostgresCluster() as server,
        PgBouncer(server.port, 2, current=True, settings=["server_login_retry = 0"]) as pooler,
    ):
        manager = PostgresLockManager(pooler.dsn("postgres"), session_timeout_ms=3_000_000)
        async with manager:
            before = await manager.acquire_lock("a", LockType.EXCLUSIVE, "me")
            # To the manager, this looks like the sequence of the previous timeline.
            server.query("postgres", "SELECT setval('lock_fencing_token_seq', 15::bigint << 40)")
            server.restart()
            after = await manager.acquire_lock("b", LockType.EXCLUSIVE, "me")
    assert (before.fencing_token >> 40, after.fencing_token >> 40) == (0, 16)


@pytest.mark.long
@pytest.mark.parametrize("settings", [[], ROUND_ROBIN])
@pytest.mark.parametrize(("size", "seconds"), [(1, 1.2), (2, 0.01), (3, 0.1), (3, 1.2)])
def test_a_busy_pooler_is_never_taken_for_a_dedicated_session(postgres, size, seconds, settings):
    stop = threading.Event()

    def occupy():
        with psycopg.connect(dsn, autocommit=True, prepare_threshold=None) as client:
            while not stop.is_set():
                client.execute(f"SELECT pg_sleep({seconds})")

    with (
        PgBouncer(postgres.port, size, settings=settings) as pooler,
        ThreadPoolExecutor(3 * size) as threads,
    ):
        dsn = pooler.dsn("postgres")
        clients = [threads.submit(occupy) for _ in range(3 * size)]
        try:
            modes = {postgres_pool_mode(dsn) for _ in range(1 + int(0.4 / seconds))}
        finally:
            stop.set()
        assert modes == {"transaction"} and not any(it.result() for it in clients)


class Balancer(PostgresProxy):
    """Sends each client to the next port."""

    def __init__(self, ports):
        super().__init__(ports[0])
        self.ports = itertools.cycle(ports)

    async def _serve(self, reader, writer):
        self._server_port = next(self.ports)
        await super()._serve(reader, writer)


@pytest.mark.parametrize("count", [2, 5])
def test_several_poolers_behind_one_address_are_recognized(postgres, count):
    with ExitStack() as stack:
        ports = [stack.enter_context(PgBouncer(postgres.port, 2)).port for _ in range(count)]
        port = stack.enter_context(Balancer(ports)).port
        dsn = f"postgresql://postgres@127.0.0.1:{port}/postgres"
        assert postgres_pool_mode(dsn) == "transaction"


@pytest.mark.long
async def test_the_waiters_for_one_row_leave_room_for_its_commits(postgres):
    database = journal_database(postgres)
    postgres.query(database, "CREATE TABLE counter AS SELECT 0 AS value")

    async def increment(number):
        async with service.transaction() as tx:
            tx.on("rows").execute("UPDATE counter SET value = value + 1")
            tx.on("cache").put(f"key{number}", number)

    with PgBouncer(postgres.port, 5, current=True) as pooler:
        stores = {"rows": PostgresStore(pooler.dsn(database)), "cache": MemoryStore()}
        async with CoordinationService(stores, journal=pooler.dsn(database)) as service:
            await asyncio.gather(*map(increment, range(30)))
    assert postgres.query(database, "SELECT value FROM counter") == [["30"]]


@pytest.mark.parametrize("size", [2, pytest.param(1, marks=pytest.mark.long)])
def test_a_session_pooler_is_recognized_even_without_a_free_session(postgres, size):
    with PgBouncer(postgres.port, size, "session") as pooler:
        assert postgres_pool_mode(pooler.dsn("postgres")) == "session"


@pytest.mark.long
@pytest.mark.parametrize("current", [True, False])
async def test_the_commands_work_or_name_what_needs_a_session(postgres, tmp_path, current):
    with PgBouncer(postgres.port, 2, current=current, settings=ROUND_ROBIN) as pooler:
        dsn, copy = (pooler.dsn(postgres.create_database()) for _ in range(2))
        for journal in (dsn, tmp_path / "journal.db"):
            service = CoordinationService({"cache": MemoryStore()}, journal=journal)
            async with service, service.transaction(coordination_id="kept") as tx:
                tx.on("cache").put("key", 1)
        pooler.query(dsn.rpartition("/")[2], "DROP FUNCTION unanimity_lock_revision")
        assert command("migrate", "--journal", dsn).returncode == 0
        assert "a pooler in transaction mode" in command("doctor", "--journal", dsn).stdout
        assert "dedicated session" in command("move", str(tmp_path / "journal.db"), copy).stderr
        for verb, journal in (("backup", dsn), ("restore", copy)):
            done = command(verb, str(tmp_path / "backup"), "--journal", journal)
            assert done.returncode == 0, done.stderr
            # The driver names a COPY, and closes it. A current pooler keeps it in its own cache.
            assert all(current and it.startswith("COPY ") for it in left_in_pool(journal, 2))
        assert command("show", "kept", "--journal", copy).returncode == 0
