"""Reads files that the application may have open, and finds out how it has them open.

Invariant: no descriptor is closed while the process has another one for the same file, because
that would drop all of the process's POSIX locks on it.
"""

from __future__ import annotations

import os
import stat
import sys
from _thread import RLock
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, NamedTuple

from ..._base.contexts import contextmanager

SQLITE_HEADER = b"SQLite format 3\0"
# A locked file that is smaller names its holder. Others are databases, which cache their pages.
_PAGE_BYTES_MIN = 512
FileId = tuple[int, int]
_DESCRIPTORS = "/proc/self/fd" if sys.platform == "linux" else "/dev/fd"
_lock = RLock()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_lock._at_fork_reinit)  # type: ignore[attr-defined]
_own: set[int] = set()
"""This module's descriptors."""
_idle: dict[tuple[FileId, int], list[int]] = {}
"""Those that could not be closed, by their file and their flags."""
_of_sqlite: set[FileId] = set()
"""A pool may open and lock these files at any moment, so their descriptors are never closed."""


def id_of(status: os.stat_result) -> FileId:
    """Identify a file."""
    return status.st_dev, status.st_ino


class Handle(NamedTuple):
    """A descriptor of the application."""

    number: int
    status: os.stat_result

    @property
    def flags(self) -> int:
        """How it is open. Few of a process's descriptors are worth this system call."""
        if sys.platform != "win32":
            import fcntl

            with suppress(OSError):
                if id_of(os.fstat(self.number)) == id_of(self.status):
                    return fcntl.fcntl(self.number, fcntl.F_GETFL)
        return os.O_RDONLY

    @property
    def writes(self) -> bool:
        """Whether it was opened for writing."""
        return bool(self.flags & (os.O_WRONLY | os.O_RDWR))

    def follows_restore(self) -> bool:
        """Whether it keeps no position or state that a restore in place would invalidate."""
        has_lock = False
        with suppress(OSError):
            has_lock = "\nlock:" in Path(f"/proc/self/fdinfo/{self.number}").read_text()
        if has_lock and self.writes:
            return self.status.st_size < _PAGE_BYTES_MIN
        return not self.writes or bool(self.flags & os.O_APPEND)

    def position(self) -> int | None:
        """Return where its next write begins, unless that is always at the end."""
        with suppress(OSError):
            if self.writes and not self.flags & os.O_APPEND:
                return os.lseek(self.number, 0, os.SEEK_CUR)
        return None

    def former_path(self) -> Path | None:
        """Return the path of a file that has been deleted, if the system tells."""
        if self.status.st_nlink == 0:
            with suppress(OSError):
                path = Path(_DESCRIPTORS, str(self.number)).readlink()
                return Path(str(path).removesuffix(" (deleted)"))
        return None


class OpenFiles:
    """The regular files that the application has open at one moment."""

    def __init__(self) -> None:
        """List them, and close the idle descriptors of all others."""
        self.handles: dict[FileId, list[Handle]] = {}
        if sys.platform == "win32":
            return
        with _lock:
            for number in {*map(int, os.listdir(_DESCRIPTORS))} - _own:  # noqa: PTH208
                try:
                    status = os.fstat(number)
                except OSError:
                    continue
                if stat.S_ISREG(status.st_mode):
                    self.handles.setdefault(id_of(status), []).append(Handle(number, status))
            for key in [it for it in _idle if not self._must_keep(it[0])]:
                for number in _idle.pop(key):
                    _own.discard(number)
                    os.close(number)

    def _must_keep(self, id: FileId) -> bool:
        return id in self.handles or id in _of_sqlite

    @contextmanager
    def opened(self, path: Path, *, writes: bool = False) -> Iterator[BinaryIO]:
        """Open an existing file at its start, without a buffer."""
        mode = "r+b" if writes else "rb"
        if sys.platform == "win32":
            with open(path, mode, buffering=0) as file:  # noqa: PTH123
                yield file
            return
        flags = os.O_RDWR if writes else os.O_RDONLY
        with _lock:
            idle = _idle.get((id_of(path.stat()), flags))
            number = idle.pop() if idle else os.open(path, flags)
            _own.add(number)
        id = id_of(os.fstat(number))
        try:
            is_sqlite = os.pread(number, len(SQLITE_HEADER), 0) == SQLITE_HEADER
            if is_sqlite or path.name.endswith("-shm"):
                _of_sqlite.add(id)
            with open(number, mode, buffering=0, closefd=False) as file:
                file.seek(0)
                yield file  # type: ignore[misc]
        finally:
            with _lock:
                if self._must_keep(id):
                    _idle.setdefault((id, flags), []).append(number)
                else:
                    _own.discard(number)
                    os.close(number)
