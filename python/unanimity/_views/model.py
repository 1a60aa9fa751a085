"""The model of a view: a title with facts, tables, timelines and graphs.

It is plain data, in display order. `text`, `html`, `svg` and `data` are the output formats.
Invariants: cells hold values rather than strings, so that each format can render them
appropriately; nothing here is escaped yet.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, TypedDict


class State(str):
    """The name of a state, which is displayed in colour."""

    __slots__ = ()

    @property
    def tone(self) -> str:
        """One of "good", "bad" and "open"; empty for a neutral final state."""
        return _TONES.get(self, "open")


_TONES = {
    "committed": "good",
    "completed": "good",
    "active": "good",
    "held": "good",
    "leader": "good",
    "failed": "bad",
    "parked": "bad",
    "shutdown": "bad",
    "aborted": "",
    "compensated": "",
    "joined": "",
    "pending": "",
    "follower": "",
    "voter": "",
    "learner": "",
}


class DraftState(State):
    """The state of a draft. Unlike a pending step, a pending draft needs attention."""

    __slots__ = ()

    @property
    def tone(self) -> str:
        """See `State.tone`."""
        if self in ("collecting", "pending", "approved"):
            return "open"
        return {"applied": "good", "outdated": "bad"}.get(self, "")


class Trouble(State):
    """Text that reports a problem, which is displayed in the colour of a failure."""

    __slots__ = ()

    @property
    def tone(self) -> str:
        """See `State.tone`."""
        return "bad"


@dataclass(frozen=True)
class Facts:
    """Names and their values."""

    rows: Sequence[tuple[str, object]]


@dataclass(frozen=True)
class Table:
    """A table. If it has no rows, `empty` is shown; if that is also empty, the table is omitted."""

    title: str
    columns: Sequence[str]
    rows: Sequence[Sequence[object]]
    empty: str = ""


@dataclass(frozen=True)
class Code:
    """Preformatted lines, such as a traceback. Unless `is_open`, HTML shows only the title."""

    title: str
    text: str
    is_open: bool = True


@dataclass(frozen=True)
class Span:
    """A period of time. `end` is None while it is in progress.

    `phase` is "begin", "prepare", "wait", "decide", "commit", "unacknowledged", "abort",
    "execute", "fail" or "compensate".
    """

    phase: str
    begin: datetime
    end: datetime | None
    label: str


@dataclass(frozen=True)
class Lane:
    """The spans of one participant. `words` is a one-line summary of them."""

    name: str
    spans: Sequence[Span]
    words: str


@dataclass(frozen=True)
class Lanes:
    """A timeline with one lane for each participant. `legend` renames phases in the legend."""

    title: str
    note: str
    begin: datetime
    end: datetime
    lanes: Sequence[Lane]
    legend: Mapping[str, str] = field(default_factory=dict, hash=False)


@dataclass(frozen=True)
class Waits:
    """A wait-for graph. `wants` describes the locks that some of the waiters are waiting for."""

    waits: Mapping[str, Sequence[str]]
    wants: Mapping[str, Sequence[str]]


@dataclass(frozen=True)
class Steps:
    """The operations of a saga, and their states if a record or a result is given.

    `is_titled` is False if the coordination and its state are shown above it.
    """

    coordination_id: str
    operations: Sequence[Mapping[str, Any]]
    record: Any
    is_titled: bool = True


Passage = tuple[str, str]
"""A kind ("same", "changed" or "note") and its text."""
DiffLine = tuple[str, str, Sequence[Passage]]
"""A sign ("-", "+" or a space), the name of a field, and its value."""


class DiffEntry(TypedDict):
    """The change to one key, or one operation. Its names and values are literals."""

    kind: str
    store: str
    key: str | None
    is_checked: bool
    lines: Sequence[DiffLine]


@dataclass(frozen=True)
class Diff:
    """Values before and after a change. They are compared only when they are displayed."""

    entries: Callable[[], Sequence[DiffEntry]]


Picture = Lanes | Waits | Steps
Section = Facts | Table | Code | Diff | Lanes | Waits | Steps


@dataclass(frozen=True)
class View:
    """A view. `data` is its content for programs, and is what the JSON format outputs."""

    title: str
    data: object
    sections: Sequence[Section]

    def picture(self) -> Picture | None:
        """Return the first section that is a picture."""
        for section in self.sections:
            if isinstance(section, (Lanes, Waits, Steps)):
                return section
        return None
