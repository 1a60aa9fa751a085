"""Printable lock tables and wait-for graphs.

They subclass list and dict, the types that lock managers have always returned. Invariant: a view is
a snapshot of one moment.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from types import MappingProxyType

from ..._base.formatting import count_of, enum_value
from ..._base.module_names import keep_module_name
from ..._views.frames import Column, Framed
from ..._views.graphs import draw_waits, wait_circles
from ..._views.model import Facts, State, Table, View, Waits
from ..._views.viewed import Drawn, Printed
from . import LockInfo

_HEADERS = ("resource", "state", "lock", "requester", "since", "until", "token")


def with_process(requester: str, processes: Mapping[str, str]) -> str:
    """Format a requester, with its process if that is known."""
    return f"{requester} ({processes[requester]})" if requester in processes else requester


class LockTable(list[LockInfo], Printed, Framed):
    """A list of `LockInfo` objects, one for each held lock and each waiting request.

    `list_locks()` returns it. If you print it, it is formatted as a table.

    Examples:
        >>> async with LocalLockManager() as locks:
        ...     async with locks.lock("invoices/7", LockType.EXCLUSIVE, "worker-1"):
        ...         await locks.list_locks()
        LockTable(1 held, 0 waiting, on 1 resource)
    """

    note: str | None = None
    """Why the list may be incomplete, or None if there is no such reason.

    For example, the note may say that another process uses a different lock manager, whose locks
    are not listed.
    """

    processes: Mapping[str, str] = MappingProxyType({})
    """Maps a `requester_id` to the host and the process in which that requester runs.

    A requester is omitted if its id already contains the host and process, or if those are unknown.
    """

    def wants(self) -> dict[str, list[str]]:
        """Return the locks that each requester is waiting for, by `requester_id`.

        Each lock is described by its mode and its resource, as in "shared on stock/lamp".
        """
        wants: dict[str, list[str]] = {}
        for info in self:
            if info.state == "waiting":
                words = f"{enum_value(info.lock_type)} on {info.resource_id}"
                wants.setdefault(info.requester_id, []).append(words)
        return wants

    def _view(self) -> View:
        rows = [
            (
                info.resource_id,
                State(info.state),
                enum_value(info.lock_type),
                with_process(info.requester_id, self.processes),
                info.since,
                info.expires_at,
                info.fencing_token,
            )
            for info in self
        ]
        table = Table("", _HEADERS, rows, "" if self.note else "no locks are held")
        notes = [Facts([("incomplete", self.note)])] if self.note else []
        return View(self._title() if self else "", list(self), (table, *notes))

    def _title(self) -> str:
        waiting = sum(info.state == "waiting" for info in self)
        resources = count_of(len({info.resource_id for info in self}), "resource")
        return f"{len(self) - waiting} held, {waiting} waiting, on {resources}"

    def _frame(self) -> tuple[Sequence[Column], Sequence[LockInfo]]:
        return _COLUMNS, self

    def __repr__(self) -> str:
        return f"LockTable({self._title()}{'; incomplete' if self.note else ''})"


_COLUMNS = (
    Column("resource_id", "text", lambda info: info.resource_id),
    Column("lock_type", "text", lambda info: enum_value(info.lock_type)),
    Column("requester_id", "text", lambda info: info.requester_id),
    Column("state", "text", lambda info: info.state),
    Column("lock_id", "text", lambda info: info.lock_id),
    Column("position", "whole", lambda info: info.position),
    Column("since", "time", lambda info: info.since),
    Column("expires_at", "time", lambda info: info.expires_at),
    Column("fencing_token", "whole", lambda info: info.fencing_token),
)


class WaitGraph(dict[str, list[str]], Drawn):
    """A dict that shows who is waiting for whose locks. `wait_for_graph()` returns it.

    Each key is the `requester_id` of a request that is waiting for a lock, and its value lists the
    ids of the requesters that block it.

    A notebook draws the dict as a graph, with the deadlocks marked.

    Examples:
        >>> graph = WaitGraph({"ann": ["bob"], "bob": ["ann"]})
        >>> graph.circles()
        [['ann', 'bob']]
    """

    processes: Mapping[str, str] = MappingProxyType({})
    """Maps a `requester_id` to the host and the process in which that requester runs.

    A requester is omitted if its id already contains the host and process, or if those are unknown.
    """

    def __init__(
        self,
        waits: Mapping[str, Iterable[str]],
        wants: Mapping[str, Iterable[str]] | None = None,
    ) -> None:
        """Store the edges. `wants` optionally describes the locks that each requester waits for."""
        super().__init__({name: list(blockers) for name, blockers in waits.items()})
        self.wants = {name: list(words) for name, words in (wants or {}).items()}

    def circles(self) -> list[list[str]]:
        """Return the deadlocks, each as a list of requesters that wait for each other in a cycle.

        If several cycles have requesters in common, only the shortest of those cycles is returned.
        """
        return wait_circles(self)

    def to_dot(self) -> str:
        """Return the graph of who is waiting for whose locks, in Graphviz's DOT format."""
        return draw_waits(self, self.wants, "dot")

    def _view(self) -> View:
        circles = self.circles()
        data = {"deadlocks": circles, "waits": dict(self), "wants": self.wants}
        deadlocks = [("deadlock", " -> ".join([*circle, circle[0]])) for circle in circles]
        rows = [
            (
                with_process(name, self.processes),
                ", ".join(with_process(it, self.processes) for it in blockers),
                ", ".join(self.wants.get(name, ())),
            )
            for name, blockers in self.items()
        ]
        table = Table("", ("waiter", "blocked by", "wants"), rows)
        sections = (Waits(self, self.wants), *((Facts(deadlocks),) if deadlocks else ()), table)
        return View("", data, sections)

    def to_text(self) -> str:
        """Return text that shows who waits for whom, one wait per line, and then any deadlocks."""
        shown = {*self}.union(*self.values()) & self.processes.keys()
        legend = [f"{it} is in process {self.processes[it]}" for it in sorted(shown)]
        return "\n".join([draw_waits(self, self.wants, "text"), *legend])

    def __repr__(self) -> str:
        circles = count_of(len(self.circles()), "deadlock")
        return f"WaitGraph({count_of(len(self), 'requester')} waiting, {circles})"

    def __reduce__(self) -> tuple[object, ...]:
        return WaitGraph, (dict(self), self.wants), {"processes": dict(self.processes)}


keep_module_name(__name__)
