"""The kill matrix as data: where the process dies, on which path, with which stores.

Every named point of the engine and of the six stores has a row in PLACES; `CASES` has their
combinations. Invariant: a case's path reaches its point, or else the test fails.
"""

from __future__ import annotations

from dataclasses import dataclass

from crash.world import STORES

_STEPS = {
    "store_prepare": "before anything is staged",
    "store_content": "contents staged, not yet marked",
    "store_torn_stage": "half of the staging record written",
    "store_unmarked": "all staged, the mark not in place",
    "store_staged": "staged, before the vote",
    "store_commit": "before the commit",
    "store_marked": "decided in the log, no file in place",
    "store_torn_apply": "half of the commit's record written",
    "store_rename": "one file in place, the next not",
    "store_renamed": "all files in place, not yet marked",
    "store_committed": "committed, before the answer",
    "store_forget": "before markers are removed",
    "store_forgotten": "after markers were removed",
    "store_abort": "before it is undone",
    "store_torn_drop": "half of the abort's record written",
    "store_discard": "the mark gone, the contents not",
    "store_aborted": "undone, before the answer",
}
# The engine calls all stores in the same way, and the disk state then equals that at the store's
# own first and last points, so one native store and one Python store represent all.
_ASKED = ("postgres", "index")
_BOTH = ("store_prepare", "store_staged")
_FORWARD = ("store_commit", "store_committed")
_ABORT = ("store_abort", "store_aborted")
_OWN: dict[str, dict[str, tuple[str, ...]]] = {
    "rows": {"forward": (), "abort": ()},
    "files": {
        "forward": (
            "store_content",
            "store_unmarked",
            "store_marked",
            "store_rename",
            "store_renamed",
            "store_forget",
        ),
        "abort": ("store_discard",),
    },
    "postgres": {"forward": ("store_forget", "store_forgotten"), "abort": ()},
    "mysql": {"forward": ("store_forget", "store_forgotten"), "abort": ()},
    "redis": {"forward": ("store_forget", "store_forgotten"), "abort": ()},
    "index": {"forward": ("store_torn_stage", "store_torn_apply"), "abort": ("store_torn_drop",)},
}
_LOCKS = {
    "before_take": "before locks are asked for",
    "after_take": "locks granted, nothing begun",
    "before_release": "before locks are released",
    "after_release": "the answer to a release is here",
}
_RECORDS = {
    "before_record": "before it is written",
    "before_sync": "written, not on disk",
    "after_record": "on disk, before anybody hears",
}


@dataclass(frozen=True)
class Case:
    """One kill: the point, how often it is passed before, the path, the Python store."""

    point: str
    path: str
    index: str = "index"
    count: int = 3
    first: str = ""
    """A point at which an earlier process died, so that this one dies while it recovers."""
    is_strong: bool = False
    """Whether the case takes locks from a manager shared between processes."""

    @property
    def name(self) -> str:
        """Short and unique."""
        strong = "strong " if self.is_strong else ""
        return f"{strong}{self.path} {self.index} {self.point} {self.count}"

    @property
    def has_long_ids(self) -> bool:
        """Whether ids are too long for the name of a prepared transaction.

        Only then does PostgreSQL have markers to remove; otherwise a receipt is stored with the
        decision.
        """
        return self.point in ("store_forget:postgres", "store_forgotten:postgres")

    @property
    def bystanders(self) -> set[str]:
        """The stores on servers that this case is not about.

        The points of the journal and of recovery concern every store.
        """
        if self.point.partition(":")[0] in _RECORDS or (self.first and not self.is_strong):
            return set()
        subject = "postgres" if self.is_strong else self.point.rpartition(":")[2]
        return {"postgres", "mysql", "redis"} - {subject}

    @property
    def refuser(self) -> str:
        """The store that votes ABORT. It is never the one with the crash point, as it would stage
        nothing.

        The rows are often prepared last; the index is slow enough to vote ABORT after that.
        """
        if self.path != "abort":
            return ""
        subject = self.point.rpartition(":")[2]
        return "index" if subject == "rows" else "rows"


def _paths(store: str) -> list[tuple[str, str]]:
    own = _OWN[store]
    forward = [*_BOTH, *_FORWARD, *own["forward"]]
    return [("forward", step) for step in forward] + [
        ("abort", step) for step in (*_BOTH, *_ABORT, *own["abort"])
    ]


