"""The list of work that was acknowledged and then dropped, which `stuck` shows.

The journal keeps an item until it is dismissed, even if retention removes its transaction.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime
from typing import TYPE_CHECKING

from .._base.times import utc_time
from .._engine import DISMISSED_TOPIC, DROPPED_ID, DROPPED_TOPIC, Runs, dropped_in

if TYPE_CHECKING:
    from .internals import Internals


@dataclass(frozen=True)
class Dropped:
    """An item. `id` is that of a transaction, or has the form `COORDINATION//PART`."""

    id: str
    at: datetime
    why: str
    runs: list[str]
    """The ids of the runs that the work was meant for."""


def items_in(records: str | None) -> list[Dropped]:
    """Return the items in the records of `DROPPED_ID`, oldest first."""
    rows = dropped_in(records or "[[], []]")
    return [Dropped(id, utc_time(at), it["why"], it["runs"]) for id, at, it in rows]


async def read_dropped(internals: Internals) -> list[Dropped]:
    """Read the items."""
    return items_in(await internals.run_records(DROPPED_ID))


async def record_dropped(internals: Internals, id: str, why: str, runs: list[str]) -> None:
    """Durably add an item, or replace the one with this id."""
    await internals.call_engine(
        Runs.send, DROPPED_ID, id, DROPPED_TOPIC, {"why": why, "runs": runs}
    )


async def dismiss(internals: Internals, id: str, reason: str) -> None:
    """Durably remove an item."""
    await internals.call_engine(Runs.send, DROPPED_ID, id, DISMISSED_TOPIC, reason)
