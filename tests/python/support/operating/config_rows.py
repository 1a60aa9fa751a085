"""One check ("row") per setting, which verifies that a service honours the setting.

Parsing is tested elsewhere. A row is an async function that takes a `World`; `test_config_keys`
runs them all, and fails if a key of the schema has no row. Rows that need servers are in
`config_rows_servers`.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import sqlite3
import threading
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from ledger import Ledger, request
from servers.server_places import closed_address, free_ports, wildcard_address
from unanimity import (
    ConfigError,
    CoordinationConfig,
    CoordinationService,
    EventBusError,
    InProcessEventBus,
    JournalEventBus,
    LocalLockManager,
    LockType,
    Outcome,
    PrepareRequest,
    PrepareResult,
    RaftConsensusService,
    SqliteStore,
    TransactionState,
    UnanimityError,
    durable,
)
from waiting import until

PATIENCE = 30.0


class World:
    """The resources of a row: a folder, servers, and services built from nested settings."""

    def __init__(self, folder: Path, server: Callable[[str], Any]) -> None:
        self.folder = folder
        self.server = server
        """Returns a running "postgres", "zookeeper" or "nats" server."""

    def config(self, settings: dict[str, Any]) -> CoordinationConfig:
        """Read settings as if from a file, ignoring this machine's environment."""
        return CoordinationConfig.from_mapping(settings, environment={})

    def service(
        self, settings: dict[str, Any], stores: dict[str, Any] | None = None, **objects: Any
    ) -> CoordinationService:
        """Create a service. Its journal is in the folder unless the settings name another."""
        given = {"journal": str(self.folder / "journal.db"), **settings}
        given = {name: value for name, value in given.items() if value is not None}
        return CoordinationService.from_config(self.config(given), stores or {}, **objects)


Row = Callable[[World], Awaitable[None]]
ROWS: dict[str, Row] = {}


def row(*keys: str) -> Callable[[Row], Row]:
    """Declare the keys that a row covers."""

    def put(function: Row) -> Row:
        for key in keys:
            assert key not in ROWS, key
            ROWS[key] = function
        return function

    return put


# ---- journal, retention, recovery ------------------------------------------------------------


@row("journal")
async def _(world: World) -> None:
    place = world.folder / "here.db"
    async with world.service({"journal": str(place)}):
        assert place.exists()


@row("journal_values_max_bytes")
async def _(world: World) -> None:
    store = Ledger("left")
    values = {"short": "s" * 64, "long": "l" * 65, "vector": [0.5] * 9, "bytes": b"b" * 65}
    operations = [
        {"store": "left", "type": "put", "key": key, "value": value}
        for key, value in values.items()
    ]
    work = request("t", "left", operations=operations)
    for _ in range(2):
        # The second service finds the same request in the journal, and does not repeat it.
        async with world.service({"journal_values_max_bytes": 64}, {"left": store}) as service:
            assert (await service.coordinate_transaction(work)).success
            operations[1]["value"] = "m" * 65
            other = request("t", "left", operations=operations)
            assert "a different request" in str(
                (await service.coordinate_transaction(other)).error_message
            )
            operations[1]["value"] = values["long"]
            found = await service.describe("t")
            assert found is not None
            kept = [operation["value"] for operation in found.operations]
            assert kept[0] == values["short"]
            assert [value["$omitted"]["type"] for value in kept[1:]] == ["str", "list", "bytes"]
            digest = hashlib.sha256(b"b" * 65).hexdigest()
            assert kept[3]["$omitted"] == {"type": "bytes", "bytes": 65, "sha256": digest}
            again = request("again", "left", operations=found.operations)
            refused = await service.coordinate_transaction(again)
            assert "pass the original value" in str(refused.error_message)
    assert (store.values, store.asked("commit")) == (values, 1)


@row("retention.finished_days", "retention.retention_interval_seconds")
async def _(world: World) -> None:
    settings = {"finished_days": 1e-6, "retention_interval_seconds": 0.05}
    async with world.service({"retention": settings}, {"left": Ledger("left")}) as service:
        await service.coordinate_transaction(request("old", "left"))

        async def is_gone() -> bool:
            return await service.describe("old") is None

        await until(is_gone, "it was removed")


