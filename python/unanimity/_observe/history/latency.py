"""Latency percentiles of coordinations, computed from the timestamps in the journal.

A duration includes the last store's acknowledgement, so a caller waits slightly less. The number of
coordinations is bounded. Invariant: each percentile is the actual duration of one coordination
(nearest-rank method).
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import TYPE_CHECKING

from ..._base.formatting import count_of, duration, moment
from ..._base.module_names import keep_module_name
from ..._types import CoordinationType, TransactionState
from ..._views.frames import Column, Framed, milliseconds
from ..._views.model import State, Table, View
from ..._views.viewed import Printed

if TYPE_CHECKING:
    from .records import CoordinationRecord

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

    def __init__(self, records: Iterable[CoordinationRecord]) -> None:
        """Compute the latencies of the finished coordinations among `records`."""
        took: dict[tuple[CoordinationType, TransactionState], list[timedelta]] = {}
        begun: list[datetime] = []
        for record in records:
            if record.duration is not None:
                took.setdefault((record.coordination_type, record.state), []).append(
                    record.duration
                )
                begun.append(record.created_at)
        self._rows = sorted(
            (_row(kind, state, sorted(lengths)) for (kind, state), lengths in took.items()),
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
        return View(title, data, (Table("", columns, rows, "no coordinations have finished yet"),))

    def _frame(self) -> tuple[Sequence[Column], Sequence[LatencyRow]]:
        return _COLUMNS, self._rows

    def __repr__(self) -> str:
        rows = ", ".join(
            f"{r.coordination_type.value} {r.state.value}: p50 {duration(r.p50)}" for r in self
        )
        return (
            f"Latency({count_of(self.coordinations, 'coordination')}{': ' if rows else ''}{rows})"
        )


def _row(
    kind: CoordinationType, state: TransactionState, lengths: Sequence[timedelta]
) -> LatencyRow:
    def at(percent: int) -> timedelta:
        # Nearest rank: the smallest duration that `percent` percent of the values do not exceed.
        return lengths[-(-len(lengths) * percent // 100) - 1]

    return LatencyRow(kind, state, len(lengths), at(50), at(90), at(99), lengths[-1])


def _length(name: str) -> Column:
    return Column(f"{name}_ms", "number", lambda row: milliseconds(getattr(row, name)))


_COLUMNS = (
    Column("coordination_type", "text", lambda row: row.coordination_type.value),
    Column("state", "text", lambda row: row.state.value),
    Column("count", "whole", lambda row: row.count),
    *(_length(name) for name in ("p50", "p90", "p99", "max")),
)


keep_module_name(__name__)
