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
    """One id for which `compare` has found that a store differs from the source of truth.

    The source of truth is the store that the other stores are compared with.

    Attributes:
        id: The id of the item that differs.
        store: The name of the store that differs from the source of truth.
        kind: "missing" if the store lacks the id, "orphaned" if the store has the id but the source
            of truth does not, or "different" if both have the id with different contents.
        repair: What a repair does, such as "delete it", or why a repair is not possible or has
            failed.
        is_repaired: Whether the difference was repaired, or None if no repair was requested.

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
    """The differences that `CoordinationService.compare` has found between stores.

    Attributes:
        truth: The name of the source of truth, which is the store that the others were compared
            with.
        keys: The number of ids in each store, by the store's name.
        counts: The number of differences in each store, by the store's name and then by kind
            ("missing", "orphaned" or "different").
        differences: The individual differences, up to the `limit` that you passed to `compare`.
        repaired: The number of differences that `compare(repair=True)` has repaired.
        under_way: The number of ids that could not be compared, either because a coordination in
            `still_open` changes them, or because they kept changing.
        still_open: The ids of the coordinations that were still running after `compare` had waited
            `patience` seconds for them to finish.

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
        """Record one more difference in this report. `compare` calls this; you need not.

        The difference is always counted. It is also appended to `differences`, unless that list
        already has `most` items.
        """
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
