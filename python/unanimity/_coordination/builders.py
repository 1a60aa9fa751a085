"""Builds the configured components: cluster node, lock manager, event bus, webhook, tracing.

Nothing is opened here. Invariant: every setting is passed to its component.
`tests/python/configuration/test_config_keys.py` has a case for every key.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from .._base.journal_address import is_postgres_journal
from .._base.log import logger
from .._base.paths import literal_path
from .._config import CoordinationConfig
from .._config.node import check_authentication, cluster_keeps_journal, has_cluster, node_id_of
from .._exceptions import ConfigError

if TYPE_CHECKING:
    from .. import _engine
    from .._backends.consensus.raft import RaftConsensusService
    from .._backends.events import IEventBus
    from .._backends.locks import IDistributedLockManager
    from .._backends.locks.native import NativeLockManager
    from .._observe.tracing import Tracing
    from .._observe.webhook import WebhookAlerting

_TLS = ("certificate", "key", "authority")


def consensus_of(
    config: CoordinationConfig, node_id: str | None = None
) -> RaftConsensusService | None:
    """Create this process's cluster node, or return None if no cluster is configured.

    `node_id` overrides the configured id. Raises ConfigError if the id is unknown.
    """
    consensus = config.consensus
    if not has_cluster(config):
        return None
    this = config.node_id if node_id is None else node_id
    if this is None and not config.cluster_client:
        this = node_id_of(config)
    check_authentication(config)
    from .._backends.consensus.raft import RaftConsensusService

    tls: dict[str, Any] = {name: _path(config, f"tls.{name}") for name in _TLS}
    secret_file = config.setting("secret").through
    return RaftConsensusService(
        this,
        consensus.cluster_nodes,
        consensus.election_timeout_ms,
        consensus.heartbeat_interval_ms,
        data_dir=_path(config, "data_dir"),
        tls=None if None in tls.values() else tls,
        secret=config.secret if secret_file is None else None,
        secret_file=secret_file,
        log_compaction_threshold=consensus.log_compaction_threshold,
        cluster=config.cluster,
        listen=config.listen,
        insecure=config.insecure,
        client=config.cluster_client,
    )


def journal_of(config: CoordinationConfig, node: object = None) -> str | None:
    """Return the configured journal, or None. `node` is a node that the caller passed in."""
    if config.journal is not None:
        return _path(config, "journal")
    if cluster_keeps_journal(config, node):
        return None
    database: str | None = config.database.connection_string
    return _address(database) if database is not None else None


def _path(config: CoordinationConfig, key: str) -> str | None:
    """Return a path. What a variable has put there is literal, whatever it looks like."""
    setting = config.setting(key)
    path: str | None = setting.value
    return path if path is None or setting.where == "argument" else literal_path(path)


def _address(database: str) -> str:
    """Validate a database address, so that it cannot be mistaken for the path of a journal."""
    if is_postgres_journal(database):
        return database
    raise ConfigError(
        "database.connection_string is not a PostgreSQL address",
        hint="use the form postgresql://user:password@host:5432/database",
    )


def lock_manager_of(
    config: CoordinationConfig, consensus: object = None
) -> IDistributedLockManager | None:
    """Create the lock manager, or return None to use the service's default."""
    locks = config.lock_manager
    # A service enforces its own wait limit. This one applies to other users of the manager.
    detection = locks.deadlock_detection
    backend = _backend(config)
    bounds: dict[str, Any] = {"max_wait_time_seconds": detection.max_wait_time_seconds}
    if backend == "raft":
        return _raft_locks(consensus, bounds)
    if backend == "local" and detection.enabled:
        return None
    manager = _NATIVE[backend](config, bounds)
    manager.detects_deadlocks = detection.enabled
    return manager


def _backend(config: CoordinationConfig) -> str:
    locks = config.lock_manager
    if locks.backend is None:
        return "local" if locks.zookeeper.connection_string is None else "zookeeper"
    backend: str = locks.backend
    return backend


def is_shared(config: CoordinationConfig) -> bool:
    """Whether the locks are on a server, where any process can read them."""
    return _backend(config) in ("postgres", "zookeeper")


def _local_locks(config: CoordinationConfig, bounds: dict[str, Any]) -> NativeLockManager:
    from .._backends.locks.managers import LocalLockManager

    return LocalLockManager(**bounds)


def _postgres_locks(config: CoordinationConfig, bounds: dict[str, Any]) -> NativeLockManager:
    from .._backends.locks.managers import PostgresLockManager

    locks = config.lock_manager
    return PostgresLockManager(
        locks.postgres.connection_string or config.database.connection_string,
        session_timeout_ms=locks.postgres.session_timeout_ms,
        detection_interval_seconds=locks.deadlock_detection.detection_interval_seconds,
        connections=locks.postgres.connections,
        **bounds,
    )


