"""This process's node in a Raft cluster, or the client that stands in for it.

The protocol, the log and the networking are implemented in the engine. Invariants: True is returned
only for a decision that a majority of nodes has on disk; secrets never appear in messages; an
invalid argument raises a ConfigError that names it and says what is expected.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any, Concatenate, ParamSpec, TypeVar

from ... import _engine
from ..._base.arguments import checked_count, checked_text
from ..._base.module_names import keep_module_name
from ..._base.paths import absolute_path, is_dir
from ..._base.timeouts import with_timeout
from ..._base.times import utc_time
from ..._config.node_directory import create_default, default_directory, is_memory
from ..._exceptions import ConfigError, ConsensusError, ServiceClosed
from ..._observe.prometheus import EngineMetrics
from ..._runtime.bridge import call_engine
from ..._runtime.cleanup import run_to_completion
from ..._runtime.overrides import check_unused
from ..._runtime.resource import AsyncResource
from ..._stores.leases import close_after_services
from . import IConsensusService
from .commands import is_command
from .views import ClusterStatus

if TYPE_CHECKING:
    from .client import RaftClient

_Parameters = ParamSpec("_Parameters")
_Answer = TypeVar("_Answer")
_TLS_FILES = ("certificate", "key", "authority")
_SECRET_BYTES_MIN = 16
_PROBE_SECONDS = 1.0
# The private methods of the original interface.
_OF_INTERFACE = (
    "_forward_to_leader",
    "_replicate_to_majority",
    "_send_append_entries",
    "_apply_log_entry",
)


@dataclass
class LogEntry:
    """A decision to commit or abort one coordination, as recorded in a Raft cluster's log.

    Attributes:
        term: The number of the election (Raft term) that chose the leader who wrote the entry.
        index: The entry's position in the log.
        coordination_id: The coordination that was decided.
        decision: "COMMIT" or "ABORT".
        evidence: The data that was proposed with the decision.
        timestamp: When the decision was made, in UTC.

    Examples:
        >>> nodes = ["localhost:7801", "localhost:7802", "localhost:7803"]
        >>> RaftConsensusService("localhost:7801", nodes).log_entries
        []
    """

    term: int
    index: int
    coordination_id: str
    decision: str
    evidence: dict[str, Any]
    timestamp: datetime


class RaftConsensusService(AsyncResource, IConsensusService):
    """A node in a Raft cluster, which replicates decisions across machines.

    The node starts on first use. With `async with`, it is also closed on exit.

    If another process already runs this node, such as another web worker, this one is a client: it
    proposes and reads decisions through the running nodes. If both have the same `data_dir`, it
    takes the node over when that process exits. A client cannot use a journal or locks that the
    cluster stores.

    Nodes authenticate each other with one of `secret`, `secret_file` or `tls`. If you replace the
    secret's file or the TLS files while the node is running, it reloads them. Without
    authentication, only loopback addresses are allowed, unless you pass `insecure=True`.

    Args:
        node_id: This node's id in `cluster_nodes`. If the node is listed there without an id, pass
            its "host:port". With `client=True`, it may be None.
        cluster_nodes: The initial nodes, each as "host:port" or "id=host:port". Use the same list
            on every node.
        election_timeout_ms: How long to wait for a leader before starting an election.
        heartbeat_interval_ms: How often the leader sends heartbeats. Must be at most half of the
            election timeout.
        data_dir: The directory for the log. Defaults to a subdirectory of "unanimity-raft" in the
            working directory. If you pass "memory:", the node keeps its log in memory, and a
            restart loses its journal and its record of how it voted in elections. Use "memory:"
            only in tests.
        tls: The paths of three PEM files, under the keys "certificate", "key" and "authority". The
            certificate's subject alternative names must include the node's id, or its host if the
            id is "host:port".
        secret: A shared secret of at least 16 bytes, the same on every node. The nodes
            encrypt their traffic with TLS, without certificates.
        secret_file: The path of a file that contains the secret.
        log_compaction_threshold: The number of log entries after which the node saves a snapshot of
            its state, so that it can delete old entries.
        cluster: The cluster's name. Nodes and data from a cluster with a different name are
            rejected, so clusters that share a network need different names.
        listen: The "host:port" to listen on, if it differs from the address that other nodes
            connect to.
        insecure: Whether to allow non-loopback addresses without authentication. Anyone who can
            connect is then trusted as a node.
        client: Whether this process is always a client, as on a machine that has no node.

    Examples:
        >>> nodes = ["localhost:7801", "localhost:7802", "localhost:7803"]
        >>> node = RaftConsensusService("localhost:7801", nodes, data_dir="node-1")
        >>> service = CoordinationService({"stock": MemoryStore("stock")}, node)
    """

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        hook = "override propose_coordination_decision() instead"
        check_unused(cls, RaftConsensusService, dict.fromkeys(_OF_INTERFACE, hook))

    def __init__(
        self,
        node_id: str | None,
        cluster_nodes: Sequence[str],
        election_timeout_ms: int = 5000,
        heartbeat_interval_ms: int = 1000,
        *,
        data_dir: str | os.PathLike[str] | None = None,
        tls: Mapping[str, str | os.PathLike[str]] | None = None,
        secret: str | bytes | None = None,
        secret_file: str | os.PathLike[str] | None = None,
        log_compaction_threshold: int = 10_000,
        cluster: str = "unanimity",
        listen: str | None = None,
        insecure: bool = False,
        client: bool = False,
    ) -> None:
        """Validate the arguments. Nothing is opened until first use."""
        self.node_id = "" if client and node_id is None else checked_text(node_id, "node_id")
        self._is_declared_client = bool(client)
        # Set before the start if a component needs the node's log.
        self._needs_node = False
        self.cluster_nodes = _nodes(cluster_nodes)
        _check_members(self.node_id, self.cluster_nodes)
        self.election_timeout_ms = checked_count(election_timeout_ms, "election_timeout_ms")
        self.heartbeat_interval_ms = checked_count(heartbeat_interval_ms, "heartbeat_interval_ms")
        if 2 * self.heartbeat_interval_ms > self.election_timeout_ms:
            raise ConfigError(
                f"heartbeat_interval_ms is {heartbeat_interval_ms}, but election_timeout_ms is "
                f"{election_timeout_ms}: a single lost heartbeat would trigger an election",
                hint=(
                    "set the election timeout to at least two heartbeat intervals, preferably five"
                ),
            )
        threshold = checked_count(log_compaction_threshold, "log_compaction_threshold")
        given = {"tls": tls, "secret": secret, "secret_file": secret_file}
        names = [name for name, value in given.items() if value is not None]
        if len(names) > 1:
            raise ConfigError(
                f"{' and '.join(names)} are mutually exclusive",
                hint="pass only one of them",
            )
        cluster = checked_text(cluster, "cluster")
        self._chosen_dir = None if is_memory(data_dir) else _path(data_dir, "data_dir")
        self._default_dir = (
            default_directory(cluster, self.node_id, self.cluster_nodes)
            if data_dir is None and not client
            else None
        )
        self.data_dir = self._chosen_dir if self._default_dir is None else str(self._default_dir)
        self._native = _engine.RaftNode(
            (cluster, self.node_id),
            self.cluster_nodes,
            (self.election_timeout_ms, self.heartbeat_interval_ms),
            threshold,
            self.data_dir,
            (
                checked_tls(tls),
                checked_secret(secret),
                _path(secret_file, "secret_file"),
                bool(insecure),
            ),
            None if listen is None else checked_text(listen, "listen"),
        )
        self._credentials: dict[str, Any] = {**given, "cluster": cluster, "insecure": insecure}
        self._closed = False
        self._engine_metrics = EngineMetrics(self._native)

    # ---- lifecycle --------------------------------------------------------------------------

    async def start(self) -> None:
        """Start this node: open its Raft log, listen for other nodes, and join the cluster.

        It is safe to call this method more than once.

        This succeeds even if a majority of the nodes is not running yet. The cluster starts making
        decisions as soon as a majority is up.
        """
        if self._closed:
            raise ServiceClosed(f"node {self.node_id} is closed; create a new RaftConsensusService")
        if not self._native.is_running():
            folder = self._default_dir
            if folder is not None and not await self._runs_outside_of(folder):
                self._create_default_dir()
            await call_engine(self._native.start, self._role())
            if not self._native.is_client():
                self._create_default_dir()

    def _role(self) -> str:
        if self._is_declared_client:
            return "client"
        return "node" if self._needs_node else "command" if is_command() else "worker"

    def _create_default_dir(self) -> None:
        if self._default_dir is not None:
            create_default(self._default_dir, self.node_id)
            self._default_dir = None

    async def _runs_outside_of(self, folder: Path) -> bool:
        """Whether the node is running, but was started in another working directory."""
        if self._needs_node or is_dir(folder):
            return False
        address = dict(_engine.node_addresses(self.cluster_nodes))[self.node_id]
        try:
            client = self._client([f"{self.node_id}={address}"], _PROBE_SECONDS)
            await with_timeout(client.status(), _PROBE_SECONDS)
        except (ConfigError, ConsensusError, asyncio.TimeoutError):
            return False
        return True

    def _client(self, nodes: Sequence[str], timeout: float = 120.0) -> RaftClient:
        from .client import RaftClient

        return RaftClient(nodes, timeout_seconds=timeout, **self._credentials)

    async def close(self) -> None:
        """Stop this node, and close its Raft log. It is safe to call this more than once.

        A service that uses this node may still be running a step of a saga or a workflow after you
        have closed that service. In that case, the node stops only when the step has finished.
        Otherwise, a service on another node would take over, and run the same step at the same
        time.
        """
        if self._closed:
            return
        self._closed = True
        self._engine_metrics.close()
        await run_to_completion(close_after_services(self, lambda: call_engine(self._native.close)))

    async def _call(
        self,
        method: Callable[Concatenate[_engine.Bridge, asyncio.Future[_Answer], _Parameters], None],
        *arguments: _Parameters.args,
        **keywords: _Parameters.kwargs,
    ) -> _Answer:
        """Call a method of the native node, starting the node if necessary."""
        await self.start()
        return await call_engine(method, *arguments, **keywords)

    def for_service(self) -> _engine.RaftNode:
        """Return the native node, which is not bound to an event loop."""
        return self._native

    async def _admitted(self) -> None:
        """Wait until this node is a member, if the other nodes have already formed a cluster.

        If they reject it, this process becomes a client. If it needs the node, this raises.
        """
        await call_engine(self._native.admitted, self._needs_node)

    async def _change(self, name: str, argument: str) -> None:
        """Change the membership or the leader, through this process's node or as a client."""
        await self.start()
        if self._native.is_client():
            status = await self.status()
            members = [f"{it['id']}={it['address']}" for it in status["members"]]
            members.sort(key=lambda it: not it.startswith(f"{status['leader_id']}="))
            await getattr(self._client([*members, *self.cluster_nodes]), name)(argument)
        else:
            await call_engine(getattr(self._native, name), argument)

    # ---- decisions --------------------------------------------------------------------------

    async def propose_coordination_decision(
        self, coordination_id: str, decision: str, evidence: dict[str, Any]
    ) -> bool:
        """Ask the cluster to record the decision to commit or abort a coordination.

        Returns True once a majority of the nodes has the decision on disk.

        Returns False if the opposite decision is already final, or if no majority responds in time.
        To tell these cases apart, call `get_consensus_status`, which returns the final decision if
        there is one.

        Args:
            coordination_id: The coordination to decide. Its first decision is final.
            decision: "COMMIT" or "ABORT".
            evidence: Data to store with the decision, which `get_consensus_status` returns.
        """
        return await self._call(self._native.propose, coordination_id, decision, evidence)

    async def get_consensus_status(self, coordination_id: str) -> dict[str, Any] | None:
        """Return the cluster's decision to commit or abort a coordination, or None if undecided.

        The dict has the keys "decision", "evidence", "term", "index" and "decided_at". The read is
        linearizable: it sees every decision that was final before the call, on whichever node it
        was made. Raises NoQuorum if no majority responds.

        Args:
            coordination_id: The id that was passed to `propose_coordination_decision`.
        """
        found: dict[str, Any] | None = await self._call(self._native.read, coordination_id)
        if found is not None:
            found["decided_at"] = utc_time(found["decided_at"])
        return found

    # ---- members ----------------------------------------------------------------------------

    async def add_node(self, node: str) -> None:
        """Add a node, given as "id=host:port", to the cluster.

        The new node first copies the cluster's log. Only after that does it vote, and count toward
        the majority.

        You can call this on any node. When you start the new node, its `cluster_nodes` must list
        the current nodes and the new node itself.
        """
        await self._change("add_node", checked_text(node, "node"))

    async def remove_node(self, node_id: str) -> None:
        """Remove a node from the cluster permanently. No node can join with its id again."""
        await self._change("remove_node", checked_text(node_id, "node_id"))

    async def transfer_leadership(self, node_id: str) -> None:
        """Make the node `node_id` the cluster's leader, and return once it has taken over."""
        await self._change("transfer_leadership", checked_text(node_id, "node_id"))

    # ---- inspection -------------------------------------------------------------------------

    async def status(self) -> ClusterStatus:
        """Return the cluster as this node sees it: its own state, the leader, and the members."""
        found: dict[str, Any] = await self._call(self._native.status)
        return ClusterStatus(found)

    async def _status_of_all(self, timeout: float) -> ClusterStatus:
        """Return `status` with the problem of each member, which only that member can tell."""
        from .members import status_with_members

        return await status_with_members(
            lambda it: self._client([it], timeout), await self.status()
        )

    @property
    def current_term(self) -> int:
        """The number of the latest election (Raft term) that this node knows; 0 before startup."""
        return self._native.facts()[0]

    @property
    def voted_for(self) -> str | None:
        """The id of the node that this node voted for in the latest leader election, or None."""
        return self._native.facts()[1]

    @property
    def commit_index(self) -> int:
        """The position of the last log entry that this node knows to be committed by a majority."""
        return self._native.facts()[2]

    @property
    def last_applied(self) -> int:
        """The position of the last log entry that this node has applied to its own state."""
        return self._native.facts()[3]

    @property
    def state(self) -> str:
        """One of "follower", "candidate", "leader", "learner", "shutdown", "client".

        A learner is a node that copies the log, but does not vote yet. A client is a process that
        uses the nodes of other processes.
        """
        return self._native.facts()[4]

    @property
    def leader_id(self) -> str | None:
        """The id of the current leader, if this node knows it."""
        return self._native.facts()[5]

    @property
    def log_entries(self) -> list[LogEntry]:
        """The latest decisions to commit or abort in the cluster's log, oldest first.

        A client knows only those that it has proposed or read.
        """
        return [LogEntry(*it[:5], utc_time(it[5])) for it in self._native.recent_decisions()]

    def __repr__(self) -> str:
        return f"RaftConsensusService({self.node_id!r}, {self.state})"


