"""The status of a configured cluster, for a process that is none of its nodes."""

from __future__ import annotations

from typing import Any

from ..._backends.consensus.client import RaftClient
from ..._backends.consensus.members import status_of_all
from ..._backends.consensus.views import ClusterStatus
from ..._config import CoordinationConfig

STATUS_SECONDS_MAX = 10.0
"""A node that takes longer to respond is considered unhealthy."""
TLS_FILES = ("certificate", "key", "authority")


def credentials_of(config: CoordinationConfig) -> dict[str, Any]:
    """Return the arguments with which a `RaftClient` authenticates like a configured node."""
    secret_file = config.setting("secret").through
    files = {name: getattr(config.tls, name) for name in TLS_FILES}
    return {
        "secret": config.secret if secret_file is None else None,
        "secret_file": secret_file,
        "tls": None if None in files.values() else files,
    }


async def status_of_cluster(config: CoordinationConfig) -> ClusterStatus:
    """Query all nodes of a configuration, from a process that is none of them."""

    def client_of(node: str) -> RaftClient:
        return RaftClient(
            [node],
            cluster=config.cluster,
            insecure=config.insecure,
            timeout_seconds=STATUS_SECONDS_MAX,
            **credentials_of(config),
        )

    return await status_of_all(client_of, config.consensus.cluster_nodes, None)