def explicit(config: CoordinationConfig, key: str) -> Any:
    """Return the value of a setting, or None if it has its default."""
    setting = config.setting(key)
    return None if setting.where == "default" else setting.value


def postgres_lock_options(config: CoordinationConfig) -> dict[str, Any]:
    """Return the explicit settings for the default lock manager of a PostgreSQL journal.

    `postgres.connection_string` is not among them: all services on a journal share these locks.
    """
    settings = {
        key.rpartition(".")[2]: config.setting(f"lock_manager.{key}")
        for key in (
            "postgres.session_timeout_ms",
            "postgres.connections",
            "deadlock_detection.detection_interval_seconds",
        )
    }
    return {name: it.value for name, it in settings.items() if it.where != "default"}


def _zookeeper_locks(config: CoordinationConfig, bounds: dict[str, Any]) -> NativeLockManager:
    from .._backends.locks.managers import ZooKeeperLockManager

    locks = config.lock_manager
    user, password = locks.zookeeper.user, locks.zookeeper.password
    return ZooKeeperLockManager(
        locks.zookeeper.connection_string,
        locks.zookeeper.lock_root_path,
        locks.zookeeper.session_timeout_ms,
        credentials=None if user is None else (user, password),
        tls_ca=locks.zookeeper.tls_ca,
        tls_cert=locks.zookeeper.tls_cert,
        tls_key=locks.zookeeper.tls_key,
        detection_interval_seconds=locks.deadlock_detection.detection_interval_seconds,
        **bounds,
    )


_NATIVE = {"local": _local_locks, "postgres": _postgres_locks, "zookeeper": _zookeeper_locks}


def _raft_locks(consensus: object, bounds: dict[str, Any]) -> IDistributedLockManager:
    from .._backends.consensus.raft import RaftConsensusService
    from .._backends.locks.raft import RaftLockManager

    if not isinstance(consensus, RaftConsensusService):
        raise ConfigError(
            "lock_manager.backend is raft, but no cluster node is configured",
            hint="set consensus.cluster_nodes and node_id, or pass consensus_service=",
        )
    return RaftLockManager(consensus, **bounds)


def event_bus_of(config: CoordinationConfig, journal: str | None) -> IEventBus | None:
    """Create the event bus, if one is configured. `journal` is the service's journal."""
    bus = config.event_bus
    if bus.backend == "none":
        return None
    from .._backends.events import buses

    if bus.backend == "in_process":
        return buses.InProcessEventBus(queue_size=bus.queue_size)
    if bus.backend == "postgres":
        return buses.PostgresEventBus(bus.url or config.database.connection_string)
    if bus.backend == "nats":
        return buses.NatsEventBus(
            bus.url, stream=bus.stream, partitions=bus.partitions, replicas=bus.replicas
        )
    if has_cluster(config) and config.journal is None and is_postgres_journal(journal or ""):
        # This bus needs a file, even if the cluster's journal is in the database.
        journal = None
    return buses.JournalEventBus(journal or "unanimity.db")


_TRACING_NOT_INSTALLED = (
    "monitoring.distributed_tracing_enabled is true, but opentelemetry-api is not installed, so "
    "no spans are recorded; run pip install 'unanimity[otel]', or set the key to false"
)
_logged_missing: set[str] = set()


def tracing_of(
    config: CoordinationConfig, bridge: _engine.Bridge, stores: Mapping[str, object]
) -> Tracing | None:
    """Set up tracing, or return None if it is disabled or unavailable.

    By default, tracing is enabled only if the application has imported `opentelemetry`. Otherwise
    the spans would go nowhere, and the import would waste time. If tracing is enabled explicitly
    but the package is not installed, a warning is logged once and the service runs without it.
    """
    requested = config.setting("monitoring.distributed_tracing_enabled")
    if not requested.value or (
        requested.where == "default" and "opentelemetry.trace" not in sys.modules
    ):
        return None
    try:
        from .._observe.tracing import Tracing
    except ModuleNotFoundError as error:
        if not (error.name or "").startswith("opentelemetry"):
            raise
        if _TRACING_NOT_INSTALLED not in _logged_missing:
            _logged_missing.add(_TRACING_NOT_INSTALLED)
            logger("unanimity.tracing").warning(_TRACING_NOT_INSTALLED)
        return None
    return Tracing(bridge, config.monitoring.trace_sampling_rate, stores)


def alerting_of(config: CoordinationConfig) -> WebhookAlerting | None:
    """Create the alert webhook, or return None if none is configured."""
    alerts = config.monitoring.alerts
    if alerts.webhook_url is None:
        return None
    from .._observe.webhook import WebhookAlerting

    file = config.setting("monitoring.alerts.webhook_secret").through
    secret = alerts.webhook_secret if file is None else None
    return WebhookAlerting(alerts.webhook_url, secret=secret, secret_file=file)
