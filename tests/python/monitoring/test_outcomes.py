"""Whatever its result code, a request has one final event, and every consumer counts it once."""

from __future__ import annotations

import asyncio
import re
import sqlite3
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, closing, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from ledger import Ledger, request
from operating.alert_recorder import Heard
from servers.lock_backends import lock_node
from servers.postgres_cluster import PostgresCluster
from suite import ROOT
from unanimity import (
    CommitResult,
    CoordinationEventHandler,
    CoordinationResult,
    CoordinationService,
    CoordinationType,
    InvalidRequest,
    LocalLockManager,
    LockLost,
    LockType,
    MemoryStore,
    OperationResult,
    Outcome,
    PostgresLockManager,
    PrepareResult,
    RaftLockManager,
    SqliteStore,
    TransactionAborted,
    durable,
)
from user_code.own_consensus import Agreement
from user_code.own_listeners import Metrics
from waiting import until

COUNTERS = [f"coordination_transactions_{it}_total" for it in ("started", "completed", "refused")]
SAGA = CoordinationType.SAGA_ORCHESTRATION
CHOREOGRAPHY = CoordinationType.SAGA_CHOREOGRAPHY
EVENTUAL = CoordinationType.EVENTUAL_CONSISTENCY
STEP = {"store": "left", "compensation": True, "max_retries": 0}
SHORT = 0.2


class Store(Ledger):
    undo_status = "SUCCESS"

    async def execute_operation(self, request: Any) -> OperationResult:
        if self.gate is not None:
            await self.gate.wait()
        return OperationResult("left", request.operation.get("status", "SUCCESS"))

    async def compensate_operation(self, request: Any) -> OperationResult:
        return OperationResult("left", self.undo_status)

    async def apply_event(self, event: Any) -> None:
        pass


class Locks(LocalLockManager):
    refusal: object = None

    async def acquire_lock(self, *arguments: Any, **options: Any) -> Any:
        return self.refusal or await super().acquire_lock(*arguments, **options)


