"""A test cluster of real node processes on loopback, which tests control, kill and stop by pid.

Invariants: no response is awaited by sleeping, and state that has no signal (such as the leader) is
polled until a deadline; `close()` leaves no process behind.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from pathlib import Path
from types import TracebackType
from typing import IO, Any

import forked
from servers.server_places import free_ports
from waiting import eventually

PATIENCE = 60.0
SECRET = "the secret of the tests' cluster"
STEADY = {"election_timeout_ms": 10_000}
"""Options for a cluster that keeps its first leader, however busy the machine is."""
CALM = {"election_timeout_ms": 1_500}
"""Options for a cluster that elects soon after a failure, but not after a pause of a second."""
_SCRIPT = Path(__file__).with_name("raft_node.py")


class NodeError(Exception):
    """An error that a node raised."""

    def __init__(self, answer: dict[str, Any]) -> None:
        super().__init__(f"{answer['error']}: {answer['message']}")
        self.kind: str = answer["error"]
        self.code: str | None = answer["code"]


class NodeDied(Exception):
    """The process exited before it responded."""


class NodeProcess:
    """One node; it may be killed and started again on its data."""

    script = _SCRIPT
    """The program that the process runs."""
    prefix: tuple[str, ...] = ()
    """A command that wraps the program, if any."""
    environment: dict[str, str]
    """Additions to our environment, which apply from the next start."""

    def __init__(self, options: dict[str, Any], log: Path) -> None:
        self.options = options
        self.environment = {}
        self.node_id: str = options["node_id"]
        self._log = log
        self._process: subprocess.Popen[bytes] | None = None
        self._pipes: tuple[IO[bytes], IO[bytes]] | None = None
        self._asked: dict[int, Future[Any]] = {}
        self._number = 0
        self._lock = threading.Lock()

    # ---- lifecycle --------------------------------------------------------------------------

    def start(self) -> None:
        """Start the process, and the node in it."""
        self.spawn()
        self.ask("start")

    def spawn(self) -> None:
        """Start the process alone."""
        # Each process has its own dict, since the previous one's exit may be noticed late. It is
        # created before the process, because other threads may send requests immediately.
        self._asked = {}
        hears, tells = os.pipe()
        answers, says = os.pipe()
        self._pipes = os.fdopen(tells, "wb"), os.fdopen(answers, "rb")
        try:
            with self._log.open("ab") as log:
                self._process = self._begin(hears, says, log.fileno())
        finally:
            os.close(hears)
            os.close(says)
        arguments = (*self._pipes, self._asked)
        threading.Thread(target=self._hear, args=arguments, daemon=True).start()

    def _begin(self, stdin: int, stdout: int, stderr: int) -> subprocess.Popen[bytes]:
        program = [str(self.script), json.dumps(self.options)]
        environment = {**os.environ, **self.environment}
        # The benchmark of a restart includes the start of the interpreter.
        launch: Any = forked.Popen if "pytest" in sys.modules else subprocess.Popen
        process: subprocess.Popen[bytes] = launch(
            [*self.prefix, sys.executable, *program],
            env=environment,
            stdin=stdin,
            stdout=stdout,
            stderr=stderr,
            start_new_session=True,  # keep Ctrl-C from reaching the node
        )
        return process

    @property
    def is_running(self) -> bool:
        return self._process is not None

    @property
    def pid(self) -> int:
        assert self._process is not None, f"{self.node_id} does not run"
        return self._process.pid

    def kill(self) -> None:
        """Kill it as a power cut would, and wait until it is gone."""
        process, self._process = self._process, None
        if process is None:
            return
        process.kill()
        process.wait()
        assert self._pipes is not None
        for pipe in self._pipes:
            # Buffered data can no longer be delivered.
            with contextlib.suppress(OSError):
                pipe.close()

    def ended(self) -> int:
        """Wait until it exits, and return its exit code, or the negated signal number."""
        assert self._process is not None, f"{self.node_id} does not run"
        code = self._process.wait(PATIENCE)
        self.kill()
        return code

    def stop(self) -> None:
        """Suspend it, to simulate an overloaded machine."""
        os.kill(self.pid, signal.SIGSTOP)
        self.wait_until_stopped()

    def wait_until_stopped(self) -> None:
        """Wait until SIGSTOP has taken effect, or the process has died."""
        stat = Path(f"/proc/{self.pid}/stat")

        def is_stopped() -> bool:
            try:
                return stat.read_text().rpartition(")")[2].split()[0] in "TZ"
            except (FileNotFoundError, ProcessLookupError):
                return True

        eventually(is_stopped, f"{self.node_id} stops")

    def go_on(self) -> None:
        """Resume it."""
        os.kill(self.pid, signal.SIGCONT)

    def log(self) -> str:
        """Return its log."""
        return self._log.read_text(errors="replace") if self._log.exists() else ""

    # ---- commands ---------------------------------------------------------------------------

    def ask(self, verb: str, *arguments: Any, timeout: float = PATIENCE) -> Any:
        """Send a command, and wait for the response."""
        return self.begin(verb, *arguments).result(timeout)

    def insist(self, verb: str, *arguments: Any) -> Any:
        """Like `ask`, but retry while there is no quorum, as after a fault or on a slow machine."""
        deadline = time.monotonic() + PATIENCE
        while True:
            try:
                return self.ask(verb, *arguments)
            except NodeError as error:
                # A service reports the same condition as an outage of its journal.
                is_outage = error.code == "journal.unavailable" and "no majority" in str(error)
                if not (is_outage or error.kind == "NoQuorum") or time.monotonic() > deadline:
                    raise

    def decide(self, coordination_id: str, decision: str, evidence: Any) -> bool:
        """Propose a decision, and return whether it is the final one.

        A proposal also returns False during an election. As documented, a read tells the two apart.
        """
        deadline = time.monotonic() + PATIENCE
        while not self.ask("propose", coordination_id, decision, evidence):
            found = self.insist("read", coordination_id)
            if found is not None and found["decision"] != decision:
                return False
            assert time.monotonic() < deadline, f"{coordination_id} is never decided"
        return True

    def begin(self, verb: str, *arguments: Any) -> Future[Any]:
        """Send a command without waiting for the response."""
        process, asked, pipes = self._process, self._asked, self._pipes
        answer: Future[Any] = Future()
        if process is None or pipes is None:
            answer.set_exception(NodeDied(f"{self.node_id} does not run"))
            return answer
        with self._lock:
            self._number += 1
            asked[self._number] = answer
            line = {"n": self._number, "do": verb, "arguments": arguments}
            try:
                pipes[0].write(json.dumps(line).encode() + b"\n")
                pipes[0].flush()
            except (OSError, ValueError):  # it is dead, or was killed just now by another thread
                asked.pop(self._number, None)
                answer.set_exception(self._died())
        return answer

    def _died(self) -> NodeDied:
        return NodeDied(f"{self.node_id} died:\n{self.log()[-2000:]}")

    def _hear(self, commands: IO[bytes], answers: IO[bytes], asked: dict[int, Future[Any]]) -> None:
        try:
            for line in answers:
                told = json.loads(line)
                with self._lock:
                    answer = asked.pop(told["n"])
                if "error" in told:
                    answer.set_exception(NodeError(told))
                else:
                    answer.set_result(told["answer"])
        except ValueError:
            pass  # the pipe was closed after a kill
        with self._lock:
            # A dying process closes its output before its input, so a later command could still
            # be written, and would never get a response.
            with contextlib.suppress(OSError):
                commands.close()
            left = list(asked.values())
            asked.clear()
        for answer in left:
            answer.set_exception(self._died())


class RaftCluster:
    """Several nodes that know each other."""

    def __init__(
        self,
        folder: Path,
        ids: Iterable[str] = ("a", "b", "c"),
        *,
        fronts: dict[str, int] | None = None,
        places: dict[str, str] | None = None,
        tls_of: Callable[[str], dict[str, str]] | None = None,
        **more: Any,
    ) -> None:
        """Choose ports; `fronts` are the proxy ports at which other nodes reach each node.

        `places` are "host:port" of nodes that are not on loopback; nothing is chosen then.
        `tls_of` gives the files of a node, instead of the secret.
        """
        ids = list(ids)
        self.folder = folder
        self.ports = {} if places else dict(zip(ids, free_ports(len(ids)), strict=True))
        places = places or {
            node_id: f"127.0.0.1:{port}" for node_id, port in (fronts or self.ports).items()
        }
        self.addresses = {node_id: f"{node_id}={places[node_id]}" for node_id in ids}
        self.more: dict[str, Any] = {
            "election_timeout_ms": 500,
            "heartbeat_interval_ms": 100,
            # The proxy must be able to read who is calling.
            "secret": None if tls_of or fronts else SECRET,
            **more,
        }
        self._tls_of = tls_of
        self.nodes = {node_id: self.make(node_id) for node_id in ids}

    def make(self, node_id: str, **more: Any) -> NodeProcess:
        """Create a node without starting it."""
        options = {
            "node_id": node_id,
            "cluster_nodes": list(self.addresses.values()),
            "data_dir": str(self.folder / node_id),
            **self.more,
            **more,
        }
        if self._tls_of:
            options.setdefault("tls", self._tls_of(node_id))
        if node_id in self.ports:
            options.setdefault("listen", f"127.0.0.1:{self.ports[node_id]}")
        return NodeProcess(options, self.folder / f"{node_id}.log")

    def __enter__(self) -> RaftCluster:
        self.start()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if error is not None:
            for node in self.nodes.values():
                print(f"---- {node.node_id}\n{node.log()[-4000:]}")
        self.close()

    def start(self) -> None:
        """Start every node that does not run."""
        waiting = [node for node in self.nodes.values() if not node.is_running]
        for node in waiting:
            node.spawn()
        for answer in [node.begin("start") for node in waiting]:
            answer.result(PATIENCE)

    def close(self) -> None:
        """Kill all running nodes."""
        for node in self.nodes.values():
            node.kill()

    # ---- leadership -------------------------------------------------------------------------

    def leader(self, among: Iterable[str] | None = None) -> NodeProcess:
        """Wait for and return the leader that the nodes (or the given ones) follow."""
        ids = list(self.nodes if among is None else among)
        found: list[str] = []

        def agree() -> bool:
            seen = [self.nodes[one].ask("properties") for one in ids]
            leaders = {one["leader_id"] for one in seen}
            terms = {one["current_term"] for one in seen}
            found[:] = [str(leader) for leader in leaders if leader in ids]
            return len(leaders) == len(terms) == len(found) == 1 and (
                seen[ids.index(found[0])]["state"] == "leader"
            )

        eventually(agree, f"{ids} agree on who leads")
        return self.nodes[found[0]]

    def make_leader(self, node: NodeProcess) -> None:
        """Make a node the leader. A single transfer may lose its election on a busy machine."""

        def leads() -> bool:
            if (leader := self.leader()) is not node:
                with contextlib.suppress(NodeError):
                    leader.ask("transfer", node.node_id)
            return self.leader() is node

        eventually(leads, f"{node.node_id} leads")

    def others(self, node: NodeProcess) -> list[NodeProcess]:
        """Every other node that runs."""
        return [one for one in self.nodes.values() if one is not node and one.is_running]
