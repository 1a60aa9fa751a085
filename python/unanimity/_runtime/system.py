"""Platform-specific code for Linux, macOS and Windows.

The engine's counterpart is `crates/unanimity-ports/src/base/system`.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import signal
import socket
import sys
import threading
import time
import weakref
from collections.abc import Callable, Coroutine, Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

from .. import _engine
from .._base.contexts import contextmanager

if sys.platform == "darwin":
    import fcntl

# The exit code of a killed process. Windows has no signals, only exit codes.
_KILLED = 9 if sys.platform == "win32" else -9
_POLL_SECONDS = 0.002


def die() -> None:
    """Kill this process immediately, without any cleanup."""
    os.kill(os.getpid(), 9)


def was_killed(returncode: int) -> bool:
    """Whether a process was terminated by `die`, here or in the engine."""
    return returncode == _KILLED


def watch(loop: asyncio.AbstractEventLoop, descriptor: int, call: Callable[[], None]) -> None:
    """Invoke `call` whenever the descriptor is readable, for the lifetime of the loop."""
    try:
        loop.add_reader(descriptor, call)
    except NotImplementedError:
        # The default event loop on Windows cannot watch descriptors, but can read from sockets.
        original = socket.socket(fileno=descriptor)
        line = original.dup()
        original.detach()
        line.setblocking(False)
        reader = _read(loop, line, call)
        weakref.finalize(reader, line.close).atexit = False
        loop.call_soon(_resume, reader)


def _resume(reader: Coroutine[Any, None, None], _: object = None) -> None:
    """Drive the reader without a task, which `asyncio.run` would cancel while services close."""
    with contextlib.suppress(StopIteration, asyncio.CancelledError):
        reader.send(None).add_done_callback(partial(_resume, reader))


async def _read(
    loop: asyncio.AbstractEventLoop, line: socket.socket, call: Callable[[], None]
) -> None:
    while await loop.sock_recv(line, 512):
        loop.call_soon(call)


def on_signals(
    loop: asyncio.AbstractEventLoop, numbers: Iterable[int], call: Callable[[], None]
) -> None:
    """Invoke `call` on the first of these signals. A second signal terminates the process."""
    numbers = tuple(numbers)

    def on_signal() -> None:
        for number in numbers:
            try:
                loop.remove_signal_handler(number)
            except NotImplementedError:
                signal.signal(number, signal.SIG_DFL)
        call()

    for number in numbers:
        try:
            loop.add_signal_handler(number, on_signal)
        except NotImplementedError:
            signal.signal(number, lambda *_: loop.call_soon_threadsafe(on_signal))


def wait_interruptibly(event: threading.Event) -> None:
    """Wait for an event. On Windows, Ctrl-C cannot interrupt a wait, so use many short ones."""
    while not event.wait(0.2 if sys.platform == "win32" else None):
        pass


def is_locked(file: Path) -> bool:
    """Whether a running process holds the lock on this file."""
    return file.is_file() and not _engine.LockFile(file).try_lock()


@contextmanager
def holding_lock(file: str | Path, seconds: int, activity: str) -> Iterator[None]:
    """Lock a file against other processes. `activity` describes the holder after a timeout."""
    lock, deadline = _engine.LockFile(file), time.monotonic() + seconds
    while not lock.try_lock():
        if time.monotonic() > deadline:
            raise TimeoutError(
                f"timed out after {seconds} s waiting for another process that is {activity}"
            )
        time.sleep(_POLL_SECONDS)
    try:
        yield
    finally:
        lock.unlock()


def sync_file(descriptor: int) -> None:
    """Write a file to permanent storage. On macOS, `os.fsync` stops at the drive's cache."""
    if sys.platform == "darwin":
        try:
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
        except OSError as error:
            if error.errno not in (errno.ENOTSUP, errno.EINVAL):
                raise
        else:
            return
    os.fsync(descriptor)


def sync_folder(folder: Path) -> None:
    """Write a folder's entries to permanent storage."""
    _engine.sync_folder(folder)
