"""`unanimity raft recover`: start a new single-node cluster after the majority is lost.

It works on the data folder of a stopped node. It prints what the node has and what may be lost, and
makes changes only with --accept-loss. Invariants: a cluster that has a majority is never changed;
the node's old data is kept.
"""

from __future__ import annotations

import asyncio
import tempfile
from argparse import Namespace
from pathlib import Path
from typing import Any

from .. import _engine
from .._base.formatting import command, moment, plain
from .._base.times import utc_time_or_none
from .._base.workflow_names import without_dispatchers
from .._config import CoordinationConfig
from .._config.node import data_dir_of, known_node_id
from .._exceptions import ConfigError, ConsensusError
from .output import UsageError, pairs, print_json, say
from .raft import configured_status
from .restore import begin_node, refuse_if_node_runs


def recover(arguments: Namespace) -> int:
    """Print what would be lost. With --accept-loss, start a new cluster with only this node."""
    config: CoordinationConfig | None = arguments.settings
    if config is None:
        raise UsageError("recover requires --config FILE, the configuration of the surviving node")
    node_id, data_dir = known_node_id(config), data_dir_of(config)
    if node_id is None or data_dir is None:
        raise ConfigError(
            "the configuration must set node_id and data_dir; use the configuration of a node"
        )
    refuse_if_node_runs(Path(data_dir))
    _check_no_majority(config, arguments)
    nodes = list(config.consensus.cluster_nodes or [])
    # The system's temporary folder may be in memory. The engine reports an invalid data_dir.
    scratch_parent = data_dir if Path(data_dir).is_dir() else None
    replaced = None
    with tempfile.TemporaryDirectory(prefix=".recovered-", dir=scratch_parent) as folder:
        backup = Path(folder, "backup")
        parts = (config.cluster, node_id, nodes, data_dir)
        _engine.backup_of_node_folder(parts, str(backup))
        facts = _engine.cluster_backup_facts(str(backup))
        if arguments.accept_loss:
            own = next(node for node in nodes if node.partition("=")[0] == node_id)
            replaced = begin_node(config, [own], backup)
    others = [node for node in facts["members"] if node != node_id]
    if arguments.json:
        is_done = arguments.accept_loss
        print_json({**facts, "done": is_done, "replaced": str(replaced) if replaced else None})
    else:
        _print_summary(node_id, facts, others, replaced)
    return 0 if arguments.accept_loss else 1


def _check_no_majority(config: CoordinationConfig, arguments: Namespace) -> None:
    try:
        status = asyncio.run(configured_status(config, arguments))
    except ConsensusError as error:
        if error.code != "consensus.refused":
            return
        raise ConsensusError(
            f"other nodes are running but rejected this client, so the cluster may still have a "
            f"majority; nothing was changed. Fix the credentials, or stop those nodes: {error}",
            code=error.code,
        ) from error
    if status["leader_id"] is not None and status["state"] != "shutdown":
        others = [one for one in status["members"] if one["problem"] is None]
        if len(others) * 2 > len(status["members"]):
            raise ConsensusError(
                f"the cluster has a majority, with {status['leader_id']} as its leader; nothing "
                "was changed. To replace this node, run "
                f"`{command('raft', 'remove-node', config.node_id)}`, then add-node with a new id",
                code="consensus.membership",
            )


def _print_summary(
    node_id: str, facts: dict[str, Any], others: list[str], replaced: Path | None
) -> None:
    latest = utc_time_or_none(facts["latest"])
    say(
        pairs(
            {
                "node": node_id,
                "last entry": facts["last_applied"],
                "latest record": "none" if latest is None else moment(latest),
                "coordinations": facts["coordinations"],
                "open": len(without_dispatchers(facts["open"])),
            }
        )
    )
    lost = plain(", ".join(others) or "no other node")
    if replaced is None:
        say(
            f"decisions stored only on {lost} will be lost; this can affect any decision made "
            "after the latest record. To proceed, run this command with --accept-loss on the "
            "surviving node with the highest last entry. Nothing was changed"
        )
    else:
        say(
            f"{plain(node_id)} is now the only member: start it, then add the other nodes with "
            f"new ids. Its old data is in {plain(replaced)}"
        )
