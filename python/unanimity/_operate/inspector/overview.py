"""The overview of an entire deployment.

Invariant: if the lock server or the cluster is unavailable, the other parts are still shown.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from datetime import datetime, timezone
from typing import Any, TypeVar

from ..._backends.consensus.views import ClusterStatus
from ..._backends.locks.views import LockTable
from ..._base.formatting import count_of
from ..._config.node import has_cluster
from ..._exceptions import ConfigError, UnanimityError
from ..._observe.health import alerts_of
from ..._observe.history.census import RUN_STATES, UNLIMITED, Census, without_runs
from ..._observe.history.latest import completed, latest_filter, small_filter
from ..._observe.history.overview import Overview
from ..._observe.history.records import CoordinationRecord, History
from ..._views.model import Facts, Section, State, Table, Trouble, View
from ..._views.viewed import Viewed
from ..._workflows.client.dispatcher_listing import find_queues
from ..control.deployment import Deployment
from ..control.stuck_work import StuckWork

_Part = TypeVar("_Part")
_ROWS_MAX = 12


class DeploymentOverview(Overview):
    """The state of all processes. `unknown` has the reason for each part that is missing."""

    def __init__(self, reading: Deployment, is_configured: bool) -> None:
        """Read all parts."""
        reader = reading.reader
        status, problems = reading.counted_status(), reading.problems()
        self.runs = dict(Census(reader.census([*RUN_STATES], UNLIMITED), UNLIMITED).totals())
        """The number of workflow runs in each state."""
        queues = find_queues(reader)
        work = reading.open_work(queues=queues)
        super().__init__(
            {**status, "states": without_runs(status["states"], self.runs)},
            [record.coordination_id for record in work.open],
            _latest(reading),
        )
        self._open = work.open
        self.read_at = datetime.now(timezone.utc)
        self.processes = reading.service_processes()
        self.stuck = StuckWork(work.stuck)
        self.queues = queues
        self.unknown: dict[str, str] = {}
        self.cluster = self._attempt("cluster", lambda: cluster_of(reading, is_configured))
        self.locks = None
        if error := next((str(it) for it in problems if it.part == "lock_manager"), None):
            self.unknown["locks"] = error
        else:
            self.locks = self._attempt("locks", lambda: reading.locks().table())
        if self.locks is not None and self.locks.note is not None:
            self.unknown["locks"] = self.locks.note
        self.alerts: dict[str, str] = {}
        for service in reading.services().values():
            self.alerts |= service.alerts()
        self.alerts |= alerts_of(problems)
        self._problems = problems
        if silent := len(self.processes.keys() - reading.services().keys()):
            self.unknown["alerts and votes"] = (
                f"{count_of(silent, 'process', 'processes')} cannot be queried by this user on "
                "this machine"
            )

    def _attempt(self, part: str, read: Callable[[], _Part]) -> _Part | None:
        try:
            return read()
        except UnanimityError as error:
            self.unknown[part] = str(error)
            return None

    def _view(self) -> View:
        locks = self.locks or LockTable()
        wanted = {it.resource_id for it in locks if it.state == "waiting"}
        contended = LockTable(it for it in locks if it.resource_id in wanted)
        contended.processes = locks.processes
        tables = [
            *_tables("stuck", self.stuck),
            self._active_table(),
            *_tables("contended locks", contended),
            *_tables("queues", self.queues),
            *_tables("latest", self.latest),
        ]
        sections: list[Section] = [Facts(list(self._facts()))]
        for table in tables:
            sections.append(replace(table, rows=table.rows[:_ROWS_MAX], empty=""))
            if len(table.rows) > _ROWS_MAX:
                sections.append(Facts([("not shown", len(table.rows) - _ROWS_MAX)]))
        data = {name: value for name, value in vars(self).items() if not name.startswith("_")}
        return View("", data, sections)

    def _facts(self) -> Iterator[tuple[str, object]]:
        problems = [str(it) for it in self._problems]
        if self.cluster is not None:
            members = self.cluster["members"]
            silent = {it.name for it in self._problems if it.part == "node"}
            problems += [self.cluster["trouble"]]
            problems += [it.get("problem") for it in members if it["id"] not in silent]
        yield from (("problem", Trouble(it)) for it in dict.fromkeys(problems) if it)
        shown = alerts_of(self._problems)
        for title, message in self.alerts.items():
            if title not in shown:
                yield "alert", Trouble(f"{title}: {message}")
        yield "journal", self.journal
        yield "processes", len(self.processes)
        yield "coordinations", _counts(self.states)
        if self.runs:
            yield "workflow runs", _counts(self.runs)
        if self.locks is not None:
            yield "locks", ("at least " if self.locks.note else "") + self.locks._title()
        if self.cluster is not None:
            members = self.cluster["members"]
            leader = self.cluster["leader_id"] or "unknown"
            yield "cluster", f"{count_of(len(members), 'node')}, leader {leader}"
        for part, why in self.unknown.items():
            yield f"unknown: {part}", State("see the problem above" if why in problems else why)

    def _active_table(self) -> Table:
        rows = [
            (
                it.coordination_id,
                State(it._run["state"] if it._run else it.state.value),
                ", ".join(it.participating_stores),
                self.read_at - it.created_at,
                self.processes.get(it.owner, "none"),
            )
            for it in reversed(self._open)
        ]
        return Table("active", ("id", "state", "stores", "open for", "process"), rows)


def _latest(deployment: Deployment) -> History:
    def read(chosen: dict[str, Any]) -> History:
        return History(map(CoordinationRecord.from_engine, deployment.reader.history(chosen)))

    latest = read(latest_filter(deployment.database))
    if deployment.database is None or not latest:
        return latest
    return completed(latest, read(small_filter(latest)), deployment.database)


def cluster_of(deployment: Deployment, is_configured: bool) -> ClusterStatus | None:
    """Return the cluster's status, or None if it is certain that there is no cluster."""
    names_one = deployment.config is not None and has_cluster(deployment.config)
    if not (is_configured or names_one or deployment.services()):
        raise ConfigError(
            "a journal does not record whether its services use a Raft cluster",
            hint="pass the deployment's YAML file",
        )
    return deployment.cluster()


def _tables(title: str, part: Viewed) -> list[Table]:
    return [replace(it, title=title) for it in part._view().sections if isinstance(it, Table)]


def _counts(states: Mapping[str, int]) -> str:
    return ", ".join(f"{count:,} {state}" for state, count in states.items()) or "none"
