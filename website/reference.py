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
    service_methods: tuple[str, ...] = ()
    """The methods of `CoordinationService` that are described here instead of with their class."""
    only_listed: tuple[str, ...] = ()
    """The names that get no section, because they differ in nothing from others."""


def _names(module: str, names: str) -> tuple[str, ...]:
    return tuple(f"{module}.{name}" for name in names.split())


SERVICE = "unanimity.CoordinationService"
# On a built-in store, these members matter only to the service, and to the authors of stores.
# `IStorageStore` and `StagedStore` describe them.
STORE_INTERFACE = (
    "(prepare|commit|abort)_transaction$|(execute|compensate)_operation$|forget_transactions$"
    "|is_volatile$|prepared_list_is_exclusive$"
)
STORE_INTERNALS = (
    "compensa(ble|tion)_|operations_for$|(read|write|delete)$|read_keys$|(write|check)_many$"
    "|check_value$|(load|save)_staging$|settle_held$"
)
_OF_THE_SERVICE = (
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
            "LatencyRow StoreLatency StuckWork RecoveryReport Comparison Difference",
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
        "configuration",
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
        "without-asyncio",
        "Without asyncio",
        "`unanimity.sync` has the same classes with the same methods, which block: leave out "
        "`await`, and write `with` for `async with`. See also [programs without "
        "asyncio](../../how-to/without-asyncio.md).",
        _names(
            "unanimity.sync",
            "CoordinationService Transaction Saga Lock InProcessEventBus Subscription",
        ),
        has_methods=False,
        only_listed=_names(
            "unanimity.sync",
            "Memory MemoryStore FileStore SqliteStore PostgresStore MySqlStore RedisStore "
            "QdrantStore ChromaStore S3Store FalkorStore LanceStore LadybugStore Inspector "
            "LocalLockManager PostgresLockManager ZooKeeperLockManager RaftLockManager "
            "JournalEventBus PostgresEventBus NatsEventBus RabbitMqEventBus RaftConsensusService",
        ),
    ),
    Page(
        "fastapi",
        "FastAPI and Starlette",
        "Each of these modules needs its framework, which you install yourself.",
        _names("unanimity.contrib.starlette", "service_lifespan service_of")
        + _names(
            "unanimity.contrib.fastapi", "Service BlockingService get_service service_lifespan"
        ),
    ),
    Page(
        "exceptions",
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
_OF_EXTENSIONS = (
    Page(
        "workflows",
        "Workflow API",
        "Ordinary functions that either complete or are compensated, even across crashes.",
        _names(
            "unanimity.durable",
            "workflow step transaction saga sleep receive now random uuid4 run_id patched "
            "call map remote start_child continue_as_new publish Queue QueueSummary Schedule "
            "QueueHandle QueueChange RerunPlan PlannedStep BulkResult "
            "ScheduleSummary ChildRun StreamItem "
            "idempotency_key logger Backoff RetryAfter WorkflowRun WorkflowDescription "
            "WorkflowStep WorkflowFailure WorkflowMessage WorkflowSummary StepFailed "
            "WorkflowCancelled WorkflowTimedOut heartbeat info WorkflowInfo",
        ),
        service_methods=(
            *("start_workflow", "get_workflow", "list_workflows", "cancel_workflows"),
            *("retry_workflows", "rerun_workflows", "schedule", "get_schedule", "schedules"),
            *("get_queue", "queues"),
        ),
    ),
    Page(
        "memory",
        "Memory API",
        "An agent's memory, changes that wait for a review, and the erasure of personal data.",
        _names("unanimity.memory", "Memory Fact FactVersion DocumentChanges MemoryChange Relation")
        + _names(
            "unanimity.durable", "Draft DraftDecision KeyChange Proposal ServiceDraft DraftOutdated"
        )
        + _names("unanimity", "Erasure StoreErasure"),
        service_methods=("draft", "drafts", "get_draft", "erase"),
    ),
    Page(
        "integrations",
        "Integration API",
        "Each of these modules needs its framework, which you install yourself.",
        _names("unanimity.contrib.django", "atomic database_store get_service close_service")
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
)
PARTS = {"the coordination service": _OF_THE_SERVICE, "extensions": _OF_EXTENSIONS}
PAGES = _OF_THE_SERVICE + _OF_EXTENSIONS
EXTENSION_METHODS = [name for page in PAGES for name in page.service_methods]
