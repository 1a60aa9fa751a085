"""Public classes report their 0.1.0 modules, so that every release can read every pickle."""

from __future__ import annotations

import pickle
import subprocess
import sys
from typing import get_type_hints

import pytest

import unanimity
import unanimity.stores

# The module in which each name was first released. The rest are in "_exceptions" and "_types".
MODULES = {
    "_audit.erasure": "Erasure StoreErasure",
    "_audit.report": "Comparison Difference",
    "_stores.listing": "IKeyListing",
    "_alerting": "LogAlerting",
    "_config": "CoordinationConfig ConfigSetting ConfigProblem",
    "_consensus": "IConsensusService",
    "_coordination.projections.sql": "SqlProjection",
    "_event_buses": "InProcessEventBus JournalEventBus PostgresEventBus NatsEventBus",
    "_event_handler": "CoordinationEventHandler",
    "_events": "IEventBus Subscription ParkedEvent",
    "_explain": "CoordinationPlan StorePart",
    "_latency": "Latency LatencyRow StoreLatency",
    "_lock_managers": "LocalLockManager PostgresLockManager ZooKeeperLockManager",
    "_lock_views": "LockTable WaitGraph",
    "_locks": "IDistributedLockManager LockAcquisitionResult LockInfo ActiveLock Deadlock",
    "_metrics": "IMetricsCollector IAlertingService",
    "_metrics_server": "MetricsServer",
    "_participant": "Participant ParticipantOperation",
    "_prometheus": "PrometheusMetrics",
    "_raft": "RaftConsensusService LogEntry",
    "_raft_locks": "RaftLockManager",
    "_raft_views": "ClusterStatus",
    "_records": "CoordinationRecord StoreRecord History RecoveryReport",
    "_saga": "Saga SagaStep",
    "_service": "ICoordinationService CoordinationService",
    "_steps": "StepRecord DeadLetter",
    "_stores": (
        "IStorageStore PrepareRequest PrepareResult CommitResult AbortResult OperationRequest "
        "OperationResult Event"
    ),
    "_stream_records": "Snapshot ProjectionRecord",
    "_timeline": "Timeline TimelineEntry",
    "_transaction": "Transaction",
    "_values": "register_type",
    # Added after 0.1.0.
    "_events.rabbitmq.bus": "RabbitMqEventBus",
    "_history.stuck": "StuckWork",
    "_operate.inspector": "Inspector",
    "memory": "Memory",
    "_watch": "Overview",
    "_webhook": "WebhookAlerting",
}


# 0.1.0 exported the stores only from `unanimity.stores`.
@pytest.mark.parametrize("name", sorted(set(unanimity.__all__) - set(unanimity.stores.__all__)))
def test_a_class_reports_the_module_that_0_1_0_had_it_in(name: str) -> None:
    public = getattr(unanimity, name)
    module = next((module for module, names in MODULES.items() if name in names.split()), None)
    if module is None:
        module = "_exceptions" if issubclass(public, Exception) else "_types"
    assert public.__module__ == f"unanimity.{module}"
    assert pickle.loads(pickle.dumps(public)) is public


def test_a_pickle_finds_its_class_in_a_new_process() -> None:
    script = (
        "import pickle, sys\n"
        "for line in sys.stdin:\n"
        "    module, name = line.split()\n"
        "    found = pickle.loads(f'cunanimity.{module}\\n{name}\\n.'.encode())\n"
        "    import unanimity\n"
        "    assert found is getattr(unanimity, name), name\n"
    )
    lines = [f"{module} {name}" for module, names in MODULES.items() for name in names.split()]
    done = subprocess.run(
        [sys.executable, "-c", script], input="\n".join(lines), capture_output=True, text=True
    )
    assert (done.returncode, done.stderr) == (0, "")


def test_an_instance_survives_a_pickle() -> None:
    row = unanimity.StorePart("orders", "prepared", operations=1)
    assert pickle.loads(pickle.dumps(row)) == row


def test_annotations_of_a_moved_class_are_found() -> None:
    assert get_type_hints(unanimity.LatencyRow)["count"] is int


def test_a_module_that_never_was_is_not_found() -> None:
    with pytest.raises(ModuleNotFoundError, match="_never"):
        __import__("unanimity._never")
