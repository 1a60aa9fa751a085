"""Prepares a subscription's handler for use by any bus."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from functools import partial
from typing import Any

from ..._engine import Waits
from ..._exceptions import ConfigError
from ..._runtime.attempt import AttemptGroup, UserCode
from ..._runtime.bridge import in_step_thread
from ..._runtime.cleanup import run_later
from ..._runtime.trace_context import continue_trace, without_trace
from ..._stores import is_async
from . import EventHandler


class _Default(int):
    """A limit that the caller has not set, so that an outage does not use it up."""


DEFAULT_ATTEMPTS = _Default(5)
# How long ending a subscription may take after the timeout of its handler.
_ENDING_SECONDS = 10.0


def selected_type(event_type: str) -> str | None:
    """Return the type that a subscription receives, or None for all types."""
    if event_type == "*":
        return None
    words = event_type.split(".")
    if "*" in event_type or "#" in words or words[-1] == ">":
        raise ConfigError(
            f'cannot subscribe to "{event_type}", because patterns are not supported; subscribe '
            'to each type, or to "*" for all types'
        )
    return event_type


def checked_older_events(older_events: object, group: str | None) -> None:
    """Validate the option `older_events` of a subscription."""
    if older_events not in (None, "receive", "skip"):
        raise ConfigError(f'older_events must be "receive", "skip" or None, got {older_events!r}')
    if older_events == "receive" and group is None:
        raise ConfigError(
            'older_events="receive" needs a group, because a subscription without one starts with '
            "the next event; pass group="
        )


def stream_of(event: dict[str, Any]) -> str:
    """Return the stream of an event."""
    return str(event.get("stream") or event.get("coordination_id") or event.get("type"))


def async_handler(handler: EventHandler, waits: Waits) -> UserCode:
    """Make a handler async, and its calls attempts."""
    call = handler if is_async(handler) else partial(in_step_thread, handler)
    name = getattr(handler, "__qualname__", type(handler).__qualname__)
    return UserCode(partial(_call_in_trace, call), AttemptGroup(lambda: waits), name)


def _call_in_trace(handler: EventHandler, event: dict[str, Any]) -> object:
    # Each attempt has a separate context.
    continue_trace(event)
    return handler(without_trace(event))


async def after_handlers(end: Coroutine[Any, Any, Any], handler_timeout: float) -> bool:
    """Return the result of `end`. If a handler hangs, return True and let `end` continue."""
    ending: asyncio.Future[Any] = run_later(end)
    await asyncio.wait([ending], timeout=handler_timeout + _ENDING_SECONDS)
    return not ending.done() or bool(ending.result())
