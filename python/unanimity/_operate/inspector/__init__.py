"""`Inspector`: a read-only view of an entire deployment, for notebooks and scripts.

`location` interprets its arguments, a `Deployment` serves each call, and `overview` combines
everything. Invariants: nothing is written; nothing stays open between calls; a part that cannot be
read is reported as unknown, never as empty.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Mapping
from contextlib import closing
from itertools import islice
from time import time_ns
from typing import Any, TypeVar

from ..._backends.consensus.views import ClusterStatus
from ..._backends.locks.views import LockTable, WaitGraph
from ..._base.arguments import checked_count, checked_text
from ..._config import CoordinationConfig
from ..._coordination.inspection import ServiceInspection
from ..._coordination.outcome_lookup import status_for_caller
from ..._coordination.streams import read_all
from ..._exceptions import LockError
from ..._observe.history.records import ALL, CoordinationRecord
from ..._observe.history.steps import DeadLetter
from ..._observe.history.streams import ProjectionRecord
from ..._runtime.bridge import in_thread
from ..._types import CoordinationResult, Event, Failure, TransactionState
from ..._workflows.client.dispatcher_listing import (
    QueueList,
    ScheduleList,
    find_queues,
    find_schedules,
)
from ..._workflows.client.run_description import display_with_steps, read_run
from ..._workflows.client.run_listing import RunList, find_runs, run_filter
from ..control.deployment import Deployment
from ..control.stuck import AFTER_SECONDS, open_coordinations
from ..control.stuck_work import StuckWork
from .location import locate
from .overview import DeploymentOverview, cluster_of

_Result = TypeVar("_Result")


class Inspector(ServiceInspection):
    """Reads the state of a deployment from another process, such as a notebook.

    It needs no stores, no cluster node and no permission to write. `source` is the deployment's
    configuration (a `.yaml` or `.yml` file, a mapping or a `CoordinationConfig`), or its journal (a
    file, a PostgreSQL address or a node's `data_dir`). `overrides` replace settings, as in
    `CoordinationService.from_config`.

    Each call connects and disconnects, so there is nothing to close.

    Examples:
        >>> async with CoordinationService({"stock": MemoryStore()}, journal="shop.db") as service:
        ...     async with service.transaction("lamp-1") as tx:
        ...         tx.on("stock").put("lamp", 2)
        'lamp-1:0'
        >>> (await Inspector("shop.db").overview()).states
        {'committed': 1}
    """

    def __init__(
        self,
        /,
        source: str | os.PathLike[str] | Mapping[str, Any] | CoordinationConfig,
        **overrides: Any,
    ) -> None:
        """Read the configuration. No server is contacted yet."""
        self._deployment, self._is_configured = locate(source, overrides)

    def __repr__(self) -> str:
        return f"Inspector({self._deployment.label!r})"

    async def _read(self, query: Callable[[Deployment], _Result]) -> _Result:
        def read() -> _Result:
            with closing(self._deployment.fresh()) as deployment:
                return query(deployment)

        result: _Result = await in_thread(read)
        return result

    async def overview(self) -> DeploymentOverview:
        """Return a summary of the work, locks and cluster of the deployment that you inspect.

        It has the number of coordinations in each state, the unfinished and the stuck work, the
        locks, the status of the cluster, and the queues.
        """
        return await self._read(lambda it: DeploymentOverview(it, self._is_configured))

    async def get_coordination_status(self, coordination_id: str) -> CoordinationResult | None:
        """Return a coordination's current state or final result, or None if the id is unknown."""
        return await status_for_caller(self, checked_text(coordination_id, "coordination_id"))

    async def _status_of(self, coordination_id: str) -> CoordinationResult | None:
        return await self._read(lambda it: _result(it.describe(coordination_id), coordination_id))

    async def _describe(self, coordination_id: str) -> CoordinationRecord | None:
        checked_text(coordination_id, "coordination_id")
        return await self._read(lambda it: _record(it, coordination_id))

    async def _history_rows(
        self, chosen: dict[str, Any], make: Callable[[dict[str, Any]], _Result]
    ) -> list[_Result]:
        return await self._read(lambda it: [make(row) for row in it.reader.history(chosen)])

    async def list_active_coordinations(self) -> list[str]:
        """List the ids of the unfinished coordinations of all processes.

        A workflow run that waits for a long time is unloaded from its process's memory, and is then
        not listed. To list such runs too, use `runs`.
        """
        records = await self._read(lambda it: open_coordinations(it.reader, ALL))
        return [record.coordination_id for record in records]

    async def stuck(self, *, after_seconds: float = AFTER_SECONDS) -> StuckWork:
        """List the coordinations and steps that are stuck, each with its cause and what to do.

        The command `unanimity stuck` prints the same kind of list.

        A coordination counts as stuck if it has made no progress for `after_seconds`.
        """
        return StuckWork((await self._read(lambda it: it.open_work(after_seconds))).stuck)

    async def locks(self, resource_id: str | None = None) -> LockTable:
        """List who holds each lock, and who is waiting for it.

        To list only one lock, pass its name, such as "stock/lamp", as `resource_id`.

        If the list may be incomplete, the `note` attribute of the returned table says why.
        """
        if resource_id is not None:
            checked_text(resource_id, "resource_id")
        return (await self._read(Deployment.locks)).table(resource_id)

    async def locks_graph(self) -> WaitGraph:
        """Return a graph that shows which lock requesters are waiting for which lock holders.

        If the inspector cannot read all locks and waiting requests, the call raises `LockError`
        with the reason. It does not return an incomplete graph, which could hide a deadlock.
        """
        locks = await self._read(Deployment.locks)
        if not locks.is_complete:
            raise LockError(f"the wait-for graph is unknown: {locks.note}")
        return locks.graph()

    async def cluster(self) -> ClusterStatus | None:
        """Return the Raft cluster's leader and each node's health, or None without a cluster."""
        return await self._read(lambda it: cluster_of(it, self._is_configured))

    async def runs(
        self,
        workflow: str | None = None,
        *,
        state: str | Iterable[str] | None = None,
        labels: Mapping[str, str] | None = None,
        limit: int = 100,
    ) -> RunList:
        """List at most `limit` workflow runs, newest first.

        `workflow`, `state` and `labels` filter the runs as in `CoordinationService.list_workflows`.
        """
        chosen = run_filter(workflow, state, labels)
        checked_count(limit, "limit")
        return await self._read(
            lambda it: RunList(islice(find_runs(it.reader, chosen, it.processes()), limit))
        )

    async def dead_letters(self) -> list[DeadLetter]:
        """List the parked steps: those that have used up their retries and wait for an operator."""
        return await self._read(lambda it: [*map(DeadLetter.from_engine, it.reader.dead_letters())])

    async def projections(self) -> list[ProjectionRecord]:
        """Return the progress of each projection, such as the last event that it has applied."""
        rows = await self._read(lambda it: it.reader.projections())
        return [ProjectionRecord(*row) for row in rows]

    async def read_stream(
        self, stream_id: str, from_version: int = 0, limit: int | None = None
    ) -> list[Event]:
        """Return the events of an event stream in order, starting at `from_version`.

        It returns all of them, unless you pass `limit`.
        """

        async def read_page(first: int, most: int) -> list[Event]:
            return await self._read(lambda it: it.reader.stream(stream_id, first, most))

        return await read_all(read_page, stream_id, from_version, limit)

    async def queues(self) -> QueueList:
        """List the workflow queues, each with its name, limits, and waiting and running work.

        A queue limits how many workflow runs or steps execute at a time.
        """
        return await self._read(lambda it: find_queues(it.reader))

    async def schedules(self) -> ScheduleList:
        """List the workflow schedules, each with its id and the time of its next run."""
        return await self._read(lambda it: find_schedules(it.reader))


def _record(deployment: Deployment, id: str) -> CoordinationRecord | None:
    row = deployment.describe(id)
    record = None if row is None else CoordinationRecord.from_engine(row)
    if record is not None and record._run is not None:
        processes = deployment.processes()
        display_with_steps(record, read_run(deployment.reader, record, processes, processes))
    return record


def _result(row: dict[str, Any] | None, id: str) -> CoordinationResult | None:
    if row is None:
        return None
    # An open step has no outcome, and an earlier release reports none for foreign work.
    outcome = row["outcome"] or row.get("open_outcome") or {}
    until = row["completed_at"] or max(time_ns() // 1000, row["updated_at"])
    return CoordinationResult(
        coordination_id=id,
        success=outcome.get("success", row["state"] == "committing"),
        final_state=TransactionState(outcome.get("state", row["state"])),
        error_message=row["error_message"],
        execution_duration_ms=max(until - row["created_at"], 0) // 1000,
        participating_stores=row["participating_stores"],
        operations_completed=outcome.get("operations_completed", 0),
        operations_failed=outcome.get("operations_failed", 0),
        code=outcome.get("code"),
        failure=Failure(**row["failure"]) if row.get("failure") else None,
    )
