"""What is measured: the workloads, their subjects, and the goals. Data only.

The first subject of a workload is ours; the others are its peers, which alternate with it. A goal
is either a rate relative to a peer, for each number of callers, or a limit on one figure. A goal
that was set as an absolute rate is written as a ratio if the peer's rate was known.
"""

from __future__ import annotations

from dataclasses import dataclass, field

CALLERS = (1, 16, 64)
PEERS = "bench-peers-venv"
CLIENTS = "clients-venv"


@dataclass(frozen=True)
class Subject:
    """One program that is measured: its name and the module that runs it."""

    name: str
    module: str
    how: str
    """How it is set up, for the page; empty if the name and the workload's note say it all."""
    sweeps: bool = False
    """Whether one run gives the rows of all numbers of callers."""
    per_round: bool = True
    """Whether it is run in every round, or once, because it takes its own median."""
    server: str = ""
    """The server that it needs, if the subjects of its workload need different ones."""
    environment: str = ""
    """Its virtual environment in `target`, if it needs one that `make bench-peers` installs."""


@dataclass(frozen=True)
class Workload:
    """A workload, its subjects and its goals."""

    name: str
    title: str
    subjects: tuple[Subject, ...]
    callers: tuple[int, ...] = CALLERS
    count: int = 0
    server: str = ""
    """The server that all subjects need: one that `run.py` can start, such as "accounts" or
    "zookeeper".
    """
    journal: str = "file"
    """The kind of journal, for cases that support several."""
    relative_goals: dict[str | tuple[str, str], dict[int, float]] = field(default_factory=dict)
    """The minimum multiple of a peer's rate, by peer and number of callers. It applies to the first
    subject, unless the key is a pair of subject and peer.
    """
    limits: dict[tuple[str, str], float] = field(default_factory=dict)
    """The upper limits, by subject and figure."""
    rates: dict[tuple[str, int], float] = field(default_factory=dict)
    """The minimum rate per second on any machine, by subject and number of callers."""
    warm_up: float = 0.5
    """The minimum, in seconds. Pools must have opened their connections by then."""
    note: str = ""
    """The setup that all subjects share, and anything else needed to interpret the figures."""


_OURS = "unanimity"
_SAGA = "saga"
_WORKFLOW = "workflow"
_TWO_PUTS = "transaction"
_SAGA_REQUEST = "saga, as a request"
_TWO_PUTS_REQUEST = "transaction, as a request"
_DBOS = "DBOS"
_TRANSACTION = "unanimity, the transaction alone"
_ASYNCPG = "asyncpg, one message, no log"
_SQLALCHEMY = "SQLAlchemy twophase"
_IN_TURN = "asyncpg, one request after the other"
_PLAIN_WRITES = "two plain writes"
_ALONE = "without coordination"
_BY_HAND = "by hand"
_SHARED = "unanimity, PostgreSQL journal"
_KAZOO = "kazoo"
_FILE = "plain Python, appended file"
_ORIGINAL = "original design, not durable"
_RESTATE = "Restate"
_ETCD = "etcd, aetcd"

_ON_EVERY_JOURNAL = (
    Subject(_SAGA, "cases.w1", ""),
    Subject(_WORKFLOW, "cases.w1", ""),
    Subject(_TWO_PUTS, "cases.two_puts", ""),
)
_FLOOR_GOALS = {1: 0.7, 64: 0.5}
_QUEUED_AND_NOT = (Subject("queued workflow", "cases.w1", ""), Subject(_WORKFLOW, "cases.w1", ""))
_VALUES = {
    "order": "a pydantic model with five lines, about 280 bytes as JSON",
    "number": "",
    "embedding": "a list of 1,536 floats",
    "order, failing step": "the last step raises an error, which the workflow handles",
    "order, separate worker": "`unanimity worker` executes the runs in another process",
}
_WITH_VALUES = tuple(Subject(name, "cases.order", how) for name, how in _VALUES.items())
_LARGE_VALUES = {
    "agent": "each of 30 steps receives the conversation, and adds a message of 2 kB",
    "agent, extra field": "the messages are nested pydantic models with an undeclared field",
    "agent, 300 steps": "",
    "embedding": "a step returns 1,536 floats, and another receives them",
    "ingestion": "the same with 100 embeddings, for a document of 100 kB",
    "upload": "the argument is 1 MB of random bytes, which two steps receive",
}


def _beside_dbos(name: str, how: str) -> list[Subject]:
    # One agent is enough to show that DBOS gains nothing from lz4 with short messages.
    systems = (_DBOS,) if name.startswith("agent, ") else (_DBOS, "DBOS with lz4")
    peers = (f"{system}, {name}" for system in systems)
    apart = (Subject(it, "cases.large_values_dbos", "", environment=PEERS) for it in peers)
    return [Subject(name, "cases.large_values", how), *apart]


def _at_scale(setups: dict[str, str]) -> tuple[Subject, ...]:
    return tuple(
        Subject(name, "cases.workflow_scale", how, per_round=False) for name, how in setups.items()
    )


_CELLS = {
    "": ("", "a key per caller"),
    "hot": (", one key", "one key"),
    "new": (", new keys", "a new key for every request"),
    "follower": (", at a follower", "a key per caller, at a Raft follower"),
    "spread": (", three processes", "one key, with callers in three processes"),
}
"""What each cell of a deployment adds to the names of its subjects, and to its title."""


