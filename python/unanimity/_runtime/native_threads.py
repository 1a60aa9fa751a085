"""Access to real OS threads and their primitives, even if gevent has monkey-patched them.

gevent turns threads into greenlets, which are scheduled cooperatively, so one that blocks stalls
all the others. Invariants: the threads and locks here are the interpreter's originals; while a
greenlet waits on a `Mailbox`, the other greenlets in its thread keep running.

A patched lock, such as that of a `Future`, needs the hub of its last holder to wake the next one.
A thread that takes such locks must therefore wait on a `Mailbox` while it is idle.
"""

from __future__ import annotations

import queue
import sys
import threading
from collections import deque
from collections.abc import Callable
from importlib import import_module
from typing import Any, Protocol

_JOIN_SECONDS = 0.1


def _gevent() -> Any:
    """Return `gevent.monkey` if it has patched threading, or None."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey if monkey is not None and monkey.is_module_patched("threading") else None


def is_replaced() -> bool:
    """Whether gevent has patched threading."""
    return _gevent() is not None


def native(module: str, name: str) -> Any:
    """Return the original version of a standard library object that gevent may have patched."""
    monkey = _gevent()
    return (
        getattr(import_module(module), name)
        if monkey is None
        else monkey.get_original(module, name)
    )


def start_thread(run: Callable[[], None], name: str) -> None:
    """Start a daemon thread."""
    monkey = _gevent()
    if monkey is None:
        threading.Thread(target=run, name=name, daemon=True).start()
    else:
        monkey.get_original("_thread", "start_new_thread")(run, ())


def end_hub() -> None:
    """Release gevent's hub for this thread, which is about to exit."""
    if _gevent() is not None:
        from gevent import get_hub

        # The hub may have a waiter to wake. A client's background greenlet may never end.
        get_hub().join(_JOIN_SECONDS)
        get_hub().destroy(destroy_loop=True)


class Mailbox(Protocol):
    """A queue with a single consumer thread."""

    def put(self, item: Any) -> None:
        """Add an item and wake the consumer."""

    def get(self) -> Any:
        """Remove and return an item, waiting if necessary."""

    def close(self) -> None:
        """Release the mailbox's resources. Must be called by the consumer."""


def mailbox() -> Mailbox:
    """Create a mailbox for the current thread or greenlet."""
    return _ThreadMailbox() if _gevent() is None else _GreenletMailbox()


class _ThreadMailbox(queue.SimpleQueue[Any]):
    def close(self) -> None:
        """There is nothing to release."""


class _GreenletMailbox:
    def __init__(self) -> None:
        from gevent import get_hub
        from gevent.event import Event

        self._loop = get_hub().loop
        self._items: deque[Any] = deque()
        self._has_items = Event()
        # Without an active watcher, the hub would conclude that it is deadlocked and exit.
        self._watcher = self._loop.async_()
        self._watcher.start(lambda: None)

    def put(self, item: Any) -> None:
        self._items.append(item)
        self._loop.run_callback_threadsafe(self._has_items.set)

    def get(self) -> Any:
        while not self._items:
            self._has_items.wait()
            self._has_items.clear()
        return self._items.popleft()

    def close(self) -> None:
        self._watcher.stop()
        self._watcher.close()
