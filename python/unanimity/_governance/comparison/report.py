"""The result of a comparison, as an actionable report."""

from __future__ import annotations

from dataclasses import dataclass, field

from ..._base.formatting import count_of
from ..._base.module_names import keep_module_name
from ..._views.model import Facts, Table, View
from ..._views.viewed import Printed

KINDS = ("missing", "orphaned", "different")


@dataclass(frozen=True)
class Difference:
    """One id for which a store differs from the source of truth.

    `kind` is "missing", "orphaned" (the source of truth does not have the id) or "different".
    `repair` describes what a repair does, or why it is not possible. `is_repaired` is None if no
    repair was requested.

    Examples:
        >>> Difference("fact-7", "vectors", "orphaned", "delete it")
        Difference(id='fact-7', store='vectors', kind='orphaned', repair='delete it',
        is_repaired=None)
    """

    id: str
    store: str
    kind: str
    repair: str
    is_repaired: bool | None = None


@dataclass(repr=False)
class Comparison(Printed):
    """The result of `CoordinationService.compare`.

    `keys` is the number of ids in each store, and `counts` is the number of differences in each
    store, by kind ("missing", "orphaned" or "different"). `differences` lists the individual
    differences, up to the `limit` that you passed to `compare`.

    `compare` waits up to `patience` seconds for running coordinations to finish. `still_open` lists
    those that had not finished by then. `under_way` is the number of ids that could not be
    compared, either because one of those coordinations changes them, or because they kept changing.

    Examples:
        >>> rows, cache = MemoryStore("rows"), MemoryStore("cache")
        >>> service = CoordinationService({"rows": rows, "cache": cache}, journal="memory:")
        >>> async with service.transaction(coordination_id="lamp-1") as tx:
        ...     tx.on(cache).put("lamp", 2)
        'lamp-1:0'
        >>> comparison = await service.compare({"rows": "{}", "cache": "{}"})
        >>> comparison.is_same, comparison.differences[0].repair
        (False, 'delete it')
    """

    truth: str
    keys: dict[str, int] = field(default_factory=dict)
    counts: dict[str, dict[str, int]] = field(default_factory=dict)
    differences: list[Difference] = field(default_factory=list)
    repaired: int = 0
    under_way: int = 0
    still_open: list[str] = field(default_factory=list)

    @property
    def total(self) -> int:
        """The total number of differences found."""
        return sum(sum(kinds.values()) for kinds in self.counts.values())

    @property
    def is_same(self) -> bool:
        """Whether there were no differences, or all of them were repaired."""
        return self.total == self.repaired

    def __bool__(self) -> bool:
        return self.is_same

    def add(self, difference: Difference, most: int) -> None:
        """Count a difference, and append it to `differences` unless that list has `most` items."""
        self.counts[difference.store][difference.kind] += 1
        self.repaired += bool(difference.is_repaired)
        if len(self.differences) < most:
            self.differences.append(difference)

    def _view(self) -> View:
        stores = [
            (name, count, *(self.counts[name][kind] for kind in KINDS))
            for name, count in self.keys.items()
        ]
        rows = [(one.id, one.store, one.kind, _outcome(one)) for one in self.differences]
        facts: list[tuple[str, object]] = [("source of truth", self.truth)]
        facts.append(("differences", self.total))
        if self.total > len(self.differences):
            facts.append(("not listed", self.total - len(self.differences)))
        if self.repaired:
            facts.append(("repaired", self.repaired))
        if self.under_way:
            facts.append(
                ("skipped", f"{count_of(self.under_way, 'id')} being modified concurrently")
            )
        if self.still_open:
            facts.append(("still open", ", ".join(self.still_open[:5])))
        sections = (
            Table("stores", ("store", "keys", *KINDS), stores),
            Table("differences", ("id", "store", "difference", "repair"), rows),
            Facts(facts),
        )
        return View("", {**vars(self), "total": self.total, "is_same": self.is_same}, sections)

    def __repr__(self) -> str:
        return f"Comparison({self.total} differences, {self.repaired} repaired)"


def _outcome(difference: Difference) -> str:
    return f"done: {difference.repair}" if difference.is_repaired else difference.repair


keep_module_name(__name__)
