"""Finds the order of the coroutines that a function has given to `asyncio.as_completed`.

It puts them into a set before it makes tasks of them, so their order would follow from their
addresses, and differ in a replay. Only its frame still has the order of the caller.
"""

from __future__ import annotations

import sys
from asyncio import tasks
from collections.abc import Collection, KeysView, Set
from types import FrameType
from typing import Any

from .._exceptions import InvalidUse

__all__ = ["given_to_as_completed"]

# The code that makes the set, and the name of its argument. Python 3.13 has a class for it.
_ITERATOR = getattr(tasks, "_AsCompletedIterator", None)
_CODE, _ARGUMENT = (
    (tasks.as_completed.__code__, "fs")
    if _ITERATOR is None
    else (_ITERATOR.__init__.__code__, "aws")
)


def given_to_as_completed() -> Collection[Any]:
    """What `as_completed` was given, if it has called the caller of this; otherwise nothing."""
    frame: FrameType | None = sys._getframe(2)
    while frame is not None and frame.f_globals is vars(tasks):
        if frame.f_code is _CODE:
            return _in_order(frame.f_locals[_ARGUMENT])
        frame = frame.f_back
    return ()


def _in_order(given: object) -> Collection[Any]:
    if isinstance(given, KeysView) or (
        isinstance(given, Collection) and not isinstance(given, Set)
    ):
        return given
    raise InvalidUse(
        f"asyncio.as_completed() has got a {type(given).__name__} of coroutines, whose order a "
        "restart could not repeat; give it a list"
    )
