"""The status of a cluster, as a node or a client reports it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from .._base.module_names import keep_module_name
from .._views.model import Facts, State, Table, View
from .._views.viewed import Printed


class ClusterStatus(dict[str, Any], Printed):
    """A cluster's status as one node sees it: a dict that prints as a summary with a member table.

    Examples:
        >>> status = ClusterStatus({"leader_id": None, "trouble": "no majority"})
        >>> status.is_well
        False
    """

    @property
    def is_well(self) -> bool:
        """Whether the cluster has a leader and the node reports no problem."""
        return self.get("trouble") is None and self.get("leader_id") is not None

    def _view(self) -> View:
        return cluster_view(self)

    def to_dict(self) -> Any:
        """Return the status as a plain dict."""
        return super().to_dict()


_MEMBERS = ("member", "address", "role", "lag")
_NO_LEADER = "none known"


def cluster_view(status: Mapping[str, Any]) -> View:
    """Build the view of a cluster as one of its nodes sees it."""
    leader = status.get("leader_id")
    facts: list[tuple[str, object]] = [
        ("node", status.get("node_id")),
        ("state", State(status.get("state", "?"))),
        ("leader", _NO_LEADER if leader is None else leader),
        ("term", status.get("term")),
        ("committed", status.get("commit_index")),
        ("applied", status.get("last_applied")),
    ]
    if status.get("trouble") is not None:
        facts.append(("trouble", status["trouble"]))
    members = status.get("members", ())
    facts += [("refused", one["trouble"]) for one in members if one.get("trouble") is not None]
    reported = (None, status.get("trouble"))
    facts += [("problem", one["problem"]) for one in members if one.get("problem") not in reported]
    rows = [
        (one.get("id"), one.get("address"), State(one.get("role", "?")), one.get("lag"))
        for one in members
    ]
    table = Table("members", _MEMBERS, rows)
    return View("", dict(status), (Facts(facts), table))


keep_module_name(__name__)
