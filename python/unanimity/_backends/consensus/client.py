"""Sends an operator's commands to a cluster from a process that is not one of its nodes.

The client authenticates with the cluster's secret, or with a certificate signed by the cluster's
CA. It calls one node, which forwards changes to the leader. Invariants: if a node is unreachable,
the next one is tried; a request that may have taken effect is not retried.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Mapping, Sequence
from typing import Concatenate, ParamSpec, TypeVar

from ... import _engine
from ..._base.arguments import checked_text
from ..._base.paths import absolute_path
from ..._exceptions import ConfigError, ConsensusError
from ..._runtime.bridge import call_engine
from .raft import checked_secret, checked_tls
from .views import ClusterStatus

_Parameters = ParamSpec("_Parameters")
_Answer = TypeVar("_Answer")
_UNREACHABLE = "consensus.unreachable"


class RaftClient:
    """A client that reads a cluster's status and changes its membership.

    Requests go to the first reachable entry of `nodes`. Each entry is "host:port" or
    "id=host:port"; with `tls`, the node's certificate must name the host in the first case and the
    id in the second. `secret`, `secret_file`, `tls` and `insecure` have the same meaning as for a
    node, except that the client can use any certificate signed by the CA. `timeout_seconds` limits
    each request; note that a newly added node can take a while to catch up.
    """

    def __init__(
        self,
        nodes: Sequence[str],
        *,
        secret: str | bytes | None = None,
        secret_file: str | os.PathLike[str] | None = None,
        tls: Mapping[str, str | os.PathLike[str]] | None = None,
        cluster: str | None = None,
        insecure: bool = False,
        timeout_seconds: float = 120.0,
    ) -> None:
        """Validate the arguments. No request is sent yet."""
        if not nodes:
            raise ConfigError("nodes is empty; specify the host:port of at least one node")
        self._nodes = list(nodes)
        _engine.node_addresses(self._nodes)
        if tls is not None and (secret is not None or secret_file is not None):
            raise ConfigError(
                "tls and secret are mutually exclusive",
                hint="pass only one of them",
            )
        if secret is not None and secret_file is not None:
            raise ConfigError("secret and secret_file are mutually exclusive")
        file = None if secret_file is None else absolute_path(os.fspath(secret_file), "secret_file")
        security = (checked_tls(tls), checked_secret(secret), file, bool(insecure))
        self._native = _engine.RaftClient(cluster, security)
        self._timeout = timeout_seconds

    async def status(self) -> ClusterStatus:
        """Return the cluster as the node sees it: its own state, the leader and the members."""
        status = await self._call(self._native.status)
        return ClusterStatus(status)

    async def add_node(self, node: str) -> None:
        """Add a node, given as "id=host:port". It must be running, with an empty data directory."""
        await self._call(self._native.change, ("add", checked_text(node, "node")))

    async def remove_node(self, node_id: str) -> None:
        """Remove a node permanently. Its id can never be reused."""
        await self._call(self._native.change, ("remove", checked_text(node_id, "node_id")))

    async def transfer_leadership(self, node_id: str) -> None:
        """Transfer leadership to another node, and return once that node is the leader."""
        await self._call(self._native.change, ("transfer", checked_text(node_id, "node_id")))

    async def backup(self) -> bytes:
        """Back up the cluster's state, for `unanimity restore`. The cluster stays available."""
        return await self._backup(None)

    async def _backup(self, file: str | None) -> bytes:
        """Return the backup, or write it to an existing file without keeping it in memory."""
        return await self._call(self._native.backup, file)

    async def _call(
        self,
        method: Callable[
            Concatenate[_engine.Bridge, asyncio.Future[_Answer], tuple[str, float], _Parameters],
            None,
        ],
        *arguments: _Parameters.args,
        **keywords: _Parameters.kwargs,
    ) -> _Answer:
        """Call a method of the native client for the first node that is reachable."""
        unreachable: list[str] = []
        for node in self._nodes:
            try:
                return await call_engine(method, (node, self._timeout), *arguments, **keywords)
            except ConsensusError as error:
                if error.code != _UNREACHABLE:
                    raise
                unreachable.append(str(error))
        raise ConsensusError("; ".join(unreachable), code=_UNREACHABLE)
