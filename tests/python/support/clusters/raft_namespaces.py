"""A cluster in separate network namespaces: three machines on a switch, whose cables can be pulled.

Unlike with a proxy, packets are really lost, and TCP decides whether connections survive, without
notifying the nodes. It requires root and kernel support; `why_not` reports what is missing.
Invariants: the machine's own network is untouched, because the switch is in a namespace too;
`close()` leaves no namespace behind.
"""

from __future__ import annotations

import contextlib
import os
import secrets
import shutil
import subprocess
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from clusters.raft_cluster import RaftCluster

_PORT = 7800


def _ip(*words: str) -> None:
    """Run the `ip` command, and include its output in any error."""
    done = subprocess.run(["ip", *words], capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise OSError(f"ip {' '.join(words)}: {done.stderr.strip() or done.returncode}")


def why_not() -> str | None:
    """Return the reason why namespaces are unavailable here, or None."""
    if shutil.which("ip") is None:
        return "the command ip is not there (Debian's package iproute2)"
    if os.geteuid() != 0:
        return "only root may make network namespaces"
    try:
        with Network("ab"):
            return None
    except OSError as error:
        return f"this machine allows no network namespaces: {error}"


class Network:
    """A switch, and a namespace for each node with a cable to it."""

    def __init__(self, ids: Iterable[str]) -> None:
        self._ids = list(ids)
        # Another run may be under way.
        self._mark = f"unanimity-{secrets.token_hex(4)}"
        self._made: list[str] = []

    def namespace(self, node_id: str) -> str:
        """The namespace of a node."""
        return f"{self._mark}-{node_id}"

    def place(self, node_id: str) -> str:
        """Return the address at which other nodes reach a node."""
        return f"10.0.0.{self._ids.index(node_id) + 1}:{_PORT}"

    def __enter__(self) -> Network:
        try:
            self._make()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Remove the network. No process may still be running in it."""
        while self._made:
            _ip("netns", "delete", self._made.pop())

    # ---- cables -----------------------------------------------------------------------------

    def isolate(self, node_id: str, others: Iterable[str]) -> None:
        """Pull a node's cable, which disconnects it from all other nodes."""
        self._cable(node_id, "down")

    def heal(self) -> None:
        """Reconnect every cable."""
        for node_id in self._ids:
            self._cable(node_id, "up")

    def _cable(self, node_id: str, how: str) -> None:
        """Change the switch's end, so that the node keeps its address and its routes."""
        _ip("-n", self._switch, "link", "set", f"to-{node_id}", how)

    # ---- setup ------------------------------------------------------------------------------

    @property
    def _switch(self) -> str:
        return f"{self._mark}-switch"

    def _make(self) -> None:
        self._add(self._switch)
        _ip("-n", self._switch, "link", "add", "switch", "type", "bridge")
        _ip("-n", self._switch, "link", "set", "switch", "up")
        for node_id in self._ids:
            self._connect(node_id)

    def _add(self, namespace: str) -> None:
        _ip("netns", "add", namespace)
        self._made.append(namespace)
        _ip("-n", namespace, "link", "set", "lo", "up")

    def _connect(self, node_id: str) -> None:
        own, port = self.namespace(node_id), f"to-{node_id}"
        self._add(own)
        cable = ["link", "add", port, "type", "veth", "peer", "name", "eth0", "netns", own]
        _ip("-n", self._switch, *cable)
        _ip("-n", self._switch, "link", "set", port, "master", "switch", "up")
        address = self.place(node_id).partition(":")[0]
        _ip("-n", own, "address", "add", f"{address}/24", "dev", "eth0")
        _ip("-n", own, "link", "set", "eth0", "up")


@contextlib.contextmanager
def networked(folder: Path, **more: Any) -> Iterator[tuple[RaftCluster, Network]]:
    """Start a cluster of three nodes, each in its own namespace."""
    with Network("abc") as network:
        places = {node_id: network.place(node_id) for node_id in "abc"}
        cluster = RaftCluster(folder, places=places, **more)
        for node_id, node in cluster.nodes.items():
            node.prefix = ("ip", "netns", "exec", network.namespace(node_id))
        with cluster:
            yield cluster, network
