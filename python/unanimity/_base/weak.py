"""Reads weak collections that other threads may be changing.

They iterate in Python code, so even `list(weak_set)` raises RuntimeError if another thread adds a
member concurrently. A lock would not be safe in finalizers and forked children.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any, TypeVar, cast
from weakref import WeakKeyDictionary, WeakSet, WeakValueDictionary

__all__ = ["live_members", "reset_in_child"]

_Member = TypeVar("_Member")


def live_members(
    collection: WeakSet[_Member]
    | WeakKeyDictionary[_Member, Any]
    | WeakValueDictionary[Any, _Member],
) -> list[_Member]:
    """Return the weakly referenced objects that are still alive."""
    # Each branch copies a built-in collection, which is atomic.
    if isinstance(collection, WeakSet):
        references = list(cast("Any", collection).data)
    elif isinstance(collection, WeakKeyDictionary):
        references = collection.keyrefs()
    else:
        references = collection.valuerefs()
    return [member for reference in references if (member := reference()) is not None]


def reset_in_child(reset: Callable[[_Member], object]) -> WeakSet[_Member]:
    """Return an empty weak set. A forked child calls `reset` with each of its members."""
    members: WeakSet[_Member] = WeakSet()

    def reset_all() -> None:
        for member in live_members(members):
            reset(member)

    if hasattr(os, "register_at_fork"):
        os.register_at_fork(after_in_child=reset_all)
    return members