class World:
    """A service, and all that it reports. It is also the event bus."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.left = Store("left")
        self.events: list[dict[str, Any]] = []
        self.collector = Metrics()
        self.handler = CoordinationEventHandler(None, Metrics(), None)
        self.built_in = Counter[str]()

    async def publish_event(self, event: dict[str, Any]) -> None:
        self.events.append(event)
        await self.handler.handle_coordination_event(event)

    @asynccontextmanager
    async def open(self, stores: Any = (), **options: Any) -> AsyncIterator[CoordinationService]:
        options.setdefault("journal", self.folder / "journal.db")
        stores = {"left": self.left, **dict(stores)}
        self.service = CoordinationService(
            stores, event_bus=self, metrics_collector=self.collector, **options
        )
        async with self.service:
            yield self.service
        for name, _, value in self.service._coordinator.numbers():
            if name in COUNTERS:
                self.built_in[name] += int(value)

    def send(
        self, id: str = "it", *stores: str, **changes: Any
    ) -> asyncio.Future[CoordinationResult]:
        sent = request(id, *(stores or ["left"]), **changes)
        return asyncio.ensure_future(self.service.coordinate_transaction(sent))

    async def hold(self, id: str = "it", **changes: Any) -> asyncio.Future[CoordinationResult]:
        """Start a request, and keep it in its prepare until `release`."""
        self.left.gate = asyncio.Event()
        running = self.send(id, **changes)
        await until(lambda: self.left.requests)
        return running

    def release(self) -> None:
        self.left.gate.set()

    def kinds(self, id: str | None = None) -> list[str]:
        """Return the counter for each start and final event, of one request or of all."""
        names = {"COORDINATION_STARTED": COUNTERS[0], "COORDINATION_COMPLETED": COUNTERS[1]}
        own = [it for it in self.events if id in (None, it.get("coordination_id"))]
        found = [
            COUNTERS[2] if it.get("rejected") else names.get(it["type"])
            for it in own
            if "hop_of" not in it
        ]
        return [it for it in found if it]

    def check_counts(self) -> None:
        for collector in (self.collector, self.handler.metrics):
            counted = Counter(name for name, _ in collector.counted if name in COUNTERS)
            assert counted == Counter(self.kinds()) == self.built_in


Case = Callable[[World], Awaitable[CoordinationResult]]


def plain(*stores: str, options: Any = (), vote: object = None, **changes: Any) -> Case:
    async def case(world: World) -> CoordinationResult:
        world.left.answer = vote
        async with world.open({"bare": object()}, **dict(options)):
            return await world.send("it", *stores, **changes)

    return case


async def late_message(world: World) -> CoordinationResult:
    @durable.workflow
    async def order() -> None:
        pass

    async with world.open(workflows=[order]) as service:
        await (await service.start_workflow(order, id="first")).result()
        async with service.transaction("it") as tx:
            tx.send("first", "paid", 90)
        return tx.result


def without_locks(**refusal: Any) -> Case:
    async def case(world: World) -> CoordinationResult:
        async with Locks() as locks, world.open(lock_manager=locks):
            locks.refusal = SimpleNamespace(success=False, acquired=False, **refusal)
            return await world.send(consistency_level="strong")

    return case


def parked(**changes: Any) -> Case:
    async def case(world: World) -> CoordinationResult:
        world.left.commit_answer = CommitResult("left", "FAILED", "disk on fire")
        world.left.undo_status = "FAILED"
        async with world.open() as service:
            await world.send(**changes)
            result = await service.wait_for("it")
            await service.resolve("it", "abort", "repaired")
            return result

    return case


def slow(**changes: Any) -> Case:
    async def case(world: World) -> CoordinationResult:
        world.left.gate = asyncio.Event()
        async with world.open() as service:
            result = await world.send(timeout_seconds=SHORT, **changes)
            world.release()
            await service.wait_for("it")
            return result

    return case


def interrupted(act: Callable[[World], Awaitable[object]], *, is_queued: bool = False) -> Case:
    async def case(world: World) -> CoordinationResult:
        config = {"performance": {"max_concurrent_coordinations": 1}}
        async with world.open(config=config) as service:
            running = first = await world.hold("first" if is_queued else "it")
            if is_queued:
                running = world.send()
                await until(lambda: "it" in service.active_coordinations)
            await act(world)
            world.release()
            await asyncio.gather(first, return_exceptions=True)
            return await running

    return case


async def abort_elsewhere(world: World) -> None:
    async with CoordinationService({}, journal=world.folder / "journal.db") as other:
        assert await other.abort_coordination("it", "no")


async def queue_timeout(world: World) -> CoordinationResult:
    async with world.open(config={"performance": {"max_concurrent_coordinations": 1}}):
        first = await world.hold("first")
        result = await world.send(timeout_seconds=SHORT)
        world.release()
        await first
        return result


async def lock_timeout(world: World) -> CoordinationResult:
    async with LocalLockManager() as locks, world.open(lock_manager=locks):
        await locks.acquire_lock("left/k", LockType.EXCLUSIVE, "other")
        return await world.send(consistency_level="strong", timeout_seconds=SHORT)


async def recovered(world: World) -> CoordinationResult:
    async with world.open() as service:
        running = await world.hold()
        await service.close(timeout=0)
        await asyncio.gather(running, return_exceptions=True)
    async with world.open() as service:
        return await service.wait_for("it")


async def overruled(world: World) -> CoordinationResult:
    consensus = Agreement()
    consensus.standing["it"] = "ABORT"
    return await plain(options={"consensus_service": consensus})(world)


async def in_doubt(world: World) -> CoordinationResult:
    consensus = Agreement()
    consensus.keeps = False
    async with world.open(consensus_service=consensus) as service:
        result = await world.send(timeout_seconds=SHORT)
        consensus.keeps = True
        await service.wait_for("it")
        return result


async def paused(world: World) -> CoordinationResult:
    async with world.open() as service:
        service._coordinator.pause("left", "maintenance")
        return await world.send()


async def block_lost(world: World) -> CoordinationResult:
    async with LocalLockManager() as locks, world.open(lock_manager=locks) as service:
        with suppress(LockLost):
            async with service.lock("job") as held:
                await locks.release_all(held.requester_id)
                result = await world.send()
        return result


async def other_manager(world: World) -> CoordinationResult:
    async with (
        RaftLockManager(lock_node()) as locks,
        CoordinationService({"left": world.left}, None, locks, journal=world.folder / "journal.db"),
    ):
        return await plain(consistency_level="strong")(world)


async def conflict(world: World) -> CoordinationResult:
    async with CoordinationService({"left": world.left}, journal=world.folder / "journal.db") as it:
        await it.coordinate_transaction(request("it", "left"))
    return await plain(metadata={"is_different": True})(world)


async def two_last_resources(world: World) -> CoordinationResult:
    async with world.open({it: SqliteStore(world.folder / it, last_resource=True) for it in "ab"}):
        return await world.send("it", "a", "b")


async def overloaded(world: World) -> CoordinationResult:
    limits = {"max_concurrent_coordinations": 1, "max_queued_coordinations": 1}
    async with world.open(config={"performance": limits}):
        others = [await world.hold("first"), world.send("second")]
        result = await world.send()
        world.release()
        await asyncio.wait(others)
        return result


async def erased(world: World) -> CoordinationResult:
    operations = [{"store": "notes", "type": "put", "key": "ann", "value": 1}]
    sent = request("it", "notes", operations=operations, metadata={"subject": "ann"})
    async with CoordinationService(
        {"notes": MemoryStore()}, journal=world.folder / "journal.db"
    ) as it:
        await it.coordinate_transaction(sent)
        await it.erase("ann")
    async with world.open({"notes": MemoryStore()}) as service:
        return await service.coordinate_transaction(sent)


async def recreated(world: World) -> CoordinationResult:
    operations = [{"store": "notes", "type": "execute", "statement": "CREATE TABLE t (n)"}]
    sent = request("it", "notes", operations=operations)
    stores = {"notes": SqliteStore(world.folder / "old.db")}
    async with CoordinationService(stores, journal=world.folder / "journal.db") as it:
        await it.coordinate_transaction(sent)
    async with world.open({"notes": SqliteStore(world.folder / "new.db")}) as service:
        return await service.coordinate_transaction(sent)


async def under_way(world: World) -> CoordinationResult:
    async with (
        world.open(),
        CoordinationService(
            {"left": Store("left")}, event_bus=world, journal=world.folder / "journal.db"
        ) as other,
    ):
        running = await world.hold()
        result = await other.coordinate_transaction(request("it", "left", timeout_seconds=SHORT))
        world.release()
        await running
        return result


class BreakingConnection(sqlite3.Connection):
    def commit(self) -> None:
        self.rollback()
        raise sqlite3.OperationalError("disk I/O error")


def enlisting(statement: str | None) -> Case:
    async def case(world: World) -> CoordinationResult:
        path = world.folder / "rows.db"
        async with world.open({"rows": SqliteStore(path, last_resource="auto")}) as service:
            with (
                closing(sqlite3.connect(path, factory=BreakingConnection)) as connection,
                pytest.raises((InvalidRequest, TransactionAborted)),
            ):
                async with service.transaction("it") as tx:
                    await tx.enlist(connection)
                    if statement:
                        tx.on("rows").execute(statement)
            return tx.result

    return case


async def committed_before(world: World) -> CoordinationResult:
    path = world.folder / "rows.db"
    async with world.open({"rows": SqliteStore(path, last_resource=True)}) as service:
        # A journal that was restored from an older backup finds such a row.
        with closing(sqlite3.connect(path)) as connection, connection:
            connection.execute(
                "INSERT INTO unanimity_decisions (cluster_id, coordination_id, decision, "
                "store_name, read_only, decided_at) VALUES (?, 'it', 'COMMIT', 'rows', '[]', '9')",
                service._coordinator.identity()[:1],
            )
        create = {"store": "rows", "type": "execute", "statement": "CREATE TABLE t (n)"}
        return await world.send("it", "rows", operations=[create])


FAILING = [STEP, {**STEP, "status": "FAILED"}]
OUTDATED = [{"store": "left", "type": "opened", "stream": "s", "expected_version": 5}]
CASES: list[tuple[str | None, Case]] = [
    (None, plain()),
    (None, plain(coordination_type=SAGA, operations=[STEP])),
    (None, plain(coordination_type=CHOREOGRAPHY, operations=[STEP, STEP])),
    (None, plain(coordination_type=EVENTUAL)),
    ("transaction.aborted.vote", plain(vote=PrepareResult("left", "ABORT"))),
    ("transaction.aborted.no_vote", plain(vote=ValueError())),
    ("transaction.aborted.timeout", slow()),
    (
        "transaction.aborted.requested",
        interrupted(lambda it: it.service.abort_coordination("it", "no")),
    ),
    (
        "transaction.aborted.requested",
        interrupted(lambda it: it.service.abort_coordination("it", "no"), is_queued=True),
    ),
    (
        "transaction.resolved",
        interrupted(lambda it: it.service.resolve("it", "abort", "no"), is_queued=True),
    ),
    ("transaction.aborted.elsewhere", interrupted(abort_elsewhere)),
    ("transaction.aborted.recovery", recovered),
    ("transaction.aborted.consensus", overruled),
    ("transaction.aborted.queue", queue_timeout),
    ("transaction.aborted.closed", interrupted(lambda it: it.service.close(SHORT), is_queued=True)),
    ("transaction.aborted.step", plain(coordination_type=CHOREOGRAPHY, operations=FAILING)),
    (
        "transaction.aborted.version",
        plain(coordination_type=CoordinationType.EVENT_SOURCING, operations=OUTDATED),
    ),
    ("transaction.aborted.lock_timeout", lock_timeout),
    ("transaction.aborted.deadlock", without_locks(deadlock_cycle=["it", "other"])),
    ("transaction.aborted.locks_unavailable", without_locks(error_message="no server")),
    ("transaction.in_doubt", in_doubt),
    ("transaction.committing", plain(consistency_level="eventual")),
    (
        "transaction.aborting",
        plain(coordination_type=SAGA, operations=FAILING, consistency_level="eventual"),
    ),
    ("transaction.heuristic", parked()),
    ("saga.parked", parked(coordination_type=SAGA, operations=FAILING)),
    (
        "eventual.parked",
        parked(coordination_type=EVENTUAL, operations=[{"store": "left", "status": "FAILED"}]),
    ),
    ("request.invalid", plain(timeout_seconds=-1)),
    ("request.invalid", plain(operations="not a list")),
    ("request.unknown_store", plain("unknown")),
    ("request.missing_method", plain("bare")),
    (
        "request.no_durable_bus",
        plain(coordination_type=CHOREOGRAPHY, options={"journal": "memory:"}),
    ),
    ("request.two_last_resources", two_last_resources),
    ("request.conflict", conflict),
    ("request.lock_lost", block_lost),
    ("request.other_lock_manager", other_manager),
    ("store.paused", paused),
    ("request.overloaded", overloaded),
    ("request.erased", erased),
    ("request.store_recreated", recreated),
    ("request.cannot_enlist", enlisting("SELECT 1")),
    ("transaction.aborted.last_resource", enlisting(None)),
    ("transaction.aborted.committed_before", committed_before),
    ("transaction.under_way", under_way),
    ("transaction.dropped", late_message),
]
WITHOUT_CASE = {
    # Fallbacks, and the codes of exceptions that are not the result of a request.
    *("transaction.aborted", "transaction.failed", "transaction.repeated", "request.refused"),
    *("request.not_found", "request.cannot_resolve", "request.cannot_redrive"),
    *("request.cannot_project", "transaction.aborted.unseen_repair"),
    # This needs an unmigrated journal, and is rejected like `request.missing_method`.
    "request.unsupported_type",
    # See the tests with a server that is down.
    "transaction.aborted.lock_lost",
    "request.journal_unavailable",
}


def test_every_documented_result_code_has_a_case() -> None:
    page = (ROOT / "docs" / "reference" / "errors.md").read_text("utf-8")
    codes = set(re.findall(r"^### `((?:transaction|request|saga|eventual)\..*)`", page, re.M))
    assert codes - {code for code, _ in CASES} == WITHOUT_CASE


@pytest.mark.parametrize(("code", "case"), CASES, ids=[str(code) for code, _ in CASES])
async def test_a_request_is_reported_once(code: str | None, case: Case, tmp_path: Path) -> None:
    world = World(tmp_path)
    result = await case(world)
    assert result.code == code, result.error_message
    is_rejected = result.outcome is Outcome.REFUSED
    assert world.kinds("it") == (COUNTERS[2:] if is_rejected else COUNTERS[:2])
    others = {it.get("hop_of") or it.get("coordination_id") for it in world.events}
    assert others <= {"it", "first", "second", None}
    world.check_counts()


async def test_repeats_and_callers_that_leave_change_no_count(tmp_path: Path) -> None:
    world = World(tmp_path)
    async with LocalLockManager() as locks, world.open(lock_manager=locks) as service:
        assert await world.send("done", consistency_level="strong")
        await locks.acquire_lock("left/k", LockType.EXCLUSIVE, "other")
        assert await world.send("done", consistency_level="strong", timeout_seconds=SHORT)
        callers = [world.send(consistency_level="strong") for _ in range(3)]
        await until(lambda: "it" in service.active_coordinations)
        callers[0].cancel()
        await service.abort_coordination("it", "no")
        await asyncio.wait(callers)
    assert world.kinds("it") == world.kinds("done") == COUNTERS[:2]
    world.check_counts()


@pytest.mark.long
async def test_an_outbox_row_is_reported_only_when_its_result_is_final(tmp_path: Path) -> None:
    world = World(tmp_path)
    rows = SqliteStore(tmp_path / "rows.db", serves_outbox=True)
    async with world.open({"rows": rows}) as service:
        service._coordinator.pause("left", "maintenance")
        with closing(sqlite3.connect(tmp_path / "rows.db")) as connection, connection:
            await rows.outbox(connection, request("it", "left"))
            await rows.outbox(connection, request("bad", "left", coordination_type=SAGA))
        await until(lambda: rows.fetch("SELECT 1 FROM unanimity_outbox WHERE refused > ''"))
        service._coordinator.resume("left")
        await until(lambda: len(world.events) >= 3)
    assert (world.kinds("it"), world.kinds("bad")) == (COUNTERS[:2], COUNTERS[2:])
    world.check_counts()


async def test_requests_without_locks_raise_the_failure_rate(tmp_path: Path) -> None:
    world = World(tmp_path)
    heard = Heard()
    config = {"monitoring": {"alerts": {"evaluation_interval_seconds": 0.05, "minimum_samples": 1}}}
    async with (
        Locks() as locks,
        world.open(lock_manager=locks, config=config, alerting_service=heard),
    ):
        locks.refusal = SimpleNamespace(success=False, acquired=False)
        await world.send(consistency_level="strong")
        assert (await heard.hear("high_failure_rate", "firing"))["details"]["failed"] == 1


@pytest.mark.long
async def test_requests_are_reported_once_while_the_journal_is_down(tmp_path: Path) -> None:
    world = World(tmp_path)
    with PostgresCluster() as server:
        async with world.open(journal=server.dsn()):
            running = await world.hold(timeout_seconds=5)
            server.kill()
            world.release()
            assert (await running).code == "journal.unconfirmed"
            assert (await world.send("late")).code == "request.journal_unavailable"
            await asyncio.to_thread(server.start)
            await until(lambda: len(world.kinds("it")) == 2)
    assert (world.kinds("it"), world.kinds("late")) == (COUNTERS[:2], COUNTERS[2:])
    world.check_counts()


@pytest.mark.long
async def test_a_request_that_loses_its_lock_is_reported_once(tmp_path: Path) -> None:
    world = World(tmp_path)
    with PostgresCluster() as server:
        async with PostgresLockManager(server.dsn()) as locks, world.open(lock_manager=locks):
            running = await world.hold(consistency_level="strong")
            server.kill()
            assert (await running).code == "transaction.aborted.lock_lost"
            world.release()
            await asyncio.to_thread(server.start)
    assert world.kinds() == COUNTERS[:2]
    world.check_counts()
