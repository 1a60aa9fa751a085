"""Truncates values for display.

Invariant: the result indicates how much was omitted.
"""

from __future__ import annotations

from collections.abc import Mapping, Set
from itertools import islice
from typing import Any

from .._base.formatting import begin_of

CHARACTERS_MAX = 200
ITEMS_MAX = 20


def shortened(value: Any) -> Any:
    """Truncate long strings, bytes, arrays and lists, recursively."""
    if isinstance(value, str):
        if len(value) <= CHARACTERS_MAX:
            return value
        return f"{begin_of(value, CHARACTERS_MAX)}… ({len(value)} characters)"
    if isinstance(value, (bytes, bytearray, memoryview)):
        return value if len(value) <= CHARACTERS_MAX else f"({len(value)} bytes)"
    if isinstance(value, Mapping):
        entries = {name: shortened(inner) for name, inner in islice(value.items(), ITEMS_MAX)}
        left = len(value) - len(entries)
        return {**entries, "…": f"and {left} more"} if left else entries
    if isinstance(value, (list, tuple, Set)):
        items = [shortened(inner) for inner in islice(value, ITEMS_MAX)]
        left = len(value) - len(items)
        return [*items, f"… and {left} more"] if left else items
    if type(value).__module__ == "numpy" and getattr(value, "size", 0) > ITEMS_MAX:
        return f"(array of {value.dtype}, {' x '.join(map(str, value.shape))})"
    return value
