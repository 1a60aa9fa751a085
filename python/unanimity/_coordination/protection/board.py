"""Tells blocks of the requests that are under way in a service, without a system call.

A service's *board* is a locked file next to the journal, which it maps into memory. The file has a
flag that spares requests the search for blocks, and slots, each with a header and one *notice* in
JSON. Invariants: a slot never moves; a notice whose checksum is wrong is being added or removed; a
removed notice is overwritten; a request shows its notice before it reads the flag, and a block
clears the flag before it reads the notices.
"""

from __future__ import annotations

import json
import mmap
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from json.encoder import encode_basestring_ascii as quoted
from struct import Struct
from typing import Any
from zlib import crc32

from ..._base.forks import reset_in_child
from ..._base.ids import mint
from .scopes import Target
from .storage import Claim, Storage, files_in

_ENDING = ".board"
# The size of the slot, and the length and the checksum of its notice.
_HEADER = Struct("<III")
_HEADER_BYTES = _HEADER.size
_SLOT_BYTES_MIN = 256
_FIRST_SLOT = 8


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
        self._end, self._count = _FIRST_SLOT, 0
        self._free: dict[int, list[int]] = defaultdict(list)
        self._slots: dict[str, tuple[int, int, int, str]] = {}

    def add(self, heading: object, name: str, targets: list[Target]) -> str:
        """Show a request's notice, and return its id. The heading must never change."""
        if count := self._count:
            # Quoting the strings is several times faster than `json.dumps` of the whole notice.
            notice = ""
            for store, it in targets:
                notice += f",[{quoted(store)},{quoted(it) if type(it) is str else json.dumps(it)}]"
            text = f"[{count},[{quoted(name)}{notice}]]".encode()
        else:
            text = json.dumps([0, heading], default=vars).encode()
        length = _HEADER_BYTES + len(text)
        size = _SLOT_BYTES_MIN if length < _SLOT_BYTES_MIN else 1 << length.bit_length()
        start = free.pop() if (free := self._free[size]) else self._new_slot(size)
        assert self._memory is not None, "it has a slot"
        self._memory[start : start + length] = _HEADER.pack(size, len(text), crc32(text)) + text
        self._count += 1
        if not count:
            return self.add(heading, name, targets)
        self._slots[id := f"{self._owner}.{count}"] = start, size, length, name
        return id

    def names(self) -> dict[str, str]:
        """Return the ids of the requests, by those of their notices."""
        return {id: it[3] for id, it in self._slots.items()}

    def is_quiet(self) -> bool:
        """Whether no block has cleared the flag since it was set."""
        return self._memory is not None and self._memory[0] == 1

    def set_quiet(self, is_quiet: bool) -> None:
        """Set or clear the flag of a board that has had a notice."""
        assert self._memory is not None, "it has had a notice"
        self._memory[0] = is_quiet

    def _new_slot(self, size: int) -> int:
        while self._claim is None:
            self._owner = mint()
            claim = Claim(self._storage.log / f"{self._owner}{_ENDING}")
            self._claim = claim if claim.take() else None
        start = self._end
        if self._memory is None or start + size > len(self._memory):
            with (self._storage.log / f"{self._owner}{_ENDING}").open("a+b") as file:
                # A full disk would kill a process that writes to a hole through its memory.
                file.write(bytes(max(start + size, mmap.PAGESIZE)))
                file.flush()
                self._memory = mmap.mmap(file.fileno(), 0)
        self._end += size
        return start

    def remove(self, id: str) -> None:
        """Remove a notice, unless the board has been closed since."""
        if (slot := self._slots.pop(id, None)) is not None and self._memory is not None:
            start, size, length, _ = slot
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


def clear_flags(storage: Storage) -> None:
    """Make the requests of all services look for blocks."""
    for path in files_in(storage.log, _ENDING):
        with suppress(FileNotFoundError), path.open("r+b", buffering=0) as file:
            # An empty board has no flag yet, and its service may be appending to it.
            if file.read(1) == b"\1":
                file.seek(0)
                file.write(b"\0")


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
    start = _FIRST_SLOT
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
