"""Generates coordination ids.

Invariant: the ids of one process increase, so that they are adjacent in the journal's index. A
digest of the process's name and 40 random bits prevent collisions between processes.
"""

from __future__ import annotations

import os
import socket
import time
import zlib

ID_CHARACTERS_MAX = 128
"""The engine's limit on the length of an id. Stored names depend on it."""

_last = 0


def this_process() -> str:
    """Return the name of this process: its host and its process id."""
    return f"{socket.gethostname().encode('ascii', 'replace').decode()[:64]}:{os.getpid()}"


def _tag_of(process: str) -> str:
    return f"{zlib.crc32(process.encode()):08x}"


def _renew_tag() -> None:
    global _tag
    _tag = _tag_of(this_process())


_tag = _tag_of(this_process())
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_renew_tag)


def is_minted_by(id: str, process: str) -> bool:
    """Whether this process has generated an id. It is only reliable enough for display."""
    return len(id) == 32 and id[14:22] == _tag_of(process)


def mint_requester() -> str:
    """Generate the id of a lock's holder, which names this process."""
    return f"{this_process()}:{os.urandom(8).hex()}"


def mint() -> str:
    """Generate 32 hex digits: microseconds since the Unix epoch, the process, random bits."""
    global _last
    # Two threads may race here and get the same microsecond. The random part keeps the ids unique.
    _last = max(_last + 1, time.time_ns() // 1000)
    return f"{_last:014x}{_tag}{os.urandom(5).hex()}"
