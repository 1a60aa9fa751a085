"""Programs that are wired as in the original interface behave as it describes."""

from __future__ import annotations

import asyncio
import dataclasses
import enum
from collections import Counter
from datetime import datetime, timezone
from types import SimpleNamespace
from typing import Any

import psycopg
import pytest

import unanimity
from ledger import Ledger, request
from servers.postgres_cluster import PostgresCluster
from servers.zookeeper_server import ZooKeeperServer
from suite import SUPPORT
from unanimity import (
    AbortResult,
    CommitResult,
    CoordinationEventHandler,
    CoordinationRequest,
    CoordinationService,
    CoordinationType,
    LocalLockManager,
    LockAcquisitionResult,
    LockType,
    MemoryStore,
    OperationResult,
    PostgresLockManager,
    PrepareResult,
    TransactionState,
    UnanimityError,
    ZooKeeperLockManager,
)
from unanimity._stores.http_protocol import answer_body, read_answer
from unanimity.testing import DutyResult, ReplayReport, ReplayResult, StoreReport
from waiting import until

TABLES = (SUPPORT / "samples" / "original-tables.sql").read_text()


class Store:
    """Implements only the original interface, plus saga steps."""

    def __init__(self, vote: str = "COMMIT", aborted: object = None) -> None:
        self.vote, self.aborted = vote, aborted
        self.preparing, self.may_vote = asyncio.Event(), asyncio.Event()
        self.may_vote.set()
        self.undone: list[str] = []

    async def prepare_transaction(self, request: Any) -> PrepareResult:
        self.preparing.set()
        await self.may_vote.wait()
        return PrepareResult("store", self.vote)

    async def commit_transaction(self, transaction_id: str) -> CommitResult:
        return CommitResult("store", "SUCCESS")

    async def abort_transaction(self, transaction_id: str) -> object:
        return self.aborted

    async def execute_operation(self, request: Any) -> OperationResult:
        status = "FAILED" if request.operation["type"] == "fail" else "SUCCESS"
        return OperationResult("store", status, retryable=False)

    async def compensate_operation(self, request: Any) -> OperationResult:
        self.undone.append(request.operation["type"])
        return OperationResult("store", "SUCCESS")


class Listener:
    """A bus, a metrics collector and an alerting service."""

    def __init__(self) -> None:
        self.events: list[dict[str, Any]] = []
        self.counts: Counter[str] = Counter()
        self.handler: CoordinationEventHandler | None = None

    async def publish_event(self, event: dict[str, Any]) -> None:
        if self.handler is not None:
            await self.handler.handle_coordination_event(event)
        self.events.append(event)

    def increment_counter(self, name: str, labels: dict[str, str] | None = None) -> None:
        self.counts[name] += 1

    def record_histogram(self, name: str, value: float) -> None:
        self.counts[name] += 1

    async def send_alert(self, severity: str, title: str, message: str, details: Any) -> None:
        self.counts["alerts"] += 1


def put(
    name: str, *stores: str, kind: CoordinationType = CoordinationType.TWO_PHASE_COMMIT
) -> CoordinationRequest:
    operations = [
        {"store": store, "type": "put", "key": "k", "value": 1, "compensation": None}
        for store in stores
    ]
    if kind is CoordinationType.TWO_PHASE_COMMIT:
        for operation in operations:
            del operation["compensation"]
    return CoordinationRequest(name, kind, list(stores), operations, 60, "strong", {})


def test_a_lock_result_is_true_only_for_a_grant() -> None:
    async def scenario() -> list[LockAcquisitionResult]:
        async with LocalLockManager() as locks:
            return [await locks.acquire_lock("k", LockType.EXCLUSIVE, who, 0) for who in "ab"]

    made = LockAcquisitionResult.success(lock_id="k:1", acquired_at=datetime.now(timezone.utc))
    results = [*asyncio.run(scenario()), made, LockAcquisitionResult.failed(error_message="no")]
    assert [bool(result) for result in results] == [True, False, True, False]
    assert [result.success for result in results] == [True, False, True, False]


@pytest.mark.parametrize(
    ("good", "bad"),
    [
        (PrepareResult("s", "COMMIT"), PrepareResult("s", "ABORT")),
        (PrepareResult("s", "READ_ONLY"), PrepareResult("s", "commit")),
        (CommitResult("s", "SUCCESS"), CommitResult("s", "FAILED")),
        (AbortResult("s", "SUCCESS"), AbortResult("s", "FAILED")),
        (OperationResult("s", "SUCCESS"), OperationResult("s", "FAILED")),
        (StoreReport("s", 1, ()), StoreReport("s", 1, (DutyResult("d", "p", "broken"),))),
        (ReplayReport(()), ReplayReport((ReplayResult("p", "broken"),))),
    ],
)
def test_a_failure_is_false(good: object, bad: object) -> None:
    assert good and not bad


