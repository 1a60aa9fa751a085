"""The status of a configured cluster, merged from the responses of all nodes.

A single node knows the state of the cluster but not the health of the other nodes, so every node is
queried. Invariant: a node that does not respond is reported, regardless of what the others say
about it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from typing import Any, TypeAlias

from ... import _engine
from ..._backends.consensus.client import RaftClient
from ..._backends.consensus.views import ClusterStatus
from ..._config import CoordinationConfig
from ..._exceptions import ConsensusError

Answers: TypeAlias = "dict[str, ClusterStatus | ConsensusError]"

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


async def status_of_all(
    client_of: Callable[[str], RaftClient], nodes: Iterable[str], own: str | None
) -> ClusterStatus:
    """Return the status from node `own`, or from the first healthy node, with members' problems.

    A member's `problem` is the reason it is not responding, or the problem that it reports; it is
    None if the member is healthy. The problem of node `own` is also the cluster's `trouble`.
    """
    addresses = dict(_engine.node_addresses(list(nodes)))
    responses = await _statuses_of(client_of, addresses)
    # A running cluster may have members that the configuration file does not list.
    more = {
        member["id"]: member["address"]
        for response in responses.values()
        if isinstance(response, ClusterStatus)
        for member in response["members"]
        if member["id"] not in addresses
    }
    responses |= await _statuses_of(client_of, more)
    return _merge(responses, own)


async def _statuses_of(
    client_of: Callable[[str], RaftClient], addresses: dict[str, str]
) -> Answers:
    async def status_of(node: str) -> tuple[str, ClusterStatus | ConsensusError]:
        try:
            return node, await client_of(f"{node}={addresses[node]}").status()
        except ConsensusError as error:
            return node, error

    return dict(await asyncio.gather(*map(status_of, addresses)))


def _merge(responses: Answers, own: str | None) -> ClusterStatus:
    statuses = [response for response in responses.values() if isinstance(response, ClusterStatus)]
    if not statuses:
        errors = [error for error in responses.values() if isinstance(error, ConsensusError)]
        # A node that rejects the client is running, which matters more than those that are not.
        first = min(errors, key=lambda error: error.code != "consensus.refused")
        raise ConsensusError("; ".join(map(str, errors)), code=first.code)
    own_response = responses.get(own) if own is not None else None
    chosen = (
        own_response
        if isinstance(own_response, ClusterStatus)
        else next((status for status in statuses if status.is_well), statuses[0])
    )
    problems = {node: _problem(node, response) for node, response in responses.items()}
    members = [{**member, "problem": problems.get(member["id"])} for member in chosen["members"]]
    trouble = chosen["trouble"]
    if isinstance(own_response, ConsensusError):
        trouble = problems[str(own)]
    return ClusterStatus({**chosen, "trouble": trouble, "members": members})


def _problem(node: str, response: ClusterStatus | ConsensusError) -> str | None:
    if isinstance(response, ConsensusError):
        return f"node {node} is not responding: {response}"
    if response["trouble"] is not None:
        return f"node {node} reports: {response['trouble']}"
    return f"node {node} has no known leader" if response["leader_id"] is None else None
