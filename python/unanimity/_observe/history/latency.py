"""Latency percentiles of coordinations, computed from the timestamps in the journal.

A duration includes the last store's acknowledgement, so a caller waits slightly less. The number of
coordinations is bounded. Invariant: each percentile is the actual duration of one coordination
(nearest-rank method).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any

from ..._base.formatting import count_of, duration, moment
from ..._base.module_names import keep_module_name
from ..._exceptions import InvalidRequest
from ..._types import CoordinationType, TransactionState
from ..._views.frames import Column, Framed, milliseconds, to_arrow, to_pandas
from ..._views.model import State, Table, View
from ..._views.viewed import Printed
from .records import CoordinationRecord, history_filter, microseconds

LATENCY_COORDINATIONS_MAX = 10_000


@dataclass(frozen=True)
class LatencyRow:
    """How long the coordinations of one type and final state took. One row of a `Latency`.

    Attributes:
        coordination_type: The type of the coordinations that this row covers.
        state: The final state of the coordinations that this row covers.
        count: The number of coordinations that this row covers.
        p50: The median duration: half of the coordinations took at most this long.
        p90: The duration that 90% of the coordinations did not exceed.
        p99: The duration that 99% of the coordinations did not exceed.
        max: The duration of the slowest coordination.

    Examples:
        >>> service = memory_service(["stock"])
        >>> async with service.transaction(coordination_id="lamp-1") as tx:
        ...     tx.on("stock").put("lamp", 2)
        'lamp-1:0'
        >>> row = (await service.latency())[0]
        >>> row.p50 <= row.p99 <= row.max
        True
    """

    coordination_type: CoordinationType
    state: TransactionState
    count: int
    p50: timedelta
    p90: timedelta
    p99: timedelta
    max: timedelta


@dataclass(frozen=True)
class StoreLatency:
    """How long one kind of call to one store took. One entry of `Latency.stores`.

    Attributes:
        store: The name of the store, or None for the phase "lock wait".
        phase: "prepare", "commit" or "abort" in a two-phase commit, "step" or "compensation" in a
            saga or an eventual change, or "lock wait" before a coordination begins. The time of a
            call includes its retries.
        count: The number of calls, or of requests that waited for a lock.
        p50: The median duration: half of the calls took at most this long.
        p90: The duration that 90% of the calls did not exceed.
        p99: The duration that 99% of the calls did not exceed.
        max: The duration of the slowest call.

    Examples:
        >>> service = memory_service(["stock"])
        >>> async with service.transaction(coordination_id="lamp-1") as tx:
        ...     tx.on("stock").put("lamp", 2)
        'lamp-1:0'
        >>> sorted(it.phase for it in (await service.latency()).stores if it.store == "stock")
        ['commit', 'prepare']
    """

    store: str | None
    phase: str
    count: int
    p50: timedelta
    p90: timedelta
    p99: timedelta
    max: timedelta


class Latency(Sequence[LatencyRow], Printed, Framed):
    """A read-only list of `LatencyRow` objects, which say how long coordinations took.

    There is one row for each combination of coordination type and final state. The row that covers
    the most coordinations comes first.

    Examples:
        >>> service = memory_service(["stock"])
        >>> async with service.transaction(coordination_id="lamp-1") as tx:
        ...     tx.on("stock").put("lamp", 2)
        'lamp-1:0'
        >>> [(row.state.value, row.count) for row in await service.latency()]
        [('committed', 1)]
    """

    def __init__(
        self,
        records: Sequence[CoordinationRecord],
        store: str | None = None,
        later: Iterable[CoordinationRecord] = (),
    ) -> None:
        """Compute the latencies of the finished `records`. `stores` is limited to `store`.

        Of the `later` records, only the steps of their choreographed sagas count, in `stores`.
        """
        ids = {it.coordination_id for it in records}
        took: dict[tuple[CoordinationType, TransactionState], list[timedelta]] = defaultdict(list)
        calls: dict[tuple[str | None, str], list[timedelta]] = defaultdict(list)
        begun: list[datetime] = []
        for record in (*records, *(it for it in later if it.saga_id in ids)):
            if record.duration is None:
                continue
            if record._lock_wait:
                calls[None, "lock wait"].append(record._lock_wait)
            if record.has_begun and record.coordination_id in ids:
                took[record.coordination_type, record.state].append(record.duration)
                begun.append(record.created_at)
            for name, phase, start, end in _calls_in(record):
                if start is not None and end is not None and store in (None, name):
                    calls[name, phase].append(end - start)
        self.stores = sorted(
            (StoreLatency(name, phase, *_statistics(it)) for (name, phase), it in calls.items()),
            key=lambda row: -row.p90,
        )
        """The times of each store's own calls, and the wait for locks, with the slowest first."""
        self._rows = sorted(
            (LatencyRow(kind, state, *_statistics(it)) for (kind, state), it in took.items()),
            key=lambda row: (-row.count, row.coordination_type.value, row.state.value),
        )
        self.coordinations = len(begun)
        """The number of coordinations included."""
        self.since = min(begun, default=None)
        """When the earliest of them started."""

    def __getitem__(self, index: int) -> LatencyRow:  # type: ignore[override]
        """Return one row."""
        return self._rows[index]

    def __len__(self) -> int:
        return len(self._rows)

    def _view(self) -> View:
        columns = ("type", "state", "count", "p50", "p90", "p99", "max")
        rows = [
            (r.coordination_type.value, State(r.state.value), r.count, r.p50, r.p90, r.p99, r.max)
            for r in self
        ]
        title = f"{count_of(self.coordinations, 'coordination')} finished"
        title += "" if self.since is None else f", since {moment(self.since)}"
        data = {"coordinations": self.coordinations, "since": self.since, "rows": list(self)}
        calls = [(r.store or "", r.phase, r.count, r.p50, r.p90, r.p99, r.max) for r in self.stores]
        tables = (
            Table("", columns, rows, "no coordinations have finished yet"),
            Table("by store", ("store", "phase", *columns[2:]), calls),
        )
        return View(title, {**data, "stores": self.stores}, tables)

    def to_pandas(self, rows: str = "coordinations") -> Any:
        """Convert this list, or its `stores` if `rows` is "stores", to a pandas DataFrame."""
        return to_pandas(*self._frame(rows))

    def to_arrow(self, rows: str = "coordinations") -> Any:
        """Convert this list, or its `stores` if `rows` is "stores", to a pyarrow Table."""
        return to_arrow(*self._frame(rows))

    def _frame(self, rows: str = "coordinations") -> tuple[Sequence[Column], Sequence[Any]]:
        if rows not in ("coordinations", "stores"):
            raise InvalidRequest(f"rows must be one of coordinations, stores, got {rows!r}")
        return (_STORE_COLUMNS, self.stores) if rows == "stores" else (_COLUMNS, self._rows)

    def __repr__(self) -> str:
        rows = ", ".join(
            f"{r.coordination_type.value} {r.state.value}: p50 {duration(r.p50)}" for r in self
        )
        return (
            f"Latency({count_of(self.coordinations, 'coordination')}{': ' if rows else ''}{rows})"
        )