@row("retention.marker_days")
async def _(world: World) -> None:
    store = SqliteStore(world.folder / "markers.db")
    async with world.service({"retention": {"marker_days": 0}}, {"rows": store}) as service:
        for id in ("first", "second"):
            async with service.transaction(id) as tx:
                tx.on("rows").execute(f"CREATE TABLE {id} (n)")

        def is_gone() -> bool:
            with contextlib.closing(sqlite3.connect(world.folder / "markers.db")) as file:
                return ("first",) not in file.execute(
                    "SELECT transaction_id FROM unanimity_applied"
                )

        await until(is_gone, "its marker was deleted")


@row("recovery.recovery_interval_seconds")
async def _(world: World) -> None:
    # The other process closes after this one starts, so the work that it left open is adopted by
    # the timer, not at startup.
    ledger = Ledger("left")
    ledger.commit_answer = OSError("away")
    timeouts = {"commit_phase_timeout_seconds": 0.05}
    first = world.service({"timeouts": timeouts}, {"left": ledger})
    async with first:
        assert (await first.coordinate_transaction(request("t1", "left"))).success
        other = Ledger("left")
        other.staged = ledger.staged
        recovery = {"recovery_interval_seconds": 0.05}
        async with world.service({"recovery": recovery}, {"left": other}) as second:
            await first.close(timeout=0)
            await until(lambda: other.values == {"k": 1}, "the second service took it over")
            assert (await second.wait_for("t1", PATIENCE)).outcome is Outcome.COMMITTED


@row("recovery.orphan_interval_seconds")
async def _(world: World) -> None:
    class Exclusive(Ledger):
        prepared_list_is_exclusive = True

    # Prepared, but without a journal record. While another service has the journal open, that
    # service may be about to write the record.
    async with world.service({}):
        for interval, is_left in ((3_600, True), (0.05, False)):
            ledger = Exclusive("left")
            ledger.staged["unknown"] = []
            recovery = {"orphan_interval_seconds": interval, "recovery_interval_seconds": 0.05}
            async with world.service({"recovery": recovery}, {"left": ledger}) as service:
                await service.recover()
                if not is_left:
                    await until(lambda: not ledger.staged, "it was rolled back")  # noqa: B023
            assert bool(ledger.staged) == is_left


# ---- timeouts --------------------------------------------------------------------------------


@row("timeouts.default_transaction_timeout_seconds")
async def _(world: World) -> None:
    timeouts = {"default_transaction_timeout_seconds": 7}
    ledger = Ledger("left")
    async with world.service({"timeouts": timeouts}, {"left": ledger}) as service:
        async with service.transaction() as tx:
            tx.add("left", "put", key="k", value=1)
        record = await service.describe(tx.coordination_id)
        assert record is not None and record.timeout_seconds == 7


@row("timeouts.drain_seconds")
async def _(world: World) -> None:
    started, finish, ends = asyncio.Event(), asyncio.Event(), []

    @durable.step(name="drained_step")
    async def step() -> None:
        started.set()
        try:
            await finish.wait()
        finally:
            ends.append(finish.is_set())

    @durable.workflow(name="drained")
    async def drained() -> None:
        await step()

    for seconds in (0, 3_600):
        started.clear()
        settings = {"timeouts": {"drain_seconds": seconds}, "journal": "memory:"}
        async with world.service(settings, workflows=[drained]) as service:
            await service.start_workflow(drained)
            await started.wait()
            closing = asyncio.ensure_future(service.close())
            if seconds:
                await until(lambda service=service: service._workflows.is_closing)
                finish.set()
            await asyncio.wait_for(closing, 5 if seconds == 0 else PATIENCE)
    assert ends == [False, True]


@row("timeouts.prepare_phase_timeout_seconds")
async def _(world: World) -> None:
    ledger = Ledger("left")
    ledger.gate = asyncio.Event()
    timeouts = {"prepare_phase_timeout_seconds": 0.1}
    async with world.service({"timeouts": timeouts}, {"left": ledger}) as service:
        asked = request("t1", "left", timeout_seconds=3_600)
        result = await asyncio.wait_for(service.coordinate_transaction(asked), PATIENCE)
        assert result.outcome is Outcome.ABORTED
        ledger.gate.set()


@row("timeouts.commit_phase_timeout_seconds")
async def _(world: World) -> None:
    ledger = Ledger("left")
    ledger.commit_answer = OSError("away")
    timeouts = {"commit_phase_timeout_seconds": 0.1}
    async with world.service({"timeouts": timeouts}, {"left": ledger}) as service:
        asked = request("t1", "left", timeout_seconds=3_600)
        result = await asyncio.wait_for(service.coordinate_transaction(asked), PATIENCE)
        assert result.success and result.final_state is TransactionState.COMMITTING
        ledger.commit_answer = None
        await service.wait_for("t1", PATIENCE)


