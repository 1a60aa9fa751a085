"""The files of protected blocks.

An open block has a *record* in the journal's log folder, and a *copy* in the folder `-saved`. They
are separate so that the loss of that folder is noticed. Invariants: a copy is durable before its
record, and outlasts it; removing the record ends the block; both change only under the name's
*claim*, a file lock, which a live process cannot lose.

Version 0.3.0 reads both, and rejects a record with other fields. What it does not know is therefore
in the *facts* of the copy, and in the block's *ledger*.
"""

from __future__ import annotations

import json
import os
import sys
import time
import zlib
from base64 import b64encode
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from functools import lru_cache, partial
from hashlib import sha256
from itertools import chain
from pathlib import Path
from shutil import copyfileobj
from typing import IO, Any

from ... import _engine
from ..._base.contexts import contextmanager
from ..._base.journal_address import is_postgres_journal
from ..._base.paths import is_dir
from ..._exceptions import JournalError
from ..._runtime.system import sync_file, sync_folder

SAVED = "-saved"
ID_PREFIX = "unanimity.block-"
RESTORE_PREFIX = "unanimity.restore-"
_HEADER = b"unanimity block 1\n"
_HEADER_BYTES = len(_HEADER) + len("01234567\n")
# A multiple of three, so that each chunk can be encoded separately in Base64.
_CHUNK_BYTES = 3 << 18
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
    """Whether more must be restored after that transaction."""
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
    values: dict[str, Any]
    """The bytes of each key, or a `Content`. Those that are read back are always the latter."""


@dataclass
class Head:
    """What a copy says about its block."""

    parts: list[SavedPart] = field(default_factory=list)
    facts: dict[str, Any] = field(default_factory=dict)


@dataclass(frozen=True)
class Content:
    """Bytes that are read only when they are needed, a chunk at a time."""

    size: int
    chunks: Callable[[], Iterator[bytes]]

    def __len__(self) -> int:
        return self.size


def chunks_of(file: IO[bytes], size: int, problem: str) -> Iterator[bytes]:
    """Yield the next `size` bytes of a file. Raises OSError if it has fewer."""
    for start in range(0, size, _CHUNK_BYTES):
        if len(chunk := file.read(wanted := min(_CHUNK_BYTES, size - start))) < wanted:
            raise OSError(problem)
        yield chunk


# The lock files whose names no later owner takes.
_USED_ONCE = (".board", ".owner", ".erasing")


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
        with (
            suppress(FileNotFoundError, *_errors_of_removal()),
            self._path.open("rb", buffering=0) as before,
        ):
            lock = _engine.LockFile(self._path)
            # The previous holder may have removed the file in the meantime.
            if lock.try_lock() and os.path.samestat(os.fstat(before.fileno()), self._path.stat()):
                self._lock = lock
        return self._lock is not None

    def is_held(self) -> bool:
        """Whether another owner holds the lock. If not, this removes its file."""
        is_taken = False
        with suppress(*_errors_of_removal()):
            is_taken = self.take()
        self.release()
        return not is_taken

    def release(self) -> None:
        """Release the lock, if it is held."""
        if (lock := self._lock) is not None:
            self._lock = None
            # Windows cannot reopen a file whose removal is pending.
            if sys.platform != "win32" or self._path.suffix in _USED_ONCE:
                with suppress(*_errors_of_removal()):
                    self._path.unlink(missing_ok=True)
            lock.unlock()


def _errors_of_removal() -> list[type[OSError]]:
    """Windows denies access to a file that is being removed, and the removal of an open one."""
    return [PermissionError] if sys.platform == "win32" else []


@lru_cache(maxsize=4096)
def slot_of(name: str) -> str:
    """Return the stem of the files of a block's name."""
    return f"block-{sha256(name.encode()).hexdigest()[:32]}"


