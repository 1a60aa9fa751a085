"""A folder of a `FileStore` as a part. Its layout is the mode of each file and folder.

Contents are streamed, so they are restored directly instead of by a transaction. The block's record
makes that repeatable.
"""

from __future__ import annotations

import os
import stat
import sys
from collections.abc import Collection, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import zip_longest
from pathlib import Path

from ..._base.paths import is_dir
from ..._runtime.system import sync_file, sync_folder
from ..._stores.staged.duties import in_thread
from .kinds import Budget, Kind, Operation, Values
from .open_files import SQLITE_HEADER, FileId, OpenFiles, id_of
from .storage import Content, chunks_of

OWN_FOLDER = ".unanimity"
_DRAFT = ".unanimity-restore"
_RULE = "open the library's objects inside the block, and close them there"
_deleted_while_open: set[FileId] = set()


def identity_of_folder(root: str | Path) -> int | None:
    """Read the creation time that the store in a folder has recorded."""
    try:
        with open(f"{root}/{OWN_FOLDER}/created", "rb", buffering=0) as file:  # noqa: PTH123
            return int(file.read())
    except (OSError, ValueError):
        return None


def sync_path(path: Path, files: OpenFiles) -> None:
    """Write a file to permanent storage, if it exists."""
    with suppress(FileNotFoundError), files.opened(path, writes=sys.platform == "win32") as file:
        sync_file(file.fileno())


@dataclass
class Difference:
    """How a folder differs from its copy."""

    changed: dict[str, os.stat_result] = field(default_factory=dict)
    new: dict[str, os.stat_result] = field(default_factory=dict)
    missing: list[str] = field(default_factory=list)

    def __bool__(self) -> bool:
        return bool(self.changed or self.new or self.missing)


@dataclass
class KeptOpen:
    """A file that the process had open when a block began."""

    id: FileId
    positions: dict[int, int | None]
    """The result of `Handle.position` for each descriptor."""


