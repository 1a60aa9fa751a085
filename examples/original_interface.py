"""The original deployment: PostgreSQL, ZooKeeper, three Raft nodes, and all five types.

    python examples/original_interface.py [--keep] [POSTGRES_URL ZOOKEEPER_HOSTS [WORK]]

It starts both servers on loopback, unless you name your own (with an empty database), and three
services. They run one coordination of each type, and store a memory with its vector, its audit
event and a cache invalidation, until a quota is reached. Then the leader is killed during a commit,
and after that all nodes. Both commits complete, and the stores are checked.

With --keep, the deployment keeps running, with a stalled commit, for original_interface.ipynb.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from http import HTTPStatus
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import local_servers

from unanimity import (
    CoordinationConfig,
    CoordinationRequest,
    CoordinationService,
    CoordinationType,
    FileStore,
    JournalError,
    PostgresStore,
    PrepareRequest,
    PrepareResult,
    TransactionState,
)
from unanimity.sync import Inspector

CONFIG = """\
coordination_service:
  database:
    connection_string: {database}
  consensus:
    algorithm: "raft"
    cluster_nodes: {nodes}
    election_timeout_ms: 5000
    heartbeat_interval_ms: 1000
  lock_manager:
    backend: "zookeeper"
    zookeeper:
      connection_string: {zookeeper}
      session_timeout_ms: 10000
      lock_root_path: "/memory_os/locks"
"""
STORES = ["facts", "index"]
TRY_AGAIN = (
    "transaction.aborted.lock_timeout",
    "transaction.aborted.locks_unavailable",
    "request.journal_unavailable",
)
TABLE = "CREATE TABLE IF NOT EXISTS memories (owner text, name text, PRIMARY KEY (owner, name))"
INSERT = """
    INSERT INTO memories SELECT $1::text, $2::text
    WHERE (SELECT count(*) FROM memories WHERE owner = $1::text) < 1
"""
SUCCESS = SimpleNamespace(status="SUCCESS")


class Store:
    """Stores one file per change. Every method is idempotent."""

    compensable_operations = ("add",)

    def __init__(self, store_name: str, work: Path = Path()) -> None:
        """Use the folder of this name in `work`."""
        self.store_name, self.folder = store_name, work / store_name

    async def prepare_transaction(self, request: PrepareRequest) -> PrepareResult:
        """Stage the change."""
        (self.folder / f"{request.transaction_id}.staged").touch()
        return PrepareResult(store_name=self.store_name, vote="COMMIT", reason=None)

    async def commit_transaction(self, transaction_id: str) -> SimpleNamespace:
        """Publish the change. The index stalls while the file "stall" exists."""
        while self.store_name == "index" and Path("stall").exists():
            await asyncio.sleep(0.1)
        staged = self.folder / f"{transaction_id}.staged"
        if staged.exists():
            staged.replace(self.folder / transaction_id)
        return SUCCESS

    async def abort_transaction(self, transaction_id: str) -> None:
        """Drop the staged change."""
        (self.folder / f"{transaction_id}.staged").unlink(missing_ok=True)

    async def execute_operation(self, request: Any) -> SimpleNamespace:
        """Do a step of a saga, or of an eventually consistent change."""
        (self.folder / request.transaction_id).touch()
        return SUCCESS

    async def compensate_operation(self, request: Any) -> SimpleNamespace:
        """Undo a step."""
        (self.folder / request.transaction_id).unlink(missing_ok=True)
        return SUCCESS

    async def apply_event(self, event: Any) -> None:
        """Apply the events of this store's own streams. It receives all streams."""
        if event.stream_id.startswith(self.store_name):
            (self.folder / event.data["name"]).touch()


class Cache:
    """Stores one file per key. It cannot vote, and need not."""

    store_name = "cache"

    async def execute_operation(self, request: Any) -> SimpleNamespace:
        """Invalidate a key."""
        Path("cache", request.operation["key"]).unlink(missing_ok=True)
        return SUCCESS


async def remember(service: CoordinationService, owner: str, name: str) -> HTTPStatus:
    """Handle an HTTP request that stores a memory. Each owner may have only one."""
    # The key makes the requests of one owner take turns, so the count stays true until the commit.
    row = {"key": owner, "statement": INSERT, "parameters": [owner, name], "expect_rows": 1}
    event = {"stream": f"audit-{owner}", "data": {"name": name}}
    operations: list[dict[str, Any]] = [
        {"store": "rows", "type": "execute", "operation_id": "quota", **row},
        {"store": "vectors", "type": "put", "key": name, "value": json.dumps([0.6, 0.8])},
        {"store": "audit", "type": "remembered", **event, "after_commit": True},
        {"store": "cache", "type": "invalidate", "key": owner, "after_commit": True},
    ]
    kind, stores = CoordinationType.TWO_PHASE_COMMIT, [it["store"] for it in operations]
    result = await service.retry(CoordinationRequest(name, kind, stores, operations, 120, "strong"))
    if result.success:
        return HTTPStatus.CREATED
    failure = result.failure
    if failure is None or failure.is_temporary:
        return HTTPStatus.SERVICE_UNAVAILABLE
    if (failure.kind, failure.operation_id) == ("condition", "quota"):
        return HTTPStatus.PAYMENT_REQUIRED
    return HTTPStatus.INTERNAL_SERVER_ERROR


