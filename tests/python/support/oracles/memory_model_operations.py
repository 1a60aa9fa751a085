"""The operations that go to both a memory and its model, and the values that are compared."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import Any, NamedTuple


class Item(NamedTuple):
    """A fact without its id."""

    text: str
    metadata: dict[str, Any]
    subject: str | None = None
    entities: tuple[str, ...] = ()
    relations: tuple[tuple[str, str, str], ...] = ()
    derived_from: tuple[str, ...] = ()
    is_stale: bool = False
    basis: tuple[set[str], ...] = ()
    """The texts of each source when the fact was derived."""

    def shown(self) -> Item:
        """Return the fact as it is read: its entities include the ends of its relations."""
        ends = [end for source, _, target in self.relations for end in (source, target)]
        return self._replace(entities=tuple(dict.fromkeys([*self.entities, *ends])), basis=())


Facts = dict[str, Item]
Diff = dict[str, tuple[Item | None, Item | None]]


def visible(diff: Diff) -> Diff:
    return {id: (before, after) for id, (before, after) in diff.items() if before != after}


@dataclass(frozen=True)
class Call:
    """A call of a method of `Memory`. The key names a fact, a document or a change."""

    method: str
    key: str
    arguments: dict[str, Any] = field(default_factory=dict)


@dataclass(frozen=True)
class Together:
    """Calls in one transaction."""

    calls: list[Call]


@dataclass(frozen=True)
class Propose:
    """A new draft, with the calls of each addition."""

    additions: list[list[Call]]


@dataclass(frozen=True)
class Review:
    """A call of `approve`, `reject` or `revert` on a proposal."""

    method: str
    draft: str


@dataclass(frozen=True)
class Erase:
    subject: str


Operation = Call | Together | Propose | Review | Erase


class Failure(Exception):
    """An operation's error. The model lists every class that applies, and the required keys."""

    def __init__(self, classes: set[str], keys: Any = (), message: str = "") -> None:
        super().__init__(classes, keys, message)
        self.classes, self.keys = classes, set(keys)


@dataclass(frozen=True)
class Search:
    """The random arguments of the reads that follow an operation."""

    ids: list[str]
    entity: str
    limit: int
    hops: int
    filters: dict[str, Any]


@dataclass
class Observation:
    """What a memory returns. Changes and drafts are by id, oldest first."""

    facts: Facts
    changes: dict[str, Diff]
    drafts: dict[str, tuple[str, Diff]]


QUERY = [1.0, 0.0]


def text_of(number: int) -> str:
    return f"text-{number}-end"


def embed(texts: list[str]) -> list[list[float]]:
    """Give each text its own direction, so that a score for `QUERY` identifies the embedding."""
    angles = [0.4 + int(text.split("-")[1]) * 0.6180339887 % 1 for text in texts]
    return [[math.cos(angle), math.sin(angle)] for angle in angles]
