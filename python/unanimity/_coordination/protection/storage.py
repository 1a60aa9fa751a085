"""The files of protected blocks.

An open block has a *record* in the journal's log folder, and a *copy* in the folder `-saved`. They
are separate so that the loss of that folder is noticed. Invariants: a copy is durable before its
record, and outlasts it; removing the record ends the block; both change only under the name's
*claim*, a file lock, which a live process cannot lose.
"""

from __future__ import annotations

import json
import os
import sys
import time
import zlib
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from hashlib import sha256
from pathlib import Path
from typing import Any

from ... import _engine
from ..._base.journal_address import is_postgres_journal
from ..._base.paths import is_dir
from ..._exceptions import JournalError
from ..._runtime.system import sync_file, sync_folder

SAVED = "-saved"
ID_PREFIX = "unanimity.block-"
_HEADER = b"unanimity block 1\n"
_FROM_BACKUP = (
    "the journal was restored from a backup, so the block may have succeeded, and its copy may "
    "undo later changes and erasures"
)


@dataclass
class Record:
    """An open block."""

    id: str
    name: str
    owner: str = ""
    """The instance id of its service."""
    started_at: float = 0
    stores: list[str] = field(default_factory=list)
    transaction: str | None = None
    """The id of the latest restore, which is recorded before that is submitted."""
    is_preliminary: bool = False
    """Whether that transaction only makes room for the restore."""
    problem: str | None = None
    is_held: bool = False
    """Whether only an operator may restore it."""


@dataclass
class SavedPart:
    """A part as it was before its block."""

    store: str
    selection: dict[str, Any]
    locations: list[str]
    layout: Any
    values: dict[str, bytes]


class Claim:
    """A file lock whose file is removed with it."""

    def __init__(self, path: Path) -> None:
        """Take no lock yet."""
        self._path = path
        self._lock: _engine.LockFile | None = None

    def take(self) -> bool:
        """Try to take the lock."""
        # This creates the file with the permissions of its folder.
        _engine.LockFile(self._path)
        with suppress(FileNotFoundError), self._path.open("rb", buffering=0) as before:
            lock = _engine.LockFile(self._path)
            # The previous holder may have removed the file in the meantime.
            if lock.try_lock() and os.path.samestat(os.fstat(before.fileno()), self._path.stat()):
                self._lock = lock
        return self._lock is not None

    def release(self) -> None:
        """Release the lock, if it is held."""
        if (lock := self._lock) is not None:
            self._lock = None
            # Windows cannot reopen a file whose removal is pending.
            if sys.platform != "win32":
                self._path.unlink(missing_ok=True)
            lock.unlock()


def slot_of(name: str) -> str:
    """Return the stem of the files of a block's name."""
    return f"block-{sha256(name.encode()).hexdigest()[:32]}"


