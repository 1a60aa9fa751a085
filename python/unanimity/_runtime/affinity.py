"""Binds a service or a lock manager to the event loop and the process that first used it.

Invariants: use from another loop or process raises; checking a correct use makes no system call,
whereas getting the running loop (before Python 3.12) or the process id would; after a fork every
object takes the full check, because the parent's loop appears to be running in the child.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from threading import get_ident
from typing import TYPE_CHECKING, ClassVar

from .._base.forks import reset_in_child
from .._exceptions import ServiceElsewhere

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop


def _never() -> bool:
    """The fast check for an object that has no event loop yet."""
    return False


class LoopBound:
    """An object that is bound to one event loop and one process.

    `_is_loop_running` and `_thread` make up the fast check, which hot methods use.
    """

    _DISPLAY_NAME: ClassVar[str] = "service"

    def __init__(self) -> None:
        """Start unbound."""
        self._loop: AbstractEventLoop | None = None
        self._pid = os.getpid()
        # If the loop is running, and was last seen in this thread, it is the current loop.
        self._is_loop_running: Callable[[], bool] = _never
        self._thread = 0
        _KNOWN.add(self)

    def _enable_fast_check(self, loop: AbstractEventLoop) -> None:
        """Let the fast check pass while `loop` is running in this thread."""
        self._is_loop_running, self._thread = loop.is_running, get_ident()

    def _disable_fast_check(self) -> None:
        """Make every use take the full check."""
        self._is_loop_running = _never

    def _check_process(self) -> None:
        pid = os.getpid()
        if pid != self._pid:
            raise ServiceElsewhere(
                f"this {self._DISPLAY_NAME} belongs to process {self._pid} and cannot be used in "
                f"forked process {pid}; create a new {type(self).__name__} after the fork",
                code="service.forked",
            )

    def _check_loop(self, loop: AbstractEventLoop) -> None:
        if loop is not self._loop:
            # A workflow's loop raises a more specific error, saying that this belongs in a step.
            if (refuse := getattr(loop, "refuse", None)) is not None:
                refuse(f"a {self._DISPLAY_NAME}")
            raise ServiceElsewhere(
                f"this {self._DISPLAY_NAME} belongs to the event loop that first used it, and "
                "cannot be used from another (each thread and each asyncio.run() has a separate "
                f"loop); use the original loop, or create one {self._DISPLAY_NAME.split()[-1]} per "
                "loop",
                code="service.other_loop",
            )


_KNOWN = reset_in_child(LoopBound._disable_fast_check)
