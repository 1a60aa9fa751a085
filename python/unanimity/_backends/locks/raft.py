"""The lock manager of a cluster, whose nodes replicate the lock table.

Its methods are in `native`, and are implemented by the engine. Invariant: the node is started
before the first request.
"""

from __future__ import annotations

from typing import Any

from ..._base.module_names import keep_module_name
from ..._exceptions import ConfigError
from ..consensus.raft import RaftConsensusService
from .native import NativeLockManager


class RaftLockManager(NativeLockManager):
    """A lock manager that replicates its locks across a Raft cluster, and needs no other server.

    `raft` is the cluster node that this process runs. Starting the lock manager also starts that
    node.

    A process loses its locks if it cannot reach a majority of the nodes for three times the node's
    `election_timeout_ms`, which makes 15 seconds by default. That limit is never less than 5
    seconds. The process measures the time with its own clock, so it learns that it has lost the
    locks before any other process can acquire them.

    If a request would cause a deadlock, even between processes, that is detected as soon as the
    request arrives. A lock's `fencing_token` is derived from a position in the cluster's log, so a
    later holder of the resource always gets a higher token.

    Examples:
        >>> nodes = ["localhost:7801", "localhost:7802", "localhost:7803"]
        >>> locks = RaftLockManager(RaftConsensusService("localhost:7801", nodes))
    """

    _kind = "raft"

    def __init__(
        self,
        raft: RaftConsensusService,
        *,
        max_wait_time_seconds: float | None = None,
        lease_seconds: float | None = None,
    ) -> None:
        """Validate the arguments. Nothing is opened until first use."""
        super().__init__(max_wait_time_seconds=max_wait_time_seconds, lease_seconds=lease_seconds)
        if not isinstance(raft, RaftConsensusService):
            raise ConfigError(f"raft must be this process's RaftConsensusService, got {raft!r}")
        self.raft = raft
        raft._needs_node = True

    async def start(self) -> None:
        """Start this process's cluster node, and check that a majority of the nodes respond.

        If the node is already running, it is not started again.
        """
        await self.raft.start()
        await super().start()

    def _settings(self) -> dict[str, Any]:
        if not self.detects_deadlocks:
            raise ConfigError(
                "detects_deadlocks cannot be False, because a cluster always detects deadlocks; "
                "leave it set to True"
            )
        return {"node": self.raft.for_service()}


keep_module_name(__name__)
