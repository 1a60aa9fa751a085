"""The core of the service: passes requests to the native coordinator and awaits the results.

Invariants: a service is bound to the event loop and the process that first used it; cancelling an
await cancels only the wait, not the coordination.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import AbstractContextManager, suppress
from contextvars import ContextVar, copy_context
from datetime import datetime, timezone
from functools import partial
from inspect import isawaitable
from threading import get_ident
from time import time
from typing import TYPE_CHECKING, Any, TypeVar, cast, overload
from weakref import ref

from .. import _engine
from .._backends.consensus import IConsensusService
from .._backends.events import IEventBus
from .._backends.events.buses import NativeEventBus
from .._backends.events.publisher import Publisher
from .._backends.locks import IDistributedLockManager
from .._backends.locks.failing_changes import LongWaits
from .._backends.locks.journal import check_privileges, locks_of_journal
from .._backends.locks.managers import LocalLockManager
from .._backends.locks.services import new_record
from .._base.arguments import checked_text
from .._base.batches import batches
from .._base.formatting import enum_value
from .._base.ids import mint
from .._base.journal_address import checked_journal, is_postgres_journal
from .._base.timeouts import with_timeout
from .._config import CoordinationConfig, as_config, settings_of
from .._engine import Coordinator, Runs, Streams
from .._exceptions import (
    InvalidRequest,
    InvalidUse,
    JournalError,
    ServiceClosed,
)
from .._observe.actions import Action, Fields, recorded_async
from .._observe.alert_watch import AlertWatch, Watched
from .._observe.alerting import LogAlerting
from .._observe.collector_calls import CollectorCalls
from .._observe.health import Health
from .._observe.prometheus import EngineMetrics, PrometheusMetrics, reads_engine
from .._runtime.affinity import LoopBound
from .._runtime.attempt import CURRENT, AttemptGroup, is_in_projection
from .._runtime.blocking import async_of
from .._runtime.bridge import bridge_for_running_loop
from .._runtime.cleanup import run_later
from .._runtime.portions import taken
from .._runtime.resource import AsyncResource
from .._stores import IStorageStore
from .._stores.fields import fields_by_store
from .._stores.leases import take_leases
from .._stores.projection_check import PositionChecks
from .._stores.sql.statements import compiled_request, convert_rows
from .._stores.vectors import vector_stores
from .._types import (
    CoordinationContext,
    CoordinationRequest,
    CoordinationResult,
    CoordinationType,
    Failure,
    LockType,
    TransactionState,
)
from .._values.capture import snapshot
from .adapters import (
    checked_stores,
    consensus_for_engine,
    converted_request,
    lock_manager_for_engine,
    native_node,
    needs_journal_locks,
    places_of,
    start_nodes,
    store_for_engine,
    warn_of_local_journal,
)
from .block_requests import origin_of
from .builders import (
    alerting_of,
    consensus_of,
    event_bus_of,
    explicit,
    journal_of,
    lock_manager_of,
    postgres_lock_options,
    tracing_of,
)
from .consistent_reads import ServiceReads
from .fencing_tokens import explain_rejected_token, reset_tokens
from .internals import Internals, waits_of
from .lock_holders import with_blockers_named
from .older.blocks import Block, Blocks
from .older.closed_stores import export, refusal_of
from .outcome_lookup import (
    add_recorded_cause,
    check_repeat,
    end_for_caller,
    note_free_id,
    status_for_caller,
)
from .projection_waits import APPENDS, ProjectionWaits
from .protocols import AlertSender, ControlEndpoint, EventPublisher, MetricsRecorder, WorkflowHost
from .refusals import Refusals
from .service_locks import ServiceLock
from .shutdown import ServiceState, Shutdown
from .streams import EventStreams
from .transactions.block import Transaction
from .transactions.pending_rows import flush_async
from .transactions.repairs import Repairs
from .transactions.retry_attempts import IdLock, Retry
from .transactions.retry_requests import RequestRetry

if TYPE_CHECKING:
    from typing_extensions import Unpack

    from .._backends.locks.native import NativeLockManager
    from .._observe.history.records import RecoveryReport
    from .._observe.history.steps import DeadLetter
    from .._observe.tracing import Tracing
    from .inspection import Arguments
    from .plan import CoordinationPlan

_Answer = TypeVar("_Answer")
# A store name, and the callback that makes the decision on that store's behalf.
_Decider = tuple[str, Callable[[str, str, str, str], Awaitable[Any]]]
_Made = TypeVar("_Made")
# The batch size for redriving parked steps. Each is a journal write, and a batch shares one fsync.
_REDRIVE_BATCH_SIZE = 256
_RECORD_ACTION_SECONDS = 5.0
_DRAIN_SECONDS_MAX = 365 * 86_400
_ENGINE_PARTS: dict[object, Any] = {Runs: Coordinator.runs, Streams: Coordinator.streams}


class _Default(str):
    """Distinguishes an omitted argument from an explicit one with the same value."""

    __slots__ = ()


DEFAULT_JOURNAL = _Default("unanimity.db")
_IS_CHECKING = ContextVar("unanimity_is_checking", default=False)
"""Set in the task that runs the last stage of the start, which cannot wait for itself."""


async def _finish_start(
    started: asyncio.Future[None], positions: PositionChecks, blocks: Blocks | None
) -> None:
    _IS_CHECKING.set(True)
    await asyncio.wait([started])
    if started.cancelled() or started.exception():
        return
    if blocks is not None:
        await export(blocks)
    if positions:
        await positions.look_at_start()


class ServiceCore(LoopBound, AsyncResource, EventStreams, ServiceReads):
    """Runs coordinations across stores. `CoordinationService` adds the higher-level features."""

    # The package does not read these two, because a subclass may use their names for its own data.
    config: CoordinationConfig
    """The configuration, with its defaults filled in."""
    alerting: AlertSender | None
    """The alerting service that receives this service's alerts."""

    _workflows: WorkflowHost | None = None
    # The last stage of the start, if there are projections to check or blocks to export.
    _checking: asyncio.Future[Any] | None = None
    # Set once the start has finished.
    _repairs: Repairs | None = None

    def __init__(
        self,
        stores: Mapping[str, IStorageStore | Any],
        consensus_service: IConsensusService | None = None,
        lock_manager: IDistributedLockManager | None = None,
        event_bus: EventPublisher | None = None,
        metrics_collector: MetricsRecorder | None = None,
        *,
        journal: str | os.PathLike[str] = DEFAULT_JOURNAL,
        alerting_service: AlertSender | None = None,
        config: CoordinationConfig | Mapping[str, Any] | None = None,
        node_id: str | None = None,
    ) -> None:
        """Validate the arguments. Nothing is opened until first use."""
        LoopBound.__init__(self)
        self.stores = checked_stores(stores)
        self._vector_stores = vector_stores(self.stores)
        # These may be None. `Any` spares a program that has passed them the check.
        self.consensus: IConsensusService | Any = async_of(consensus_service)
        self.lock_manager: IDistributedLockManager | Any = async_of(lock_manager)
        self.event_bus: IEventBus | Any = async_of(event_bus)
        self._publisher: Publisher | None = None
        self._service_alerting = alerting_service
        self._is_journal_given = journal is not DEFAULT_JOURNAL
        self._journal = checked_journal(journal)
        self._service_config = as_config(config)
        self._engine_metrics = EngineMetrics()
        is_measured = self._service_config.monitoring.metrics_enabled
        self.metrics: Any = metrics_collector
        if is_measured and metrics_collector is None:
            self.metrics = PrometheusMetrics()
        if is_measured and reads_engine(self.metrics):
            self.metrics._watch(self._engine_metrics)
        self._collector_calls: CollectorCalls | None = None
        self._settings = settings_of(
            self._service_config, only_given=self._service_config is not config
        )
        self._owned_parts: list[Any] = []
        self._own_locks: NativeLockManager | None = None
        self._long_lock_waits = LongWaits(self._failing_changes)
        self._journal_locks: IDistributedLockManager | None = None
        self._build_from_config(node_id)
        self._default_timeout = self._settings.pop("default_transaction_timeout_seconds", 300)
        self._drain_seconds = self._settings.pop("drain_seconds", 8)
        self._attempts = AttemptGroup(waits_of(self))
        if node_id is not None:
            self._settings["node_id"] = checked_text(node_id, "node_id")
        self._coordinator: Coordinator | None = None
        self._tracing: Tracing | None = None
        self._endpoint: ControlEndpoint | None = None
        self._started: asyncio.Future[None] | None = None
        self._opened: asyncio.Future[None] | None = None
        self._shutdown: Shutdown | None = None
        self._service_health = Health(self, lambda it: it._coordinator)
        watched = Watched(
            lambda it: it._coordinator,
            lambda it: it._journal_location(),
            lambda it: Internals(it).participants(),
            lambda it, seconds: it._workflows and it._workflows.count_repaired(seconds),
            lambda it: it._workflows and it._workflows.check_schedules(),
        )
        self._watch: AlertWatch | None = None
        if (alerts := self._service_config.monitoring.alerts).enabled:
            self._settings["slow_after_ms"] = alerts.high_latency_threshold_ms
            self._watch = AlertWatch(
                self, watched, alerts, self._settings.get("node_id"), self._service_health
            )
        self._projection_waits = ProjectionWaits()
        self._wanted_by_deliveries: list[str] = []
        self._in_flight: dict[str, tuple[CoordinationRequest, float]] = {}
        self._refusals = Refusals()
        self._unfinished_blocks: list[Block] = []
        self._has_reported_repeat = False
        self._draft_layers: dict[str, Any] = {}
        take_leases(self)

    def _build_from_config(self, node_id: str | None) -> None:
        """Build the configured components that were not passed to the constructor."""
        config = self._service_config
        journal = journal_of(config, self.consensus)
        if journal is not None and not self._is_journal_given:
            self._journal, self._is_journal_given = checked_journal(journal), True
        if self.consensus is None:
            self.consensus = consensus_of(config, node_id)
            self._owned_parts.append(self.consensus)
        if self.lock_manager is None:
            self.lock_manager = lock_manager_of(config, self.consensus)
            if type(self.lock_manager) is LocalLockManager and config.lock_manager.backend is None:
                # The configuration chose no backend, and only disables deadlock detection.
                bound = config.lock_manager.deadlock_detection.max_wait_time_seconds
                self.lock_manager = self._locks_of_journal(bound)
            self._owned_parts.append(self.lock_manager)
        if self.event_bus is None:
            self.event_bus = event_bus_of(config, self._journal)
            self._owned_parts.append(self.event_bus)
        if self._service_alerting is None:
            webhook = alerting_of(config)
            self._service_alerting = LogAlerting() if webhook is None else webhook
            self._owned_parts.append(webhook)

    # ---- start and close -------------------------------------------------------------------------

    async def start(self) -> None:
        """Open the journal and the stores, and resume work that earlier processes left unfinished.

        It is safe to call this method more than once.

        An earlier process may have died after it recorded the decision to commit or abort a
        transaction, but before the stores applied that decision. This method waits until the stores
        have applied it, for at most `timeouts.commit_phase_timeout_seconds`. If a store is still
        failing after that time, the method logs a warning and returns, and the service keeps
        retrying in the background.
        """
        await self._ready()

    async def close(self, timeout: float | None = None) -> None:
        """Stop accepting work, wait up to `timeout` seconds for running work, and then close.

        `timeout` defaults to the setting `timeouts.drain_seconds`. Once it has passed, the service
        starts nothing more, and cancels the async functions that are still running.

        A function that is running in a thread cannot be cancelled. No other process takes over its
        work until the function returns or this process exits. After the timeout, `close` returns
        without waiting for the function, and the service finishes closing in the background.

        If you call `close` several times concurrently, all calls wait for the same shutdown.

        Unfinished work stays in the journal. Another process resumes it, or your service does when
        it next starts. The stores are closed too, unless another service in this process uses them.

        If you cancel the task that awaits `close`, the call stops waiting for running
        coordinations, but still closes everything before it exits.
        """
        if self._shutdown is None and self._started is not None:
            self._check_affinity()
        shutdown = self._shutdown or self._begin_shutdown(asyncio.get_running_loop(), timeout)
        await shutdown.close(self)

    def __del__(self) -> None:
        """Release the files and threads of a service that was never closed."""
        # The constructor may have raised.
        if getattr(self, "_started", None) is not None and self._is_here() and not self._closed:
            assert self._loop is not None, "a started service has a loop"
            self._begin_shutdown(self._loop, None).abandon(self)

    def _begin_shutdown(self, loop: asyncio.AbstractEventLoop, timeout: float | None) -> Shutdown:
        seconds = self._drain_seconds if timeout is None or not timeout >= 0 else timeout
        self._shutdown = Shutdown(loop, min(seconds, _DRAIN_SECONDS_MAX))
        self._disable_fast_check()
        self._service_health.stop()
        if self._watch is not None:
            self._watch.stop()
        return self._shutdown

    @property
    def _state(self) -> ServiceState:
        if self._shutdown is not None:
            return self._shutdown.state
        if self._started is None or self._has_failed_start():
            return ServiceState.NEW
        return ServiceState.RUNNING if self._started.done() else ServiceState.STARTING

    @property
    def _closed(self) -> bool:
        return self._state >= ServiceState.DRAINING

    def _leased(self) -> list[object]:
        """Return the objects that must stay open for this service."""
        if self._loop is not None and not self._is_here():
            return []
        return [*self.stores.values(), self.consensus, self.lock_manager, self._loop]

    async def _wait_if_closing(self) -> asyncio.Future[None] | None:
        return None if self._shutdown is None else await self._shutdown.wait_for_journal()

    def _is_live(self) -> bool:
        """Whether the service may still call its stores."""
        return self._is_here() and self._state in (ServiceState.STARTING, ServiceState.RUNNING)

    def _has_work(self) -> bool:
        """Whether the service is running user code, or is about to. For any thread."""
        if self._coordinator is None or self._state is not ServiceState.RUNNING:
            return False
        return self._is_here() and bool(self._attempts.running or self._coordinator.active())

    def _has_failed_start(self) -> bool:
        started = self._started
        if started is None or not started.done():
            return False
        return started.cancelled() or started.exception() is not None

    def _is_here(self) -> bool:
        """Whether the service was started in this process, and its loop is still open."""
        return self._loop is not None and not self._loop.is_closed() and self._pid == os.getpid()

    async def _ready(self) -> Coordinator:
        """Start the coordinator if necessary and return it. Checks the event loop and process."""
        # The attempts that a closing service is waiting for may still use it.
        if self._closed and not self._attempts.has(CURRENT.get()):
            raise ServiceClosed("the service is closed; create a new CoordinationService")
        if self._started is None:
            if self._endpoint is None:
                # Open it first: the next steps may block, and readiness probes report the reason.
                self._endpoint = self._open_endpoint()
            await start_nodes(
                self.consensus, self.lock_manager, is_journal_given=self._is_journal_given
            )
            await self._choose_locks()
            self._begin_start(await places_of(self.stores))
        self._check_affinity()
        started, coordinator = self._started, self._coordinator
        assert started is not None and coordinator is not None
        if not started.done():
            if self._opened is not None and self._attempts.is_awaited_by_start(CURRENT.get()):
                await asyncio.shield(self._opened)
                return coordinator
            # Shielded, because several callers may be waiting for the same startup.
            await asyncio.shield(started)
        elif started.exception() is not None:
            self._started = self._coordinator = None
            return await self._ready()
        if self._repairs is None:
            self._repairs = Repairs(coordinator.repairs())
            if (seconds := coordinator.stall_max()) is not None:
                self._attempts.cancel_after_stalls(seconds)
        if self._checking is not None and not self._checking.done():
            # The check waits for the stores, whose code may call the service.
            if _IS_CHECKING.get() or self._attempts.has(CURRENT.get()):
                return coordinator
            await asyncio.wait([self._checking])
        if not self._closed:
            if isinstance(waits := getattr(self.event_bus, "_waits", None), _engine.Waits):
                coordinator.waits().include(waits)
            self._enable_fast_check(asyncio.get_running_loop())
        return coordinator

    def _coordinator_if_ready(self) -> Coordinator | None:
        """Return the coordinator if the fast check passes. Otherwise the caller needs `_ready`."""
        is_here = self._is_loop_running() and get_ident() == self._thread
        # A workflow runs a separate event loop in the same thread.
        return self._coordinator if is_here and asyncio.get_running_loop() is self._loop else None

    def _begin_start(self, places: Mapping[str, str]) -> None:
        # Another caller may have started or closed the service while consensus was starting.
        if self._closed:
            raise ServiceClosed("the service is closed; create a new CoordinationService")
        if self._started is not None:
            return
        loop = asyncio.get_running_loop()
        self._pid = os.getpid()
        self._loop = loop
        group, this = self._attempts, ref(self)

        def abort(coordination_id: str, reason: str) -> None:
            if (service := this()) is not None and service._coordinator and not group.is_stopped:
                service._coordinator.fail_step(coordination_id, reason)

        async def last_position() -> int:
            service = this()
            return await service._call_coordinator(Streams.last_position) if service else 0

        def bound(name: str, store: object) -> object:
            # A `SqlProjection` makes its transactions through this service.
            for_service = getattr(type(store), "_for_service", None)
            return store if for_service is None else for_service(store, self, name)

        positions = PositionChecks(last_position)
        native = {
            name: store_for_engine(name, bound(name, it), group, abort, positions, places.get(name))
            for name, it in self.stores.items()
        }
        if self._workflows is not None:
            native |= self._workflows.for_engine()
        consensus = consensus_for_engine(self.consensus)
        if not self._is_journal_given:
            warn_of_local_journal(self.consensus, self._journal)
        built_in = self._built_in_locks()
        locks = lock_manager_for_engine(self._manager(), built_in, self._long_lock_waits)
        is_default = built_in is self._own_locks or built_in is self._journal_locks
        self._settings["service_record"] = new_record(built_in, is_default, self.stores)
        bridge = bridge_for_running_loop(self._settings.get("coordination_worker_threads"))
        self._tracing = tracing_of(self._service_config, bridge, self.stores)
        is_measured = self._service_config.monitoring.metrics_enabled
        if is_measured and self.metrics is not None and not reads_engine(self.metrics):
            self._collector_calls = CollectorCalls(self.metrics)
        if any(getattr(type(it), "_starts_without_stores", False) for it in self.stores.values()):
            self._settings["starts_without_stores"] = True
        blocks = Blocks.at(self._journal_location())
        self._unfinished_blocks[:] = blocks.unfinished() if blocks else []
        self._settings["closed_stores"] = [
            (name, path)
            for it in self._unfinished_blocks
            for name in it.stores
            for path in it.paths
        ]
        self._publisher = None if self.event_bus is None else Publisher(self.event_bus)
        self._coordinator = Coordinator(
            bridge,
            journal=None if self._is_journal_in_cluster else self._journal,
            stores=native,
            config={
                **self._settings,
                "store_fields": fields_by_store(self.stores),
                **(self._workflows.settings if self._workflows else {}),
            },
            consensus=consensus,
            lock_manager=locks,
            event_bus=self._publisher,
            durable_bus=(
                self.event_bus._native() if isinstance(self.event_bus, NativeEventBus) else None
            ),
            metrics=self._collector_calls,
            alerting=self._service_alerting,
            is_measured=is_measured,
            tracer=None if self._tracing is None else self._tracing.native,
            step_threads=group.threads,
        )
        self._engine_metrics.source = self._coordinator
        if self._workflows is not None:
            self._workflows.attach(self._coordinator)
        started: asyncio.Future[None] = loop.create_future()
        self._started = started
        self._start_has_begun(started)
        due = blocks if blocks and blocks.need_export() else None
        self._checking = (
            run_later(_finish_start(started, positions, due)) if positions or due else None
        )
        self._opened = loop.create_future()
        # `started` reports a failure.
        self._opened.add_done_callback(lambda it: it.cancelled() or it.exception())
        self._coordinator.start(started, self._opened)
        if self._watch is not None:
            self._watch.start()

    def _check_bound_stores(self, request: CoordinationRequest) -> None:
        """Raise if a request needs a store that the program has replaced since the start."""
        raise NotImplementedError

    def _open_endpoint(self) -> ControlEndpoint | None:
        """Open the control endpoint, if the service has one."""
        raise NotImplementedError

    def _start_has_begun(self, started: asyncio.Future[None]) -> None:
        """Called just before the engine starts. `started` completes once it is running."""
        raise NotImplementedError

    def _blocking_transaction(self, tx: Transaction) -> AbstractContextManager[Any]:
        """Wrap a transaction for a synchronous function that runs in another thread."""
        raise NotImplementedError

    @property
    def _is_journal_in_cluster(self) -> bool:
        return not self._is_journal_given and native_node(self.consensus) is not None

    def _journal_location(self) -> str | None:
        """Return the `--journal` value that lets the command line find this service, or None.

        This is the journal's address, or the node's directory if the cluster stores the journal.
        """
        if self._is_journal_in_cluster:
            folder = getattr(self.consensus, "data_dir", None)
            return None if folder is None else str(folder)
        return None if self._journal == "memory:" else self._journal

    def _database(self) -> str | None:
        is_database = not self._is_journal_in_cluster and is_postgres_journal(self._journal)
        return self._journal if is_database else None

    def _manager(self) -> IDistributedLockManager:
        """Return the lock manager: the one passed in, or the default for the journal."""
        manager = self._own_locks if self.lock_manager is None else self.lock_manager
        assert manager is not None, "the lock manager is chosen before the service starts"
        return manager

    def _built_in_locks(self) -> NativeLockManager:
        """Return the manager whose locks the engine relies on. A custom one is in front of it."""
        return self._own_locks or cast("NativeLockManager", self.lock_manager)

    def _lock_layers(self) -> list[IDistributedLockManager]:
        """Return the managers from which each lock is taken, in that order."""
        manager, built_in = self._manager(), self._built_in_locks()
        return [built_in] if manager is built_in else [manager, built_in]

    async def _failing_changes(self, waits: list[tuple[str, int]]) -> list[str]:
        return await self._call_coordinator(Coordinator.failing_changes, waits)

    async def _choose_locks(self) -> None:
        if self._has_locks():
            return
        # The default of this setting would end the waits that have no timeout.
        key = "lock_manager.deadlock_detection.max_wait_time_seconds"
        bound = explicit(self._service_config, key)
        if self._service_config.lock_manager.backend == "local":
            chosen: NativeLockManager = LocalLockManager(max_wait_time_seconds=bound)
        else:
            chosen = self._locks_of_journal(bound)
            await check_privileges(chosen)
        # Another caller may have chosen one in the meantime.
        if self._has_locks():
            await chosen.close()
        else:
            self._own_locks = chosen
            self._owned_parts.append(chosen)

    def _has_locks(self) -> bool:
        if self._own_locks is not None or self.lock_manager is None:
            return self._own_locks is not None
        is_shared = self._is_journal_in_cluster or self._journal != "memory:"
        return not needs_journal_locks(self.lock_manager, is_shared)

    def _locks_of_journal(self, max_wait: float | None = None) -> NativeLockManager:
        consensus = None if self._is_journal_given else self.consensus
        manager = self._journal_locks = locks_of_journal(
            self._journal,
            consensus,
            detects=self._service_config.lock_manager.deadlock_detection.enabled,
            workers=self._settings.get("coordination_worker_threads"),
            postgres_options=postgres_lock_options(self._service_config),
            max_wait=max_wait,
        )
        return manager

    async def _locks(self) -> IDistributedLockManager:
        await self._ready()
        return self._manager()

    def _check_affinity(self) -> None:
        self._check_process()
        self._check_loop(asyncio.get_running_loop())

    async def _call_coordinator(
        self,
        call: Callable[[Any, Unpack[Arguments], asyncio.Future[_Answer]], None],
        *arguments: Unpack[Arguments],
    ) -> _Answer:
        """Await a method of `Runs` or `Streams`, or else a function of the `Coordinator`."""
        coordinator = self._coordinator_if_ready() or await self._ready()
        future: asyncio.Future[_Answer] = asyncio.get_running_loop().create_future()
        part = _ENGINE_PARTS.get(getattr(call, "__objclass__", None))
        call(coordinator if part is None else part(coordinator), *arguments, future)
        return await future

    # ---- coordinating -----------------------------------------------------------------------

    async def coordinate_transaction(self, request: CoordinationRequest) -> CoordinationResult:
        """Run a request so that either all stores change or none does, and return the result.

        Invalid requests and store errors are reported in the result rather than raised, so check
        the result's `success`, or call its `raise_for_state()`. Cancelling this call does not stop
        the coordination. Call `wait_for` with its id to resume waiting.

        Args:
            request: The request to run. If you have already submitted the same request with the
                same id, the call returns the earlier result from the journal, and calls no store.
        """
        if not isinstance(request, CoordinationRequest):
            request = converted_request(request)  # type: ignore[unreachable]
        return await self._coordinate(request, None)

    async def _coordinate(
        self, request: CoordinationRequest, decider: _Decider | None
    ) -> CoordinationResult:
        coordinator = self._coordinator_if_ready() or await self._ready()
        try:
            request = compiled_request(request, self.stores)
        except InvalidRequest as error:
            return self._refusal_of_statement(request, error)
        if blocks := self._unfinished_blocks:
            enlisted = None if decider is None else decider[0]
            if (refusal := await refusal_of(self, blocks, request, enlisted)) is not None:
                return self._note_refusal(request, refusal)
        async with origin_of(self, request) as origin:
            future, active_id = origin.submit(self._submit, coordinator, request, decider)
            try:
                result = await origin.result(future)
            finally:
                self._forget(active_id)
            if result.results:
                convert_rows(request, result)
            if not result.success:
                await self._note_failure(result)
            elif result.final_state is TransactionState.COMMITTING:
                return await self._projection_waits.await_others(self, request, result)
            if result._is_repeated:
                refusal = await check_repeat(self, result.coordination_id, result.success)
                if refusal is not None:
                    return refusal
            return result

    def _refusal_of_statement(
        self, request: CoordinationRequest, error: InvalidRequest
    ) -> CoordinationResult:
        id, stores = request.coordination_id, list(request.participating_stores)
        refusal = CoordinationResult(
            *(id, False, TransactionState.FAILED, str(error), 0, stores, 0, 0, "request.invalid"),
            failure=Failure("invalid", is_temporary=False),
        )
        return self._note_refusal(request, refusal)

    def _note_refusal(
        self, request: CoordinationRequest, result: CoordinationResult
    ) -> CoordinationResult:
        """Record the result of a request that the engine has not seen."""
        self._refusals.note(result)
        is_aborted = result.final_state is TransactionState.ABORTED
        self._note_unsubmitted(
            request, (is_aborted, str(result.code), str(result.error_message), 0)
        )
        return result

    def _note_unsubmitted(
        self, request: CoordinationRequest, result: tuple[bool, str, str, int]
    ) -> None:
        if self._coordinator is not None:
            id, kind = str(request.coordination_id), str(enum_value(request.coordination_type))
            stores = [*map(str, request.participating_stores)]
            # An invalid request, or a closed engine, must not hide the result.
            with suppress(ValueError, ServiceClosed):
                self._coordinator.note_refusal((id, kind, stores), request.metadata, result)

    async def _note_failure(self, result: CoordinationResult) -> None:
        self._refusals.note(result)
        if result.code == "transaction.aborted.lock_timeout" and result.error_message:
            result.error_message = await with_blockers_named(self, result.error_message, result)
        await explain_rejected_token(self, result)
        await add_recorded_cause(self, result)
        await note_free_id(self, result)

    def _submit(
        self,
        coordinator: Coordinator,
        request: CoordinationRequest,
        decider: _Decider | None,
    ) -> tuple[asyncio.Future[CoordinationResult], str | None]:
        """Submit a request. Returns the future for its result, and the key for `_forget`."""
        self._check_bound_stores(request)
        assert self._loop is not None
        future: asyncio.Future[CoordinationResult] = self._loop.create_future()
        coordination_id = request.coordination_id
        if self._tracing is None:
            coordinator.coordinate(request, copy_context(), future, None, decider)
        else:
            context = copy_context()
            self._tracing.coordinate(coordinator, request, context, future, decider)
        if request.coordination_type in APPENDS:
            self._projection_waits.note_append(coordination_id, future)
        if not isinstance(coordination_id, str) or coordination_id in self._in_flight:
            return future, None
        self._in_flight[coordination_id] = (request, time())
        return future, coordination_id

    def _forget(self, active_id: str | None) -> None:
        if active_id is not None:
            del self._in_flight[active_id]

    async def explain(self, request: CoordinationRequest) -> CoordinationPlan:
        """Describe how a request would be run and why, without calling any store.

        Raises `InvalidRequest` if the request is invalid. The returned plan gives each store a role
        (see `StorePart`). The role "only reads" is an estimate, based on the text of the store's
        operations. When the request runs, the store itself reports whether it has changed anything.
        """
        from .plan import CoordinationPlan

        coordinator = await self._ready()
        plan = coordinator.explain(compiled_request(request, self.stores))
        return CoordinationPlan.from_engine(request.coordination_id, plan)

    def transaction(
        self,
        coordination_id: str | None = None,
        *,
        coordination_type: CoordinationType = CoordinationType.TWO_PHASE_COMMIT,
        timeout_seconds: int | None = None,
        consistency_level: str = "strong",
        metadata: dict[str, Any] | None = None,
    ) -> Transaction:
        """Collect operations in an `async with` block, and run them when the block exits.

        Args:
            coordination_id: Identifies the transaction. If you repeat a block with the same id and
                operations, the operations are not applied again, and `tx.result` is the earlier
                result. Defaults to a new id.
            coordination_type: The protocol that applies the operations, such as two-phase commit or
                a saga.
            timeout_seconds: How long the transaction may take. Defaults to the setting
                `timeouts.default_transaction_timeout_seconds`.
            consistency_level: "strong", "session" or "eventual", as in `CoordinationRequest`.
            metadata: Your own data, which the journal stores with the transaction.
        """
        if timeout_seconds is None:
            timeout_seconds = self._default_timeout
        return Transaction(
            self,
            CoordinationRequest(
                mint() if coordination_id is None else coordination_id,
                coordination_type,
                [],
                [],
                timeout_seconds,
                consistency_level,
                {} if metadata is None else snapshot(metadata),
            ),
            is_new=coordination_id is None,
        )

    @overload
    async def retry(
        self, coordination_id: CoordinationRequest, *, attempts: int = 5
    ) -> CoordinationResult: ...
    @overload
    async def retry(
        self,
        coordination_id: str,
        work: Callable[[Transaction], Awaitable[_Answer]],
        *,
        attempts: int = 5,
        timeout_seconds: int | None = None,
        metadata: dict[str, Any] | None = None,
    ) -> _Answer: ...
    async def retry(
        self,
        coordination_id: str | CoordinationRequest,
        work: Callable[[Transaction], Awaitable[_Answer]] | None = None,
        *,
        attempts: int = 5,
        timeout_seconds: int | None = None,
        metadata: dict[str, Any] | None = None,
    ) -> _Answer | CoordinationResult:
        """Call `work(tx)` in a transaction until an attempt commits, and return its result.

        After an abort, `work` is called again in a new transaction. Read the data that the
        transaction depends on inside `work`, so that each attempt uses current values. If no
        attempt commits, the last error is raised.

        The call is idempotent. Repeating it with the same id, even after a crash or from another
        process, makes no further changes and returns the recorded result. The result can be any
        value that the journal can store.

        The call as a whole can take longer than `timeout_seconds`, because that timeout applies to
        each attempt, and because the call also waits for other callers that are retrying the same
        id. Use `asyncio.wait_for` to limit the total time. The last attempt can still commit after
        such a timeout, in which case a later call with the same id returns its result.

        You can also pass a two-phase commit request, as in `retry(request, attempts=3)`. It is
        repeated after a temporary failure, such as an outage, a conflict or a timeout. The call
        returns the last attempt's `CoordinationResult`, even if that attempt has failed.

        Args:
            coordination_id: The id that all attempts share, or a request.
            work: An async function that adds operations to the transaction. Omit it for a request.
            attempts: The maximum number of attempts.
            timeout_seconds: The timeout for each attempt, counted from when `work` returns.
            metadata: The metadata of each attempt's transaction.

        Examples:
            >>> stock = MemoryStore("stock")
            >>> service = CoordinationService({"stock": stock}, journal="memory:")
            >>> async def buy(tx):
            ...     await tx.lock(stock, "lamp")
            ...     pieces = await stock.get("lamp") or 5
            ...     tx.on(stock).put("lamp", pieces - 1)
            ...     return pieces - 1
            >>> await service.retry("order-17", buy), await service.retry("order-17", buy)
            (4, 4)
        """
        if work is None or isinstance(coordination_id, CoordinationRequest):
            repeats = RequestRetry(self, coordination_id, attempts, work, timeout_seconds, metadata)
            while True:
                last = await self.coordinate_transaction(repeats.request())
                if not await repeats.continues_after(last):
                    return last
        options = {"timeout_seconds": timeout_seconds, "metadata": metadata}
        tries = Retry(work, self, coordination_id, attempts, options)

        async def attempt() -> None:
            async with tries.transaction() as tx:
                if not isawaitable(begun := work(tx)):
                    raise TypeError(
                        f"retry() requires an async function, got {work!r}; define it with "
                        "`async def`"
                    )
                if await flush_async(tx, result := await begun):
                    tries.record_answer(tx, work, result)

        async with IdLock(self, coordination_id):
            await tries.read_earlier()
            await tries.run(attempt, tries.recover_unless_aborted)
        answer: _Answer = tries.answer_of(work)
        return answer

    async def send(
        self, run_id: str, topic: str, value: Any = None, *, id: str | None = None
    ) -> bool:
        """Send a message to a workflow run, which receives it with `durable.receive(topic)`.

        The message is in the journal when this call returns. Messages with the same `id` are
        delivered only once. Returns False if the run has already finished.

        Args:
            run_id: The id of the run.
            topic: The name that the workflow passes to `durable.receive`.
            value: The message, which `durable.receive` returns.
            id: Identifies the message, so that you can safely repeat the call.
        """
        return await self._runs().send(run_id, topic, value, id)

    def _runs(self) -> WorkflowHost:
        if self._workflows is None:
            raise InvalidUse(
                "this service has no workflows; create it with CoordinationService(..., "
                "workflows=[...]), or with workflows=[] if other processes execute them"
            )
        return self._workflows

    def lock(
        self, name: str, *, shared: bool = False, timeout_seconds: float | None = 300
    ) -> ServiceLock:
        """Hold a named lock for an `async with` block, which yields the `ActiveLock`.

        The lock applies to all services that use the same lock manager. By default, those are the
        services that use the same journal. Several blocks can hold the lock at the same time if all
        of them pass `shared=True`.

        Transactions use the same locks: "stock/lamp" is the lock for the key "lamp" in the store
        "stock". If you start a transaction inside the block, and it needs the lock that the block
        holds, it uses that lock without waiting. If the block has lost its lock, for example
        because the lock server has stalled, any transaction that you start in the block raises
        `LockLost`.

        A transaction or other coordination that you start inside the block may still be unfinished
        when the block exits or this process dies. The next caller that wants the lock then waits
        until that coordination has finished. However, the next caller does not wait for workflow
        runs that you started in the block, or for changes that are delivered in the background with
        "eventual" consistency.

        Entering the block can raise `LockTimeout`, `DeadlockDetected` or `LockError`.

        Args:
            name: The name to lock, of at most 256 characters.
            shared: Whether other shared holders may have the lock at the same time.
            timeout_seconds: How long to wait for the lock. With 0, the call does not wait.

        Examples:
            >>> service = memory_service(["stock"])
            >>> async with service.lock("report/7"):
            ...     print("only one process writes this report")
            only one process writes this report
        """
        mode = LockType.SHARED if shared else LockType.EXCLUSIVE
        return ServiceLock(self, checked_text(name, "name"), mode, timeout_seconds)

    async def reset_fencing_tokens(self, *, timeout_seconds: float = 30) -> list[str]:
        """Make the stores accept writes again after the lock manager was replaced or lost data.

        Each lock has a fencing token, a number that increases with each grant. A store rejects a
        write whose token is lower than one that it has already seen. If you replace the lock
        manager, or if it loses its data or is restored from a backup, its tokens can start from a
        lower number, and the stores then reject them. Call this method in that case.

        First stop the processes that still use the previous manager. This call briefly locks each
        store in turn, so it has to wait for the transactions that are using that store. If they
        have not finished after `timeout_seconds`, it raises `LockTimeout`.

        Returns the names of the stores that it has reset. If you have written your own store that
        checks fencing tokens, you must reset its saved tokens yourself.

        Examples:
            >>> service = CoordinationService({"notes": FileStore("notes")})
            >>> await service.reset_fencing_tokens()
            ['notes']
            >>> await service.close()
        """
        return await reset_tokens(self, timeout_seconds)

    async def wait_for(
        self, coordination_id: str, timeout: float | None = None
    ) -> CoordinationResult:
        """Wait for a coordination to finish, and return its result.

        Raises `asyncio.TimeoutError` if it has not finished after `timeout` seconds.

        You can also wait for a request that you have written to a store's outbox table, even if the
        service has not started that request yet. If you have passed the id to the `retry` method,
        which can make several attempts, `wait_for` returns the result of the last attempt.

        It also waits for a transaction's operations that have `after_commit`. If a change is
        parked, the result has `success`, and the code "eventual.parked". For an event, it waits
        until the store has applied it, even while that store's projection is parked.

        Args:
            coordination_id: The id of a request or a workflow run.
            timeout: The number of seconds to wait, or None to wait indefinitely. The coordination
                continues after a timeout.
        """
        checked_text(coordination_id, "coordination_id")
        if is_in_projection():
            with self._projection_waits.awaiting(await self._ready(), coordination_id):
                return await with_timeout(end_for_caller(self, coordination_id), timeout)
        return await with_timeout(end_for_caller(self, coordination_id), timeout)

    async def _end_of(self, coordination_id: str) -> CoordinationResult:
        """Wait for exactly this coordination to finish, ignoring later attempts."""
        return await self._call_coordinator(Coordinator.wait_for, coordination_id)

    async def abort_coordination(self, coordination_id: str, reason: str) -> bool:
        """Abort a coordination, unless the decision to commit it has already been made.

        Returns True once the abort is recorded in the journal. Returns False if the coordination
        cannot be aborted, for example because the id is unknown or the decision to commit has been
        made. `docs/reference/guarantees.md` lists the other cases.

        You can call this in any process that shares the journal. The locks are released as soon as
        the stores have rolled back.

        Args:
            coordination_id: The id of the request.
            reason: Why it is aborted. The result's error message includes this text.
        """
        checked_text(coordination_id, "coordination_id")
        checked_text(reason, "reason")
        return await self._call_coordinator(Coordinator.abort, coordination_id, reason)

    def _abort_soon(self, coordination_id: str, reason: str) -> None:
        """Request an abort without waiting. The coordination's result shows whether it worked."""
        assert self._loop is not None and self._coordinator is not None
        unobserved = self._loop.create_future()
        unobserved.add_done_callback(lambda ended: ended.cancelled() or ended.exception())
        self._coordinator.abort(coordination_id, reason, unobserved)

    async def recover(self) -> RecoveryReport:
        """Finish or resume the coordinations that this process or a dead one has left open.

        Recovery also runs automatically when the service starts. The first time that you call this
        method, its report also lists the coordinations that were finished at startup.
        """
        report: dict[str, list[str]] = await self._call_coordinator(Coordinator.recover)
        from .._observe.history.records import RecoveryReport

        return RecoveryReport(**report)

    async def resolve(self, coordination_id: str, outcome: str, reason: str) -> CoordinationResult:
        """Decide manually whether a stuck coordination commits or aborts.

        Use this only if the coordination cannot finish automatically. For each coordination,
        `stuck` suggests what to do. For example, a step that has exhausted its retries is parked,
        and waits for you. If you have done that step's work by hand, pass "commit" as `outcome`. If
        you have undone its work by hand, pass "abort".

        If the coordination is stuck because a store has rejected the decision to commit or abort,
        fix the cause, and then pass "retry" as `outcome`. The service sends the decision to that
        store again. If the store still rejects the decision, `InvalidRequest` is raised and nothing
        is recorded. If you have instead repaired the store's data by hand, pass "commit" or "abort"
        to record the outcome.

        Args:
            coordination_id: The id that `stuck` lists.
            outcome: "commit", "abort" or "retry".
            reason: Your explanation for other operators, which is recorded in the journal.
        """
        checked_text(coordination_id, "coordination_id")
        checked_text(reason, "reason")
        if outcome not in ("commit", "abort", "retry"):
            raise InvalidRequest(f'outcome must be "commit", "abort" or "retry", got {outcome!r}')
        did = "retried" if outcome == "retry" else f"resolved: {outcome}"
        async with recorded_async(self._record_action, Action(coordination_id, did, reason)):
            if outcome == "retry":
                from .redelivery import deliver_again

                outcome, asked = await deliver_again(self, coordination_id)
                reason = f"{asked} applied the decision on retry: {reason}"
            elif outcome == "commit" and coordination_id not in (await self._ready()).active():
                from .redelivery import check_held_here

                await check_held_here(self, coordination_id)
            for store in self.stores.values():
                # A `StagedStore` applies or discards what it has rejected after the decision.
                if (settle := getattr(store, "settle_held", None)) is not None:
                    await settle(coordination_id, outcome)
            return await self._call_coordinator(
                Coordinator.resolve, coordination_id, outcome, reason
            )

    async def _record_action(self, action: Fields | None, replaced: str | None) -> str | None:
        """Record an operator's action in place of another record, and return its key."""
        await self._ready()
        recorded = self._call_coordinator(Coordinator.record_action, action, replaced)
        if replaced is None:
            # The action waits for this record, as it would for its own.
            return await recorded
        try:
            return await with_timeout(recorded, _RECORD_ACTION_SECONDS)
        except asyncio.TimeoutError:
            raise JournalError(
                f"the journal did not record the action within {_RECORD_ACTION_SECONDS:g} s"
            ) from None

    async def dead_letters(self) -> list[DeadLetter]:
        """List the parked steps: those that have used up their retries and wait for an operator.

        After you have fixed the cause of a step's failure, call `redrive` to retry the step.
        """
        from .._observe.history.steps import DeadLetter

        return await self._dead_letter_rows(DeadLetter.from_engine)

    async def _dead_letter_rows(
        self,
        make: Callable[[dict[str, Any]], _Made],
        most: int | None = None,
        coordination_id: str | None = None,
    ) -> list[_Made]:
        """Read the parked steps of all coordinations, of the most recent ones, or of one."""
        rows: _engine.Rows = await self._call_coordinator(
            lambda coordinator, future: coordinator.dead_letters(future, most, coordination_id)
        )
        return await taken(rows, make)

    async def redrive(self, operation_id: str, coordination_id: str | None = None) -> bool:
        """Retry a step that `dead_letters` lists. Returns False if no such step is parked.

        If several coordinations have an operation with this id, you must also pass
        `coordination_id`, or the call raises `InvalidRequest`. The step's coordination may belong
        to any process that shares the journal.
        """
        checked_text(operation_id, "operation_id")
        if coordination_id is not None:
            checked_text(coordination_id, "coordination_id")
        return bool(await self._redrive_steps([(operation_id, coordination_id)], None))

    async def redrive_all(
        self,
        store: str | None = None,
        *,
        message: str | None = None,
        coordination_id: str | None = None,
        reason: str | None = None,
    ) -> int:
        """Retry the parked steps that match the filters, and return their number.

        A step is parked if it has exhausted its retries and is waiting for an operator. The call
        retries the steps of all processes that share the journal. It also retries parked
        projections, which are stores that have stopped at an event that they could not apply.

        Args:
            store: Retry only the steps of this store.
            message: Retry only the steps whose error contains this text.
            coordination_id: Retry only the steps of this coordination.
            reason: A note to record in the journal.
        """
        from .._observe.history.steps import chosen_letters, is_projection

        given = {"store": store, "message": message, "coordination_id": coordination_id}
        for name, value in {**given, "reason": reason}.items():
            if value is not None:
                checked_text(value, name)
        return await self._redrive_steps(
            [
                (letter.operation_id, None if is_projection(letter) else letter.coordination_id)
                for letter in chosen_letters(await self.dead_letters(), **given)
            ],
            reason,
        )

    async def _redrive_steps(
        self, steps: Iterable[tuple[str, str | None]], reason: str | None
    ) -> int:
        """Retry steps in order, each identified by its operation id and coordination id."""
        from .._observe.history.operators import retry_action

        redrive, retried = partial(Coordinator.redrive, reason=reason), 0
        if not (listed := list(steps)):
            return 0
        action = Action(*retry_action(listed, len(listed)), reason)
        async with recorded_async(self._record_action, action):
            for some in batches(listed, _REDRIVE_BATCH_SIZE):
                await self._ready()
                calls: list[Any] = [self._call_coordinator(redrive, *step) for step in some]
                retried += sum(await asyncio.gather(*calls))
            action.did = retry_action(listed, retried)[1]
            return action.returned(retried)

    # ---- inspection ----------------------------------------------------------------------------

    async def get_coordination_status(self, coordination_id: str) -> CoordinationResult | None:
        """Return a coordination's current state or final result, or None if the id is unknown.

        If you have passed this id to the `retry` method, which can make several attempts, the
        result is the status of the latest attempt.

        Args:
            coordination_id: The id of a running or finished request.
        """
        checked_text(coordination_id, "coordination_id")
        return await status_for_caller(self, coordination_id)

    async def _status_of(self, coordination_id: str) -> CoordinationResult | None:
        """Return the status of exactly this coordination, ignoring later attempts."""
        return await self._call_coordinator(Coordinator.status, coordination_id)

    @property
    def active_coordinations(self) -> dict[str, CoordinationContext]:
        """The coordinations that callers of this service are waiting for, keyed by their ids.

        Each access returns a new dict, which is not updated as the coordinations progress.
        """
        waiting, coordinator = dict(self._in_flight), self._coordinator
        states = coordinator.states(list(waiting)) if waiting and coordinator is not None else {}
        return {
            coordination_id: CoordinationContext(
                coordination_id,
                request.coordination_type,
                snapshot(request.participating_stores),
                snapshot(request.operations),
                request.timeout_seconds,
                datetime.fromtimestamp(started_at, timezone.utc),
                TransactionState(states.get(coordination_id, "initiated")),
            )
            for coordination_id, (request, started_at) in waiting.items()
        }

    def __repr__(self) -> str:
        state = "closed" if self._closed else "not started" if self._started is None else "started"
        return f"CoordinationService(stores={sorted(self.stores)}, {state})"