class Storage:
    """The blocks of one journal, or of one backup."""

    def __init__(self, journal: str | Path, *, is_backup: bool = False) -> None:
        """Create nothing yet."""
        self.journal = Path(journal).resolve()
        self.copies = Path(f"{self.journal}{SAVED}")
        self._records = self.copies if is_backup else Path(f"{self.journal}-log")
        self._is_folder_synced = False

    @classmethod
    def at(cls, location: str | None) -> Storage | None:
        """Return the storage of a journal, or None if that is not a file."""
        if location in (None, "memory:") or is_postgres_journal(str(location)):
            return None
        return None if os.path.isdir(str(location)) else cls(str(location))  # noqa: PTH112

    def claim(self, slot: str) -> Claim:
        """Return the claim of a name."""
        return Claim(self._records / f"{slot}.claim")

    def erasure(self, id: str) -> Claim:
        """Return the lock that shows that an erasure is running."""
        return Claim(self._records / f"{id}.erasing")

    def is_erasing(self) -> bool:
        """Whether any process is running an erasure."""
        for path in _files(self._records, ".erasing"):
            if not (claim := Claim(path)).take():
                return True
            claim.release()
        return False

    def slots(self) -> set[str]:
        """Return the slots that have any file, even if only a crash has left it."""
        own = _files(self._records, ".open", ".claim") + _files(self.copies, ".copy", ".draft")
        return {it.stem for it in own}

    def records(self) -> dict[str, Record]:
        """Return the open blocks by slot."""
        slots = [it.stem for it in _files(self._records, ".open")]
        return {slot: record for slot in slots if (record := self.record(slot))}

    def record(self, slot: str) -> Record | None:
        """Return the open block of a name."""
        try:
            return Record(**json.loads(_read(self._records / f"{slot}.open")))
        except FileNotFoundError:
            return None
        except JournalError as error:
            return Record(f"unanimity.{slot}", slot, problem=str(error), is_held=True)

    def write_record(self, slot: str, record: Record) -> None:
        """Durably open a block, or update it."""
        _write(self._records / f"{slot}.open", slot, [json.dumps(asdict(record)).encode()])

    def begin(self, slot: str, record: Record, parts: list[SavedPart]) -> None:
        """Durably save the parts, and open their block."""
        self._make_folder()
        index = [
            {
                **vars(part),
                "selection": _engine.values_to_json(part.selection, "the part"),
                "values": {key: len(value) for key, value in part.values.items()},
            }
            for part in parts
        ]
        head = json.dumps({"id": record.id, "parts": index}).encode()
        values = (value for part in parts for value in part.values.values())
        _write(self.copies / f"{slot}.copy", slot, [head, b"\n", *values])
        self.write_record(slot, record)

    def saved(self, slot: str, record: Record) -> list[SavedPart]:
        """Read a block's copy. Raises JournalError unless it is intact."""
        path = self.copies / f"{slot}.copy"
        try:
            head, _, content = _read(path).partition(b"\n")
        except FileNotFoundError:
            raise JournalError(f"its copy {path} is missing") from None
        index = json.loads(head)
        if index["id"] != record.id:
            raise JournalError(f"the copy {path} belongs to another block")
        offset = 0
        for part in index["parts"]:
            part["selection"] = _engine.values_from_json(part["selection"])
            for key, size in part["values"].items():
                part["values"][key] = content[offset : offset + size]
                offset += size
        return [SavedPart(**it) for it in index["parts"]]

    def end(self, slot: str) -> None:
        """Durably end a block, and discard its copy."""
        for ending in ("open", "draft"):
            (self._records / f"{slot}.{ending}").unlink(missing_ok=True)
        sync_folder(self._records)
        for ending in ("copy", "draft"):
            (self.copies / f"{slot}.{ending}").unlink(missing_ok=True)

    def keep_replaced(self, slot: str, id: str, operations: list[dict[str, Any]]) -> None:
        """Durably store the operations that reverse the restore with this transaction id."""
        text = _engine.values_to_json(operations, "the replaced data")
        _write(self.copies / f"{id}.replaced", slot, [text.encode()])

    def replaced(self) -> dict[str, Path]:
        """Return the files of replaced data, by the ids of their restores."""
        return {it.stem: it for it in _files(self.copies, ".replaced")}

    def remove_replaced(self, age_seconds: float) -> None:
        """Remove the data that was replaced longer ago than this."""
        for path in self.replaced().values():
            with suppress(FileNotFoundError):
                if path.stat().st_mtime < time.time() - age_seconds:
                    path.unlink()

    def copy_to(self, other: Storage) -> list[str]:
        """Copy the replaced data and the open blocks, which are held there. Returns their ids."""
        records = self.records()
        for path in [*self.replaced().values(), *(self.copies / f"{it}.copy" for it in records)]:
            other._make_folder()
            # A block may end at any time. If it has not, its record reports the missing copy.
            with suppress(FileNotFoundError):
                written_at = path.stat().st_mtime
                _write_raw(other.copies / path.name, path.stem, [path.read_bytes()])
                os.utime(other.copies / path.name, (written_at, written_at))
        for slot, record in records.items():
            _engine.make_private_folder(other._records, other.journal)
            held = replace(record, owner="", transaction=None, problem=_FROM_BACKUP, is_held=True)
            other.write_record(slot, held)
        return [it.id for it in records.values()]

    def _make_folder(self) -> None:
        if not self._is_folder_synced or not is_dir(self.copies):
            _engine.make_private_folder(self.copies, self.journal)
            sync_folder(self.copies.parent)
            self._is_folder_synced = True


def read_replaced(path: Path) -> list[dict[str, Any]]:
    """Return the operations in a file of replaced data."""
    return list(_engine.values_from_json(_read(path).decode()))


def _files(folder: Path, *endings: str) -> list[Path]:
    try:
        return [it for it in folder.iterdir() if it.suffix in endings]
    except (FileNotFoundError, NotADirectoryError):
        return []


def _write(path: Path, slot: str, pieces: Iterable[bytes]) -> None:
    content = b"".join(pieces)
    _write_raw(path, slot, [_header_of(content), content])


def _write_raw(path: Path, slot: str, pieces: Iterable[bytes]) -> None:
    draft = path.with_name(f"{slot}.draft")
    mode = path.parent.stat().st_mode & 0o666
    with open(draft, "wb", opener=lambda name, flags: os.open(name, flags, mode)) as file:
        file.writelines(pieces)
        file.flush()
        sync_file(file.fileno())
    draft.replace(path)
    sync_folder(path.parent)


def _header_of(content: bytes) -> bytes:
    return b"%s%08x\n" % (_HEADER, zlib.crc32(content))


def _read(path: Path) -> bytes:
    with path.open("rb") as file:
        header = file.read(len(_header_of(b"")))
        content = file.read()
    if header != _header_of(content):
        raise JournalError(f"{path} is damaged, or was written by a newer release")
    return content
