"""Derives the id, data directory and journal of this process's node from the configuration.

The YAML of the original interface lists only the members. Invariant: if a value cannot be derived
from that, the error shows the line to add.
"""

from __future__ import annotations

import ipaddress
import socket

from .. import _engine
from .._exceptions import ConfigError
from . import CoordinationConfig
from .node_directory import default_directory, is_memory, was_default


def has_cluster(config: CoordinationConfig) -> bool:
    """Whether a Raft cluster makes the decisions."""
    return bool(config.consensus.cluster_nodes) and config.consensus.algorithm != "local"


def _hosts(config: CoordinationConfig) -> dict[str, str]:
    members = _engine.node_addresses(config.consensus.cluster_nodes)
    return {name: address.rpartition(":")[0].strip("[]").lower() for name, address in members}


def _is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def _is_same_host(one: str, other: str) -> bool:
    """Compare two host names, one of which may lack the domain."""
    return one == other or one == other.partition(".")[0] or other == one.partition(".")[0]


def known_node_id(config: CoordinationConfig) -> str | None:
    """Return `node_id`, the only member, or the only one matching this machine's host name."""
    given: str | None = config.node_id
    if given is not None:
        return given
    hosts, here = _hosts(config), socket.gethostname().lower()
    found = [name for name, host in hosts.items() if len(hosts) == 1 or _is_same_host(host, here)]
    return found[0] if len(found) == 1 else None


def node_id_of(config: CoordinationConfig) -> str:
    """Return the id of this process's node. Raises ConfigError if it cannot be derived."""
    found = known_node_id(config)
    if found is None:
        origin, first = config.setting("consensus.cluster_nodes").origin, next(iter(_hosts(config)))
        raise ConfigError(
            f"{origin}: consensus.cluster_nodes defines a cluster, but node_id is not set",
            hint=(
                "specify which node this process runs: add a line such as `node_id: "
                f'"{first}"` below `coordination_service:`, or set UNANIMITY_NODE_ID; on a '
                "machine without a node, set `cluster_client: true`"
            ),
        )
    return found


def check_authentication(config: CoordinationConfig) -> None:
    """Reject members on other machines if the nodes cannot authenticate each other."""
    if config.secret is not None or config.tls.certificate is not None or config.insecure:
        return
    for host in _hosts(config).values():
        if not _is_loopback(host):
            raise ConfigError(
                "only loopback addresses are allowed without tls or a secret, but "
                f"consensus.cluster_nodes contains {host}",
                hint=(
                    'add the line `secret: "${RAFT_SECRET}"` below `coordination_service:`, '
                    "and set that variable to the same value (at least 16 bytes) on every node; "
                    "or set tls, or `insecure: true` if everyone on the network is trusted to "
                    f"act as a node{_loopback_remark(config)}"
                ),
                code="config.insecure",
            )


def _loopback_remark(config: CoordinationConfig) -> str:
    """Say so if this node would listen on a loopback address that its name resolves to."""
    host = _hosts(config).get(known_node_id(config) or "", "localhost")
    try:
        address = socket.gethostbyname(host)
    except (OSError, UnicodeError):
        return ""
    if config.listen is not None or _is_loopback(host) or not _is_loopback(address):
        return ""
    return (
        f". {host} resolves to the loopback address {address}, so the node will then listen on "
        "all addresses, unless you set `listen`"
    )


def data_dir_of(config: CoordinationConfig) -> str | None:
    """Return the data directory of this process's node, or None if it has none or it is unknown."""
    if config.cluster_client:
        return None
    given: str | None = config.data_dir
    if given is not None or not has_cluster(config):
        return None if is_memory(given) else given
    node_id = known_node_id(config)
    if node_id is None:
        return None
    return str(default_directory(config.cluster, node_id, config.consensus.cluster_nodes))


def cluster_keeps_journal(config: CoordinationConfig, node: object = None) -> bool:
    """Whether the journal is stored in the cluster. `node` is a node passed in as an object.

    For backward compatibility, a node with an explicitly chosen directory stores the journal even
    if a database is configured.
    """
    if config.journal is not None or not has_cluster(config):
        return False
    if config.database.connection_string is None:
        return True
    chosen = config.data_dir if node is None else getattr(node, "_chosen_dir", None)
    return chosen is not None and not is_memory(chosen) and not was_default(chosen)


def durability_warnings(config: CoordinationConfig) -> list[tuple[str, str]]:
    """Return a warning and a remedy for each thing that is configured to be only in memory."""
    warnings = []
    if is_memory(config.journal):
        what = "the journal is in memory: a crash can leave transactions partially applied"
        warnings.append((what, "set journal to a path or a database, except in tests"))
    if has_cluster(config) and is_memory(config.data_dir):
        lost = "its votes and the journal" if cluster_keeps_journal(config) else "its votes"
        what = f"the node's log is in memory: a restart loses {lost}"
        warnings.append((what, "remove data_dir or set it to a directory, except in tests"))
    return warnings