async def _second_waits_for_locks(world: World, settings: dict[str, Any]) -> None:
    """One holds the locks and hangs; the second one gives up long before its own timeout."""
    ledger = Ledger("left")
    ledger.gate = asyncio.Event()
    strong = {"consistency_level": "strong", "timeout_seconds": 3_600}
    settings = {
        **settings,
        "timeouts": {**settings["timeouts"], "prepare_phase_timeout_seconds": 3_600},
    }
    async with world.service(settings, {"left": ledger}) as service:
        first = asyncio.create_task(service.coordinate_transaction(request("t1", "left", **strong)))
        await until(lambda: ledger.calls, "the first one has its locks")
        second = service.coordinate_transaction(request("t2", "left", **strong))
        result = await asyncio.wait_for(second, PATIENCE)
        assert (result.outcome, result.code) == (
            Outcome.ABORTED,
            "transaction.aborted.lock_timeout",
        )
        ledger.gate.set()
        assert (await first).success


@row("timeouts.lock_acquisition_timeout_seconds")
async def _(world: World) -> None:
    await _second_waits_for_locks(world, {"timeouts": {"lock_acquisition_timeout_seconds": 0.1}})


# ---- performance -----------------------------------------------------------------------------


class Busy:
    """A store with plain methods that counts how many of them run concurrently."""

    store_name = "busy"

    def __init__(self, wanted: int) -> None:
        self.most = 0
        self._running = 0
        self._wanted = wanted
        self._changed = threading.Condition()

    def prepare_transaction(self, request: PrepareRequest) -> PrepareResult:
        with self._changed:
            self._running += 1
            self.most = max(self.most, self._running)
            self._changed.notify_all()
            self._changed.wait_for(lambda: self.most >= self._wanted, timeout=PATIENCE)
            # Give a thread that should not exist the time to arrive.
            self._changed.wait_for(lambda: self.most > self._wanted, timeout=0.05)
            self._running -= 1
        return PrepareResult(self.store_name, "READ_ONLY")

    def commit_transaction(self, transaction_id: str) -> Any:
        raise AssertionError("a reader has nothing to commit")

    abort_transaction = commit_transaction

    def list_prepared_transactions(self) -> list[str]:
        return []


@row("performance.coordination_worker_threads")
async def _(world: World) -> None:
    def run(threads: int) -> int:
        store = Busy(threads)

        async def ask() -> None:
            settings = {
                "journal": "memory:",
                "performance": {"coordination_worker_threads": threads},
            }
            async with world.service(settings, {"busy": store}) as service:
                asked = [request(f"t{number}", "busy") for number in range(6)]
                await asyncio.gather(*map(service.coordinate_transaction, asked))

        # Threads belong to a loop, so each number gets a separate loop.
        asyncio.run(ask())
        return store.most

    assert await asyncio.to_thread(run, 1) == 1
    assert await asyncio.to_thread(run, 3) == 3


@row("performance.max_concurrent_coordinations", "performance.max_queued_coordinations")
async def _(world: World) -> None:
    ledger = Ledger("left")
    ledger.gate = asyncio.Event()
    performance = {"max_concurrent_coordinations": 2, "max_queued_coordinations": 1}
    async with world.service({"performance": performance}, {"left": ledger}) as service:
        asked = [request(f"t{number}", "left") for number in range(3)]
        tasks = [asyncio.create_task(service.coordinate_transaction(each)) for each in asked]
        await until(lambda: ledger.asked("prepare") == 2, "two of them run")
        refused = await service.coordinate_transaction(request("t4", "left"))
        assert (refused.outcome, refused.code) == (Outcome.REFUSED, "request.overloaded")
        assert ledger.asked("prepare") == 2
        ledger.gate.set()
        assert all([(await task).success for task in tasks])


# ---- locks of this process -------------------------------------------------------------------


async def cross(manager: Any, seconds: float) -> list[Any]:
    """Deadlock two requesters. Each releases its locks when it gets a response."""

    async def want(resource: str, requester: str) -> Any:
        result = await manager.acquire_lock(resource, LockType.EXCLUSIVE, requester, seconds)
        await manager.release_all(requester)
        return result

    for name in "ab":
        await manager.acquire_lock(name, LockType.EXCLUSIVE, f"has {name}")
    return list(await asyncio.gather(want("b", "has a"), want("a", "has b")))