class Storage:
    """The blocks of one journal, or of one backup."""

    def __init__(self, journal: str | Path, *, is_backup: bool = False) -> None:
        """Create nothing yet."""
        self.journal = Path(journal).resolve()
        self.copies = Path(f"{self.journal}{SAVED}")
        self.log = self.copies if is_backup else Path(f"{self.journal}-log")
        self.outbox_lock = self.log / "outbox.lock"
        self._is_folder_synced = False

    @classmethod
    def at(cls, location: str | None) -> Storage | None:
        """Return the storage of a journal, or None if that is not a file."""
        if location in (None, "memory:") or is_postgres_journal(str(location)):
            return None
        return None if os.path.isdir(str(location)) else cls(str(location))  # noqa: PTH112

    def claim(self, slot: str) -> Claim:
        """Return the claim of a name."""
        return Claim(self.log / f"{slot}.claim")

    def erasure(self, id: str) -> Claim:
        """Return the lock that shows that an erasure is running."""
        return Claim(self.log / f"{id}.erasing")

    def is_erasing(self) -> bool:
        """Whether any process is running an erasure."""
        return any(Claim(it).is_held() for it in files_in(self.log, ".erasing"))

    def slots(self) -> set[str]:
        """Return the slots that have any file, even if only a crash has left it."""
        own = files_in(self.log, ".open", ".claim") + files_in(self.copies, ".copy", ".draft")
        return {it.stem for it in own}

    def has_blocks(self) -> bool:
        """Whether any block is open or waiting."""
        return bool(names_in(self.log, ".open", ".entry"))

    def records(self, *, except_names: Iterable[str] = ()) -> dict[str, Record]:
        """Return the open blocks by slot."""
        slots = {it.removesuffix(".open") for it in names_in(self.log, ".open")}
        slots.difference_update(map(slot_of, except_names))
        return {it: record for it in slots if (record := self.record(it))}

    def record(self, slot: str) -> Record | None:
        """Return the open block of a name."""
        try:
            return Record(**json.loads(_read(self.log / f"{slot}.open")))
        except FileNotFoundError:
            return None
        except JournalError as error:
            return Record(f"unanimity.{slot}", slot, problem=str(error), is_held=True)

    def write_record(self, slot: str, record: Record) -> None:
        """Durably open a block, or update it."""
        _write(self.log / f"{slot}.open", slot, [json.dumps(asdict(record)).encode()])

    def copy_of(self, slot: str) -> Path:
        """Return the file with a block's copy."""
        return self.copies / f"{slot}.copy"

    def begin(self, slot: str, record: Record, head: Head) -> None:
        """Durably save the parts, and open their block."""
        self.make_folder()
        index = [
            {
                **vars(part),
                "selection": _engine.values_to_json(part.selection, "the part"),
                "values": {key: len(value) for key, value in part.values.items()},
            }
            for part in head.parts
        ]
        line = json.dumps({"id": record.id, "parts": index, "facts": head.facts}, default=vars)
        values = (value for part in head.parts for value in part.values.values())
        chunks = chain.from_iterable(it.chunks() if type(it) is Content else [it] for it in values)
        _write(self.copy_of(slot), slot, chain([line.encode(), b"\n"], chunks))
        self.write_record(slot, record)

    def saved(self, slot: str, record: Record) -> Head:
        """Read a block's copy. Raises JournalError unless it is intact."""
        try:
            _check(path := self.copy_of(slot))
            return _head_of(path, record)
        except FileNotFoundError:
            raise JournalError(f"its copy {path} is missing") from None

    def head(self, slot: str, record: Record) -> Head:
        """Like `saved`, but cheap. The result is empty or unverified if the copy is damaged."""
        try:
            return _head_of(self.copy_of(slot), record)
        except (FileNotFoundError, JournalError, ValueError, LookupError, TypeError):
            return Head()

    def loaded(self, slot: str, head: Head, part: SavedPart) -> dict[str, bytes]:
        """Read all values of one part of a copy."""
        later = head.parts[next(at for at, it in enumerate(head.parts) if it is part) :]
        with self.copy_of(slot).open("rb") as file:
            file.seek(-sum(len(it) for one in later for it in one.values.values()), os.SEEK_END)
            return {key: file.read(len(it)) for key, it in part.values.items()}

    def end(self, slot: str, id: str | None = None) -> None:
        """Durably end a block, and discard its copy."""
        for ending in ("open", "draft"):
            (self.log / f"{slot}.{ending}").unlink(missing_ok=True)
        sync_folder(self.log)
        for ending in ("copy", "draft"):
            (self.copies / f"{slot}.{ending}").unlink(missing_ok=True)
        if id is not None:
            self._ledger_of(id).unlink(missing_ok=True)

    def _ledger_of(self, id: str) -> Path:
        return self.copies / f"{id}.ledger"

    def add_to_ledger(self, id: str, line: dict[str, Any]) -> None:
        """Durably append to the ledger of a block. Any process may do so."""
        with opened_like_folder(self._ledger_of(id), "ab") as file:
            # The first line break ends whatever a crash has left.
            file.write(b"\n%s\n" % json.dumps(line).encode())
            file.flush()
            sync_file(file.fileno())
        sync_folder(self.copies)

    def ledger(self, id: str) -> list[dict[str, Any]]:
        """Return the complete lines of a block's ledger."""
        lines = []
        with suppress(FileNotFoundError):
            for line in self._ledger_of(id).read_bytes().splitlines():
                with suppress(ValueError):
                    lines.append(json.loads(line))
        return lines

    def remove_unused_ledgers(self) -> None:
        """Remove the ledgers that have outlasted their blocks."""
        if paths := files_in(self.copies, ".ledger"):
            used = {it.id for it in self.records().values()}
            for path in (it for it in paths if it.stem not in used):
                path.unlink(missing_ok=True)

    def _mark_of(self, id: str) -> Path:
        return self.copies / _mark_name(id)

    def is_marked(self, id: str) -> bool:
        """Whether `undone_mark` would find a mark."""
        return os.access(f"{self.copies}/{_mark_name(id)}", os.F_OK)

    def has_marks(self) -> bool:
        """Whether any id has a mark."""
        return bool(names_in(self.copies, ".undone"))

    def mark_undone(self, slot: str, id: str, began_at: str) -> None:
        """Durably mark the coordination that began at this time as undone."""
        _write(self._mark_of(id), slot, [began_at.encode()])

    def undone_mark(self, id: str) -> str | None:
        """Return the argument of `mark_undone`, if there is a mark."""
        try:
            return _read(self._mark_of(id)).decode()
        except FileNotFoundError:
            return None

    def unmark_undone(self, id: str) -> None:
        """Remove a mark."""
        self._mark_of(id).unlink(missing_ok=True)

    def keep_replaced(self, slot: str, id: str, operations: list[dict[str, Any]]) -> None:
        """Durably store the operations that reverse the restore with this transaction id."""
        _write(self.copies / f"{id}.replaced", slot, _as_json(operations))

    def replaced(self) -> dict[str, Path]:
        """Return the files of replaced data, by the ids of their restores."""
        return {it.stem: it for it in files_in(self.copies, ".replaced")}

    def remove_replaced(self, age_seconds: float) -> None:
        """Remove the data that was replaced, and the marks that were made, before this time."""
        for path in files_in(self.copies, ".replaced", ".undone"):
            with suppress(FileNotFoundError):
                if path.stat().st_mtime < time.time() - age_seconds:
                    path.unlink()

    def has_leftovers(self) -> bool:
        """Whether there is anything to recover or to remove."""
        endings = ".open", ".claim", ".entry", ".owner"
        return bool(files_in(self.log, *endings) or next(self.copies.glob("*"), None))

    def copy_to(self, other: Storage) -> list[str]:
        """Copy the replaced data and the open blocks, which are held there. Returns their ids."""
        records = self.records()
        for path in [
            *files_in(self.copies, ".replaced", ".undone", ".ledger"),
            *map(self.copy_of, records),
        ]:
            other.make_folder()
            # A block may end at any time. If it has not, its record reports the missing copy.
            with suppress(FileNotFoundError):
                written_at = path.stat().st_mtime
                with (
                    path.open("rb") as source,
                    _replacing(other.copies / path.name, path.stem) as file,
                ):
                    copyfileobj(source, file)
                os.utime(other.copies / path.name, (written_at, written_at))
        for slot, record in records.items():
            _engine.make_private_folder(other.log, other.journal)
            held = replace(record, owner="", transaction=None, problem=_FROM_BACKUP, is_held=True)
            other.write_record(slot, held)
        return [it.id for it in records.values()]

    def make_folder(self) -> None:
        """Durably create the folder of the copies."""
        if not self._is_folder_synced or not is_dir(self.copies):
            _engine.make_private_folder(self.copies, self.journal)
            sync_folder(self.copies.parent)
            self._is_folder_synced = True


