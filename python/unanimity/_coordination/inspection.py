"""Inspection of a running service: its history, locks, latencies, an overview, `watch()`.

A mixin of `CoordinationService`. The journal's records are in `_observe.history`. Nothing here
modifies or stores anything. Invariants: every query is bounded in size; the views are imported on
first use.
"""

from __future__ import annotations

from asyncio import Future
from collections.abc import Callable, Iterable, Mapping
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

from .._backends.locks import LockInfo
from .._base.arguments import checked_text
from .._engine import Coordinator
from .._exceptions import InvalidRequest
from .._runtime.portions import taken
from .._types import CoordinationResult, CoordinationType, TransactionState
from .lock_holders import details_of

if TYPE_CHECKING:
    from typing_extensions import TypeVarTuple, Unpack

    from .._backends.locks.views import LockTable, WaitGraph
    from .._observe.history.latency import Latency
    from .._observe.history.overview import Overview
    from .._observe.history.records import CoordinationRecord, History

    Arguments = TypeVarTuple("Arguments")
_Made = TypeVar("_Made")

# The final states, which only an operator can change.
_ENDED = ("committed", "aborted", "failed")


class ServiceInspection:
    """The inspection methods of `CoordinationService`, which `Inspector` shares."""

    _settings: dict[str, Any]

    async def _call_coordinator(
        self,
        call: Callable[[Any, Unpack[Arguments], Future[_Made]], None],
        *arguments: Unpack[Arguments],
    ) -> _Made:
        raise NotImplementedError

    async def _locks(self) -> Any:
        """Return the lock manager that coordinations with strong consistency use."""
        raise NotImplementedError

    async def _status_of(self, coordination_id: str) -> CoordinationResult | None:
        raise NotImplementedError

    def _database(self) -> str | None:
        """Return the journal's address, if it is in PostgreSQL."""
        raise NotImplementedError

    async def list_active_coordinations(self) -> list[str]:
        """List the ids of the coordinations that are running in this process."""
        return await self._call_coordinator(Coordinator.list_active)

    async def history(
        self,
        *,
        state: TransactionState | str | Iterable[TransactionState | str] | None = None,
        coordination_type: CoordinationType | str | None = None,
        store: str | None = None,
        since: datetime | None = None,
        metadata: Mapping[str, str | int] | None = None,
        failing_store: str | None = None,
        failure_kind: str | None = None,
        limit: int = 100,
    ) -> History:
        """List the transactions, sagas and other coordinations in the journal, newest first.

        The list includes the requests that were recently refused, for example after a lock timeout,
        and those that are waiting for a lock. `has_begun` is false in their records.

        Args:
            state: List only coordinations in this state, such as "aborted". To select several
                states, pass a list.
            coordination_type: List only coordinations of this type.
            store: List only coordinations that involve the store with this name.
            since: List only coordinations that started at this time or later. The datetime must
                have a time zone.
            metadata: List only coordinations whose metadata has these entries, such as
                `{"user": 7}`. Values are compared as text.
            failing_store: List only coordinations that have failed because of this store.
            failure_kind: List only coordinations with this `Failure.kind`, such as "lock_timeout".
            limit: The maximum number of coordinations to return. If more match, the list's `is_cut`
                is true.
        """
        from .._observe.history import records

        chosen = records.history_filter(state, coordination_type, store, since, limit)
        chosen = records.request_filter(chosen, metadata, failing_store, failure_kind)
        chosen["limit"] = min(limit + 1, records.ALL)
        found = await self._history_rows(chosen, records.CoordinationRecord.from_engine)
        return records.History(found, limit)

    async def _history_rows(
        self, chosen: dict[str, Any], make: Callable[[dict[str, Any]], _Made]
    ) -> list[_Made]:
        """Read the coordinations that match a filter, and convert each one with `make`."""
        return await taken(await self._call_coordinator(Coordinator.history, chosen), make)

    async def describe(self, coordination_id: str) -> CoordinationRecord | None:
        """Return all that the journal records about a coordination, or None for an unknown id.

        If no coordination has this id, but a request with it was recently refused or is waiting for
        a lock, the call returns that request's record, in which `has_begun` is false.
        """
        return await self._describe(coordination_id) or await self._unstarted(coordination_id)

    async def _unstarted(self, id: str) -> CoordinationRecord | None:
        from .._observe.history.records import CoordinationRecord, unstarted_filter

        row = next(iter(await self._history_rows(unstarted_filter(id), dict)), None)
        return None if row is None else CoordinationRecord.from_engine(row)

    async def _describe(self, coordination_id: str) -> CoordinationRecord | None:
        """Return the record alone. `describe` may add what displays it."""
        from .._observe.history.records import CoordinationRecord

        checked_text(coordination_id, "coordination_id")
        row = await self._call_coordinator(Coordinator.describe, coordination_id)
        return None if row is None else CoordinationRecord.from_engine(row)

    async def locks(self, resource_id: str | None = None) -> LockTable:
        """List who holds each lock, and who is waiting for it.

        To list only one lock, pass its name, such as "stock/lamp", as `resource_id`.

        If other processes use the same lock manager, their locks are listed too. Raises
        `InvalidRequest` if no resource is given and a custom lock manager does not implement
        `list_locks()`.
        """
        from .._backends.locks.views import LockTable

        manager = await self._locks()
        if resource_id is not None:
            infos = await manager.check_lock_status(checked_text(resource_id, "resource_id"))
        elif hasattr(manager, "list_locks"):
            infos = await manager.list_locks()
        else:
            raise InvalidRequest(
                f"{type(manager).__name__} does not implement list_locks(), so it cannot list "
                "all resources; specify a resource_id"
            )
        table = LockTable(infos)
        holders = (it.requester_id for it in table if isinstance(it, LockInfo))
        details = await details_of(self, holders)
        table.processes = details.processes
        table.note = details.note
        return table

    async def locks_graph(self) -> WaitGraph:
        """Return a graph that shows which lock requesters are waiting for which lock holders.

        If you display the graph in a notebook, the diagram highlights deadlocks. Like deadlock
        detection, the graph omits the wait of a request whose id has locks from another attempt.

        Raises `InvalidRequest` if a custom lock manager does not implement `wait_for_graph()`.
        """
        from .._backends.locks.views import LockTable, WaitGraph

        manager = await self._locks()
        if not hasattr(manager, "wait_for_graph"):
            raise InvalidRequest(
                f"{type(manager).__name__} does not implement wait_for_graph(), so the wait-for "
                "graph is not available"
            )
        wants = (
            LockTable(await manager.list_locks()).wants() if hasattr(manager, "list_locks") else {}
        )
        graph = WaitGraph(await manager.wait_for_graph(), wants)
        if graph:
            graph.processes = (await details_of(self, {*graph}.union(*graph.values()))).processes
        return graph

    async def latency(
        self,
        *,
        coordination_type: CoordinationType | str | None = None,
        store: str | None = None,
        since: datetime | None = None,
        limit: int = 1000,
    ) -> Latency:
        """Return statistics on how long coordinations took, by coordination type and final state.

        Each row has the median (p50), the 90th and 99th percentiles, and the maximum duration. To
        find a slow store, look at the result's `stores`, which has the times of each store's own
        calls, and the wait for locks.

        The figures cover the last `limit` coordinations that have finished in any process. `limit`
        can be at most 10,000. A duration is the time between a coordination's start and its end, as
        recorded in the journal.
        """
        from .._observe.history.latency import (
            LATENCY_COORDINATIONS_MAX,
            Latency,
            lock_timeouts,
            with_hops,
        )
        from .._observe.history.records import CoordinationRecord, history_filter

        if isinstance(limit, int) and limit > LATENCY_COORDINATIONS_MAX:
            raise InvalidRequest(
                f"limit must be an integer between 1 and {LATENCY_COORDINATIONS_MAX}, got {limit}"
            )
        chosen = history_filter(
            _ENDED, coordination_type, store, since, limit, outline=True, omits_hops=True
        )
        read = partial(self._history_rows, make=CoordinationRecord.from_engine)
        records = await read(chosen)
        later = await read(hops) if (hops := with_hops(records)) else []
        return Latency([*records, *await read(lock_timeouts(chosen, records))], store, later)

    async def overview(self) -> Overview:
        """Count the coordinations in each state, and list the most recent coordinations."""
        from .._observe.history.latest import completed, latest_filter, small_filter
        from .._observe.history.overview import Overview
        from .._observe.history.records import (
            ALL,
            CoordinationRecord,
            History,
            history_filter,
            without_hops,
        )

        status = await self._call_coordinator(Coordinator.journal_status)
        read = partial(self._history_rows, make=CoordinationRecord.from_engine)
        database = self._database()
        latest = History(await read(latest_filter(database)))
        if database is not None and latest:
            latest = completed(latest, await read(small_filter(latest)), database)
        active = await self.list_active_coordinations()
        # The id of every step of a choreographed saga has this character.
        if any("~" in id for id in active):
            chosen = history_filter(None, None, None, None, ALL, only_open=True, outline=True)
            records = await read(chosen)
            hops = {it.coordination_id for it in records}
            hops -= {it.coordination_id for it in without_hops(records)}
            active = [id for id in active if id not in hops]
        return Overview(status, active, latest)

    async def watch(
        self,
        coordination_id: str | None = None,
        *,
        interval_seconds: float = 0.5,
        timeout: float | None = None,
    ) -> CoordinationRecord | Overview | None:
        """Display live progress of one coordination, or of all coordinations.

        In a notebook, the output is refreshed every `interval_seconds`. Elsewhere, it is printed
        once at the start and once at the end.

        Watching stops when the coordination finishes, when the call is interrupted or cancelled, or
        after `timeout` seconds. Returns the coordination's latest record, or None if the id is
        unknown.

        If you pass no `coordination_id`, the call displays an `Overview` of all coordinations until
        it times out or is interrupted, and returns the latest overview.
        """
        from .._observe.history.overview import watch_all, watch_one

        if not 0.01 <= interval_seconds <= 3600:
            raise InvalidRequest(
                f"interval_seconds must be between 0.01 and 3600, got {interval_seconds!r}"
            )
        if coordination_id is None:
            return await watch_all(self.overview, interval_seconds, timeout)
        checked_text(coordination_id, "coordination_id")
        return await watch_one(lambda: self.describe(coordination_id), interval_seconds, timeout)
