"""Atomic transactions across databases, files and vector stores, plus durable workflows.

This module only re-exports names. Requests, results and exceptions are imported eagerly. Everything
else, including the service with asyncio and the native engine, is imported on first use, so that
importing the package stays cheap.
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

from ._base import forks as _forks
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
    LockType,
    Outcome,
    TransactionState,
)

if TYPE_CHECKING:
    from importlib.machinery import ModuleSpec

    from ._audit.erasure import Erasure, StoreErasure
    from ._audit.report import Comparison, Difference
    from ._config import ConfigProblem, ConfigSetting, CoordinationConfig
    from ._consensus import IConsensusService
    from ._consensus.raft import LogEntry, RaftConsensusService
    from ._consensus.views import ClusterStatus
    from ._control.stuck_work import StuckWork
    from ._coordination.plan import CoordinationPlan, StorePart
    from ._coordination.saga import Saga, SagaStep
    from ._coordination.transaction import Transaction
    from ._events import IEventBus, ParkedEvent, Subscription
    from ._events.buses import (
        InProcessEventBus,
        JournalEventBus,
        NatsEventBus,
        PostgresEventBus,
    )
    from ._events.rabbitmq.bus import RabbitMqEventBus
    from ._history.latency import Latency, LatencyRow
    from ._history.overview import Overview
    from ._history.records import CoordinationRecord, History, RecoveryReport, StoreRecord
    from ._history.steps import DeadLetter, StepRecord
    from ._history.streams import ProjectionRecord, Snapshot
    from ._history.timeline import Timeline, TimelineEntry
    from ._locks import (
        ActiveLock,
        Deadlock,
        IDistributedLockManager,
        LockAcquisitionResult,
        LockInfo,
    )
    from ._locks.managers import LocalLockManager, PostgresLockManager, ZooKeeperLockManager
    from ._locks.raft import RaftLockManager
    from ._locks.views import LockTable, WaitGraph
    from ._observe.alerting import LogAlerting
    from ._observe.metrics import IAlertingService, IMetricsCollector
    from ._observe.metrics_server import MetricsServer
    from ._observe.prometheus import PrometheusMetrics
    from ._observe.webhook import WebhookAlerting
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
    "RecoveryReport",
    "StepRecord",
    "DeadLetter",
    "StuckWork",
    "Snapshot",
    "ProjectionRecord",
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
    "IConsensusService": "_consensus",
    "IEventBus": "_events",
    "ParkedEvent": "_events",
    "Subscription": "_events",
    "ActiveLock": "_locks",
    "Deadlock": "_locks",
    "IDistributedLockManager": "_locks",
    "LockAcquisitionResult": "_locks",
    "LockInfo": "_locks",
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
    "InProcessEventBus": "_events.buses",
    "JournalEventBus": "_events.buses",
    "PostgresEventBus": "_events.buses",
    "NatsEventBus": "_events.buses",
    "RabbitMqEventBus": "_events.rabbitmq.bus",
    "CoordinationEventHandler": "_service.event_handler",
    "PrometheusMetrics": "_observe.prometheus",
    "MetricsServer": "_observe.metrics_server",
    "LocalLockManager": "_locks.managers",
    "PostgresLockManager": "_locks.managers",
    "ZooKeeperLockManager": "_locks.managers",
    "LogAlerting": "_observe.alerting",
    "WebhookAlerting": "_observe.webhook",
    "LogEntry": "_consensus.raft",
    "RaftConsensusService": "_consensus.raft",
    "RaftLockManager": "_locks.raft",
    "Transaction": "_coordination.transaction",
    "Saga": "_coordination.saga",
    "SagaStep": "_coordination.saga",
    "Participant": "_stores.participant",
    "register_type": "_values",
    "ParticipantOperation": "_stores.participant",
    "CoordinationRecord": "_history.records",
    "StoreRecord": "_history.records",
    "Timeline": "_history.timeline",
    "TimelineEntry": "_history.timeline",
    "Overview": "_history.overview",
    "Latency": "_history.latency",
    "LatencyRow": "_history.latency",
    "LockTable": "_locks.views",
    "WaitGraph": "_locks.views",
    "ClusterStatus": "_consensus.views",
    "History": "_history.records",
    "RecoveryReport": "_history.records",
    "StepRecord": "_history.steps",
    "StuckWork": "_control.stuck_work",
    "DeadLetter": "_history.steps",
    "Snapshot": "_history.streams",
    "ProjectionRecord": "_history.streams",
    "Comparison": "_audit.report",
    "Difference": "_audit.report",
    "Erasure": "_audit.erasure",
    "StoreErasure": "_audit.erasure",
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


class _OldModuleNames:
    """Resolves the module names found in pickles from earlier releases."""

    @staticmethod
    def find_spec(name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        """Resolve a module name that no other finder has recognized."""
        if not name.startswith("unanimity._"):
            return None
        from ._base.module_names import spec_of

        return spec_of(name)


sys.meta_path.append(_OldModuleNames)
_forks.protect_imports()


def __dir__() -> list[str]:
    # Keep names that are merely imported here out of editor completions.
    return sorted({name for name in globals() if name.startswith("__")} | set(__all__))
