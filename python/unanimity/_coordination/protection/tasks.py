"""Finds the tasks that a failed `asyncio.gather` of a block has left running.

They are still the block's code, unlike a background task, which nothing has waited for. asyncio has
no public way to tell them apart, so this reads the callback that `gather` adds to each task.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextvars import Context
from inspect import getclosurevars, isfunction
from typing import Any

_CODE_IN_GATHER = asyncio.tasks.gather.__code__.co_consts


def left_by_gather(is_of_block: Callable[[Context], bool]) -> list[asyncio.Task[Any]]:
    """Return the tasks whose `gather` was called in a context of the block, and has ended."""

    def is_left(future: asyncio.Future[Any]) -> bool:
        for callback, context in getattr(future, "_callbacks", None) or ():
            is_gather = isfunction(callback) and callback.__code__ in _CODE_IN_GATHER
            if is_gather and is_of_block(context):
                gathering = getclosurevars(callback).nonlocals["outer"]
                if gathering.done() or is_left(gathering):
                    return True
        return False

    return list(filter(is_left, asyncio.all_tasks()))
