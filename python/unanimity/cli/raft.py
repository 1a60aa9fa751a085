"""The commands for a running cluster: raft status, add-node, remove-node, transfer.

`raft recover`, for a cluster that has lost its majority, is in `raft_recover`. This module is a
client, not a node: it opens no data folder, and any node forwards a change to the leader. `status`
tries the nodes given with --node in order until one responds, or queries all nodes of a
configuration concurrently. Invariant: a secret is read from a file, never from the command line,
and is never printed.
"""

from __future__ import annotations

import asyncio
from argparse import Namespace
from collections.abc import Callable
from pathlib import Path
from typing import Any

from .._backends.consensus.client import RaftClient
from .._backends.consensus.members import status_of_all
from .._backends.consensus.raft import checked_secret
from .._backends.consensus.views import ClusterStatus
from .._base.formatting import journal_options, plain, quoted
from .._base.secrets import text_of
from .._config import CoordinationConfig
from .._exceptions import ConfigError
from .._operate.control.cluster import STATUS_SECONDS_MAX, TLS_FILES, credentials_of
from .output import UsageError, report

_SECONDS_MAX = 120.0
_CHANGES: dict[str, tuple[Callable[[RaftClient, str], Any], str]] = {
    "add-node": (RaftClient.add_node, "{} is now a voting node"),
    "remove-node": (RaftClient.remove_node, "{} is no longer a member"),
    "transfer": (RaftClient.transfer_leadership, "{} is now the leader"),
}


def raft_verb(arguments: Namespace) -> int:
    """Show or change a cluster. Returns 1 if it lacks a majority or leader, or on rejection."""
    what, subject = arguments.what, arguments.subject
    takes_none = what in ("status", "recover")
    if takes_none != (subject is None):
        raise UsageError(f"{what} {'does not take' if takes_none else 'requires'} a NODE argument")
    if what == "recover":
        from .raft_recover import recover

        return recover(arguments)
    if arguments.node is None and arguments.settings is None:
        raise UsageError("specify a node with --node HOST:PORT or --config FILE")
    if what == "status":
        text = str(status := asyncio.run(_read_status(arguments)))
        # The node does not know the path of this configuration file, so fill it in here.
        if file := dict(journal_options.get()).get("config"):
            text = text.replace("--config FILE", f"--config {quoted(file)}")
        report(arguments, status, text)
        return 0 if status.is_well else 1
    change, done = _CHANGES[what]
    asyncio.run(change(client_of(arguments), subject))
    report(arguments, {"done": what, "node": subject}, done.format(plain(subject)))
    return 0


async def _read_status(arguments: Namespace) -> ClusterStatus:
    if arguments.node is None:
        return await configured_status(arguments.settings, arguments)
    return await client_of(arguments).status()


async def configured_status(config: CoordinationConfig, arguments: Namespace) -> ClusterStatus:
    """Return the status of a configured cluster, merged from all its nodes."""
    timeout = min(arguments.timeout, STATUS_SECONDS_MAX)

    def client(node: str) -> RaftClient:
        return client_of(Namespace(**{**vars(arguments), "node": [node], "timeout": timeout}))

    return await status_of_all(client, _nodes_local_first(config), config.node_id)


def default_arguments(config: CoordinationConfig) -> Namespace:
    """Return arguments for `client_of` that specify only the configuration."""
    nothing = dict.fromkeys(["node", "secret_file", *(f"tls_{name}" for name in TLS_FILES)])
    return Namespace(**nothing, settings=config, insecure=False, timeout=_SECONDS_MAX)


def client_of(arguments: Namespace) -> RaftClient:
    """Create a client from the arguments, falling back to the configuration."""
    config: CoordinationConfig | None = arguments.settings
    nodes = arguments.node or ([] if config is None else _nodes_local_first(config))
    files = {name: getattr(arguments, f"tls_{name}") for name in TLS_FILES}
    given = [name for name in TLS_FILES if files[name] is not None]
    if given and len(given) < len(TLS_FILES):
        missing = ", ".join(f"--tls-{name}" for name in TLS_FILES if name not in given)
        raise ConfigError(f"TLS requires three files; also specify {missing}")
    credentials = {"secret_file": arguments.secret_file, "tls": files if given else None}
    if arguments.secret_file is not None:
        checked_secret(text_of(Path(arguments.secret_file)))
    elif config is not None and not given:
        credentials = credentials_of(config)
    return RaftClient(
        nodes,
        **credentials,
        cluster=None if config is None else config.cluster,
        insecure=arguments.insecure or (config is not None and config.insecure),
        timeout_seconds=arguments.timeout,
    )


def _nodes_local_first(config: CoordinationConfig) -> list[str]:
    """Return the configured nodes, with this machine's node first."""
    nodes: list[str] = list(config.consensus.cluster_nodes or [])
    if not nodes:
        raise ConfigError(
            "the configuration does not define a cluster: consensus.cluster_nodes is empty"
        )
    own = config.node_id
    return sorted(nodes, key=lambda node: node != own and not node.startswith(f"{own}="))