def _nodes(cluster_nodes: object) -> list[str]:
    if isinstance(cluster_nodes, (str, bytes)) or not isinstance(cluster_nodes, Sequence):
        raise ConfigError(
            f"cluster_nodes must be a list, got {type(cluster_nodes).__name__}",
            hint='pass a list of "host:port" or "id=host:port" strings',
        )
    for node in cluster_nodes:
        if not isinstance(node, str):
            raise ConfigError(
                f"cluster_nodes must contain only strings, got {type(node).__name__}",
                hint='pass a list of "host:port" or "id=host:port" strings',
            )
    return list(cluster_nodes)


def _check_members(node_id: str, cluster_nodes: list[str]) -> None:
    members = _engine.node_addresses(cluster_nodes)
    ids = [member_id for member_id, _ in members]
    addresses = [address for _, address in members]
    for what, values in (("id", ids), ("address", addresses)):
        twice = sorted({value for value in values if values.count(value) > 1})
        if twice:
            raise ConfigError(
                f"cluster_nodes contains the {what} {', '.join(twice)} more than once",
                hint=f"give each node a unique {what}",
            )
    if node_id and node_id not in ids:
        raise ConfigError(
            f"node_id is {node_id!r}, which is not in cluster_nodes ({', '.join(ids)})",
            hint="use one of these ids, or add this node to the list on every node",
        )


