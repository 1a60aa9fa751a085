"""The pages of the API reference, and the public names on each.

Their content comes from the docstrings. A test checks that no public name is missing,
and that each class has an example that runs.
"""

from __future__ import annotations

from dataclasses import dataclass

BEGINNING = """\
Only the names that the manual documents are public. Any other one, such as `unanimity.cli`, is
private, and may change in any release.

The examples are lines for `python -m asyncio`, Python's interactive mode with `await`. They begin
with:

```python
from unanimity import *
from unanimity.stores import *
from unanimity.testing import memory_service
```
"""


@dataclass(frozen=True)
class Page:
    """One page: its file name, title, introduction, and names in order."""

    name: str
    title: str
    about: str
    names: tuple[str, ...]
    has_methods: bool = True
    """Whether the methods are listed, or are those of another class."""


def _names(module: str, names: str) -> tuple[str, ...]:
    return tuple(f"{module}.{name}" for name in names.split())


PAGES = (
    Page(
        "service",
        "The service",
        "Runs transactions, and reports their status.",
        _names(
            "unanimity",
            "CoordinationService Transaction CoordinationRequest CoordinationResult Failure "
            "Outcome "
            "TransactionState CoordinationType CoordinationPlan StorePart CoordinationContext "
            "ICoordinationService",
        )
        + _names(
            "unanimity.memory", "Memory Fact FactVersion DocumentChanges MemoryChange Relation"
        )
        + _names("unanimity.sharding", "shard_of shards_of"),
    ),
    Page(
        "sagas",
        "Sagas",
        "Steps that run in sequence, and are compensated if one fails.",
        _names(
            "unanimity",
            "Saga SagaStep Participant ParticipantOperation StepRecord DeadLetter Permanent",
        )
        + _names("unanimity.barrier", "barrier Barrier First AlreadyCompensated"),
    ),
    Page(
        "workflows",
        "Workflows",
        "Ordinary functions that either complete or are compensated, even across crashes.",
        _names(
            "unanimity.durable",
            "workflow step transaction saga sleep receive now random uuid4 run_id patched "
            "call map remote start_child continue_as_new publish Queue QueueSummary Schedule "
            "QueueHandle QueueChange RerunPlan PlannedStep BulkResult "
            "ScheduleSummary ChildRun StreamItem Draft DraftDecision KeyChange Proposal "
            "ServiceDraft DraftOutdated "
            "idempotency_key logger Backoff RetryAfter WorkflowRun WorkflowDescription "
            "WorkflowStep WorkflowFailure WorkflowMessage WorkflowSummary StepFailed "
            "WorkflowCancelled WorkflowTimedOut heartbeat info WorkflowInfo",
        ),
    ),
    Page(
        "stores",
        "Stores",
        "The built-in stores, and the requests and responses of a custom store.",
        _names(
            "unanimity.stores",
            "MemoryStore FileStore SqliteStore PostgresStore MySqlStore RedisStore RedisDurability "
            "QdrantStore ChromaStore LanceStore Match S3Store FalkorStore LadybugStore Operations ",
        )
        + _names("unanimity.staged", "StagedStore")
        + _names("unanimity.http_store", "HttpStore StoreApp store_app")
        + _names(
            "unanimity",
            "IStorageStore PrepareRequest PrepareResult CommitResult AbortResult OperationRequest "
            "OperationResult IKeyListing register_type",
        ),
    ),
    Page(
        "history",
        "History and views",
        "Records from the journal, and views of them.",
        _names(
            "unanimity",
            "Inspector "
            "History CoordinationRecord StoreRecord Timeline TimelineEntry Overview Latency "
            "LatencyRow StoreLatency StuckWork RecoveryReport Comparison Difference Erasure "
            "StoreErasure",
        ),
    ),
    Page(
        "locks",
        "Locks",
        "Prevent two programs from doing the same work at the same time.",
        _names(
            "unanimity",
            "LocalLockManager PostgresLockManager ZooKeeperLockManager RaftLockManager LockType "
            "ActiveLock LockAcquisitionResult LockInfo LockTable WaitGraph Deadlock "
            "IDistributedLockManager",
        ),
    ),
    Page(
        "events",
        "Events",
        "Carry events between tasks, processes and machines, and store histories of them.",
        _names(
            "unanimity",
            "InProcessEventBus JournalEventBus PostgresEventBus NatsEventBus RabbitMqEventBus "
            "Subscription ParkedEvent Event Snapshot SqlProjection ProjectionRecord "
            "CoordinationEventHandler "
            "IEventBus",
        )
        + _names("unanimity.aggregates", "Aggregates event new_events upcast"),
    ),
    Page(
        "operate",
        "Configuration, clusters, metrics and alerts",
        "These classes configure a service, run a Raft node, and send metrics and alerts.",
        _names(
            "unanimity",
            "CoordinationConfig ConfigSetting ConfigProblem RaftConsensusService ClusterStatus "
            "LogEntry IConsensusService PrometheusMetrics MetricsServer IMetricsCollector "
            "LogAlerting WebhookAlerting IAlertingService",
        ),
    ),
    Page(
        "blocking",
        "Without asyncio",
        "`unanimity.sync` has the same classes with the same methods, which block: leave out "
        "`await`, and write `with` for `async with`. See also [programs without "
        "asyncio](../../how-to/blocking.md).",
        _names(
            "unanimity.sync",
            "CoordinationService Transaction Saga Memory MemoryStore FileStore SqliteStore "
            "PostgresStore MySqlStore RedisStore QdrantStore ChromaStore S3Store FalkorStore "
            "LanceStore LadybugStore Inspector "
            "LocalLockManager PostgresLockManager ZooKeeperLockManager RaftLockManager Lock "
            "InProcessEventBus JournalEventBus PostgresEventBus NatsEventBus RabbitMqEventBus "
            "Subscription RaftConsensusService",
        ),
        has_methods=False,
    ),
    Page(
        "frameworks",
        "Frameworks",
        "Each of these modules needs its framework, which you install yourself.",
        _names("unanimity.contrib.starlette", "service_lifespan service_of")
        + _names(
            "unanimity.contrib.fastapi", "Service BlockingService get_service service_lifespan"
        )
        + _names("unanimity.contrib.django", "atomic database_store get_service close_service")
        + _names(
            "unanimity.contrib.celery",
            "TaskStore send_after_commit serve_in_workers task_request attempt_id",
        )
        + _names("unanimity.contrib.langgraph", "LangGraphCheckpointer LangGraphStore")
        + _names("unanimity.contrib.langchain", "LangChainStore")
        + _names("unanimity.contrib.llama_index", "LlamaIndexStore")
        + _names("unanimity.contrib.openai_agents", "MemorySession")
        + _names("unanimity.contrib.pydantic_ai", "UnanimityDurability send_answer"),
    ),
    Page(
        "errors",
        "Exceptions",
        "Each exception is a `UnanimityError`, whose `code` is an [error code](../errors.md).",
        _names(
            "unanimity",
            "UnanimityError TransactionError TransactionAborted TransactionFailed "
            "TransactionInDoubt InvalidRequest InvalidUse ConfigError JournalError StoreError "
            "ServiceClosed ServiceElsewhere LockError LockTimeout DeadlockDetected LockLost "
            "DraftOutdated RevertConflict "
            "EventBusError ConsensusError NotLeader NoQuorum InternalError",
        ),
    ),
    Page(
        "testing",
        "Testing",
        "Test your own store, and your program under crashes and lost responses.",
        _names(
            "unanimity.testing",
            "memory_service check_store acheck_store duty_names StoreWords StoreReport DutyResult "
            "DutyBroken faults Faults Held FaultInjected replay ReplayReport ReplayResult "
            "ReplayBroken replay_histories HistoryMismatch skip_time",
        ),
    ),
)