@row("lock_manager.deadlock_detection.enabled")
async def _(world: World) -> None:
    settings = {"lock_manager": {"deadlock_detection": {"enabled": False}}}
    service = world.service(settings)
    assert isinstance(service.lock_manager, LocalLockManager)
    async with service:
        found = await cross(service.lock_manager, 0.2)
        assert [each.deadlock_cycle for each in found] == [None, None]
    async with LocalLockManager() as manager:
        assert any(each.deadlock_cycle for each in await cross(manager, PATIENCE))


@row("lock_manager.deadlock_detection.max_wait_time_seconds")
async def _(world: World) -> None:
    bound = {"max_wait_time_seconds": 0.1}
    settings = {"lock_manager": {"deadlock_detection": bound}, "timeouts": {}}
    await _second_waits_for_locks(world, settings)
    off = {"lock_manager": {"deadlock_detection": {**bound, "enabled": False}}}
    async with world.service(off) as service:
        manager: Any = service.lock_manager
        await manager.acquire_lock("a", LockType.EXCLUSIVE, "first")
        second = manager.acquire_lock("a", LockType.EXCLUSIVE, "second", 3_600)
        assert not (await asyncio.wait_for(second, PATIENCE)).acquired


# ---- events, metrics -------------------------------------------------------------------------


@row("event_bus.backend")
async def _(world: World) -> None:
    kinds = {"none": type(None), "in_process": InProcessEventBus, "journal": JournalEventBus}
    for backend, kind in kinds.items():
        heard: list[dict[str, Any]] = []
        settings = {
            "event_bus": {"backend": backend},
            "journal": str(world.folder / f"{backend}.db"),
        }
        async with world.service(settings, {"left": Ledger("left")}) as service:
            assert type(service.event_bus) is kind
            if service.event_bus is not None:
                await service.event_bus.subscribe("COORDINATION_COMPLETED", heard.append)
                await service.coordinate_transaction(request("t1", "left"))
                await until(lambda: heard, f"the bus {backend} carried the event")  # noqa: B023


@row("event_bus.queue_size")
async def _(world: World) -> None:
    settings = {"event_bus": {"backend": "in_process", "queue_size": 2}}
    async with world.service(settings) as service:
        bus: Any = service.event_bus
        gate = asyncio.Event()

        async def hang(_: object) -> None:
            await gate.wait()

        await bus.subscribe("x", hang, max_in_flight=1)
        with pytest.raises(EventBusError):
            for number in range(8):
                await bus.publish_event({"type": "x", "number": number})
        gate.set()


class Counter:
    """A user's collector."""

    def __init__(self) -> None:
        self.names: list[str] = []

    def increment_counter(self, name: str, value: float = 1, labels: Any = None) -> None:
        self.names.append(name)

    record_histogram = increment_counter


@row("monitoring.metrics_enabled")
async def _(world: World) -> None:
    for is_enabled in (True, False):
        counter = Counter()
        settings = {"monitoring": {"metrics_enabled": is_enabled}, "journal": "memory:"}
        stores = {"left": Ledger("left")}
        async with world.service(settings, stores, metrics_collector=counter) as service:
            await service.coordinate_transaction(request("t1", "left"))
            if is_enabled:
                await until(lambda: counter.names, "it was told")  # noqa: B023
        assert bool(counter.names) == is_enabled


# ---- the cluster -----------------------------------------------------------------------------


@row("monitoring.distributed_tracing_enabled", "monitoring.trace_sampling_rate")
async def _(world: World) -> None:
    exporter = InMemorySpanExporter()
    provider = TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(exporter))

    async def spans(enabled: bool, rate: float) -> int:
        exporter.clear()
        tracing = {"distributed_tracing_enabled": enabled, "trace_sampling_rate": rate}
        given = {"journal": "memory:", "monitoring": tracing}
        async with world.service(given, {"left": Ledger("left")}) as service:
            assert (await service.coordinate_transaction(request("t1", "left"))).success
        return len(exporter.get_finished_spans())

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(trace, "_TRACER_PROVIDER", provider)
        assert await spans(True, 1.0) > 3
        assert await spans(True, 0.0) == 0
        assert await spans(False, 1.0) == 0


def alone(world: World, **more: Any) -> dict[str, Any]:
    """A cluster of one node, on a free port of loopback."""
    (port,) = free_ports(1)
    consensus = {
        "cluster_nodes": [f"a=127.0.0.1:{port}"],
        "election_timeout_ms": 5_000,
        "heartbeat_interval_ms": 40,
        **more.pop("consensus", {}),
    }
    return {"node_id": "a", "consensus": consensus, "journal": None, "data_dir": "memory:", **more}


