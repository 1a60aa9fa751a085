"""The package's exit handler, which runs the stages of a shutdown for all that is still open.

Invariants: the stages run in one order, even if one fails; work that outlasts its stage is
abandoned, as in a crash; a forked child forgets the parts of its parent.
"""

from __future__ import annotations

import atexit
import os
import sys
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from enum import Enum
from typing import Any
from weakref import WeakKeyDictionary


class Stage(Enum):
    """The stages that precede the engine's, in order. A value is the time limit in seconds."""

    DRAIN = 3.0
    JOIN_THREADS = 2.0
    STOP_SERVING = 0.0


# A server's pool has just been shut down, and its idle threads need a moment to exit.
_ENDING_SECONDS = 0.25
_End = Callable[[Any, float], None]
_parts: dict[Stage, WeakKeyDictionary[Any, _End]] = {it: WeakKeyDictionary() for it in Stage}


def install(close_engines: Callable[[], None]) -> None:
    """Register the handler. `close_engines` closes the journals, locks, buses and nodes."""
    atexit.register(_run, close_engines)
    if hasattr(os, "register_at_fork"):
        for parts in _parts.values():
            os.register_at_fork(after_in_child=parts.clear)


def at_exit(stage: Stage, part: object, end: _End) -> None:
    """Call `end` with the part, if it still exists, and a `time.monotonic()` deadline."""
    _parts[stage][part] = end
    if stage is Stage.DRAIN:
        # Begin before the application's earlier handlers, which may close the steps' clients.
        atexit.register(run_stage, stage)


def _run(close_engines: Callable[[], None]) -> None:
    with ExitStack() as stack:
        stack.callback(close_engines)
        for stage in reversed(Stage):
            stack.callback(run_stage, stage)


def is_application_running() -> bool:
    """Whether Python has yet to wait for another thread, which may still use a service."""
    own = (threading.current_thread(), threading.main_thread())
    others = [it for it in threading.enumerate() if not it.daemon and it not in own]
    deadline = time.monotonic() + _ENDING_SECONDS
    for thread in others:
        # A thread that is just being started cannot be joined.
        with suppress(RuntimeError):
            thread.join(max(0, deadline - time.monotonic()))
    return any(not it.daemon and it not in own for it in threading.enumerate())


def exit_early() -> None:
    """Run all exit handlers now, in their usual order. The drain is one of them."""
    multiprocessing = sys.modules.get("multiprocessing")
    if multiprocessing is not None and multiprocessing.parent_process() is not None:
        # Such a child may have inherited its parent's handlers, which Python does not run there.
        run_stage(Stage.DRAIN)
    else:
        atexit._run_exitfuncs()


def run_stage(stage: Stage) -> None:
    """End the parts that are waiting for a stage."""
    parts, deadline = _parts[stage], time.monotonic() + stage.value
    while parts:
        part, end = parts.popitem()
        end(part, deadline)
