"""A synchronous API for programs without asyncio: the same classes and methods, without `await`.

    from unanimity.sync import CoordinationService, FileStore, SqliteStore

    rows, files = SqliteStore("orders.db"), FileStore("receipts")
    service = CoordinationService({"rows": rows, "files": files})

    with service.transaction() as tx:
        tx.on(rows).execute("INSERT INTO orders VALUES (7)")
        tx.on(files).put("7.txt", "...")

The objects can be used from any thread. The work is done by a single event loop in a background
thread. That loop starts on the first call, so services and stores can be created before a fork.
Classes without async methods, such as `CoordinationRequest` and the exceptions, are the same
objects as in `unanimity`.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

from .._service.blocking import (
    ChromaStore,
    CoordinationService,
    FalkorStore,
    FileStore,
    InProcessEventBus,
    JournalEventBus,
    LadybugStore,
    LanceStore,
    LocalLockManager,
    Lock,
    MemoryStore,
    MySqlStore,
    NatsEventBus,
    PostgresEventBus,
    PostgresLockManager,
    PostgresStore,
    QdrantStore,
    RabbitMqEventBus,
    RaftConsensusService,
    RaftLockManager,
    RedisStore,
    S3Store,
    Saga,
    SqliteStore,
    Subscription,
    Transaction,
    ZooKeeperLockManager,
)
from .._service.blocking import (
    ClientStore as ClientStore,
)
from .._service.blocking import (
    NativeEventBus as NativeEventBus,
)
from .._service.blocking import (
    NativeLockManager as NativeLockManager,
)
from .._service.blocking import (
    NativeStore as NativeStore,
)
from .._service.blocking import (
    OutboxBlock as OutboxBlock,
)
from .._service.blocking import (
    QueueHandle as QueueHandle,
)
from .._service.blocking import (
    RowSnapshot as RowSnapshot,
)
from .._service.blocking import (
    Schedule as Schedule,
)
from .._service.blocking import (
    ServiceLock as ServiceLock,
)
from .._service.blocking import (
    Snapshots as Snapshots,
)
from .._service.blocking import (
    SqlStore as SqlStore,
)
from .._service.blocking import (
    WorkflowRun as WorkflowRun,
)
from .._service.blocking_drafts import Proposal as Proposal
from .._service.blocking_drafts import ServiceDraft as ServiceDraft

if TYPE_CHECKING:
    from .. import (
        AbortResult,
        ActiveLock,
        ClusterStatus,
        CommitResult,
        Comparison,
        ConfigError,
        ConfigProblem,
        ConfigSetting,
        ConsensusError,
        CoordinationConfig,
        CoordinationContext,
        CoordinationEventHandler,
        CoordinationPlan,
        CoordinationRecord,
        CoordinationRequest,
        CoordinationResult,
        CoordinationType,
        DeadLetter,
        Deadlock,
        DeadlockDetected,
        Difference,
        DraftOutdated,
        Erasure,
        Event,
        EventBusError,
        Failure,
        History,
        IAlertingService,
        IConsensusService,
        ICoordinationService,
        IDistributedLockManager,
        IEventBus,
        IKeyListing,
        IMetricsCollector,
        InternalError,
        InvalidRequest,
        IStorageStore,
        JournalError,
        Latency,
        LatencyRow,
        LockAcquisitionResult,
        LockError,
        LockInfo,
        LockLost,
        LockTable,
        LockTimeout,
        LockType,
        LogAlerting,
        LogEntry,
        MetricsServer,
        NoQuorum,
        NotLeader,
        OperationRequest,
        OperationResult,
        Outcome,
        Overview,
        ParkedEvent,
        Participant,
        ParticipantOperation,
        Permanent,
        PrepareRequest,
        PrepareResult,
        ProjectionRecord,
        PrometheusMetrics,
        RecoveryReport,
        RevertConflict,
        SagaStep,
        ServiceClosed,
        ServiceElsewhere,
        Snapshot,
        SqlProjection,
        StepRecord,
        StoreErasure,
        StoreError,
        StoreLatency,
        StorePart,
        StoreRecord,
        StuckWork,
        Timeline,
        TimelineEntry,
        TransactionAborted,
        TransactionError,
        TransactionFailed,
        TransactionInDoubt,
        TransactionState,
        UnanimityError,
        WaitGraph,
        WebhookAlerting,
        register_type,
    )
    from ._inspector import Inspector
    from ._memory import Memory

__all__ = [
    "AbortResult",
    "ActiveLock",
    "ChromaStore",
    "ClusterStatus",
    "CommitResult",
    "Comparison",
    "ConfigError",
    "ConfigProblem",
    "ConfigSetting",
    "ConsensusError",
    "CoordinationConfig",
    "CoordinationContext",
    "CoordinationEventHandler",
    "CoordinationPlan",
    "CoordinationRecord",
    "CoordinationRequest",
    "CoordinationResult",
    "Failure",
    "CoordinationService",
    "CoordinationType",
    "DeadLetter",
    "Deadlock",
    "DeadlockDetected",
    "Difference",
    "Erasure",
    "Event",
    "EventBusError",
    "FalkorStore",
    "FileStore",
    "LadybugStore",
    "LanceStore",
    "History",
    "IAlertingService",
    "IConsensusService",
    "ICoordinationService",
    "IDistributedLockManager",
    "IEventBus",
    "IKeyListing",
    "IMetricsCollector",
    "IStorageStore",
    "InProcessEventBus",
    "Inspector",
    "InternalError",
    "InvalidRequest",
    "InvalidUse",
    "JournalError",
    "JournalEventBus",
    "Latency",
    "LatencyRow",
    "StoreLatency",
    "LocalLockManager",
    "Lock",
    "LockAcquisitionResult",
    "LockError",
    "LockInfo",
    "LockLost",
    "DraftOutdated",
    "RevertConflict",
    "LockTable",
    "LockTimeout",
    "LockType",
    "LogAlerting",
    "LogEntry",
    "Memory",
    "MemoryStore",
    "MetricsServer",
    "MySqlStore",
    "NatsEventBus",
    "NoQuorum",
    "NotLeader",
    "OperationRequest",
    "OperationResult",
    "Outcome",
    "Overview",
    "ParkedEvent",
    "Participant",
    "ParticipantOperation",
    "Permanent",
    "PostgresEventBus",
    "PostgresLockManager",
    "PostgresStore",
    "PrepareRequest",
    "PrepareResult",
    "ProjectionRecord",
    "SqlProjection",
    "PrometheusMetrics",
    "QdrantStore",
    "RabbitMqEventBus",
    "RaftConsensusService",
    "RaftLockManager",
    "RecoveryReport",
    "RedisStore",
    "S3Store",
    "Saga",
    "SagaStep",
    "ServiceClosed",
    "ServiceElsewhere",
    "Snapshot",
    "SqliteStore",
    "StepRecord",
    "StoreErasure",
    "StoreError",
    "StorePart",
    "StoreRecord",
    "StuckWork",
    "Subscription",
    "Timeline",
    "TimelineEntry",
    "Transaction",
    "TransactionAborted",
    "TransactionError",
    "TransactionFailed",
    "TransactionInDoubt",
    "TransactionState",
    "UnanimityError",
    "WaitGraph",
    "WebhookAlerting",
    "ZooKeeperLockManager",
    "register_type",
]


if not TYPE_CHECKING:
    # Hidden from type checkers, which would otherwise accept any name.

    def __getattr__(name: str) -> Any:
        """Import `Memory`, `Inspector` and the names shared with `unanimity`, on first use."""
        if name == "durable":
            value = globals()[name] = import_module(".durable", __name__)
            return value
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        own = {"Memory": "._memory", "Inspector": "._inspector"}
        module = import_module(own.get(name, ".."), __name__)
        value = globals()[name] = getattr(module, name)
        return value


def __dir__() -> list[str]:
    return sorted({name for name in globals() if name.startswith("__")} | set(__all__))
