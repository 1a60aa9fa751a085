"""Atomic transactions across databases, files and vector stores, plus durable workflows.

This module only re-exports names. Requests, results and exceptions are imported eagerly. Everything
else, including the service with asyncio and the native engine, is imported on first use, so that
importing the package stays cheap.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from ._base import forks as _forks
from ._base import module_names as _module_names
from ._exceptions import (
    ConfigError,
    ConsensusError,
    DeadlockDetected,
    DraftOutdated,
    EventBusError,
    InternalError,
    InvalidRequest,
    InvalidUse,
    JournalError,
    LockError,
    LockLost,
    LockTimeout,
    NoQuorum,
    NotLeader,
    Permanent,
    RevertConflict,
    ServiceClosed,
    ServiceElsewhere,
    StoreError,
    TransactionAborted,
    TransactionError,
    TransactionFailed,
    TransactionInDoubt,
    UnanimityError,
)
from ._types import (
    CoordinationContext,
    CoordinationRequest,
    CoordinationResult,
    CoordinationType,
    Failure,
    LockType,
    Outcome,
    TransactionState,
)

if TYPE_CHECKING:
    from ._backends.consensus import IConsensusService
    from ._backends.consensus.raft import LogEntry, RaftConsensusService
    from ._backends.consensus.views import ClusterStatus
    from ._backends.events import IEventBus, ParkedEvent, Subscription
    from ._backends.events.buses import (
        InProcessEventBus,
        JournalEventBus,
        NatsEventBus,
        PostgresEventBus,
    )
    from ._backends.events.rabbitmq.bus import RabbitMqEventBus
    from ._backends.locks import (
        ActiveLock,
        Deadlock,
        IDistributedLockManager,
        LockAcquisitionResult,
        LockInfo,
    )
    from ._backends.locks.managers import (
        LocalLockManager,
        PostgresLockManager,
        ZooKeeperLockManager,
    )
    from ._backends.locks.raft import RaftLockManager
    from ._backends.locks.views import LockTable, WaitGraph
    from ._config import ConfigProblem, ConfigSetting, CoordinationConfig
    from ._coordination.plan import CoordinationPlan, StorePart
    from ._coordination.projections.sql import SqlProjection
    from ._coordination.saga import Saga, SagaStep
    from ._coordination.transactions.block import Transaction
    from ._governance.comparison.report import Comparison, Difference
    from ._governance.erasure.eraser import Erasure, StoreErasure
    from ._observe.alerting import LogAlerting
    from ._observe.history.latency import Latency, LatencyRow, StoreLatency
    from ._observe.history.overview import Overview
    from ._observe.history.records import CoordinationRecord, History, RecoveryReport, StoreRecord
    from ._observe.history.steps import DeadLetter, StepRecord
    from ._observe.history.streams import ProjectionRecord, Snapshot
    from ._observe.history.timeline import Timeline, TimelineEntry
    from ._observe.metrics import IAlertingService, IMetricsCollector
    from ._observe.metrics_server import MetricsServer
    from ._observe.prometheus import PrometheusMetrics
    from ._observe.webhook import WebhookAlerting
    from ._operate.control.stuck_work import StuckWork
    from ._operate.inspector import Inspector
    from ._service import CoordinationService, ICoordinationService
    from ._service.event_handler import CoordinationEventHandler
    from ._stores import (
        AbortResult,
        CommitResult,
        IStorageStore,
        OperationRequest,
        OperationResult,
        PrepareRequest,
        PrepareResult,
    )
    from ._stores.listing import IKeyListing
    from ._stores.participant import Participant, ParticipantOperation
    from ._types import Event
    from ._values import register_type
    from .memory import Memory
    from .stores import (
        ChromaStore,
        FalkorStore,
        FileStore,
        LadybugStore,
        LanceStore,
        MemoryStore,
        MySqlStore,
        PostgresStore,
        QdrantStore,
        RedisStore,
        S3Store,
        SqliteStore,
    )

    __version__: str

__all__ = [
    # basic types
    "CoordinationType",
    "TransactionState",
    "LockType",
    "Outcome",
    "CoordinationRequest",
    "CoordinationResult",
    "Failure",
    "CoordinationContext",
    # the service
    "ICoordinationService",
    "CoordinationService",
    "Transaction",
    "Saga",
    "SagaStep",
    "CoordinationPlan",
    "StorePart",
    "CoordinationRecord",
    "StoreRecord",
    "Timeline",
    "TimelineEntry",
    "History",
    "Overview",
    "Latency",
    "LatencyRow",
    "StoreLatency",
    "RecoveryReport",
    "StepRecord",
    "DeadLetter",
    "StuckWork",
    "Inspector",
    "Snapshot",
    "ProjectionRecord",
    "SqlProjection",
    "Comparison",
    "Difference",
    "Erasure",
    "StoreErasure",
    # the configuration
    "CoordinationConfig",
    "ConfigSetting",
    "ConfigProblem",
    # stores
    "ChromaStore",
    "FalkorStore",
    "FileStore",
    "LadybugStore",
    "LanceStore",
    "MemoryStore",
    "MySqlStore",
    "PostgresStore",
    "QdrantStore",
    "RedisStore",
    "S3Store",
    "SqliteStore",
    "Memory",
    "IStorageStore",
    "IKeyListing",
    "PrepareRequest",
    "PrepareResult",
    "CommitResult",
    "AbortResult",
    "OperationRequest",
    "OperationResult",
    "Participant",
    "ParticipantOperation",
    "Event",
    # values
    "register_type",
    # locks, consensus, events, metrics, alerts
    "IDistributedLockManager",
    "LockAcquisitionResult",
    "LockInfo",
    "ActiveLock",
    "Deadlock",
    "LockTable",
    "WaitGraph",
    "LocalLockManager",
    "PostgresLockManager",
    "ZooKeeperLockManager",
    "IConsensusService",
    "RaftConsensusService",
    "ClusterStatus",
    "RaftLockManager",
    "LogEntry",
    "IEventBus",
    "InProcessEventBus",
    "JournalEventBus",
    "PostgresEventBus",
    "NatsEventBus",
    "RabbitMqEventBus",
    "Subscription",
    "ParkedEvent",
    "CoordinationEventHandler",
    "IMetricsCollector",
    "PrometheusMetrics",
    "MetricsServer",
    "IAlertingService",
    "LogAlerting",
    "WebhookAlerting",
    # exceptions
    "UnanimityError",
    "ConfigError",
    "JournalError",
    "InvalidRequest",
    "InvalidUse",
    "ServiceClosed",
    "ServiceElsewhere",
    "StoreError",
    "Permanent",
    "LockError",
    "LockTimeout",
    "DeadlockDetected",
    "LockLost",
    "DraftOutdated",
    "RevertConflict",
    "ConsensusError",
    "NotLeader",
    "NoQuorum",
    "EventBusError",
    "TransactionError",
    "TransactionAborted",
    "TransactionFailed",
    "TransactionInDoubt",
    "InternalError",
]

_LATE = {
    "IConsensusService": "_backends.consensus",
    "IEventBus": "_backends.events",
    "ParkedEvent": "_backends.events",
    "Subscription": "_backends.events",
    "ActiveLock": "_backends.locks",
    "Deadlock": "_backends.locks",
    "IDistributedLockManager": "_backends.locks",
    "LockAcquisitionResult": "_backends.locks",
    "LockInfo": "_backends.locks",
    "IAlertingService": "_observe.metrics",
    "IMetricsCollector": "_observe.metrics",
    "ChromaStore": "stores",
    "FalkorStore": "stores",
    "FileStore": "stores",
    "LadybugStore": "stores",
    "LanceStore": "stores",
    "MemoryStore": "stores",
    "MySqlStore": "stores",
    "PostgresStore": "stores",
    "QdrantStore": "stores",
    "RedisStore": "stores",
    "S3Store": "stores",
    "SqliteStore": "stores",
    "Memory": "memory",
    "AbortResult": "_stores",
    "CommitResult": "_stores",
    "Event": "_types",
    "IStorageStore": "_stores",
    "IKeyListing": "_stores.listing",
    "OperationRequest": "_stores",
    "OperationResult": "_stores",
    "PrepareRequest": "_stores",
    "PrepareResult": "_stores",
    "CoordinationPlan": "_coordination.plan",
    "StorePart": "_coordination.plan",
    "CoordinationConfig": "_config",
    "ConfigSetting": "_config",
    "ConfigProblem": "_config",
    "CoordinationService": "_service",
    "ICoordinationService": "_service",
    "InProcessEventBus": "_backends.events.buses",
    "JournalEventBus": "_backends.events.buses",
    "PostgresEventBus": "_backends.events.buses",
    "NatsEventBus": "_backends.events.buses",
    "RabbitMqEventBus": "_backends.events.rabbitmq.bus",
    "CoordinationEventHandler": "_service.event_handler",
    "PrometheusMetrics": "_observe.prometheus",
    "MetricsServer": "_observe.metrics_server",
    "LocalLockManager": "_backends.locks.managers",
    "PostgresLockManager": "_backends.locks.managers",
    "ZooKeeperLockManager": "_backends.locks.managers",
    "LogAlerting": "_observe.alerting",
    "WebhookAlerting": "_observe.webhook",
    "LogEntry": "_backends.consensus.raft",
    "RaftConsensusService": "_backends.consensus.raft",
    "RaftLockManager": "_backends.locks.raft",
    "Transaction": "_coordination.transactions.block",
    "Saga": "_coordination.saga",
    "SagaStep": "_coordination.saga",
    "Participant": "_stores.participant",
    "register_type": "_values",
    "ParticipantOperation": "_stores.participant",
    "CoordinationRecord": "_observe.history.records",
    "StoreRecord": "_observe.history.records",
    "Timeline": "_observe.history.timeline",
    "TimelineEntry": "_observe.history.timeline",
    "Overview": "_observe.history.overview",
    "Latency": "_observe.history.latency",
    "LatencyRow": "_observe.history.latency",
    "StoreLatency": "_observe.history.latency",
    "LockTable": "_backends.locks.views",
    "WaitGraph": "_backends.locks.views",
    "ClusterStatus": "_backends.consensus.views",
    "History": "_observe.history.records",
    "RecoveryReport": "_observe.history.records",
    "StepRecord": "_observe.history.steps",
    "Inspector": "_operate.inspector",
    "StuckWork": "_operate.control.stuck_work",
    "DeadLetter": "_observe.history.steps",
    "Snapshot": "_observe.history.streams",
    "SqlProjection": "_coordination.projections.sql",
    "ProjectionRecord": "_observe.history.streams",
    "Comparison": "_governance.comparison.report",
    "Difference": "_governance.comparison.report",
    "Erasure": "_governance.erasure.eraser",
    "StoreErasure": "_governance.erasure.eraser",
}


if not TYPE_CHECKING:
    # Hidden from type checkers, which use the imports above and can then flag misspelled names.

    def __getattr__(name: str) -> object:
        """Import the remaining names, and get the version from the engine, on first use."""
        if name == "__version__":
            from ._engine import version

            value: object = version()
        elif name in _LATE:
            from importlib import import_module

            value = getattr(import_module(f"{__name__}.{_LATE[name]}"), name)
        else:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        globals()[name] = value
        return value


_module_names.resolve_old_names()
_forks.protect_imports()


def __dir__() -> list[str]:
    # Keep names that are merely imported here out of editor completions.
    return sorted({name for name in globals() if name.startswith("__")} | set(__all__))