def _deployment(layout: str, cell: str, goals: dict[int, float | None]) -> Workload:
    is_full, (suffix, keys) = layout == "full", _CELLS[cell]
    servers = "PostgreSQL, ZooKeeper and Raft" if is_full else "PostgreSQL"
    role = "is a follower among" if cell == "follower" else "leads"
    locks = "kazoo's `Lock`" if is_full else "advisory locks"
    setups = {
        _OURS: f"the service's node {role} three Raft nodes" if is_full else "",
        _BY_HAND: f"asyncpg runs three statements on a pool of 20 connections, under {locks}",
    }
    cpu = " The CPU time includes all Raft nodes, but not ZooKeeper." if is_full else ""
    if is_full:
        setups["tuned"] = (
            "asyncpg writes the records of all callers with one statement, on one connection. The "
            "lock requests are pipelined on one ZooKeeper session, and are sent together with the "
            "begin record. Callers do not wait for the last record, or for the release"
        )
        setups["tuned, with Raft"] = (
            "the same, but it also proposes each decision to three Raft nodes, while it writes it"
        )
    peer = ("tuned" if is_full else _BY_HAND) + suffix
    return Workload(
        f"deployment-{layout}{cell and '-'}{cell}",
        f"`coordinate_transaction` on {servers}, {keys}",
        tuple(Subject(name + suffix, "cases.deployment", how) for name, how in setups.items()),
        callers=tuple(goals),
        server="database and zookeeper" if is_full else "database",
        relative_goals={peer: {callers: it for callers, it in goals.items() if it}},
        warm_up=2,
        note="A transaction increments a key in two Python stores. The scripts do not recover "
        f"after a crash. Their locks end with their process, and have no fencing tokens.{cpu}",
    )


