"""The dimensions of the refusal matrix: kinds of rejection, stores, statement positions and uses.

`refusal_postgres`, `refusal_mariadb` and `refusal_keys` provoke the rejections. Invariant: every
cell makes three changes in its store, one of which is rejected, and one in a witness store, so that
atomicity can be checked from outside.
"""

from __future__ import annotations

import contextlib
import re
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass, field
from typing import Any, ClassVar

from unanimity import CoordinationService

POSITIONS = ("first", "middle", "last")
USES = (1, 2, 10)
MET = ((0, 1), (0, 2), (1, 2), (2, 2), (2, 10))
"""The rejected statement's position, and the use of the connection. Every position is tested on the
second use, where statements sent before the response to BEGIN have been autocommitted.
"""


@dataclass(frozen=True)
class Way:
    """One way in which a server rejects a request."""

    name: str
    story: str
    ends: tuple[str, ...] = ("aborted",)
    """The outcomes that a caller may receive."""
    has_positions: bool = True
    """Whether it affects one of the statements, or the connection before any of them."""


WAYS = {
    way.name: way
    for way in (
        Way("constraint", "a value breaks a CHECK, or a check of the store's own"),
        Way("constraint at the commit", "a deferred constraint, which is looked at last"),
        Way("missing column", "a migration drops a column that the statement names"),
        Way("type error", "a value is of a type that its column does not take"),
        Way(
            "lock timeout",
            "another transaction holds what the statement needs, for longer than anybody waits",
        ),
        Way("statement timeout", "the statement computes for longer than the server allows"),
        Way("deadlock", "another transaction waits for what this one has, and has what it needs"),
        Way("serialization failure", "another transaction changed the row after the snapshot"),
        Way("cancelled query", "an operator cancels the statement while it waits"),
        Way("killed connection", "an operator ends the session while the statement waits"),
        Way(
            "killed idle connection",
            "the session is ended between two uses",
            ("aborted", "committed"),
            has_positions=False,
        ),
        Way(
            "restarted server",
            "the server stops and comes back, while the statement waits if it can wait",
            ("aborted", "committed"),
        ),
        Way("full disk", "there is no room for what the statement writes"),
        Way(
            "too many connections",
            "the server takes no more from the store, and those that it had are gone",
            ("aborted", "committed"),
            has_positions=False,
        ),
    )
}


@dataclass(frozen=True)
class Cell:
    """One rejection: its kind, its subject, which of three statements, and which use of a
    connection.
    """

    way: str
    subject: str
    position: int
    use: int

    @property
    def name(self) -> str:
        """A readable name, also used in test ids."""
        place = POSITIONS[self.position] if WAYS[self.way].has_positions else "all"
        return f"{self.way}, {self.subject}, {place} statement, use {self.use}"

    @property
    def key(self) -> str:
        """For tables, folders and stores."""
        subject = re.sub(r"\W+", "_", self.subject.lower())
        return f"{subject}_{self.position}_{self.use:02}"


def cells_of(way: str, subjects: tuple[str, ...]) -> list[Cell]:
    """Return all cells of one kind of rejection for these subjects."""
    met = MET if WAYS[way].has_positions else tuple((0, use) for use in USES)
    return [Cell(way, subject, position, use) for subject in subjects for position, use in met]


@dataclass
class Shown:
    """What a store shows of one cell, seen from outside."""

    facts: dict[str, int] = field(default_factory=dict)
    """How many of its two plain changes exist, by the coordination's name."""
    last: str | None = None
    """The last writer of the change that may be rejected."""
    count: int | None = None
    """How often that change was made, where the store can count."""


class Place(ABC):
    """A server, or its equivalent, for the cells of one kind of rejection."""

    subjects: ClassVar[dict[str, tuple[str, ...]]]
    """The kinds of rejection that it supports, by subject."""

    def __init__(self, way: str) -> None:
        """Choose the cells."""
        self.way = way
        able = tuple(name for name, ways in self.subjects.items() if way in ways)
        self.cells = cells_of(way, able)

    @contextlib.asynccontextmanager
    async def laid_out(self) -> AsyncIterator[None]:
        """Set up the cells' resources, and remove them afterwards."""
        yield

    @abstractmethod
    def stores(self) -> dict[str, Any]:
        """The stores that the service gets."""

    @abstractmethod
    async def work(
        self, service: CoordinationService, cell: Cell, name: str, is_refused: bool
    ) -> None:
        """Make the three changes and the witness's atomically; raise the error that a caller would
        get.
        """

    @contextlib.asynccontextmanager
    async def refusing(self) -> AsyncIterator[None]:
        """Within this context, the chosen statement of every cell is rejected."""
        yield

    @abstractmethod
    async def shown(self) -> dict[Cell, Shown]:
        """Return the committed state."""

    async def left(self) -> list[str]:
        """Return anything that is wrongly still prepared, locked or open."""
        return []


def ordered(facts: list[Any], victim: Any, position: int) -> Iterator[Any]:
    """Return two plain statements, with the one that may be rejected at its position."""
    statements = list(facts)
    statements.insert(position, victim)
    yield from statements


async def coordinated(
    service: CoordinationService, name: str, store: str, operations: Iterator[dict[str, Any]]
) -> None:
    """Change one of our stores and the witness atomically."""
    # Wait only long enough to see that a lock will not be granted.
    seconds = 8 if "-refused-" in name else PATIENCE
    async with service.transaction(coordination_id=name, timeout_seconds=seconds) as tx:
        tx.add("witness", "put", key=name, value=name)
        for operation in operations:
            tx.add(store, **operation)


PATIENCE = 30
"""The timeout of a coordination in seconds, unless something else ends it earlier."""
