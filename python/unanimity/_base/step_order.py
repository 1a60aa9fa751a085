"""Orders the steps of a saga by their dependencies."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from heapq import heappop, heappush
from typing import Any

Operation = Mapping[str, Any]


def needs(operations: Sequence[Operation]) -> dict[str, list[str]]:
    """Map each operation id to the ids of the operations that it depends on.

    An operation without `depends_on` depends on the previous one.
    """
    found: dict[str, list[str]] = {}
    before: list[str] = []
    for operation in operations:
        given = operation.get("depends_on")
        name = operation["operation_id"]
        found[name] = list(dict.fromkeys(before if given is None else given))
        before = [name]
    return found


def in_order(needed: Mapping[str, Sequence[str]]) -> list[str] | None:
    """Sort the ids topologically. Returns None if there is a cycle."""
    names = list(needed)
    places = {name: place for place, name in enumerate(names)}
    later: dict[str, list[str]] = {}
    for name, before in needed.items():
        for id in before:
            later.setdefault(id, []).append(name)
    left = {name: len(before) for name, before in needed.items()}
    ready = [place for place, name in enumerate(names) if not left[name]]
    placed: list[str] = []
    while ready:
        # Break ties by position in the list.
        name = names[heappop(ready)]
        placed.append(name)
        for follower in later.get(name, ()):
            left[follower] -= 1
            if not left[follower]:
                heappush(ready, places[follower])
    return placed if len(placed) == len(names) else None
