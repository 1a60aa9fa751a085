"""Manages Django's database connections around a step, as Django does around a request.

Invariant: nothing happens unless the application has imported and configured Django's ORM.
"""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable
from importlib import import_module
from typing import Any

from .cleanup import run_to_completion


def uses_django() -> bool:
    """Whether the application may have database connections of Django."""
    return "django.db" in sys.modules and bool(sys.modules["django.conf"].settings.configured)


def is_in_tests() -> bool:
    """Whether Django's test environment is set up, by its test runner or pytest-django."""
    # Only test runs import this module, which holds the state of Django's test environment.
    utils = sys.modules.get("django.test.utils")
    return hasattr(getattr(utils, "_TestState", None), "saved_data")


def _connections() -> list[Any]:
    """Return this thread's connections, except those in a transaction that the user has begun."""
    found = sys.modules["django.db"].connections.all(initialized_only=True)
    return [connection for connection in found if not connection.in_atomic_block]


def _close_old() -> None:
    for connection in _connections():
        connection.queries_log.clear()
        connection.close_if_unusable_or_obsolete()


def _close_all() -> None:
    for connection in _connections():
        connection.close()


def call_like_request(function: Callable[..., Any], *arguments: Any) -> Any:
    """Call a function. Broken and expired connections are closed before and afterwards."""
    _close_old()
    try:
        return function(*arguments)
    finally:
        # Django cannot drop a test database while a thread keeps a connection to it.
        (_close_all if is_in_tests() else _close_old)()


async def await_like_request(work: Awaitable[Any]) -> Any:
    """Await work whose queries get a dedicated thread, as those of an async view do."""
    sync = import_module("asgiref.sync")
    async with sync.ThreadSensitiveContext() as context:
        try:
            return await work
        finally:
            # Do not start the thread for a step that has made no query.
            threads = getattr(sync.SyncToAsync, "context_to_thread_executor", None)
            if threads is None or context in threads:
                await run_to_completion(sync.sync_to_async(_close_all)())
