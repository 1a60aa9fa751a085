"""Calls the functions that users pass instead of values."""

from __future__ import annotations

from collections.abc import Callable
from inspect import isawaitable
from typing import Any

from .._exceptions import InvalidRequest
from .._runtime.bridge import in_thread
from .._stores import is_async


async def revised(value: Any, old: Any) -> Any:
    """Return the new value: the argument itself, or its result if it is a function."""
    if not callable(value):
        return value
    result = value(old)
    return await result if isawaitable(result) else result


def require_result(result: Any, what: str) -> Any:
    """Reject None, as returned by a function that mutates its argument, such as `dict.update`."""
    if result is None:
        raise InvalidRequest(f"the {what} function returned None; it must return the new {what}")
    return result


async def embedded(embed: Callable[[str], Any], text: str | None) -> Any:
    """Call the model for one embedding. A sync function runs in a thread."""
    result = await (embed(text or "") if is_async(embed) else in_thread(embed, text or ""))
    return require_result(result, "embedding")