@row("consensus.algorithm", "consensus.cluster_nodes", "node_id")
async def _(world: World) -> None:
    settings = alone(world)
    async with world.service(settings, {"left": Ledger("left")}) as service:
        raft = service.consensus
        assert isinstance(raft, RaftConsensusService)
        assert (await service.coordinate_transaction(request("t1", "left"))).success
        assert (raft.state, raft.node_id) == ("leader", "a")
        assert raft.cluster_nodes == settings["consensus"]["cluster_nodes"]
    # The service created it, and so has closed it.
    assert raft.state == "shutdown"
    with pytest.raises(ConfigError, match="node_id"):
        two = {"cluster_nodes": [f"{it}={closed_address()}" for it in "ab"]}
        world.service({**settings, "consensus": two, "node_id": None})
    local = {**settings, "consensus": {**settings["consensus"], "algorithm": "local"}}
    assert world.service(local).consensus is None


@row("consensus.election_timeout_ms", "consensus.heartbeat_interval_ms")
async def _(world: World) -> None:
    times = {"election_timeout_ms": 700, "heartbeat_interval_ms": 90}
    raft: Any = world.service(alone(world, consensus=times)).consensus
    assert (raft.election_timeout_ms, raft.heartbeat_interval_ms) == (700, 90)


@row("consensus.log_compaction_threshold", "data_dir")
async def _(world: World) -> None:
    folder = world.folder / "node"
    settings = alone(world, data_dir=str(folder), consensus={"log_compaction_threshold": 10})
    async with world.service(settings) as service:
        raft: Any = service.consensus
        for number in range(30):
            assert await raft.propose_coordination_decision(f"t{number}", "COMMIT", {})
        assert (folder / "node.json").exists()
        await until(lambda: has_snapshot(folder / "archive.db"), "a snapshot was made")


def has_snapshot(archive: Path) -> bool:
    """Whether a node has stored one."""
    with contextlib.closing(sqlite3.connect(archive)) as connection:
        return bool(connection.execute("SELECT 1 FROM checkpoint").fetchall())


@row("cluster")
async def _(world: World) -> None:
    settings = alone(world, data_dir=str(world.folder / "node"), cluster="one")
    async with world.service(settings):
        pass
    with pytest.raises(UnanimityError, match="one"):
        await world.service({**settings, "cluster": "two"}).start()


@row("cluster_client")
async def _(world: World) -> None:
    settings = alone(world, journal="memory:", data_dir=str(world.folder / "node"))
    async with world.service({**settings, "cluster_client": True}) as service:
        assert service.consensus.state == "client"
    assert not (world.folder / "node").exists()


@row("listen")
async def _(world: World) -> None:
    (port,) = free_ports(1)
    async with world.service(alone(world, listen=f"127.0.0.1:{port}")):
        _, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.close()
        with contextlib.suppress(OSError):
            await writer.wait_closed()


@row("secret", "insecure")
async def _(world: World) -> None:
    (port,) = free_ports(1)
    beyond = {
        "node_id": "a",
        "consensus": {"cluster_nodes": [f"a={wildcard_address()}"]},
        "listen": f"127.0.0.1:{port}",
        "data_dir": "memory:",
        "journal": None,
    }
    with pytest.raises(UnanimityError, match="insecure"):
        await world.service(beyond).start()
    for enough in ({"secret": "0123456789abcdef"}, {"insecure": True}):
        raft: Any = world.service({**beyond, **enough}).consensus
        async with raft:
            assert raft.state != "shutdown"


@row("tls.certificate", "tls.key", "tls.authority")
async def _(world: World) -> None:
    import trustme

    authority = trustme.CA()
    issued = authority.issue_cert("a")
    paths = {name: str(world.folder / name) for name in ("certificate", "key", "authority")}
    issued.cert_chain_pems[0].write_to_path(paths["certificate"])
    issued.private_key_pem.write_to_path(paths["key"])
    authority.cert_pem.write_to_path(paths["authority"])
    async with world.service(alone(world, tls=paths)) as service:
        assert service.consensus is not None
    for name in paths:
        missing = {**paths, name: str(world.folder / "nowhere")}
        with pytest.raises(UnanimityError, match="nowhere"):
            await world.service(alone(world, tls=missing)).start()
