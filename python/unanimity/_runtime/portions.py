"""Splits long-running work on the event loop into time slices, so that other tasks can run."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from time import monotonic
from typing import Any, TypeVar

from .. import _engine

_Made = TypeVar("_Made")

# The length of a time slice.
PORTION_SECONDS = 0.001
# The number of rows to convert between clock reads.
_ROWS_PER_CHECK = 4


async def taken(rows: _engine.Rows, make: Callable[[Any], _Made]) -> list[_Made]:
    """Convert all rows of a result, yielding to the event loop periodically."""
    made: list[_Made] = []
    until = monotonic() + PORTION_SECONDS
    while some := rows.take(_ROWS_PER_CHECK):
        made.extend(map(make, some))
        if monotonic() >= until:
            await asyncio.sleep(0)
            until = monotonic() + PORTION_SECONDS
    return made
