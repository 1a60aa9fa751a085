"""A service whose journal is in a single-node cluster that shuts down with the service."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from unanimity import CoordinationService, RaftConsensusService


class ClusterService(CoordinationService):
    """Keeps its journal in the node's folder; the next service with this folder resumes it.

    The node takes a snapshot every few entries, so most finished coordinations are in its archive.
    """

    def __init__(
        self, stores: dict[str, Any], folder: Path, port: int, timeout_ms: int = 1_500, **more: Any
    ) -> None:
        nodes, place = [f"a=127.0.0.1:{port}"], folder / "node"
        self._node = RaftConsensusService(
            "a", nodes, timeout_ms, 60, data_dir=place, log_compaction_threshold=7
        )
        super().__init__(stores, self._node, **more)

    async def close(self, timeout: float | None = None) -> None:
        """Close the service, then its node."""
        await super().close(timeout)
        await self._node.close()