def test_every_exported_result_type_defines_its_truth() -> None:
    names = [name for name in unanimity.__all__ if name.endswith("Result")]
    assert (
        names and [name for name in names if "__bool__" not in dir(getattr(unanimity, name))] == []
    )


@pytest.mark.parametrize("aborted", [None, True])
def test_an_abort_without_a_result_ends_and_frees_its_locks(aborted: object) -> None:
    async def scenario() -> None:
        stores = {"facts": Store(aborted=aborted), "full": Store("ABORT", aborted)}
        async with CoordinationService(stores, journal="memory:") as service:
            assert not await service.coordinate_transaction(put("t1", "facts", "full"))
            assert (await service.wait_for("t1", 60)).final_state is TransactionState.ABORTED
            assert await service.get_coordination_status("t1"), "a known id stays true"
            assert await service.coordinate_transaction(put("t2", "facts"))

    asyncio.run(scenario())


def test_an_abort_without_a_result_crosses_http() -> None:
    assert read_answer("abort", "facts", answer_body("abort", None)) == AbortResult(
        "facts", "SUCCESS"
    )


@pytest.mark.parametrize(("is_shared", "is_enabled"), [(True, True), (True, False), (False, True)])
def test_a_handler_and_its_service_count_once(is_shared: bool, is_enabled: bool) -> None:
    bus, metrics = Listener(), Listener()

    async def scenario() -> None:
        config = {"monitoring": {"metrics_enabled": is_enabled}}
        own = metrics if is_shared else None
        service = CoordinationService(
            {"facts": Store()}, None, None, bus, own, journal="memory:", config=config
        )
        bus.handler = CoordinationEventHandler(service, metrics, metrics)
        async with service:
            await service.coordinate_transaction(put("t1", "facts"))
            await until(lambda: len(bus.events) == 2 and len(metrics.counts) == 3)

    asyncio.run(scenario())
    assert list(metrics.counts.values()) == [1, 1, 1]


def test_a_rejected_request_is_published_and_pages_nobody() -> None:
    bus = Listener()
    bus.handler = CoordinationEventHandler(None, None, bus)

    async def scenario() -> None:
        async with CoordinationService({}, event_bus=bus, journal="memory:") as service:
            result = await service.coordinate_transaction(put("t1", "unknown"))
            await until(lambda: bus.events)
            (event,) = bus.events
            assert (event["type"], event["coordination_id"]) == ("COORDINATION_FAILED", "t1")
            assert event["error_message"] == result.error_message and event["failed_at"]

    asyncio.run(scenario())
    assert bus.counts["alerts"] == 0


def test_an_active_coordination_shows_its_state() -> None:
    async def scenario() -> None:
        store = Store()
        store.may_vote.clear()
        async with CoordinationService({"facts": store}, journal="memory:") as service:
            running = asyncio.create_task(service.coordinate_transaction(put("t1", "facts")))
            await store.preparing.wait()
            try:
                await until(lambda: service.active_coordinations["t1"].state.value == "preparing")
            finally:
                store.may_vote.set()
            assert await running and service.active_coordinations == {}

    asyncio.run(scenario())


def test_a_request_of_the_programs_own_classes_runs() -> None:
    kinds = enum.Enum("kinds", {"TWO_PHASE_COMMIT": "two_phase_commit"})
    fields = dataclasses.asdict(put("t1", "facts")) | {"coordination_type": kinds.TWO_PHASE_COMMIT}
    own: Any = SimpleNamespace(**fields)

    async def scenario() -> None:
        async with CoordinationService({"facts": Store()}, journal="memory:") as service:
            assert await service.coordinate_transaction(own)
            del own.operations
            with pytest.raises(TypeError, match=r"got types\.SimpleNamespace"):
                await service.coordinate_transaction(own)

    asyncio.run(scenario())


def test_a_store_with_compensate_operation_can_run_a_saga() -> None:
    async def run(store: object, **extra: Any) -> Any:
        steps = [{"store": "facts", "type": kind, **extra} for kind in ("add", "fail")]
        saga = CoordinationRequest("s", CoordinationType.SAGA_ORCHESTRATION, ["facts"], steps)
        async with CoordinationService({"facts": store}, journal="memory:") as service:
            return await service.coordinate_transaction(saga)

    assert "compensable_operations" in asyncio.run(run(Store())).error_message
    store = Store()
    assert asyncio.run(run(store, compensation=True)).final_state is TransactionState.ABORTED
    assert store.undone == ["add"]
    cannot = SimpleNamespace(execute_operation=Store().execute_operation)
    assert asyncio.run(run(cannot, compensation=True)).outcome.value == "refused"


