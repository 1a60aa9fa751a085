"""Groups stuck coordinations by cause, so that a common cause cannot hide a rare one.

Pure functions. Invariant: every stuck coordination has exactly one cause.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import TYPE_CHECKING

from .._base.formatting import count_of, plain

if TYPE_CHECKING:
    from .stuck import Stuck

# The singular and plural wording for each kind, most urgent kind first.
_CONSEQUENCES = {
    "waiting": ("is waiting", "are waiting"),
    "in doubt": ("is in doubt", "are in doubt"),
    "orphaned": ("is orphaned", "are orphaned"),
    "operator": ("needs an operator", "need an operator"),
    "parked": ("is parked", "are parked"),
}


@dataclass(frozen=True)
class Cause:
    """A cause shared by stuck coordinations. `why` and `next_step` come from the oldest one."""

    kind: str
    cause: str
    store: str | None
    count: int
    since: datetime
    why: str
    next_step: str

    def __str__(self) -> str:
        return self.counted_as("coordination")

    def counted_as(self, noun: str) -> str:
        """Describe the cause and count its items. Parked items are always called steps."""
        noun = "step" if self.kind == "parked" else noun
        one, many = _CONSEQUENCES[self.kind]
        consequence = f"{count_of(self.count, noun)} {one if self.count == 1 else many}"
        return f"{plain(self.cause)}: {consequence}"


def grouped(found: Sequence[Stuck]) -> list[list[Stuck]]:
    """Group by cause, ordered by the most urgent kind and then by the most common cause."""
    groups: dict[tuple[str, str], list[Stuck]] = {}
    for one in found:
        groups.setdefault((one.kind, one.cause), []).append(one)
    order = list(_CONSEQUENCES)
    return sorted(groups.values(), key=lambda group: (order.index(group[0].kind), -len(group)))


def causes_of(groups: Sequence[Sequence[Stuck]]) -> list[Cause]:
    """Return one `Cause` for each group."""
    found = []
    for group in groups:
        oldest = min(group, key=lambda one: one.since)
        found.append(
            Cause(
                kind=oldest.kind,
                cause=oldest.cause,
                store=oldest.store,
                count=len(group),
                since=oldest.since,
                why=oldest.why,
                next_step=oldest.next_for_all if len(group) > 1 else oldest.next_step,
            )
        )
    return found


def sample_of(groups: Sequence[Sequence[Stuck]], most: int) -> list[Stuck]:
    """Choose at most `most` items, spread across all causes."""
    positions = [
        (position, at) for at, group in enumerate(groups) for position in range(len(group))
    ]
    chosen = sorted(sorted(positions)[:most], key=lambda it: (it[1], it[0]))
    return [groups[at][position] for position, at in chosen]
