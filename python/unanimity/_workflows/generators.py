"""Closes the async generators that a workflow function has abandoned, as with `break`.

The garbage collector may decide when that happens. Invariant: closing therefore calls no step, and
changes neither the paths nor the hashes of the function's tasks.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any

from .._base.log import logger
from .._values.tracebacks import report_of

if TYPE_CHECKING:
    from .run import Run

__all__ = ["IS_CLOSING", "close_abandoned"]

_logger = logger("unanimity.workflows")

IS_CLOSING: ContextVar[bool] = ContextVar("unanimity_is_closing", default=False)
"""Whether the caller is the cleanup code of an abandoned generator."""


class _Closing(asyncio.Task[None]):
    path = "0"


def close_abandoned(run: Run, generator: AsyncGenerator[Any, Any]) -> None:
    """Close a generator in a task of the run's loop."""

    async def close() -> None:
        IS_CLOSING.set(True)
        try:
            await generator.aclose()
        except Exception as error:
            if not (run.is_replaying or run.is_leaving or run.trouble):
                text = "the run %s has abandoned an async generator whose cleanup has failed: %s"
                _logger.error(text, run.id, report_of(error))

    run.add_task(_Closing(close(), loop=run.loop))
