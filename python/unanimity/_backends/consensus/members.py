"""The status of a cluster, merged from the responses of all nodes.

A single node knows the state of the cluster but not the health of the other nodes, so every node is
queried. Invariant: a node that does not respond is reported, regardless of what the others say
about it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, TypeAlias

from ... import _engine
from ..._exceptions import ConsensusError
from .views import ClusterStatus

if TYPE_CHECKING:
    from .client import RaftClient

Answers: TypeAlias = "dict[str, ClusterStatus | ConsensusError]"
# What only a node itself knows.
_OWN_FIELDS = ("listens", "without_journal")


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


async def status_with_members(
    client_of: Callable[[str], RaftClient], own: ClusterStatus
) -> ClusterStatus:
    """Add the problems of the members to a node's own status."""
    # The node of a client's machine runs in another process, so it is queried too.
    node = "" if own["state"] == "client" else own["node_id"]
    others = {it["id"]: it["address"] for it in own["members"] if it["id"] != node}
    return _merge({node: own, **await _statuses_of(client_of, others)}, node)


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
    reports: dict[str, dict[str, Any]]
    reports = {node: it for node, it in responses.items() if isinstance(it, dict)}
    members = [
        {**it, "problem": problems.get(it["id"])}
        | {field: reports.get(it["id"], {}).get(field) for field in _OWN_FIELDS}
        for it in chosen["members"]
    ]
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