def request_of(name: str, kind: CoordinationType) -> CoordinationRequest:
    """Add `name` to both stores. All requests lock the same key."""
    operations: list[dict[str, Any]] = [
        {"store": store, "type": "add", "key": "ada"} for store in STORES
    ]
    if kind is CoordinationType.SAGA_CHOREOGRAPHY:
        operations[0] |= {"emits": "FACT_ADDED", "compensation": True}
        operations[1] |= {"on": "FACT_ADDED", "emits": "INDEXED", "compensation": True}
    elif kind is CoordinationType.EVENT_SOURCING:
        operations = [
            {"store": store, "type": "added", "stream": store, "data": {"name": name}}
            for store in STORES
        ]
    return CoordinationRequest(name, kind, STORES, operations, 120, "strong", {})


async def serve(node_id: str) -> None:
    """Run one node. It reads "TYPE NAME", "remember NAME" or "wait NAME", and prints the result."""
    database = CoordinationConfig.from_yaml("config.yaml").database.connection_string
    rows = PostgresStore(str(database), "rows")
    stores: dict[str, Any] = {name: Store(name) for name in (*STORES, "audit")}
    stores |= {"rows": rows, "vectors": FileStore("vectors", "vectors"), "cache": Cache()}
    async with CoordinationService.from_config("config.yaml", stores, node_id=node_id) as service:
        print("ready", flush=True)
        while line := await asyncio.to_thread(sys.stdin.readline):
            verb, name = line.split()
            if verb == "remember":
                async with service.transaction() as tx:
                    tx.on(rows).execute(TABLE)
                status = await remember(service, "ada", name)
                # Only this demonstration waits for the event and the invalidation.
                await service.wait_for(name)
                print(status.value, status.phrase, flush=True)
                continue
            if verb == "wait":
                state = await final_state(service, name)
            else:
                request = request_of(name, CoordinationType(verb))
                result = await service.coordinate_transaction(request)
                # These requests have changed nothing, so they can be repeated until they run.
                while result.code in TRY_AGAIN:
                    await asyncio.sleep(0.5)
                    result = await service.coordinate_transaction(request)
                if not result.success:
                    # The node keeps running, so that the notebook can show it during an outage.
                    print(result.error_message, file=sys.stderr, flush=True)
                state = await final_state(service, name)
            print(state.value, flush=True)


async def final_state(service: CoordinationService, name: str) -> TransactionState:
    """Poll until a coordination has finished."""
    ended = (TransactionState.COMMITTED, TransactionState.ABORTED, TransactionState.FAILED)
    while True:
        with suppress(JournalError):
            status = await service.get_coordination_status(name)
            if status is not None and status.final_state in ended:
                return status.final_state
        await asyncio.sleep(0.1)


def start(nodes: list[str], work: Path, cleanup: ExitStack) -> dict[str, subprocess.Popen[str]]:
    """Start all nodes, which `cleanup` kills, and wait until they are ready."""
    processes = {}
    log = cleanup.enter_context((work / "services.log").open("a"))
    for node in nodes:
        command = [sys.executable, str(Path(__file__).resolve()), "--node", node]
        pipe = subprocess.PIPE
        process = subprocess.Popen(
            command, cwd=work, stdin=pipe, stdout=pipe, stderr=log, text=True
        )
        processes[node] = cleanup.enter_context(process)
        cleanup.callback(process.kill)
    for process in processes.values():
        response_of(process)
    return processes


def send(process: subprocess.Popen[str], verb: str, name: str) -> None:
    """Send one command to a node."""
    print(verb, name, file=process.stdin, flush=True)


def response_of(process: subprocess.Popen[str]) -> str:
    """Read one response from a node."""
    assert process.stdout is not None
    if response := str(process.stdout.readline()).strip():
        return response
    raise RuntimeError("a node exited unexpectedly")


def wait_until(condition: Callable[[], Any], what: str) -> Any:
    """Return the first true result of `condition`."""
    deadline = time.monotonic() + 120
    while not (result := condition()):
        if time.monotonic() > deadline:
            raise RuntimeError(f"timed out waiting for {what}")
        time.sleep(0.1)
    return result


def stores_with(work: Path, name: str) -> list[str]:
    """List the stores that have a change."""
    return [store for store in STORES if (work / store / name).exists()]


