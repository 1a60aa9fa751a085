"""The table of settings. Validation, the JSON schema and the reference page are derived from it.

Invariants: no key is defined twice or is also a section, and no two keys have the same environment
variable.
"""

from __future__ import annotations

from typing import Literal, NamedTuple


class Kind(NamedTuple):
    """The values that a key accepts. Strings must not be empty, and arrays contain strings."""

    type: Literal["boolean", "integer", "number", "string", "array"]
    least: float = 0
    greatest: float = 0
    # The allowed strings. If empty, any string is allowed.
    words: tuple[str, ...] = ()
    # What to mask: the password in an address, or the entire value of a secret.
    secrecy: Literal["address", "secret"] | None = None
    # Whether `null` is a distinct value, rather than equivalent to omitting the key.
    takes_null: bool = False
    # Whether the value says where data or locks live, or is a secret. Such a value is never blank
    # and never a placeholder, because its default would silently be another place, or no secret.
    is_strict: bool = False
    # Whether the value is a path, which a placeholder must not even begin.
    path_in: Literal["files", "zookeeper"] | None = None


class Key(NamedTuple):
    """One setting. If it has no default, `about` describes what happens when it is not set."""

    path: str
    kind: Kind
    about: str
    initial: bool | float | str | None = None

    @property
    def default(self) -> object:
        """The value that is used if no source sets the key."""
        return [] if self.kind.type == "array" else self.initial

    @property
    def variable(self) -> str:
        """The name of the key's environment variable."""
        return PREFIX + self.path.replace(".", "_").upper()

    @property
    def takes_file(self) -> bool:
        """Whether `<key>_file` may name a file that contains the value."""
        return self.kind.secrecy is not None


def _choice(*words: str) -> Kind:
    return Kind("string", words=words, is_strict=True)


PREFIX = "UNANIMITY_"

_YEAR = 365 * 86_400
_BOOL = Kind("boolean")
_TEXT = Kind("string")
_TEXTS = Kind("array")
_PLACE = Kind("string", is_strict=True)
PATH = _PLACE._replace(path_in="files")
_ADDRESS = _PLACE._replace(secrecy="address")
_SECRET = _PLACE._replace(secrecy="secret")
_SECONDS = Kind("number", 0.001, _YEAR)
_MILLISECONDS = Kind("integer", 1, 86_400_000)
_COUNT = Kind("integer", 1, 1_000_000)
_RATE = Kind("number", 0, 1)