@pytest.mark.parametrize("timeouts", [{}, {"lock_acquisition_timeout_seconds": 50}])
@pytest.mark.parametrize(
    "kind", [CoordinationType.TWO_PHASE_COMMIT, CoordinationType.SAGA_ORCHESTRATION]
)
def test_the_prepare_timeout_does_not_limit_the_wait_for_locks(
    kind: CoordinationType, timeouts: dict[str, float]
) -> None:
    config = {"timeouts": {"prepare_phase_timeout_seconds": 0.05, **timeouts}}

    async def scenario() -> None:
        stores = {"stock": MemoryStore()}
        async with (
            LocalLockManager() as locks,
            CoordinationService(stores, None, locks, journal="memory:", config=config) as service,
        ):
            await locks.acquire_lock("stock/k", LockType.EXCLUSIVE, "holder")
            waiting = asyncio.create_task(
                service.coordinate_transaction(put("t1", "stock", kind=kind))
            )
            done, _ = await asyncio.wait([waiting], timeout=0.5)
            assert not done
            await locks.release_all("holder")
            assert (await waiting).code != "transaction.aborted.lock_timeout"

    asyncio.run(scenario())


def test_the_lock_tables_can_be_read_with_psycopg(postgres: PostgresCluster) -> None:
    dsn = postgres.dsn(postgres.create_database())

    def rows(table: str) -> int:
        with psycopg.connect(dsn) as connection:
            connection.execute("SET TIME ZONE 'Pacific/Kiritimati'")
            return len(connection.execute(f"SELECT * FROM {table}").fetchall())

    async def scenario() -> None:
        async with PostgresLockManager(dsn) as locks:
            await locks.acquire_lock("a", LockType.EXCLUSIVE, "first")
            await locks.acquire_many([("b", LockType.SHARED), ("c", LockType.SHARED)], "first")
            waiting = asyncio.create_task(locks.acquire_lock("a", LockType.SHARED, "second", None))
            await until(lambda: rows("lock_wait_queue") == 1)
            assert rows("distributed_locks") == 3
            assert {info.expires_at for info in await locks.list_locks()} == {None}
            await locks.release_all("first")
            assert await waiting and rows("distributed_locks") == 1

    asyncio.run(scenario())


def commit_in(dsn: str) -> None:
    async def scenario() -> None:
        stores = {"left": Ledger("left"), "right": Ledger("right")}
        async with CoordinationService(stores, journal=dsn) as service:
            assert await service.coordinate_transaction(request("t1"))

    asyncio.run(scenario())


def test_a_database_with_the_original_tables_is_accepted(postgres: PostgresCluster) -> None:
    name = postgres.create_database()
    postgres.query(name, TABLES)
    commit_in(postgres.dsn(name))
    assert postgres.query(name, "SELECT state FROM coordination_transactions") == [["committed"]]


@pytest.mark.parametrize(
    "change",
    [
        "INSERT INTO consensus_log VALUES (1, 1, 'old', 'COMMIT', '{}', NULL, 'me')",
        "ALTER TABLE consensus_log ADD COLUMN mine int",
        "GRANT SELECT ON consensus_log TO PUBLIC",
    ],
)
def test_an_original_table_that_is_in_use_is_kept(postgres: PostgresCluster, change: str) -> None:
    name = postgres.create_database()
    postgres.query(name, f"{TABLES}{change}")
    table = "SELECT 'consensus_log'::regclass::oid, count(*) FROM consensus_log"
    before = postgres.query(name, table)
    with pytest.raises(UnanimityError, match="'consensus_log' that unanimity did not create"):
        commit_in(postgres.dsn(name))
    assert postgres.query(name, table) == before


def test_zookeeper_lists_its_active_locks(zookeeper: ZooKeeperServer) -> None:
    async def scenario() -> None:
        locks = ZooKeeperLockManager(zookeeper.hosts, "/original")
        assert locks.active_locks == {} and locks.session_timeout_ms == 30_000
        async with locks:
            result = await locks.acquire_lock("memory/42", LockType.SHARED, "worker-1")
            assert result.lock_id is not None
            held = locks.active_locks[result.lock_id]
            assert (held.resource_id, held.requester_id) == ("memory/42", "worker-1")
            assert str(held.zk_path).startswith("/original/")
            await locks.release_lock(result.lock_id, "worker-1")
            assert locks.active_locks == {}

    asyncio.run(scenario())