class FolderPart(Kind):
    """All files in a folder and below it."""

    path: Path
    open_at_start: dict[str, KeptOpen] | None = None
    """The part's open files by key, if the block began in this process."""
    is_nested = False
    """Whether its block is inside another one, which may have opened files."""

    async def open(self, journal: Path) -> None:
        """Reject a folder that is outside the store, or contains the journal."""
        self.path = Path(self.store._path).resolve()
        self._top: Path = self.path / self.selection["folder"]
        if self._top.resolve() != self._top or not self._top.is_relative_to(self.path):
            raise self.rejection(f"{self._top} must be inside {self.path}, without symbolic links")
        if journal.is_relative_to(self._top):
            raise self.rejection(f"{self._top} contains the journal; keep that in another folder")

    @property
    def has_root(self) -> bool:
        """Whether it includes the store's own files, which a library may delete."""
        return self._top == self.path

    async def identify(self, *, adopts: bool) -> dict[str, str | None]:
        """Read the identity from the disk, since the folder may have been replaced."""
        created_at = identity_of_folder(self.path)
        return {"id": None if created_at is None else str(created_at)}

    def _entries(self) -> Iterator[tuple[Path, os.stat_result]]:
        """Yield everything in the part, parents first."""
        waiting = [self._top]
        own = self.path / OWN_FOLDER
        while waiting:
            path = waiting.pop()
            try:
                status = path.lstat()
            except FileNotFoundError:
                continue
            yield path, status
            if stat.S_ISDIR(status.st_mode):
                waiting += [it for it in path.iterdir() if it != own]

    def _list(self, budget: Budget | None) -> dict[str, os.stat_result]:
        """Return the status of each file, and set the layout."""
        files = {}
        self.layout = {}
        for path, status in self._entries():
            key = path.relative_to(self.path).as_posix()
            self.layout[key] = status.st_mode
            if OWN_FOLDER in key.split("/"):
                raise self.rejection(f"{path} belongs to a FileStore; select another folder")
            if key.encode(errors="replace").decode() != key:
                raise self.rejection(f"the name {key!r} is not valid UTF-8; rename it")
            if stat.S_ISDIR(status.st_mode):
                continue
            if not stat.S_ISREG(status.st_mode) or (budget is not None and status.st_nlink > 1):
                raise self.rejection(f"{path} is a link or a special file; move it elsewhere")
            if budget is not None:
                budget.spend(status.st_size)
            files[key] = status
        return files

    def _content(self, key: str, size: int, files: OpenFiles) -> Content:
        def chunks() -> Iterator[bytes]:
            with files.opened(self.path / key) as file:
                yield from chunks_of(file, size, f"{self.path / key} has just been shortened")

        return Content(size, chunks)

    # ---- saving --------------------------------------------------------------------------------

    async def save(self, budget: Budget) -> dict[str, bytes | Content]:
        """Check the files. They are read when the copy is written."""
        return await in_thread(self._save, budget)

    def _save(self, budget: Budget) -> dict[str, bytes | Content]:
        found, files, kept = self._list(budget), OpenFiles(), {}
        for key, status in found.items():
            with files.opened(path := self.path / key) as file:
                is_sqlite = file.read(len(SQLITE_HEADER)) == SQLITE_HEADER
            if is_sqlite:
                raise self.rejection(
                    f"{path} is a SQLite database, whose connections would not see a restored "
                    "file; move it elsewhere, and protect its rows"
                )
            if not (handles := files.handles.get(id_of(status), [])):
                continue
            kept[key] = KeptOpen(id_of(status), {it.number: it.position() for it in handles})
            if not (self.is_nested or all(it.follows_restore() for it in handles)):
                raise self.rejection(
                    f"this process has {path} open, and would not see a restored file; {_RULE}"
                )
        for id, handles in files.handles.items():
            for handle in handles:
                former = handle.former_path()
                if former is None or not handle.writes or not former.is_relative_to(self._top):
                    continue
                if OWN_FOLDER in former.parts:
                    continue
                # Any other deleted file is a temporary one.
                if id in _deleted_while_open or handle.flags & os.O_APPEND or former.exists():
                    raise self.rejection(
                        f"this process has {former} open, but that file has been replaced or "
                        f"deleted, so its writes would be lost; {_RULE}"
                    )
        self.open_at_start = kept
        return {key: self._content(key, it.st_size, files) for key, it in found.items()}

    async def read(self, budget: Budget, keys: Collection[str] | None) -> Values:
        """Return a value for each file that changes whenever the file is written."""
        found = await in_thread(self._list, None)
        stamps = {key: (it.st_ino, it.st_size, it.st_ctime_ns) for key, it in found.items()}
        return {key: repr(it).encode() for key, it in stamps.items()}

    # ---- restoring -----------------------------------------------------------------------------

    def compare(self, saved: dict[str, Content], budget: Budget) -> Difference:
        """Find the files that a restore must replace, delete or create."""
        found, files = self._list(None), OpenFiles()
        difference = Difference(missing=[it for it in saved if it not in found])
        for key, status in found.items():
            if key in saved and saved[key].size == status.st_size:
                now = self._content(key, status.st_size, files)
                if all(a == b for a, b in zip_longest(now.chunks(), saved[key].chunks())):
                    continue
            budget.spend(status.st_size)
            (difference.changed if key in saved else difference.new)[key] = status
        return difference

    def last_write(self, difference: Difference, *, with_root: bool) -> tuple[float, Path] | None:
        """Return the time and the place of the latest change that a restore would undo."""
        written = {**difference.changed, **difference.new}
        times = [(it.st_mtime, self.path / key) for key, it in written.items()]
        for folder in {(self.path / it).parent for it in difference.missing}:
            while not is_dir(folder):
                folder = folder.parent
            if folder.is_relative_to(self._top) and (with_root or folder != self.path):
                times.append((folder.stat().st_mtime, folder))
        return max(times, default=None)

    def reversal(self, difference: Difference) -> list[Operation]:
        """Return the operations that would reverse a restore."""
        files, written = OpenFiles(), {**difference.changed, **difference.new}
        operations = [{"type": "delete", "key": key} for key in difference.missing] + [
            {"type": "put", "key": key, "value": self._content(key, it.st_size, files)}
            for key, it in written.items()
        ]
        return [{"store": self.name, **it} for it in operations]

    def write_back(self, saved: dict[str, Content], difference: Difference) -> None:
        """Restore the contents. The caller restores the layout, and syncs."""
        files = OpenFiles()
        _deleted_while_open.intersection_update(files.handles)
        written = {**difference.changed, **difference.new}
        followed = self._followed(written, saved, files)
        # Open files may have taken each other's names.
        aside = {key: self._top / f"{_DRAFT}.{at}" for at, key in enumerate(followed)}
        for key, now in followed.items():
            if now != key:
                (self.path / now).replace(aside[key])
        for key, status in difference.new.items():
            (self.path / key).unlink(missing_ok=True)
            if key not in followed.values():
                _deleted_while_open.add(id_of(status))
        for key in dict.fromkeys([*difference.changed, *difference.missing, *followed]):
            path = self.path / key
            if key not in followed:
                _replace(path, saved[key], difference.changed.get(key))
                continue
            if followed[key] != key:
                _make_room(path)
                aside[key].replace(path)
            with files.opened(path, writes=True) as file:
                for chunk in saved[key].chunks():
                    while chunk:
                        chunk = chunk[file.write(chunk) :]
                file.truncate()
            self._rewind(key, files)

    def _followed(
        self, written: dict[str, os.stat_result], saved: Collection[str], files: OpenFiles
    ) -> dict[str, str]:
        """Find the files that stay open between blocks, and must be restored in place.

        Returns the present key of each, by its saved key.
        """
        keys = {
            id_of(it): key
            for key, it in written.items()
            if id_of(it) in files.handles and it.st_nlink == 1
        }
        if (kept := self.open_at_start) is None:
            return {key: key for key in keys.values() if key in saved}
        renamed = {key: keys.pop(it.id) for key, it in kept.items() if it.id in keys}
        # A log that is rotated gets a new file, which stays open in its turn.
        return {key: key for key in keys.values() if key in kept} | renamed

    def _rewind(self, key: str, files: OpenFiles) -> None:
        """Make the next writes continue where they would have without the block."""
        if (kept := (self.open_at_start or {}).get(key)) is not None:
            for handle in files.handles.get(kept.id, ()):
                if (position := kept.positions.get(handle.number)) is not None:
                    os.lseek(handle.number, position, os.SEEK_SET)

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
            # A file may have been deleted since it was restored.
            with suppress(FileNotFoundError):
                if path.stat().st_mode != mode:
                    path.chmod(stat.S_IMODE(mode))

    def sync(self) -> None:
        """Sync everything, since even an unchanged file may have been rewritten."""
        files = OpenFiles()
        for path, status in self._entries():
            if stat.S_ISDIR(status.st_mode):
                sync_folder(path)
            elif stat.S_ISREG(status.st_mode):
                sync_path(path, files)
        for parent in self._top.parents:
            if parent.is_relative_to(self.path.parent) and is_dir(parent):
                with suppress(PermissionError):
                    sync_folder(parent)


def _make_room(path: Path) -> None:
    for folder, _, _ in os.walk(path, topdown=False):
        Path(folder).rmdir()
    path.parent.mkdir(parents=True, exist_ok=True)


def _replace(path: Path, content: Content, now: os.stat_result | None) -> None:
    """Replace a file atomically. It is private until the layout is restored."""
    _make_room(path)
    draft = path.with_name(_DRAFT)
    with open(draft, "wb", opener=partial(os.open, mode=0o600)) as file:
        file.writelines(content.chunks())
    if hasattr(os, "chown") and os.geteuid() == 0:
        owner = now or path.parent.stat()
        os.chown(draft, owner.st_uid, owner.st_gid)
    draft.replace(path)
