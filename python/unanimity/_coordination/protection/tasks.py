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


def left_by_gather(is_of_block: Callable[[Context], bool]) -> list[asyncio.Task[Any]]:
    """Return the tasks whose `gather` was called in a context of the block, and has ended."""
    return [
        task
        for task in asyncio.all_tasks()
        for callback, context in getattr(task, "_callbacks", None) or ()
        if is_of_block(context) and _is_of_ended_gather(callback)
    ]


def _is_of_ended_gather(callback: object) -> bool:
    if not isfunction(callback) or callback.__code__ not in asyncio.gather.__code__.co_consts:
        return False
    return bool(getclosurevars(callback).nonlocals["outer"].done())
