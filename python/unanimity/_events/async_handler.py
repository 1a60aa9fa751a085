"""Prepares a subscription's handler for use by any bus."""

from __future__ import annotations

from functools import partial
from typing import Any

from .._runtime.attempt import AttemptGroup, UserCode
from .._runtime.bridge import in_step_thread
from .._stores import is_async
from . import EventHandler

__all__ = ["async_handler", "stream_of"]


def stream_of(event: dict[str, Any]) -> str:
    """Return the stream of an event."""
    return str(event.get("stream") or event.get("coordination_id") or event.get("type"))


def async_handler(handler: EventHandler) -> UserCode:
    """Make a handler async, and its calls attempts."""
    call = handler if is_async(handler) else partial(in_step_thread, handler)
    name = getattr(handler, "__qualname__", type(handler).__qualname__)
    return UserCode(call, AttemptGroup(), name)