def _mark_name(id: str) -> str:
    return f"{sha256(id.encode(errors='replace')).hexdigest()[:32]}.undone"


def read_replaced(path: Path) -> list[dict[str, Any]]:
    """Return the operations in a file of replaced data."""
    return list(_engine.values_from_json(_read(path).decode()))


def names_in(folder: Path, *endings: str) -> list[str]:
    """List the files with these endings, in a folder that need not exist."""
    try:
        return [it for it in os.listdir(folder) if it.endswith(endings)]  # noqa: PTH208
    except (FileNotFoundError, NotADirectoryError):
        return []


def files_in(folder: Path, *endings: str) -> list[Path]:
    """Like `names_in`, but return paths."""
    return [folder / it for it in names_in(folder, *endings)]


def opened_like_folder(path: Path, mode: str) -> IO[bytes]:
    """Open a file. A new one gets the permissions of its folder."""
    permissions = path.parent.stat().st_mode & 0o666
    return open(path, mode, opener=partial(os.open, mode=permissions))


def _as_json(operations: list[dict[str, Any]]) -> Iterator[bytes]:
    """Encode operations in the journal's format, without loading a `Content`."""
    yield b"["
    for index, operation in enumerate(operations):
        yield b"," * (index > 0)
        if type(content := operation.get("value")) is not Content:
            yield _engine.values_to_json(operation, "the replaced data").encode()
            continue
        rest = {name: it for name, it in operation.items() if name != "value"}
        yield json.dumps(rest)[:-1].encode() + b', "value": {"$bytes": "'
        yield from map(b64encode, content.chunks())
        yield b'"}}'
    yield b"]"


