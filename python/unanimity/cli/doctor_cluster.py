"""The `doctor` checks for the nodes of a cluster and for this node's data folder.

They change nothing. Invariant: an unreachable node is a finding, even if the others are healthy.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from .._base.formatting import command
from .._base.paths import is_dir
from .._config import CoordinationConfig
from .._config.node import data_dir_of
from .._coordination.builders import is_shared, lock_manager_of
from .._exceptions import ConfigError, UnanimityError
from .._observe.health import name_of
from .._operate.control.health import probe_manager, services_without_journal
from .doctor_file import room_findings
from .findings import Finding, bad, note, ok, warning
from .raft import configured_status, default_arguments

# On Windows, the mode does not say who has access.
_OF_OTHERS = 0 if os.name == "nt" else 0o077


def cluster_findings(config: CoordinationConfig) -> Iterator[Finding]:
    """Check that the cluster has a majority and a leader, and check this node's data folder."""
    if (data_dir := data_dir_of(config)) is not None:
        yield from _node_folder(Path(data_dir))
    secret = config.setting("secret").through
    if secret is not None:
        yield from _secret(Path(secret))
    try:
        status = asyncio.run(configured_status(config, default_arguments(config)))
    except UnanimityError as error:
        yield bad("quorum", str(error), "start the nodes; see docs/operate/cluster.md")
        return
    yield from quorum_findings(status)
    for problem in services_without_journal(status):
        yield bad("journal", problem.error, "run doctor on its machine to see the cause")


def quorum_findings(status: dict[str, Any]) -> Iterator[Finding]:
    """Check the majority, as seen by one node, and the problems of the members."""
    yield from _listening_findings(status["members"])
    voters = [one for one in status["members"] if one["role"] == "voter"]
    if status["trouble"] is not None:
        yield bad("quorum", str(status["trouble"]), "check the nodes named in this message")
    elif status["leader_id"] is None:
        yield bad(
            "quorum", f"{status['node_id']} has no known leader", "start a majority of the nodes"
        )
    else:
        what = f"{status['leader_id']} is the leader of {len(voters)} voting nodes"
        yield ok("quorum", f"{what}, according to {status['node_id']}")
    if len(voters) % 2 == 0 and voters:
        what = f"{len(voters)} voting nodes tolerate no more failures than {len(voters) - 1} would"
        yield note(
            "quorum", what, "use an odd number: three nodes tolerate one failure, five tolerate two"
        )
    for one in status["members"]:
        if one.get("problem") not in (None, status["trouble"]):
            how = (
                "start the node or fix its network; if the node is permanently lost, replace it "
                "(see docs/operate)"
            )
            yield bad("quorum", str(one["problem"]), how)
        if one.get("trouble") is not None:
            what = (
                f"{one['id']} is not participating: its data was lost or restored from an old copy"
            )
            how = (
                f"run `{command('raft', 'remove-node', one['id'])}`, then add a node with a new id"
            )
            yield bad("quorum", what, how)
    behind = [one for one in status["members"] if (one["lag"] or 0) > 1_000]
    for one in behind:
        what = f"{one['id']} is {one['lag']} entries behind"
        yield warning(
            "quorum", what, "check that the node is running, and check its disk and network"
        )


def _listening_findings(members: list[dict[str, Any]]) -> Iterator[Finding]:
    """Show where each node listens."""
    for one in members:
        if (address := one.get("listens")) is None:
            continue
        what = f"{one['id']} listens on {address}"
        cut_off = [it["id"] for it in members if it.get("problem") and not _is_local(it["address"])]
        if _is_local(address) and cut_off:
            how = (
                f"if {cut_off[0]} is on another machine, set listen to an address that it can reach"
            )
            yield warning("node", f"{what}, a loopback address", how)
        else:
            yield ok("node", what)


def _is_local(address: str) -> bool:
    return address.startswith(("127.", "[::1]:", "localhost:"))


def zookeeper_findings(config: CoordinationConfig) -> Iterator[Finding]:
    """Check that ZooKeeper responds, if it holds the locks."""
    locks = config.lock_manager.zookeeper
    if not is_shared(config) or config.lock_manager.backend == "postgres":
        return
    try:
        manager = lock_manager_of(config)
    except ConfigError:
        # The notes on the configuration report this.
        return
    if problems := asyncio.run(probe_manager(name_of("lock_manager", manager), manager)):
        yield bad("lock manager", str(problems[0]), "start ZooKeeper, or fix the network to it")
    else:
        what = f"ZooKeeper responds at {locks.connection_string}"
        yield ok("lock manager", f"{what}; the locks are in {locks.lock_root_path}")


def _secret(file: Path) -> Iterator[Finding]:
    """Check who can read the secret, which grants full control over the nodes."""
    mode = file.stat().st_mode & 0o777
    if mode & _OF_OTHERS:
        what = f"other users can read the cluster's secret in {file} (mode {mode:o})"
        yield bad("secret", what, f"run chmod 600 {file}, and replace the secret on all nodes")


def _node_folder(folder: Path) -> Iterator[Finding]:
    if not is_dir(folder):
        yield note(
            "node", f"the folder {folder} does not exist yet", "the node creates it on startup"
        )
        return
    mode = folder.stat().st_mode & 0o777
    if mode & _OF_OTHERS:
        what = f"other users can access {folder} (mode {mode:o})"
        yield warning("node", what, f"chmod 700 {folder}")
    yield from room_findings("node", folder)
