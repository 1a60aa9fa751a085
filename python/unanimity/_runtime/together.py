"""Runs coroutines concurrently, and cancels all of them if one fails."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any

from .cleanup import run_to_completion


async def together(*works: Coroutine[Any, Any, None]) -> None:
    """Wait for all coroutines. If one raises, cancel the others and re-raise."""
    tasks = [asyncio.ensure_future(work) for work in works]
    try:
        await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            task.cancel()
        if pending := [task for task in tasks if not task.done()]:
            await run_to_completion(asyncio.wait(pending))