def commit_halfway(work: Path, process: subprocess.Popen[str], name: str) -> None:
    """Start a transaction, and return when only one store has committed it."""
    (work / "stall").touch()
    send(process, "two_phase_commit", name)
    wait_until(lambda: stores_with(work, name), f"the commit of {name}")


def finish(work: Path, process: subprocess.Popen[str], name: str) -> str:
    """End the stall, and describe the transaction once it has finished."""
    (work / "stall").unlink()
    send(process, "wait", name)
    return f"{response_of(process)}, in {stores_with(work, name)}"


def demonstrate(work: Path, nodes: list[str], keep: bool) -> None:
    """Run all types, kill the leader and then all nodes, and check the stores."""
    inspector = Inspector(work / "config.yaml")

    def leader() -> str | None:
        status = inspector.cluster()
        return None if status is None else status["leader_id"]

    with ExitStack() as cleanup:
        processes = start(nodes, work, cleanup)
        for number, kind in enumerate(CoordinationType):
            process = processes[nodes[number % len(nodes)]]
            send(process, kind.value, kind.value)
            print(f"{kind.value}: {response_of(process)}")
        for name in ("tea", "coffee"):
            (work / "cache" / "ada").touch()
            send(process, "remember", name)
            status = response_of(process)
            stores = [store for store in ("vectors", "audit") if (work / store / name).exists()]
            cache = "kept" if (work / "cache" / "ada").exists() else "invalidated"
            print(f"remember {name}: HTTP {status}; in {stores}; cache {cache}")
        victim = processes.pop(wait_until(leader, "a leader"))
        commit_halfway(work, victim, "failover")
        victim.kill()
        victim.wait()
        print(f"leader killed; the change is in {stores_with(work, 'failover')}")
        wait_until(lambda: leader() in processes, "a new leader")
        survivor = next(iter(processes.values()))
        print(f"with a new leader: {finish(work, survivor, 'failover')}")
        commit_halfway(work, survivor, "interrupted")
    print(f"all nodes killed; the change is in {stores_with(work, 'interrupted')}")
    with ExitStack() as cleanup:
        first, second, _ = start(nodes, work, cleanup).values()
        print(f"after the restart: {finish(work, second, 'interrupted')}")
        expected = {*(kind.value for kind in CoordinationType), "failover", "interrupted"}
        for store in STORES:
            if (found := {path.name for path in (work / store).iterdir()}) != expected:
                raise RuntimeError(f"{store} has {sorted(found)} instead of {sorted(expected)}")
        print(f"both stores have all {len(expected)} changes, and nothing else")
        migrate = [sys.executable, "-m", "unanimity", "migrate", "--config=config.yaml"]
        subprocess.check_output([*migrate, "--original-views=original"], cwd=work)
        if keep:
            commit_halfway(work, first, "stalled")
            send(second, "two_phase_commit", "blocked")
            wait_until(inspector.locks_graph, "a waiter")
            notebook = Path(__file__).with_suffix(".ipynb")
            print("running until Ctrl-C; in another terminal:")
            print(f"    DEPLOYMENT={work / 'config.yaml'} jupyter lab {notebook}", flush=True)
            signal.pause()


def main(
    database: str | None = None,
    zookeeper: str | None = None,
    folder: str = "original",
    keep: bool = False,
) -> None:
    """Start the servers unless both are given, write the configuration, and run the example."""
    with ExitStack() as cleanup:
        if database is None or zookeeper is None:
            local_servers.require_servers()
            folder = cleanup.enter_context(tempfile.TemporaryDirectory(prefix="original-"))
            database = cleanup.enter_context(local_servers.postgres())
            zookeeper = cleanup.enter_context(local_servers.zookeeper())
        work = Path(folder).resolve()
        nodes = [f"127.0.0.1:{port}" for port in local_servers.free_ports(3)]
        for store in (*STORES, "audit", "cache"):
            (work / store).mkdir(parents=True)
        values = {"database": database, "nodes": nodes, "zookeeper": zookeeper}
        config = CONFIG.format(**{key: json.dumps(value) for key, value in values.items()})
        (work / "config.yaml").touch(mode=0o600)
        (work / "config.yaml").write_text(config)
        try:
            demonstrate(work, nodes, keep)
        except RuntimeError as error:
            sys.exit(f"{(work / 'services.log').read_text()}{error}")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(usage=__doc__)
    parser.add_argument("database", nargs="?")
    parser.add_argument("zookeeper", nargs="?")
    parser.add_argument("work", nargs="?", default="original", help="a new folder for all files")
    parser.add_argument("--keep", action="store_true")
    parser.add_argument("--node", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.node:
        asyncio.run(serve(arguments.node))
    elif arguments.database and not arguments.zookeeper:
        parser.error("name both servers, or neither")
    else:
        # Exit through the `with` blocks, which stop the servers.
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            signal.signal(number, lambda received, _: sys.exit(128 + received))
        main(arguments.database, arguments.zookeeper, arguments.work, arguments.keep)
