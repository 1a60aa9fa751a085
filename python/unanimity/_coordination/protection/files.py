"""A folder of a `FileStore` as a part. Its layout is the mode of each file and folder."""

from __future__ import annotations

import os
import stat
import sys
from collections.abc import Collection, Iterator
from contextlib import suppress
from pathlib import Path, PurePosixPath
from typing import BinaryIO, Literal

from ..._base.contexts import contextmanager
from ..._base.paths import is_dir
from ..._runtime.system import sync_file, sync_folder
from ..._stores.staged.duties import in_thread
from .kinds import Budget, Kind, Values

_OWN_FOLDER = ".unanimity"
_SQLITE = b"SQLite format 3\0"
_kept_open: dict[tuple[int, int], list[int]] = {}
"""The idle descriptors of SQLite's files, by device and inode."""


@contextmanager
def _opened(path: Path, mode_on_windows: Literal["rb", "r+b"]) -> Iterator[BinaryIO]:
    """Open a file. SQLite's stay open, since a close drops all of the process's locks on them."""
    if sys.platform == "win32":
        with path.open(mode_on_windows, buffering=0) as file:
            yield file
        return
    status = path.stat()
    try:
        descriptor = _kept_open[status.st_dev, status.st_ino].pop()
    except LookupError:
        descriptor = os.open(path, os.O_RDONLY)
    is_kept = False
    try:
        status = os.fstat(descriptor)
        is_kept = path.name.endswith("-shm") or os.pread(descriptor, len(_SQLITE), 0) == _SQLITE
        with open(descriptor, "rb", buffering=0, closefd=False) as file:
            file.seek(0)
            yield file
    finally:
        if is_kept:
            _kept_open.setdefault((status.st_dev, status.st_ino), []).append(descriptor)
        else:
            os.close(descriptor)


def sync_path(path: Path) -> None:
    """Write a file to permanent storage, if it exists."""
    with suppress(FileNotFoundError), _opened(path, "r+b") as file:
        sync_file(file.fileno())


def _folders_of(key: str) -> Iterator[str]:
    return map(str, PurePosixPath(key).parents)


class FolderPart(Kind):
    """All files in a folder and below it."""

    path: Path

    async def open(self, journal: Path) -> None:
        """Reject a folder that is outside the store, or contains the journal."""
        self.path = Path(self.store._path).resolve()
        self._top: Path = self.path / self.selection["folder"]
        if self._top.resolve() != self._top or not self._top.is_relative_to(self.path):
            raise self.rejection(f"{self._top} must be inside {self.path}, without symbolic links")
        if journal.is_relative_to(self._top):
            raise self.rejection(f"{self._top} contains the journal; keep that in another folder")

    def _entries(self) -> Iterator[tuple[Path, os.stat_result]]:
        """Yield everything in the part, parents first."""
        waiting = [self._top]
        own = self.path / _OWN_FOLDER
        while waiting:
            path = waiting.pop()
            try:
                status = path.lstat()
            except FileNotFoundError:
                continue
            yield path, status
            if stat.S_ISDIR(status.st_mode):
                waiting += [it for it in path.iterdir() if it != own]

    async def read(self, budget: Budget, keys: Collection[str] | None) -> Values:
        """Read the files."""
        return await in_thread(self._read, budget, keys is None)

    def _read(self, budget: Budget, is_saving: bool) -> Values:
        values = {}
        self.layout = {}
        for path, status in self._entries():
            key = path.relative_to(self.path).as_posix()
            self.layout[key] = status.st_mode
            if _OWN_FOLDER in key.split("/"):
                raise self.rejection(f"{path} belongs to a FileStore; select another folder")
            if key.encode(errors="replace").decode() != key:
                raise self.rejection(f"the name {key!r} is not valid UTF-8; rename it")
            if stat.S_ISDIR(status.st_mode):
                continue
            if not stat.S_ISREG(status.st_mode) or (is_saving and status.st_nlink > 1):
                raise self.rejection(f"{path} is a link or a special file; move it elsewhere")
            budget.spend(status.st_size)
            with _opened(path, "rb") as file:
                values[key] = file.read()
            if is_saving and values[key].startswith(_SQLITE):
                raise self.rejection(
                    f"{path} is a SQLite database, whose connections would not see a restored "
                    "file; move it elsewhere, and protect its rows"
                )
        return values

    def without_obstacles(self, now: Values, target: Values) -> Values:
        """A transaction cannot turn a file into a folder, or the reverse."""
        folders = {it for key in target for it in _folders_of(key)}
        return {
            key: value
            for key, value in now.items()
            if key not in folders and target.keys().isdisjoint(_folders_of(key))
        }

    def restore_layout(self, saved: dict[str, int]) -> None:
        """Restore the empty folders and the permissions."""
        for path, status in reversed(list(self._entries())):
            is_new = path.relative_to(self.path).as_posix() not in saved
            if is_new and stat.S_ISDIR(status.st_mode) and not any(path.iterdir()):
                path.rmdir()
        for key, mode in saved.items():
            path = self.path / key
            if stat.S_ISDIR(mode):
                path.mkdir(parents=True, exist_ok=True)
            # Somebody may have deleted a file since the restore's transaction.
            with suppress(FileNotFoundError):
                if path.stat().st_mode != mode:
                    path.chmod(stat.S_IMODE(mode))

    def sync(self) -> None:
        """Sync everything, since even an unchanged file may have been rewritten."""
        for path, status in self._entries():
            if stat.S_ISDIR(status.st_mode):
                sync_folder(path)
            elif stat.S_ISREG(status.st_mode):
                sync_path(path)
        for parent in self._top.parents:
            if parent.is_relative_to(self.path) and is_dir(parent):
                sync_folder(parent)