def _head_of(path: Path, record: Record) -> Head:
    def chunks(offset: int, size: int) -> Iterator[bytes]:
        with path.open("rb") as file:
            file.seek(offset)
            yield from chunks_of(file, size, f"{path} has been shortened")

    with path.open("rb") as file:
        file.seek(_HEADER_BYTES)
        index = json.loads(file.readline())
        offset = file.tell()
    if index["id"] != record.id:
        raise JournalError(f"the copy {path} belongs to another block")
    for part in index["parts"]:
        part["selection"] = _engine.values_from_json(part["selection"])
        for key, size in part["values"].items():
            part["values"][key] = Content(size, partial(chunks, offset, size))
            offset += size
    return Head([SavedPart(**it) for it in index["parts"]], index.get("facts", {}))


def _write(path: Path, slot: str, pieces: Iterable[bytes]) -> None:
    checksum = 0
    with _replacing(path, slot) as file:
        file.write(_header_of(checksum))
        for piece in pieces:
            checksum = zlib.crc32(piece, checksum)
            file.write(piece)
        file.seek(0)
        file.write(_header_of(checksum))


@contextmanager
def _replacing(path: Path, slot: str) -> Iterator[IO[bytes]]:
    with opened_like_folder(draft := path.with_name(f"{slot}.draft"), "wb") as file:
        yield file
        file.flush()
        sync_file(file.fileno())
    draft.replace(path)
    sync_folder(path.parent)


def _header_of(checksum: int) -> bytes:
    return b"%s%08x\n" % (_HEADER, checksum)


def _damaged(path: Path) -> JournalError:
    return JournalError(f"{path} is damaged, or was written by a newer release")


def _check(path: Path) -> None:
    checksum = 0
    with path.open("rb") as file:
        header = file.read(_HEADER_BYTES)
        while chunk := file.read(_CHUNK_BYTES):
            checksum = zlib.crc32(chunk, checksum)
    if header != _header_of(checksum):
        raise _damaged(path)


def _read(path: Path) -> bytes:
    with path.open("rb") as file:
        header = file.read(_HEADER_BYTES)
        content = file.read()
    if header != _header_of(zlib.crc32(content)):
        raise _damaged(path)
    return content
