"""Fails an attempt that has called a synchronous step and dropped the coroutine.

Even a synchronous step returns a coroutine, because released programs await it.
"""

from __future__ import annotations

import weakref
from contextvars import ContextVar
from inspect import CORO_CREATED, getcoroutinestate
from typing import Any

from .._exceptions import InvalidUse

__all__ = ["UNSTARTED", "check_none_dropped"]

UNSTARTED: ContextVar[dict[object, Any]] = ContextVar("unanimity_unstarted_steps")
"""The coroutines of the steps that the current attempt has called, until they start."""


def check_none_dropped() -> None:
    """Raise `InvalidUse` if one of them can never start, because nothing else refers to it."""
    unstarted = UNSTARTED.get({})
    for key in list(unstarted):
        call = unstarted.pop(key, None)
        if call is not None and getcoroutinestate(call) == CORO_CREATED:
            name, reference = call.__name__, weakref.ref(call)
            del call
            if reference() is None:
                raise InvalidUse(
                    f"the step {name}() was called but never awaited, so it has not run; await it, "
                    f"or in synchronous code call {name}.function(...)"
                )