def _path(value: object, name: str) -> str | None:
    if value is None:
        return None
    path = os.fspath(value) if isinstance(value, os.PathLike) else value
    if not isinstance(path, str) or not path or "\0" in path:
        raise ConfigError(f"{name} must be a path, got {value!r}")
    return absolute_path(path, name)


def checked_tls(tls: object) -> tuple[str, str, str] | None:
    """Return the absolute paths of the certificate, the key and the CA certificate."""
    if tls is None:
        return None
    if not isinstance(tls, Mapping) or set(tls) != set(_TLS_FILES):
        raise ConfigError(
            "tls must specify exactly three files",
            hint='pass a mapping with the keys "certificate", "key" and "authority"',
        )
    certificate, key, authority = (_path(tls[name], f"tls[{name!r}]") for name in _TLS_FILES)
    if certificate is None or key is None or authority is None:
        raise ConfigError("tls must specify a path for each file, got None")
    return certificate, key, authority


def checked_secret(secret: object) -> bytes | None:
    """Return the secret as bytes. The secret never appears in a message."""
    if secret is None:
        return None
    if not isinstance(secret, (str, bytes)):
        raise ConfigError(f"secret must be a str or bytes, got {type(secret).__name__}")
    given = secret.encode() if isinstance(secret, str) else secret
    shortest = min(map(len, _engine.secrets_in(given)))
    if shortest < _SECRET_BYTES_MIN:
        # Report only the length, never the secret.
        raise ConfigError(
            f"secret is only {shortest} bytes long",
            hint=(
                f"use at least {_SECRET_BYTES_MIN} bytes, such as the result of "
                "secrets.token_urlsafe(32)"
            ),
        )
    return given


keep_module_name(__name__)