def _of_stores() -> list[Case]:
    cases = []
    for store in STORES:
        for path, step in _paths(store):
            # Markers are rarely removed, so die at the first removal.
            count = 1 if step.startswith("store_forg") else 3
            cases.append(Case(f"{step}:{store}", path, count=count))
        for when in ("before_ask", "after_ask") if store in _ASKED else ():
            cases += [
                Case(f"{when}:{ask}:{store}", path)
                for path, ask in (
                    ("forward", "prepare"),
                    ("forward", "commit"),
                    ("abort", "prepare"),
                    ("abort", "abort"),
                )
            ]
    return cases


def _of_records() -> list[Case]:
    cases = []
    for when in _RECORDS:
        for path in ("forward", "abort"):
            cases += [Case(f"{when}:{kind}", path) for kind in ("begin", "decision", "end")]
        # A store that cannot list: the begin record must be on disk before it is asked.
        cases.append(Case(f"{when}:begin", "forward", "blind"))
        cases.append(Case(f"{when}:decision", "forward", "blind"))
        cases.append(Case(f"{when}:heuristic", "heuristic", "refusing", 2))
        for first in ("after_record:decision#3", "after_ask:prepare:postgres#3"):
            path = "forward, again in recovery"
            cases.append(Case(f"{when}:adopted", path, count=1, first=first))
    return cases


def _of_recovery() -> list[Case]:
    """Killed twice: first in the middle, then while the next process finishes it."""
    path = "forward, again in recovery"
    decided = [
        Case(f"{point}:{store}", path, count=1, first="after_record:decision#3")
        for store in STORES
        for point in ("store_commit", "store_committed")
    ] + [Case(f"before_ask:commit:{_ASKED[0]}", path, count=1, first="after_record:decision#3")]
    undecided = [
        Case(f"store_aborted:{store}", path, count=1, first="before_record:decision#3")
        for store in STORES
    ]
    # A fast store that lists prepared transactions, which may include another journal's.
    hasty = [
        Case("store_staged:index", f"forward, {article} {index} store", index, count)
        for article, index in (("a", "hasty"), ("an", "exclusive"))
        for count in (1, 2, 4)
    ]
    return decided + undecided + hasty


def _of_locks() -> list[Case]:
    """Coordinations that wait for each other: killed at a lock, and while they hold some."""
    held = ("after_record:begin", "before_record:decision")
    ends = ("after_record:decision", "before_record:end")
    places = [*(f"{when}:locks" for when in _LOCKS), *held, *ends]
    once = [
        Case(point, path, is_strong=True, count=5)
        for path in ("forward", "abort")
        for point in places
    ]
    path = "forward, again in recovery"
    twice = [
        Case(f"{when}:locks", path, count=1, first=f"{first}#3", is_strong=True)
        for when in _LOCKS
        for first in ("after_record:decision", "after_ask:prepare:files")
    ]
    return once + twice


CASES = [*_of_records(), *_of_stores(), *_of_recovery(), *_of_locks()]

# The second transaction writes the fourth begin record, and its follow-ups the next two.
AFTER_COMMIT = [
    *(
        Case(f"{when}:{kind}", "after_commit", count=count)
        for when in _RECORDS
        for kind, count in (("begin", 4), ("begin", 5), ("decision", 2), ("end", 2), ("end", 4))
    ),
    *(
        Case(f"{when}:{call}", "after_commit", count=count)
        for when in ("before_ask", "after_ask")
        # "c1:2" is the change that follows the second transaction.
        for call, count in (("commit:rows", 2), ("execute:c1:2", 1))
    ),
    *(
        # A last resource's decision record may share a write with the follow-ups.
        Case(point, "after_commit, again in recovery", count=1, first="before_record:begin#4")
        for point in ("before_record:begin", "after_record:begin", "before_record:end")
    ),
]
"""The kills of test_after_commit_kills.py."""


def describe(point: str) -> str:
    """Describe the state at this crash point, for the printed table."""
    stage, _, subject = point.partition(":")
    if stage in _RECORDS:
        return f"{subject} record: {_RECORDS[stage]}"
    if stage in ("before_ask", "after_ask"):
        ask = subject.partition(":")[0]
        return f"before {ask} is asked" if stage == "before_ask" else f"the answer to {ask} is here"
    return _LOCKS[stage] if stage in _LOCKS else _STEPS[stage]