TABLE = (
    Key(
        "database.connection_string",
        _ADDRESS,
        "The PostgreSQL database that stores the journal, unless `journal` specifies another "
        "location. The PostgreSQL lock manager and event bus use the same database by default.",
    ),
    Key(
        "database.connection_pool.min_connections",
        Kind("integer", 0, 10_000),
        "The number of journal connections that stay open while idle. At least two always stay "
        "open. If you set no `connection_pool` key, the default does not apply, and only those two "
        "stay open.",
        5,
    ),
    Key(
        "database.connection_pool.max_connections",
        Kind("integer", 3, 10_000),
        "The maximum number of connections that the journal opens to its database.",
        20,
    ),
    Key(
        "database.connection_pool.idle_timeout_seconds",
        _SECONDS,
        "How long a connection in excess of `min_connections` may be idle before it is closed.",
        300,
    ),
    Key(
        "consensus.algorithm",
        _choice("raft", "local"),
        "Where decisions are made: `raft` (the cluster) or `local` (the journal). Default: "
        "`raft` if `cluster_nodes` is set, otherwise `local`.",
    ),
    Key(
        "consensus.cluster_nodes",
        Kind("array", is_strict=True),
        "The initial members of the cluster, each as `host:port` or `id=host:port`. Use the same "
        "list on every node.",
    ),
    Key(
        "consensus.election_timeout_ms",
        _MILLISECONDS,
        "How long a node waits without hearing from a leader before it starts an election.",
        5_000,
    ),
    Key(
        "consensus.heartbeat_interval_ms",
        _MILLISECONDS,
        "How often the leader sends heartbeats. Must be at most half of the election timeout.",
        1_000,
    ),
    Key(
        "consensus.log_compaction_threshold",
        Kind("integer", 1, 1_000_000_000),
        "The number of log entries after which a node replaces them with a snapshot.",
        10_000,
    ),
    Key(
        "lock_manager.backend",
        _choice("zookeeper", "postgres", "raft", "local"),
        "Where locks are stored: on a server, in the cluster (`raft`), or in this process only "
        "(`local`). Default: `zookeeper` if `zookeeper.connection_string` is set; otherwise "
        "locks are shared by all services that use the same journal.",
    ),
    Key(
        "lock_manager.zookeeper.connection_string",
        _PLACE,
        "The ZooKeeper servers as `host:port,host:port`, optionally followed by `/path` for a "
        "chroot.",
    ),
    Key(
        "lock_manager.zookeeper.session_timeout_ms",
        _MILLISECONDS,
        "How long a process may be disconnected from ZooKeeper before it loses its locks.",
        30_000,
    ),
    Key(
        "lock_manager.zookeeper.lock_root_path",
        _PLACE._replace(path_in="zookeeper"),
        "The ZooKeeper node under which locks are created.",
        "/memory_os/locks",
    ),
    Key(
        "lock_manager.deadlock_detection.enabled",
        _BOOL,
        "Whether deadlocks are detected. If disabled, a deadlock lasts until one of the lock "
        "requests times out.",
        True,
    ),
    Key(
        "lock_manager.deadlock_detection.detection_interval_seconds",
        Kind("number", 0.01, _YEAR),
        "How often to check for deadlocks across processes while a lock request is waiting. "
        "Each request is also checked when it starts waiting.",
        10,
    ),
    Key(
        "lock_manager.deadlock_detection.max_wait_time_seconds",
        _SECONDS,
        "The maximum time that any lock request may wait. With the journal's own locks, the "
        "default limits only coordinations.",
        300,
    ),
    Key(
        "timeouts.default_transaction_timeout_seconds",
        _SECONDS,
        "The timeout of a `service.transaction()` that does not specify one.",
        300,
    ),
    Key(
        "timeouts.prepare_phase_timeout_seconds",
        _SECONDS,
        "How long stores may take to vote. Time spent waiting for locks does not count.",
        30,
    ),
    Key(
        "timeouts.commit_phase_timeout_seconds",
        _SECONDS,
        "How long a caller waits for stores to acknowledge a decision. After that, delivery "
        "continues in the background.",
        60,
    ),
    Key(
        "timeouts.lock_acquisition_timeout_seconds",
        _SECONDS,
        'How long a coordination with `consistency_level` "strong" waits for its locks. The '
        "request's timeout or `max_wait_time_seconds` applies instead if it is shorter. For a "
        "service created with no `config` or with a plain mapping, the default is "
        "`prepare_phase_timeout_seconds` if that is longer.",
        30,
    ),
    Key(
        "timeouts.drain_seconds",
        Kind("number", 0, _YEAR),
        "How long `close()` waits for running steps and coordinations. It then cancels async "
        "steps.",
        8,
    ),
    Key(
        "performance.max_concurrent_coordinations",
        _COUNT,
        "The maximum number of coordinations that run concurrently. Others wait in a queue. "
        "A coordination does not count while it only waits, for example for a lock.",
        100,
    ),
    Key(
        "performance.coordination_worker_threads",
        Kind("integer", 1, 1_024),
        "The maximum number of threads that run the synchronous methods of each store. Steps and "
        "event handlers use separate pools of the same size. If this is 1, all stores share their "
        "pools. The Rust engine has two dedicated worker threads, or one if this is 1. For a "
        "service created with no `config` or with a plain mapping, the default is 16.",
        20,
    ),
    Key(
        "performance.batch_size",
        _COUNT,
        "The maximum number of records that the journal writes in one group commit.",
        50,
    ),
    Key(
        "performance.batch_timeout_ms",
        Kind("integer", 0, 60_000),
        "How long the journal may delay a record in order to batch it with others. A record "
        "that a caller is waiting for is never delayed.",
        100,
    ),
    Key(
        "monitoring.metrics_enabled",
        _BOOL,
        "Whether the service collects metrics and reports them to its metrics collector.",
        True,
    ),
    Key(
        "monitoring.distributed_tracing_enabled",
        _BOOL,
        "Whether the service creates OpenTelemetry spans. If not set, spans are created only if "
        "the program has imported OpenTelemetry.",
        True,
    ),
    Key(
        "monitoring.trace_sampling_rate",
        _RATE,
        "The fraction of coordinations that start a new trace when the caller has none. Inside "
        "an existing trace, that trace's sampling decision applies.",
        0.1,
    ),
    Key(
        "monitoring.alerts.high_failure_rate_threshold",
        _RATE,
        "The fraction of coordinations that may fail within `window_seconds` before an alert is "
        "sent.",
        0.05,
    ),
    Key(
        "monitoring.alerts.high_latency_threshold_ms",
        Kind("number", 1, _YEAR * 1_000),
        "How long a coordination may take, from acceptance to completion, before it counts as "
        "slow. An alert is sent when more than 5% of those within `window_seconds` are slow.",
        5_000,
    ),
    Key(
        "monitoring.alerts.deadlock_rate_threshold_per_hour",
        Kind("number", 0, 1e9),
        "The number of deadlocks that may occur within an hour before an alert is sent.",
        10,
    ),
    Key(
        "monitoring.alerts.enabled",
        _BOOL,
        'Whether the alert rules are evaluated. "Manual intervention required" is always reported.',
        True,
    ),
    Key(
        "monitoring.alerts.in_doubt_age_threshold_seconds",
        _SECONDS,
        "How long a coordination may be in doubt before an alert is sent.",
        60,
    ),
    Key(
        "monitoring.alerts.undelivered_age_threshold_seconds",
        _SECONDS,
        "How long a decision may remain undelivered to a store before an alert is sent.",
        300,
    ),
    Key(
        "monitoring.alerts.parked_age_threshold_seconds",
        _SECONDS,
        "How long work may stay parked after its first alert before another alert is sent.",
        900,
    ),
    Key(
        "monitoring.alerts.backlog_age_threshold_seconds",
        _SECONDS,
        "How long a run or a step may wait in a queue before an alert is sent.",
        900,
    ),
    Key(
        "monitoring.alerts.member_gone_threshold_seconds",
        _SECONDS,
        "How long a cluster node may fail to respond to the leader before an alert is sent.",
        60,
    ),
    Key(
        "monitoring.alerts.certificate_expiry_threshold_days",
        Kind("number", 0, 3_650),
        "An alert is sent when a certificate expires within this number of days.",
        14,
    ),
    Key(
        "monitoring.alerts.window_seconds",
        _SECONDS,
        "The period over which failed and slow coordinations are counted.",
        300,
    ),
    Key(
        "monitoring.alerts.minimum_samples",
        _COUNT,
        "The number of coordinations that must finish within `window_seconds` before the "
        "failure rate and the latency are checked.",
        20,
    ),
    Key(
        "monitoring.alerts.evaluation_interval_seconds",
        _SECONDS,
        "How often the alert rules are evaluated.",
        10,
    ),
    Key(
        "monitoring.alerts.resolve_after_seconds",
        _SECONDS,
        "How long the cause of an alert must be absent before the alert is reported as resolved.",
        300,
    ),
    Key(
        "monitoring.alerts.repeat_interval_seconds",
        _SECONDS,
        "How often an alert is repeated while its cause persists.",
        14_400,
    ),
    Key(
        "monitoring.alerts.webhook_url",
        _SECRET,
        "The URL to which alerts are posted as JSON. If not set, alerts are logged. The "
        "`alerting_service=` argument takes precedence.",
    ),
    Key(
        "monitoring.alerts.webhook_secret",
        _SECRET,
        "The secret used to sign requests to `webhook_url`.",
    ),
    Key(
        "control.enabled",
        _BOOL,
        "Whether the process accepts commands from the CLI on a local socket, which only the "
        "user running the process can open. The socket is next to the journal, or in the node's "
        "`data_dir`.",
        True,
    ),
    Key(
        "control.listen",
        _TEXT,
        "The address at which the console, `/live`, `/ready` and `/metrics` are served over "
        "HTTP: `host:port`, or just a port to accept local connections only.",
    ),
    Key(
        "control.token",
        _SECRET,
        "The token that a browser or program must present to use the console at "
        "`control.listen`: at least 16 characters. If not set, only `/live`, `/ready` and "
        "`/metrics` are served.",
    ),
    Key(
        "control.read_token",
        _SECRET,
        "Like `control.token`, but grants read-only access.",
    ),
    Key(
        "control.host_names",
        _TEXTS,
        "The host names that browsers use to reach `control.listen`, such as the name of a "
        "proxy. IP addresses, `localhost` and the host in `control.listen` are always allowed.",
    ),
    Key(
        "journal",
        PATH._replace(secrecy="address"),
        "Where decisions are stored: a path, `memory:`, or `postgresql://...`. If you do not set "
        "this, and a cluster has `data_dir` set to a directory, the cluster stores the journal. "
        "Otherwise `database.connection_string` is used, if it is set. Failing that, the cluster "
        "stores the journal if there is one, and otherwise the file `unanimity.db` does.",
    ),
    Key(
        "journal_values_max_bytes",
        Kind("integer", 1, 1 << 30),
        "The maximum size of a value that the journal stores for a two-phase commit. For a "
        "larger string, array, list of numbers or bytes value, it stores only the length and "
        "the SHA-256 digest. If not set, all values are stored in full.",
    ),
    Key(
        "node_id",
        _TEXT,
        "The entry of `consensus.cluster_nodes` that this process runs. Use `host:port` if the "
        "list has no ids. Default: the only entry, or the only one that matches this machine's "
        "host name.",
    ),
    Key(
        "cluster_client",
        _BOOL,
        "Whether this process runs no node, and uses the nodes of other machines. It needs no "
        "`node_id`, but the journal and the locks must be outside the cluster.",
        False,
    ),
    Key(
        "cluster",
        _PLACE,
        "The name of the cluster. Nodes and data from a cluster with a different name are "
        "rejected.",
        "unanimity",
    ),
    Key(
        "data_dir",
        PATH,
        "The directory that stores this node's log. Default: a subdirectory of `unanimity-raft` "
        "in the working directory. `memory:` keeps the log in memory, and is only for tests.",
    ),
    Key(
        "listen",
        _TEXT,
        "The `host:port` on which this node listens, if it differs from the address in "
        "`cluster_nodes`.",
    ),
    Key(
        "secret",
        _SECRET,
        "The shared secret with which cluster nodes authenticate each other and encrypt their "
        "traffic: at least 16 bytes, and the same on every node. Alternatively, use `tls`.",
    ),
    Key("tls.certificate", PATH, "The path of this node's certificate (PEM)."),
    Key("tls.key", PATH, "The path of the certificate's private key (PEM)."),
    Key(
        "tls.authority",
        PATH,
        "The path of the CA certificate that signs the certificates of all nodes (PEM).",
    ),
    Key(
        "insecure",
        _BOOL,
        "Whether a cluster without `secret` or `tls` may listen on non-loopback addresses.",
        False,
    ),
    Key(
        "event_bus.backend",
        _choice("none", "in_process", "journal", "postgres", "nats"),
        "How events are transported: in this process's memory, through a file next to the "
        "journal, through PostgreSQL, or through NATS.",
        "none",
    ),
    Key(
        "event_bus.url",
        _ADDRESS,
        "The NATS servers, or the PostgreSQL database if it differs from "
        "`database.connection_string`.",
    ),
    Key(
        "event_bus.queue_size",
        Kind("integer", 1, 1 << 31),
        "The maximum number of events that may be queued for one group in this process.",
        10_000,
    ),
    Key("event_bus.stream", _PLACE, "The name of the NATS stream.", "UNANIMITY"),
    Key(
        "event_bus.partitions",
        Kind("integer", 1, 1 << 31),
        "The number of partitions in the NATS stream. It cannot be changed after the stream is "
        "created.",
        16,
    ),
    Key(
        "event_bus.replicas",
        Kind("integer", 1, 5),
        "The number of servers in a NATS cluster that store the stream.",
        1,
    ),
    Key(
        "lock_manager.zookeeper.user",
        _PLACE,
        "The ZooKeeper user that owns the lock nodes; requires `password`. Other users cannot "
        "access the nodes.",
    ),
    Key(
        "lock_manager.zookeeper.password",
        _SECRET,
        "The password of `user`, for ZooKeeper's digest authentication.",
    ),
    Key(
        "lock_manager.zookeeper.tls_ca",
        PATH,
        "For TLS: the path of the CA certificates that sign the servers' certificates (PEM). If "
        "not set, prefix the servers with `tls://` to use TLS with the system's trusted CAs.",
    ),
    Key(
        "lock_manager.zookeeper.tls_cert",
        PATH,
        "For TLS: the path of the client certificate (PEM).",
    ),
    Key(
        "lock_manager.zookeeper.tls_key",
        PATH,
        "For TLS: the path of the certificate's private key (PEM), unless `tls_cert` contains it.",
    ),
    Key(
        "lock_manager.postgres.connection_string",
        _ADDRESS,
        "The database that stores the locks, if it differs from `database.connection_string`. It "
        "is used only if `backend` is `postgres`.",
    ),
    Key(
        "lock_manager.postgres.session_timeout_ms",
        Kind("integer", 300, 86_400_000),
        "How long a process may be disconnected from PostgreSQL before it loses its locks.",
        10_000,
    ),
    Key(
        "lock_manager.postgres.connections",
        Kind("integer", 1, 64),
        "The number of connections that the lock manager uses for lock requests.",
        2,
    ),
    Key(
        "performance.max_queued_coordinations",
        _COUNT,
        "The maximum number of coordinations that may wait in the queue. Further requests are "
        "rejected.",
        10_000,
    ),
    Key(
        "recovery.recovery_interval_seconds",
        _SECONDS,
        "How often a service checks for coordinations left by dead processes.",
        1,
    ),
    Key(
        "recovery.orphan_interval_seconds",
        _SECONDS,
        "How long to wait before rolling back prepared work that has no record in the journal.",
        60,
    ),
    Key(
        "retention.finished_days",
        Kind("number", 1e-6, 365_000, takes_null=True),
        "The number of days for which finished coordinations are kept. `null` keeps them forever. "
        "The journal records the value that a service last set explicitly. A service or a command "
        "that sets none uses that value, but at least 30 days.",
        30,
    ),
    Key(
        "retention.marker_days",
        Kind("number", 0, 365),
        "The number of days for which stores keep the markers of their commits, so that a journal "
        "that has lost records repeats nothing. With 0, the service keeps none, and does not "
        "search its stores for lost commits.",
        2,
    ),
    Key(
        "retention.retention_interval_seconds",
        _SECONDS,
        "How often finished coordinations that are past their retention period are deleted. The "
        "time adds up across restarts of the services, and starts again after a restore or an "
        "upgrade.",
        3_600,
    ),
)

KEYS = {key.path: key for key in TABLE}
