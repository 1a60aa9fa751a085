"""`unanimity node`: run one node of a cluster.

The process has no stores and runs no coordinations; it stores the decisions of services in other
processes. It logs to stderr. Invariants: it prints a line on stdout once it is listening; the first
SIGTERM or Ctrl-C shuts it down gracefully, and a second one kills it; if the node fails, the exit
code is 1, so that a supervisor restarts it.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import signal
import sys
from argparse import Namespace

from .. import _engine
from .._backends.consensus.raft import RaftConsensusService
from .._base.formatting import plain
from .._base.timeouts import with_timeout
from .._config import CoordinationConfig
from .._coordination.builders import consensus_of
from .._exceptions import ConfigError
from .._operate.console.site import ConsoleSite
from .._operate.control.endpoint import endpoint_of_node
from .._operate.control.node_watch import watched
from .._runtime.system import on_signals
from .output import print_json, warn

_CHECK_SECONDS = 1.0
_SIGNALS = (signal.SIGTERM, signal.SIGINT)


def node_verb(arguments: Namespace) -> int:
    """Run the configured node until a signal arrives."""
    config = CoordinationConfig.from_yaml(arguments.file)
    node = consensus_of(config)
    if node is None:
        raise ConfigError(
            f"{arguments.file} does not define a cluster; set consensus.cluster_nodes"
        )
    if config.cluster_client:
        raise ConfigError(f"{arguments.file} sets cluster_client, so it defines no node to run")
    node._needs_node = True
    logging.basicConfig(
        stream=sys.stderr, level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s"
    )
    address = config.listen or dict(_engine.node_addresses(node.cluster_nodes))[node.node_id]
    return asyncio.run(_run(node, config, address, arguments.json))


async def _run(
    node: RaftConsensusService, config: CoordinationConfig, address: str, as_json: bool
) -> int:
    loop, stopped = asyncio.get_running_loop(), asyncio.Event()
    on_signals(loop, _SIGNALS, stopped.set)
    try:
        await node.start()
        address = await _listening_address(node, address)
        with endpoint_of_node(node, config, ConsoleSite()) as endpoint:
            facts = {"node_id": node.node_id, "cluster": config.cluster, "listens": address}
            if as_json:
                print_json(facts if endpoint.url is None else {**facts, "control": endpoint.url})
            else:
                name = f"node {plain(node.node_id)} of the cluster {plain(config.cluster)}"
                print(f"{name} is listening on {address}")
                if endpoint.url is not None:
                    print(f"its console, /live, /ready and /metrics are at {endpoint.url}")
            sys.stdout.flush()
            async with watched(node, config):
                return await _wait_until_stopped(node, stopped)
    finally:
        await node.close()


async def _listening_address(node: RaftConsensusService, configured: str) -> str:
    """Return the configured address, unless the node had to choose a wildcard instead."""
    bound: str = (await node.status())["listens"]
    return bound if bound.startswith(("0.0.0.0:", "[::]:")) else configured


async def _wait_until_stopped(node: RaftConsensusService, stopped: asyncio.Event) -> int:
    """Wait for the signal, checking periodically whether the node has failed."""
    while not stopped.is_set():
        with contextlib.suppress(asyncio.TimeoutError):
            await with_timeout(stopped.wait(), _CHECK_SECONDS)
        if node.state == "shutdown" and not stopped.is_set():
            error = (await node.status())["trouble"]
            warn(f"the node stopped: {error}")
            return 1
    return 0
