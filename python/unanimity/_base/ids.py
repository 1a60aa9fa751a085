"""Generates coordination ids.

Invariant: the ids of one process increase, so that they are adjacent in the journal's index. 72
random bits prevent collisions between processes.
"""

from __future__ import annotations

import os
import time

ID_CHARACTERS_MAX = 128
"""The engine's limit on the length of an id. Stored names depend on it."""

_last = 0


def mint() -> str:
    """Generate an id of 32 hex digits: microseconds since the Unix epoch, then random bits."""
    global _last
    # Two threads may race here and get the same microsecond. The random part keeps the ids unique.
    _last = max(_last + 1, time.time_ns() // 1000)
    return f"{_last:014x}{os.urandom(9).hex()}"


def is_minted(id: str, at: int) -> bool:
    """Whether `mint` has generated an id within an hour of a time in microseconds."""
    is_hexadecimal = len(id) == 32 and not id.strip("0123456789abcdef")
    return is_hexadecimal and abs(int(id[:14], 16) - at) < 3_600_000_000
