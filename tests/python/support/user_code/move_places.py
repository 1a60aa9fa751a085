"""The places to which `test_move` moves a journal: a database, and a cluster of real nodes."""

from __future__ import annotations

import json
from pathlib import Path

from clusters.raft_cluster import SECRET, RaftCluster
from unanimity import JournalEventBus, PostgresEventBus

# The standalone nodes form a majority. The others belong to two services.
_ALONE, _SERVICES = ("1", "2", "3"), ("a", "b")


class InPostgres:
    """An empty database."""

    def __init__(self, address: str) -> None:
        self.shown = self._address = address
        self.arguments = [address]

    def journal_of(self, service: str) -> str:
        """The journal for `move_worker.service_on`."""
        return self._address

    def bus(self, old: Path) -> PostgresEventBus:
        """The event bus after the move."""
        return PostgresEventBus(self._address)


class InCluster:
    """A new cluster. Its nodes make snapshots so often that the copy goes to their archives."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir()
        self.nodes = RaftCluster(
            folder, _ALONE + _SERVICES, log_compaction_threshold=10, election_timeout_ms=1000
        )
        self._options = {name: self.nodes.nodes.pop(name).options for name in _SERVICES}
        addresses = list(self.nodes.addresses.values())
        self.config = folder / "node.yaml"
        settings = {"secret": SECRET, "consensus": {"cluster_nodes": addresses}}
        self.config.write_text(json.dumps({"coordination_service": settings}))
        self.shown = f"the cluster unanimity ({', '.join(addresses)})"
        self.arguments = ["--config", str(self.config), "--leave-bus"]

    def journal_of(self, service: str) -> str:
        """The journal for `move_worker.service_on`: the arguments of the service's node."""
        return json.dumps(self._options[service])

    def bus(self, old: Path) -> JournalEventBus:
        """The event bus after the move."""
        return JournalEventBus(old)


Place = InPostgres | InCluster
