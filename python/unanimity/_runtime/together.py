"""Runs coroutines concurrently, and cancels all of them if one fails."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any

__all__ = ["together"]


async def together(*works: Coroutine[Any, Any, None]) -> None:
    """Wait for all coroutines. If one raises, cancel the others and re-raise."""
    tasks = [asyncio.ensure_future(work) for work in works]
    try:
        await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            task.cancel()
        cancelled: asyncio.CancelledError | None = None
        while any(not task.done() for task in tasks):
            try:
                await asyncio.wait(tasks)
            except asyncio.CancelledError as error:
                # The tasks are already cleaning up. Keep waiting, and re-raise afterwards.
                cancelled = error
        if cancelled is not None:
            raise cancelled