WORKLOADS = (
    _deployment("full", "", {1: 0.7, 64: 1.2}),
    _deployment("full", "hot", {64: 1.5}),
    _deployment("full", "new", {1: 0.5, 64: 1.1}),
    _deployment("full", "follower", {1: None, 64: None}),
    _deployment("full", "spread", {64: None}),
    _deployment("postgres", "", {1: 0.9, 64: 3}),
    _deployment("postgres", "hot", {64: 1.5}),
    _deployment("postgres", "new", {1: 0.7, 64: 2.5}),
    _deployment("postgres", "spread", {64: None}),
    Workload(
        "deployment-types",
        "The five coordination types on PostgreSQL, ZooKeeper and Raft",
        tuple(
            Subject(name, "cases.deployment_types", how)
            for name, how in {
                "two-phase commit": "one operation in each of two stores",
                "orchestrated saga": "three steps in two stores",
                "choreographed saga": "the same steps, which any of the services may execute",
                "event sourcing": "one event with an expected version. The caller waits for a "
                "projection that runs in its process",
                "event sourcing, remote projection": "another service runs the projection. This "
                "is the case for two of the three services",
                "eventual consistency": "one operation in each of two stores. The caller waits "
                "for both",
            }.items()
        ),
        callers=(1, 64),
        server="database and zookeeper",
        relative_goals={("choreographed saga", "orchestrated saga"): {1: 0.7, 64: 0.7}},
        warm_up=1,
        note="Three processes each run a service and a Raft node, and the callers are in the "
        'leader. Each caller has a separate key or stream, and requests "strong" consistency. The '
        "Python stores only count their calls. The CPU time is that of all three processes; the "
        "server's is PostgreSQL's, without ZooKeeper's.",
    ),
    Workload(
        "append",
        "Appending an event to a stream in PostgreSQL",
        (
            Subject(
                _OURS,
                "cases.deployment_types",
                'one service runs requests with "eventual" consistency. It also feeds a '
                "projection, for which the callers do not wait, and which may fall behind",
            ),
            Subject(
                "eventsourcing",
                "cases.append_eventsourcing",
                "that package's `Application.save`, with a thread per caller, a pool of up to 20 "
                "connections, and no projection. The aggregates stay in memory. Each append locks "
                "the table, so that positions are in commit order, as unanimity's are",
                environment=PEERS,
            ),
            Subject(
                "eventsourcing, functions",
                "cases.append_eventsourcing",
                "the same with `POSTGRES_ENABLE_DB_FUNCTIONS`, which appends with one statement, "
                "and without the table's lock",
                environment=PEERS,
            ),
        ),
        callers=(1, 64),
        server="database",
        relative_goals={"eventsourcing, functions": {1: 0.7, 64: 5}},
        note="Each caller has a separate stream, and both systems check its expected version.",
    ),
    Workload(
        "catch-up",
        "A projection into PostgreSQL catches up with 100,000 events",
        (
            Subject(
                _OURS, "cases.catch_up", "a new `SqlProjection`, with the journal in PostgreSQL"
            ),
            Subject(
                "eventsourcing",
                "cases.catch_up_eventsourcing",
                "that package's `ProjectionRunner`, with a `PostgresTrackingRecorder`, which "
                "commits each event with its position",
                environment=PEERS,
            ),
        ),
        callers=(1,),
        count=100_000,
        server="database",
        relative_goals={"eventsourcing": {1: 2.0}},
        note="Each event adds an amount to one of 1,000 balances, with one statement.",
    ),
    Workload(
        "order",
        "Workflows with typical values, on a journal in a file",
        (
            *_WITH_VALUES,
            Subject(
                "Restate, order",
                "cases.w1_restate",
                "one node with default settings and fsync. Hypercorn serves the handler, and "
                "callers use aiohttp",
                server="restate",
                environment=PEERS,
            ),
        ),
        callers=(1, 64),
        relative_goals={"number": {64: 0.5}, "Restate, order": {1: 6, 64: 8}},
        note="Each of three steps receives the value and returns it. A caller starts a run, and "
        "waits for its result.",
    ),
    Workload(
        "order-postgres",
        "Workflows with typical values, on a journal in PostgreSQL",
        (
            *_WITH_VALUES,
            Subject(
                "DBOS, order",
                "cases.w1_dbos",
                "async steps, with the default pool of 20 connections",
                environment=PEERS,
            ),
            Subject(
                "absurd, order",
                "cases.w1_absurd",
                "four connections spawn tasks, and four work on them, in one process. A caller is "
                "woken without polling, and does not read the result",
                environment=PEERS,
            ),
        ),
        callers=(1, 64),
        server="database",
        journal="postgres",
        relative_goals={"DBOS, order": {1: 4, 64: 8}},
    ),
    Workload(
        "large-values",
        "Conversations, embeddings and documents, on a journal in PostgreSQL",
        tuple(it for name, how in _LARGE_VALUES.items() for it in _beside_dbos(name, how)),
        callers=(1,),
        server="database",
        journal="postgres",
        note="Both systems have a pool of three connections. The journal uses lz4 automatically; "
        "DBOS does if you set `default_toast_compression` on the server.",
    ),
    Workload(
        "vectors",
        "400 vectors in one transaction",
        tuple(
            Subject(name, "cases.vector_batch", how, environment=CLIENTS)
            for name, how in {
                _OURS: "a transaction puts them into a `ChromaStore`",
                "Chroma alone": "one `upsert`",
            }.items()
        ),
        callers=(1,),
        count=400,
        limits={(_OURS, "added_mb"): 60},
        note="Each run writes one batch to an embedded Chroma. A vector is a list of 1,536 floats.",
    ),
    Workload(
        "w1",
        "A journal in a file",
        (
            Subject(
                _SAGA,
                "cases.w1",
                "a `Saga` calls three async operations of one `Participant`, and each operation "
                "has a compensation. Each step is recorded on disk before it runs, and its result "
                "is recorded before the next step starts",
            ),
            Subject(_SAGA_REQUEST, "cases.w1", "the same, as a hand-built `CoordinationRequest`"),
            Subject(
                "saga, step functions",
                "cases.w1",
                "the steps are added with `bind(...)`, so their values are checked and converted",
            ),
            Subject(_WORKFLOW, "cases.w1", "a workflow function calls the three steps"),
            Subject(
                _TWO_PUTS,
                "cases.two_puts",
                "a `service.transaction()` block locks a key in each of two `MemoryStore`s, and "
                "changes them with `tx.on(...)`",
            ),
            Subject(_TWO_PUTS_REQUEST, "cases.two_puts", "the same, as a hand-built request"),
            Subject(
                "DBOS, SQLite",
                "cases.w1_dbos",
                "an async workflow runs three async steps, and DBOS records each step after it "
                "has run. SQLite runs with synchronous=FULL in WAL mode, which is faster than its "
                "default mode. The pool has 20 connections, which is the DBOS default",
                environment=PEERS,
            ),
            Subject(
                _RESTATE,
                "cases.w1_restate",
                "a handler runs three `run_typed` steps. The handler is served by hypercorn, as "
                "Restate's documentation recommends, and callers reach it through Restate's "
                "ingress with aiohttp. The server is a single node with default settings and "
                "fsync",
                server="restate",
                environment=PEERS,
            ),
        ),
        callers=(1, 64),
        relative_goals={
            _SAGA_REQUEST: {1: 0.85, 64: 0.85},
            (_TWO_PUTS, _TWO_PUTS_REQUEST): {1: 0.85, 64: 0.85},
            _RESTATE: {1: 6.2, 64: 20},
            (_WORKFLOW, _RESTATE): {64: 10},
        },
        note="The journal updates its tables in the background, so sustained rates are lower.",
    ),
    Workload(
        "w1-postgres",
        "A journal in PostgreSQL",
        (
            *_ON_EVERY_JOURNAL,
            Subject(
                "5 inserts",
                "cases.floors",
                "asyncpg commits single rows one after the other, on up to 32 connections. The "
                "caller of a saga waits for five writes: its lock, its begin, and the result of "
                "each step",
            ),
            Subject(
                "3 inserts",
                "cases.floors",
                "the caller of a transaction waits for its locks, its begin and its decision",
            ),
            Subject(_DBOS, "cases.w1_dbos", "as in `w1`, but over psycopg", environment=PEERS),
            Subject(
                "absurd",
                "cases.w1_absurd",
                "each async task runs three steps, using the absurd 0.5.0 schema. Workers use up "
                "to 4 connections, with up to 4 tasks on each, and up to 4 more connections are "
                "used to spawn tasks. Callers and workers share a process, and wake each other "
                "without polling",
                environment=PEERS,
            ),
        ),
        callers=(1, 64),
        server="database",
        journal="postgres",
        relative_goals={
            "5 inserts": _FLOOR_GOALS,
            (_TWO_PUTS, "3 inserts"): _FLOOR_GOALS,
            (_WORKFLOW, _DBOS): {1: 4, 64: 25},
        },
    ),
    Workload(
        "w1-cluster",
        "A journal in a cluster of three nodes",
        (
            *_ON_EVERY_JOURNAL,
            Subject("5 proposals", "cases.floors", "bare Raft proposals, one after the other"),
            Subject("3 proposals", "cases.floors", ""),
            Subject(_RESTATE, "cases.w1_restate", "one node", server="restate", environment=PEERS),
        ),
        callers=(1, 64),
        journal="cluster",
        relative_goals={
            "5 proposals": _FLOOR_GOALS,
            (_TWO_PUTS, "3 proposals"): _FLOOR_GOALS,
            (_WORKFLOW, _RESTATE): {1: 2, 64: 10},
        },
        note="The service's node is the leader. The other two are processes whose CPU time is not "
        "counted.",
    ),
    Workload(
        "processes",
        "Workflows in several processes on one journal in PostgreSQL",
        tuple(
            Subject(name, "cases.processes", "")
            for name in ("1 process", "4 processes", "4 processes, queued")
        ),
        callers=(16,),
        server="database",
        journal="postgres",
        relative_goals={("4 processes, queued", "4 processes"): {16: 0.6}},
        note="Each process has the given number of callers. The rate is their sum.",
    ),
    Workload(
        "workers",
        "Blocking steps in several workers, on a journal in PostgreSQL",
        tuple(Subject(name, "cases.workers", "") for name in ("1 worker", "4 workers")),
        callers=(1,),
        server="database",
        journal="postgres",
        relative_goals={("4 workers", "1 worker"): {1: 3.5}},
        note="Another process has queued a backlog of runs. Each has one synchronous step that "
        "blocks for 50 ms, and the queue has `max_per_process=1`.",
    ),
    Workload(
        "workflow-step",
        "A transaction over two PostgreSQL databases as a workflow step",
        (
            Subject(
                "unanimity, in a workflow",
                "cases.workflow_step",
                "each workflow run executes 20 consecutive `durable.transaction()` blocks over "
                "two `PostgresStore`s. The figures are per transaction",
            ),
            Subject(
                _TRANSACTION,
                "cases.workflow_step",
                "each transaction over the two `PostgresStore`s runs in a `service.transaction()` "
                "block, outside any workflow",
            ),
        ),
        callers=(1, 16),
        server="accounts",
        relative_goals={_TRANSACTION: {1: 0.9, 16: 0.9}},
    ),
    Workload(
        "workflow-replay",
        "Replaying a workflow run of 10,000 steps",
        (
            Subject(
                "steps in a row",
                "cases.workflow_replay",
                "the workflow runs its steps sequentially. The rate is the number of steps "
                "replayed per second, timed from service startup until the workflow function has "
                "caught up, so it includes reading the journal. The slowdown compares the last "
                "1,000 steps of the original execution with the first 1,000",
            ),
            Subject(
                "ten branches",
                "cases.workflow_replay",
                "the steps are divided among ten concurrent tasks of one run",
            ),
            Subject(
                "steps in a row, replay alone",
                "cases.workflow_replay",
                "the timing starts when the journal's records are already in memory",
            ),
            Subject(
                "ten branches, replay alone",
                "cases.workflow_replay",
                "",
            ),
        ),
        callers=(1,),
        count=10_000,
        rates={
            (f"{name}{how}", 1): rate
            for name, rate in (("steps in a row", 50_000), ("ten branches", 25_000))
            for how in ("", ", replay alone")
        },
        limits={("steps in a row", "slowdown"): 1.2},
    ),
    Workload(
        "workflow-message",
        "A message to a workflow run in another process",
        (
            Subject(
                _OURS,
                "cases.workflow_message",
                "two processes share a journal file. The time runs from the call of `send` until "
                "the step that follows `receive` has started",
            ),
        ),
        callers=(1,),
        limits={(_OURS, "p50_us"): 20_000},
    ),
    Workload(
        "workflow-space",
        "The journal's size after one workflow run",
        (
            Subject(
                "agent",
                "cases.workflow_space",
                "each of 600 steps receives all earlier messages, and returns one of 1 KB",
                per_round=False,
            ),
            Subject(
                "pipeline",
                "cases.workflow_space",
                "each of 50 steps receives and returns the same 1 MB",
                per_round=False,
            ),
        ),
        callers=(1,),
        limits={("agent", "mib"): 5, ("pipeline", "mib"): 5},
    ),
    Workload(
        "workflow-asleep",
        "Starting a service with a million suspended runs",
        (
            Subject(
                _OURS,
                "cases.workflow_asleep",
                "a file journal is filled with copies of one suspended run. The benchmark "
                "measures the duration of `start()`, and the peak memory use until one run has "
                "been woken",
                per_round=False,
            ),
        ),
        callers=(1,),
        count=1_000_000,
        limits={(_OURS, "seconds"): 2.0, (_OURS, "memory_mib"): 200},
    ),
    Workload(
        "workflow-queue",
        "Workflow runs in a queue, on a journal in a file",
        _QUEUED_AND_NOT,
        callers=(1, 64),
        relative_goals={_WORKFLOW: {1: 0.7, 64: 0.7}},
        note="The workflow is that of `w1`. Its queue has all three limits, set so high that they "
        "hold no caller back.",
    ),
    Workload(
        "workflow-queue-postgres",
        "The same queue on a journal in PostgreSQL",
        (
            *_QUEUED_AND_NOT,
            Subject(
                "DBOS queue",
                "cases.w1_dbos",
                "the queue has a global concurrency limit and a rate limit. The queue and the "
                "callers poll every 50 ms, instead of the default of one second",
                environment=PEERS,
            ),
        ),
        callers=(1, 64),
        server="database",
        journal="postgres",
        relative_goals={_WORKFLOW: {1: 0.65, 64: 0.65}},
    ),
    Workload(
        "workflow-scale",
        "Long queues, many children and many generations",
        _at_scale(
            {
                "10,000 queued runs": "one tenant fills a blocked queue with 64 slots, which is "
                "then drained. The run of a second tenant must get the first free slot",
                "100,000 queued runs": "",
                "10,000 children": "one `durable.map` with a window of 64",
                "100,000 children": "",
                "1,000 generations": "each has one step with a result of 1 KB",
                "10,000 generations": "",
                "a year of a schedule": "it must fire at 02:30 in Berlin on every day, through "
                "`skip_time`, both clock changes and eleven restarts",
            }
        ),
        callers=(1,),
        count=100_000,
        limits={("10,000 generations", "mib"): 5},
        note="The last two columns are the size of the journal file afterwards, and the part of it "
        "that is in use. The rest has held dropped records during a burst, and is reused.",
    ),
    Workload(
        "workflow-idle",
        "Idle queues and schedules",
        _at_scale({"one of each": "", "1,000 of each": ""}),
        callers=(1,),
        count=1_000,
        server="database",
        journal="postgres",
        note="The count is that of the transactions per second in the journal's database.",
    ),
    Workload(
        "workflow-stream",
        "A published value for a reader in another process",
        _at_scale({_OURS: "the median delay of 200 values, through a journal file"}),
        callers=(1,),
        limits={(_OURS, "ms"): 10},
    ),
    Workload(
        "w3",
        "Two-phase commit over two plain Python stores",
        (
            Subject(
                _OURS,
                "cases.w3",
                "the stores have async methods, stage their changes in a dict, and can list their "
                "prepared transactions. Only one journal uses these stores, so the caller waits "
                "only for the decision record to be written",
            ),
            Subject(
                "unanimity, stores cannot list",
                "cases.w3",
                "the stores do not implement `list_prepared_transactions`, so the caller waits "
                "for two sequential durable writes: the begin record and the decision record",
            ),
            Subject(
                _ORIGINAL,
                "cases.w3",
                "the coordinator is written in plain asyncio, has no event bus, and writes "
                "nothing to disk. It creates a task and uses `wait_for` for each call to a store",
            ),
            Subject(
                "original design, commit each",
                "cases.w3",
                "the plain asyncio coordinator saves each decision with a separate `sqlite3` "
                "commit (WAL, synchronous=FULL). The commit runs on the event loop's thread",
            ),
            Subject(
                "original design, group commit",
                "cases.w3",
                "the plain asyncio coordinator passes its decisions to a thread, which commits "
                "them to SQLite in batches",
            ),
        ),
        relative_goals={_ORIGINAL: {1: 4_000 / 21_000, 16: 25_000 / 26_000, 64: 35_000 / 27_000}},
    ),
    Workload(
        "w3n",
        "Two-phase commit over two native MemoryStores",
        (
            Subject(
                _OURS,
                "cases.w3n",
                "each transaction changes two `MemoryStore`s",
            ),
            Subject(
                _ORIGINAL,
                "cases.w3",
                "the plain asyncio coordinator of workload `w3` changes two plain Python stores, "
                "and writes nothing to disk",
            ),
        ),
        relative_goals={_ORIGINAL: {1: 4_500 / 21_000, 16: 40_000 / 26_000, 64: 80_000 / 27_000}},
    ),
    Workload(
        "w2",
        "Two-phase commit over two PostgreSQL databases",
        (
            Subject(
                _OURS,
                "cases.w2",
                "each transaction updates a row in each of two `PostgresStore`s. The stores have "
                "`max_connections` set to 16, or to 2 when there is only one caller",
            ),
            Subject(
                _SHARED,
                "cases.w2",
                "the stores are set up as for **unanimity**, but the journal is stored in a "
                "schema in the first of the two databases",
            ),
            Subject(
                _ASYNCPG,
                "cases.w2",
                "each caller sends BEGIN, UPDATE and PREPARE TRANSACTION in one simple-query "
                "message, and then sends COMMIT PREPARED. Each message goes to both databases "
                "concurrently, over pooled pairs of connections. There is no coordinator log, "
                "so a transaction that crashes between the two phases cannot be resolved",
            ),
            Subject(
                _SQLALCHEMY,
                "cases.w2",
                "an `AsyncSession(twophase=True)` uses two asyncpg engines, with at most 16 "
                "connections each. The session calls the databases sequentially, and keeps no "
                "coordinator log",
            ),
        ),
        server="accounts",
        warm_up=1.5,
        relative_goals={
            # Regression limits: the peer keeps no log, so matching it would cost a guarantee.
            _ASYNCPG: {1: 0.7, 16: 0.7, 64: 0.7},
            _SQLALCHEMY: {1: 2.0, 16: 2.0, 64: 2.0},
        },
    ),
    *(
        Workload(
            f"w2-far-{count}",
            f"Over a network: {statements} in each of two PostgreSQL databases, 1 ms away",
            (
                Subject(
                    _OURS,
                    "cases.w2_far",
                    "each of two `PostgresStore`s has one connection per caller, plus one spare"
                    if count == 1
                    else "",
                ),
                Subject(
                    _IN_TURN,
                    "cases.w2_far",
                    "each caller runs BEGIN, the statements and PREPARE TRANSACTION in one "
                    "database and then in the other, and finally runs COMMIT PREPARED in each. As "
                    "in most programs, each request is awaited before the next is sent. There is "
                    "no coordinator log"
                    if count == 1
                    else "",
                ),
            ),
            callers=(1, 16),
            count=count,
            server="accounts, 1 ms away",
            relative_goals={_IN_TURN: goals},
            note="All connections pass through a relay that adds 1 ms to each round trip. With 16 "
            "callers, the CPU shared by callers, relay and servers is the bottleneck."
            if count == 1
            else "The setup and the bottleneck are those of `w2-far-1`.",
        )
        for count, statements, goals in (
            (1, "one statement", {1: 2.5, 16: 1.5}),
            (5, "five statements", {1: 4.1, 16: 2.0}),
        )
    ),
    Workload(
        "w2-last",
        "A PostgreSQL row and a file",
        (
            Subject(
                f"{_OURS}, last resource",
                "cases.w2_last",
                "each transaction changes a `FileStore` and a `PostgresStore` that has "
                "`last_resource=True`. `max_connections` is 16, or 2 when there is only one "
                "caller",
            ),
            Subject(
                f"{_OURS}, both prepared",
                "cases.w2_last",
                "the `PostgresStore` is not the last resource, so each transaction is prepared in "
                "both stores",
            ),
            Subject(
                _PLAIN_WRITES,
                "cases.w2_last",
                "each caller runs an UPDATE through an asyncpg pool. It "
                "then writes a new file, which is synced and renamed in a thread. The two writes "
                "are not atomic",
            ),
        ),
        server="account",
        warm_up=1.5,
        relative_goals={_PLAIN_WRITES: {16: 0.6}},
    ),
    Workload(
        "request",
        "A web request: a row through a SQLAlchemy session, and a file",
        (
            Subject(
                f"{_OURS}, enlisted session",
                "cases.request",
                "an `AsyncSession` over asyncpg is enlisted in a transaction that also puts a "
                "file into a `FileStore`. The benchmark leaves out HTTP, which would cost the "
                "same in every case",
            ),
            Subject(
                f"{_OURS}, with a coordination id",
                "cases.request",
                "the session is enlisted in a transaction that has a `coordination_id`, so that a "
                "client can repeat the request",
            ),
            Subject(
                _ALONE,
                "cases.request",
                "each caller commits its session, and then writes a new file, which is synced and "
                "renamed in a thread. The two writes are not atomic",
            ),
        ),
        callers=(1, 16),
        server="account",
    ),
    *(
        Workload(
            name,
            f"Storing a fact: a row and an embedding in {where}, and the text as a file",
            (
                Subject(
                    f"{_OURS}, {where}",
                    "cases.turns",
                    "`Memory.remember` stores a fact with an embedding of 1,536 numbers in "
                    f"{ours} and a `FileStore`",
                ),
                Subject(
                    f"{_BY_HAND}, {where}",
                    "cases.turns",
                    f"each caller runs two INSERTs using {theirs}. It then writes a new file, "
                    "which is synced and renamed in a thread. Each write is on disk before the "
                    "next one starts, but the three writes are not atomic"
                    if name == "turns"
                    else f"the writes are those of `turns`, using {theirs}",
                ),
            ),
            callers=(1, 16),
            server=server,
            relative_goals={f"{_BY_HAND}, {where}": {16: 0.6}},
        )
        for name, where, server, ours, theirs in (
            ("turns", "PostgreSQL", "database", "two `PostgresStore`s", "an asyncpg pool"),
            ("turns-sqlite", "SQLite", "", "two `SqliteStore`s", "`sqlite3` in threads"),
        )
    ),
    Workload(
        "w4",
        "Local locks, one per caller",
        (
            Subject(
                _OURS,
                "cases.w4",
                "each caller acquires and releases an exclusive lock on its own resource name in "
                "a `LocalLockManager`",
            ),
            Subject(
                "asyncio.Lock",
                "cases.w4",
                "each caller has its own `asyncio.Lock`. These locks have no names, lock modes, "
                "fencing tokens or deadlock detection",
            ),
        ),
        relative_goals={"asyncio.Lock": {64: 200_000 / 2_500_000}},
    ),
    Workload(
        "w4-hot",
        "Local locks, one for all callers",
        (
            Subject(f"{_OURS}, hot key", "cases.w4", ""),
            Subject("asyncio.Lock, hot key", "cases.w4", ""),
        ),
        callers=(16,),
        note="The setup is that of `w4`, but all callers compete for the same lock.",
    ),
    Workload(
        "w4-deadlock",
        "Time to detect a deadlock",
        (
            Subject(
                "unanimity, deadlock",
                "cases.w4",
                "two lock requests deadlock in a `LocalLockManager`. The ms column is the 99th "
                "percentile of the time taken to detect the deadlock",
            ),
        ),
        callers=(1,),
        limits={("unanimity, deadlock", "ms"): 5.0},
    ),
    Workload(
        "w4-postgres",
        "Locks in PostgreSQL, one per caller",
        (
            Subject(
                "unanimity, PostgreSQL",
                "cases.w4",
                "the callers use a `PostgresLockManager` with its default settings, which "
                "provides lock modes, a wait queue, fencing tokens and deadlock detection",
            ),
            Subject(
                "advisory locks",
                "cases.w4",
                "each caller runs `pg_advisory_lock` and `pg_advisory_unlock` through asyncpg. "
                "There is one connection per caller, up to a maximum of 32. The server keeps "
                "these locks in memory, and they have no lock modes, fencing tokens or names",
            ),
        ),
        server="database",
        relative_goals={
            # Regression limits: a grant is on the server's disk before it is acknowledged.
            "advisory locks": {1: 0.27, 16: 0.45, 64: 1.4}
        },
    ),
    Workload(
        "w4-postgres-hot",
        "Locks in PostgreSQL, one for all callers",
        (
            Subject("unanimity, PostgreSQL, hot key", "cases.w4", ""),
            Subject("advisory locks, hot key", "cases.w4", ""),
        ),
        callers=(16,),
        note="The setup is that of `w4-postgres`, but all callers compete for the same lock.",
        server="database",
    ),
    Workload(
        "w4-zookeeper",
        "Locks in ZooKeeper, one per caller",
        (
            Subject(
                "unanimity, ZooKeeper",
                "cases.w4",
                "all callers share one `ZooKeeperLockManager`, which uses a single ZooKeeper "
                "session",
            ),
            Subject(
                _KAZOO,
                "cases.w4",
                "all callers share one kazoo client. Each caller has its own thread and its own "
                "kazoo `Lock`",
            ),
        ),
        server="zookeeper",
        relative_goals={_KAZOO: {1: 1.3, 16: 2.0, 64: 3.0}},
    ),
    Workload(
        "w4-zookeeper-hot",
        "Locks in ZooKeeper, one for all callers",
        (
            Subject("unanimity, ZooKeeper, hot key", "cases.w4", ""),
            Subject("kazoo, hot key", "cases.w4", ""),
        ),
        callers=(16,),
        note="The setup is that of `w4-zookeeper`, but all callers compete for the same lock.",
        server="zookeeper",
    ),
    Workload(
        "w4-replicated",
        "Locks in a cluster of three nodes, compared with puts into etcd",
        (
            Subject(
                "unanimity, locks",
                "cases.w5",
                "the callers use a `RaftLockManager` on the leader of a cluster of three "
                "processes, with fsync. Acquiring and releasing a lock writes a total of two Raft "
                "log entries",
            ),
            Subject(
                _ETCD,
                "cases.w5",
                "each operation is one put into an etcd 3.4 cluster that has three members and "
                "default settings",
                server="etcd",
            ),
        ),
        relative_goals={_ETCD: {1: 1.0, 16: 1.0, 64: 1.0}},
    ),
    Workload(
        "outbox",
        "Outbox: from your own transaction to the other store",
        (
            Subject(
                "unanimity, outbox",
                "cases.outbox",
                "a `PostgresStore(serves_outbox=True)` delivers requests to a `Participant` that "
                "has one async function. Each request is written to the journal before it is "
                "deleted from the outbox, and its delivery is recorded",
            ),
            Subject(
                "by hand, asyncpg, no journal",
                "cases.outbox",
                "a task listens for notifications, locks up to 100 outbox rows, calls the "
                "receiving function for each row, deletes the rows and commits. There are no "
                "retries, and a row whose delivery fails blocks all other rows",
            ),
        ),
        server="database",
    ),
    *(
        Workload(
            f"after-commit-{journal}",
            f"A row and its audit event, with a {journal} journal",
            (
                Subject("after_commit", "cases.after_commit", "the event is an operation"),
                Subject("outbox", "cases.after_commit", "a second statement writes the event"),
                Subject("retry", "cases.after_commit", "`after_commit` through `retry`"),
                Subject("sqlalchemy", "cases.after_commit", "`after_commit` with `insert()`"),
                Subject("row", "cases.after_commit", "no event"),
                Subject("failure", "cases.after_commit", "no event, and a failed condition"),
                Subject("saga_results", "cases.after_commit", "no event; the row is a step"),
            ),
            callers=(1, 64),
            server="database",
            journal=journal,
        )
        for journal in ("file", "postgres", "cluster")
    ),
    Workload(
        "w5",
        "Decisions in a cluster of three nodes, with fsync",
        (
            Subject(
                "unanimity, leader",
                "cases.w5",
                "the callers call `propose_coordination_decision` on the leader of a cluster of "
                "three processes. A shared secret authenticates each message between the nodes",
            ),
            Subject(
                "unanimity, follower",
                "cases.w5",
                "the callers propose their decisions on a follower, which forwards them to the "
                "leader",
            ),
            Subject(
                _ETCD,
                "cases.w5",
                "the callers send 34-byte puts through one `aetcd` client to an etcd 3.4 cluster "
                "that has three members and default settings",
                server="etcd",
            ),
        ),
        relative_goals={_ETCD: {1: 1_500 / 1_263, 16: 12_000 / 6_206, 64: 35_000 / 11_512}},
    ),
    *(
        Workload(
            name,
            title,
            tuple(
                Subject(f"{what}, {how}{writers}", "cases.whole_reads", "")
                for writers in ("", ", with 16 writers")
                for how in ("consistent", "unchecked")
            ),
            callers=(1,),
            note=f"{stores}. Unchecked reads skip validation, and can see partial commits. The "
            "writers run in a separate process, which shares the reader's journal.",
        )
        for name, title, what, stores in (
            (
                "reads",
                "Reading a row and its file",
                "read",
                "`service.read` reads a row from a `SqliteStore` and its file from a `FileStore`. "
                "The stores hold 100 such pairs",
            ),
            (
                "searches",
                "Searching a memory while its facts are revised",
                "search",
                "Each search finds the ten nearest of 10,000 facts, whose embeddings have 384 "
                "dimensions. The facts are in a `Memory` over two `SqliteStore`s",
            ),
        )
    ),
    Workload(
        "writes-beside-reads",
        "Changing a row and its file while they are read 50 times a second",
        tuple(
            Subject(
                f"write, with {how} reads",
                "cases.whole_reads",
                f"the reader reads the rows and files {by}",
            )
            for how, by in (
                ("consistent", "with `service.read`"),
                ("unchecked", "directly from the stores"),
            )
        ),
        callers=(16,),
        note="The stores are those of `reads`.",
    ),
    Workload(
        "group-commit",
        "Group commit: durable records per second",
        (
            Subject(
                "unanimity's journal, from Rust",
                "cases.journal",
                "the benchmark is `benches/journal.rs`. Each coordination writes three records, "
                "but the rate counts only the two that the caller waits for",
                sweeps=True,
            ),
            Subject(
                _FILE,
                "cases.group_commit_file",
                "a thread appends the queued records to a file, and calls `fdatasync` once per "
                "batch. Each record is 300 bytes long, and the file has no index",
            ),
        ),
        relative_goals={_FILE: {1: 1.0, 16: 1.0, 64: 1.0}},
    ),
    Workload(
        "memory-graph",
        "A memory with a graph: 1,000 and 100,000 facts",
        (Subject("both sizes", "cases.memory_graph", "", sweeps=True, per_round=False),),
        callers=(1,),
        count=100_000,
        limits={
            ("change, large", "times_small"): 1.2,
            ("revert, large", "times_small"): 1.2,
            ("recall with one hop, large", "times_plain"): 2.0,
        },
        note="Both memories use SQLite, `graph=True` and `history=True`. Each fact has three "
        "relations, an embedding of 384 dimensions and one logged change. Entities have a Zipf "
        "distribution. A change replaces one fact's text, embedding and relations. `recall` runs "
        "an exact search for ten facts, and the hop adds ten more. The measurements alternate in "
        "one process, and each time is the median of 100 calls.",
    ),
    Workload(
        "sustained",
        "Sustained load: random and ordered ids in a large journal",
        (
            Subject("file", "cases.sustained", "", per_round=False),
            Subject("postgres", "cases.sustained", "", per_round=False, server="database"),
            Subject("cluster", "cases.sustained", "", per_round=False),
        ),
        callers=(64,),
        count=1_000_000,
        limits={(name, "slowdown"): 1 / 0.7 for name in ("file", "postgres", "cluster")},
        note="Each transaction changes two `MemoryStore`s, without locks. The journal is filled "
        "with the given count of transactions whose ids come from `uuid4()`, and the rate is that "
        "of the last fifth. Another fifth with ascending ids follows. The slowdown is the ratio "
        "of the two rates. The file has schema 7.",
    ),
    Workload(
        "workflow-lists",
        "Finding queues, schedules and labels in a cluster",
        (Subject(_OURS, "cases.workflow_lists", "", per_round=False),),
        callers=(1,),
        count=30_000,
        journal="cluster",
        limits={(_OURS, "times_small"): 2},
        note="The time is that of `queues()`, `schedules()` and a search for the label of the "
        "oldest run, with the given count of finished runs. It is compared with the time at a "
        "tenth of that count.",
    ),
    Workload(
        "recovery",
        "Recovery: coordinations left open by a killed process",
        (
            Subject(
                _OURS,
                "cases.recovery",
                "the coordinations use two Python stores that share one SQLite file, and half of "
                "the coordinations have a decision. The time is measured from `start()` until all "
                "coordinations are verified as finished in both stores",
            ),
        ),
        callers=(1,),
        count=10_000,
        limits={(_OURS, "seconds"): 5.0},
    ),
    Workload(
        "raft-restart",
        "Restart: a killed node of three catches up on 100,000 decisions",
        (
            Subject(
                _OURS,
                "cases.raft_restart",
                "the cluster has three processes, and 64 callers propose the decisions on the "
                "leader. `log_compaction_threshold` is 500, so most decisions are in a snapshot. "
                "The time is measured from the restart of a killed follower until it serves an "
                "up-to-date read",
            ),
            Subject(
                "unanimity, whole log",
                "cases.raft_restart",
                "a killed follower is restarted, and `log_compaction_threshold` has its default "
                "of 10,000 log entries. An entry holds many decisions, so the log is not compacted",
            ),
            Subject(
                "unanimity, all nodes",
                "cases.raft_restart",
                "all three nodes are killed and restarted. The time is measured until the next "
                "decision is made, and includes an election",
            ),
        ),
        callers=(1,),
        count=100_000,
        limits={(_OURS, "seconds"): 3.0, ("unanimity, whole log", "seconds"): 3.0},
    ),
    Workload(
        "raft-failover",
        "Failover: from kill -9 of the leader to the next decision",
        (
            Subject(
                _OURS,
                "cases.raft_failover",
                "the cluster has three processes, and `election_timeout_ms` is 1000. Immediately "
                "after the leader is killed, a decision is proposed on another node. Each run "
                "kills the current leader five times",
            ),
        ),
        callers=(1,),
        limits={(_OURS, "slowest_seconds"): 2.0},
    ),
    Workload(
        "start",
        "Start: import and installation",
        (
            Subject(
                "import and wheel",
                "cases.start",
                "each import figure is the time that the import adds to a fresh interpreter's "
                "startup, and is the median of 20 measurements",
                sweeps=True,
                per_round=False,
            ),
        ),
        callers=(0,),
        limits={
            ("import unanimity", "ms"): 60,
            ("import of the service and the engine, excluding asyncio", "ms"): 60,
            ("wheel", "mib"): 15,
            ("required dependencies", "count"): 0,
        },
    ),
    Workload(
        "operations",
        "Operations: added to a transaction as methods, and by name",
        (
            Subject(
                "both",
                "cases.operations",
                "each figure is the time taken to add one operation to a transaction, without "
                "calling the engine. It is the median of 300 rounds of 100 operations",
                sweeps=True,
                per_round=False,
            ),
        ),
        callers=(0,),
        limits={('tx.on(stock).put("lamp", 2)', "us"): 10},
    ),
)
