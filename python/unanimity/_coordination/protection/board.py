"""Tells blocks of the requests that are under way in a service, without a system call.

A service's *board* is a locked file next to the journal, which it maps into memory. The file is a
sequence of slots, each with a header and one *notice* in JSON. Invariants: a slot never moves; a
notice whose checksum is wrong is being added or removed; a removed notice is overwritten.
"""

from __future__ import annotations

import json
import mmap
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from struct import Struct
from typing import Any
from zlib import crc32

from ..._base.forks import reset_in_child
from ..._base.ids import mint
from .storage import Claim, Storage, files_in

_ENDING = ".board"
# The size of the slot, and the length and the checksum of its notice.
_HEADER = Struct("<III")
_SLOT_BYTES_MIN = 256


class Board:
    """The board of one service. Only its event loop may change it."""

    def __init__(self, storage: Storage) -> None:
        """Create nothing yet."""
        self._storage = storage
        self._forget()
        _boards.add(self)

    def _forget(self) -> None:
        self._owner = mint()
        self._claim: Claim | None = None
        self._memory: mmap.mmap | None = None
        self._end = self._count = 0
        self._free: dict[int, list[int]] = defaultdict(list)
        self._slots: dict[str, tuple[int, int, int]] = {}

    def add(self, heading: object, notice: str) -> str:
        """Show a notice in JSON, and return its id. The heading must never change."""
        if not self._end:
            self._write(json.dumps(heading, default=vars))
        return self._write(notice)

    def _write(self, notice: str) -> str:
        text = f"[{self._count},{notice}]".encode()
        length = _HEADER.size + len(text)
        size = max(_SLOT_BYTES_MIN, 1 << length.bit_length())
        start = free.pop() if (free := self._free[size]) else self._new_slot(size)
        assert self._memory is not None, "it has a slot"
        self._memory[start : start + length] = _HEADER.pack(size, len(text), crc32(text)) + text
        self._slots[id := f"{self._owner}.{self._count}"] = start, size, length
        self._count += 1
        return id

    def _new_slot(self, size: int) -> int:
        while self._claim is None:
            self._owner = mint()
            claim = Claim(self._storage.log / f"{self._owner}{_ENDING}")
            self._claim = claim if claim.take() else None
        start = self._end
        if self._memory is None or start + size > len(self._memory):
            with (self._storage.log / f"{self._owner}{_ENDING}").open("a+b") as file:
                # A full disk would kill a process that writes to a hole through its memory.
                file.write(bytes(max(start, size, mmap.PAGESIZE)))
                file.flush()
                self._memory = mmap.mmap(file.fileno(), 0)
        self._end += size
        return start

    def remove(self, id: str) -> None:
        """Remove a notice, unless the board has been closed since."""
        if (slot := self._slots.pop(id, None)) is not None and self._memory is not None:
            start, size, length = slot
            self._memory[start + 4 : start + length] = bytes(length - 4)
            self._free[size].append(start)

    def close(self) -> None:
        """Remove the file."""
        claim = self._claim
        self._forget()
        if claim is not None:
            with suppress(OSError):
                claim.release()


# A forked child shares the memory, and may unwind the stack of its parent's request.
_boards = reset_in_child(Board._forget)


def notices_in(storage: Storage) -> Iterator[tuple[str, Any, Any]]:
    """Yield the id, the board's heading and the content of each notice of a live service."""
    for path in files_in(storage.log, _ENDING):
        try:
            notices = dict(map(json.loads, _texts_in(path.read_bytes())))
        except FileNotFoundError:
            continue
        heading = notices.pop(0, None)
        if heading and notices and Claim(path).is_held():
            yield from ((f"{path.stem}.{number}", heading, it) for number, it in notices.items())


def _texts_in(content: bytes) -> Iterator[bytes]:
    start = 0
    while start + _HEADER.size <= len(content):
        size, length, checksum = _HEADER.unpack_from(content, start)
        if not size:
            return
        text = content[start + _HEADER.size : start + _HEADER.size + length]
        if text and crc32(text) == checksum:
            yield text
        start += size


def remove_dead_boards(storage: Storage) -> None:
    """Remove the boards that no service has locked."""
    for path in files_in(storage.log, _ENDING):
        Claim(path).is_held()
