"""The status of a cluster, as a node or a client reports it."""

from __future__ import annotations

from typing import Any

from ..._base.module_names import keep_module_name
from ..._views.model import Facts, State, Table, Trouble, View
from ..._views.viewed import Printed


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
        leader, trouble = self.get("leader_id"), self.get("trouble")
        facts: list[tuple[str, object]] = [
            ("node", self.get("node_id")),
            ("state", State(self.get("state", "?"))),
            ("leader", "none known" if leader is None else leader),
            ("term", self.get("term")),
            ("committed", self.get("commit_index")),
            ("applied", self.get("last_applied")),
        ]
        if trouble is not None:
            facts.append(("trouble", Trouble(trouble)))
        members, reported = self.get("members", ()), (None, trouble)
        facts += [
            ("refused", Trouble(it["trouble"])) for it in members if it.get("trouble") is not None
        ]
        facts += [
            ("problem", Trouble(it["problem"]))
            for it in members
            if it.get("problem") not in reported
        ]
        rows = [
            (one.get("id"), one.get("address"), _role_of(one), one.get("lag")) for one in members
        ]
        table = Table("members", ("member", "address", "role", "lag"), rows)
        return View("", dict(self), (Facts(facts), table))


def _role_of(member: dict[str, Any]) -> State:
    role = member.get("role", "?")
    return Trouble(f"{role}, unavailable") if member.get("problem") else State(role)


keep_module_name(__name__)
