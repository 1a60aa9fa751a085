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