def lock_timeouts(chosen: dict[str, Any], records: Sequence[CoordinationRecord]) -> dict[str, Any]:
    """Select the lock timeouts in the period of the `records` that `chosen` has returned."""
    oldest = microseconds(records[-1].created_at) if len(records) == chosen["limit"] else None
    since = oldest or chosen["since"]
    return {**chosen, "since": since, "unstarted": "only", "failure_kind": "lock_timeout"}


def with_hops(records: Sequence[CoordinationRecord]) -> dict[str, Any] | None:
    """Select the period of the choreographed sagas among `records`, with their steps, if any."""
    kind = CoordinationType.SAGA_CHOREOGRAPHY
    began = [it.created_at for it in records if it.coordination_type is kind]
    if not began:
        return None
    return history_filter(None, None, None, min(began), LATENCY_COORDINATIONS_MAX, outline=True)


def _calls_in(
    record: CoordinationRecord,
) -> Iterator[tuple[str, str, datetime | None, datetime | None]]:
    """Yield the store, the phase, the start and the end of each call."""
    # A call that has failed may have no end, but the slowest store must not be invisible.
    failing = record.failure and record.failure.store
    for it in record.stores:
        given_up = (it.delivery_asked_at or record.completed_at) if it.store == failing else None
        yield it.store, "prepare", it.prepare_asked_at, it.voted_at or given_up
        phase = "commit" if record._known_decision == "COMMIT" else "abort"
        yield it.store, phase, it.delivery_asked_at, it.acknowledged_at
    undone = (it.compensation_started_at for it in record.steps if it.compensation_started_at)
    failed_at = min(undone, default=record.completed_at)
    for step, operation in zip(record.steps, record.operations, strict=False):
        store = operation["store"]
        end = step.completed_at or (failed_at if store == failing else None)
        yield store, "step", step.started_at, end
        yield store, "compensation", step.compensation_started_at, step.compensated_at


def _statistics(lengths: list[timedelta]) -> tuple[int, timedelta, timedelta, timedelta, timedelta]:
    lengths.sort()

    def at(percent: int) -> timedelta:
        # Nearest rank: the smallest duration that `percent` percent of the values do not exceed.
        return lengths[-(-len(lengths) * percent // 100) - 1]

    return len(lengths), at(50), at(90), at(99), lengths[-1]


def _length(name: str) -> Column:
    return Column(f"{name}_ms", "number", lambda row: milliseconds(getattr(row, name)))


_COLUMNS = (
    Column("coordination_type", "text", lambda row: row.coordination_type.value),
    Column("state", "text", lambda row: row.state.value),
    Column("count", "whole", lambda row: row.count),
    *(_length(name) for name in ("p50", "p90", "p99", "max")),
)
_STORE_COLUMNS = (
    Column("store", "text", lambda row: row.store),
    Column("phase", "text", lambda row: row.phase),
    *_COLUMNS[2:],
)


keep_module_name(__name__)
