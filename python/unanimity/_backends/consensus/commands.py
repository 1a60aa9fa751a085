"""Marks this process as an operator's command, which never takes a cluster node over.

A command exits soon, so the node would only move twice. This is a property of the process, because
the application's code creates the service, possibly in another thread.
"""

from __future__ import annotations

from collections.abc import Iterator

from ..._base.contexts import contextmanager

_running: list[None] = []


@contextmanager
def as_command() -> Iterator[None]:
    """Treat the services that start during the block as those of a command."""
    _running.append(None)
    try:
        yield
    finally:
        _running.pop()


def is_command() -> bool:
    """Whether a block of `as_command` is running."""
    return bool(_running)
