"""Formats values for a diff, in which different values must look different.

Invariants: the output is one line of visible characters; a string is never truncated; a summary of
binary data or a vector includes a digest of all of it.
"""

from __future__ import annotations

import re
from hashlib import sha256
from typing import Any

from .._values import encode

_NUMBERS_MAX = 16
_BYTES_MAX = 32
# Python refuses to convert larger integers to decimal.
_BITS_MAX = 14_000
_NOT_ASCII = re.compile("[^ -~]")
# These count as printable, but are blank: fillers and variation selectors.
_BLANK = re.compile(
    "[\u034f\u115f\u1160\u17b4\u17b5\u180b-\u180f\u2800\u3164\ufe00-\ufe0f\uffa0"
    "\U000e0100-\U000e01ef]"
)
_BINARY = re.compile("[\x00-\x08\x0e-\x1a\udc80-\udcff]")
_WITH_EXACT_REPR = ("builtins", "datetime", "decimal", "fractions", "ipaddress", "pathlib", "uuid")


def literal(value: Any) -> str:
    """Format a value so that its type is evident."""
    kind = type(value)
    if kind is str:
        return '"' + _visible(value.replace("\\", "\\\\").replace('"', '\\"')) + '"'
    if kind is bytes:
        return _bytes(value)
    if kind is int and value.bit_length() > _BITS_MAX:
        return hex(value)
    if kind is dict:
        return "{" + ", ".join(f"{literal(k)}: {literal(it)}" for k, it in value.items()) + "}"
    if kind in (list, tuple):
        return f"[{_items(value)}]" if kind is list else f"({_items(value)})"
    if kind in (set, frozenset):
        return f"{kind.__name__}({', '.join(sorted(map(literal, value)))})"
    return _visible(_object(value))


def name_literal(name: object) -> str:
    """Format the name of a store or a key, with quotes only if it would be ambiguous without."""
    quoted = literal(name)
    return quoted[1:-1] if name and quoted[1:-1] == name and " " not in quoted else quoted


def _visible(text: str) -> str:
    def escaped(match: re.Match[str]) -> str:
        found = match[0]
        return found if found.isprintable() and not _BLANK.match(found) else ascii(found)[1:-1]

    return _NOT_ASCII.sub(escaped, text)


def _digest(data: bytes) -> str:
    return f"digest {sha256(data).hexdigest()[:16]}"


def _bytes(value: bytes) -> str:
    # File stores and Redis return text as bytes.
    text = value.decode("utf-8", "surrogateescape")
    if not _BINARY.search(text):
        return f"b{literal(text)}"
    return repr(value) if len(value) <= _BYTES_MAX else f"<{len(value):,} bytes, {_digest(value)}>"


def _items(items: list[Any] | tuple[Any, ...]) -> str:
    if len(items) <= _NUMBERS_MAX or set(map(type, items)) != {float}:
        return ", ".join(map(literal, items))
    first = ", ".join(f"{number:.4g}" for number in items[:3])
    return f"{first}, … <{len(items):,} numbers, {_digest(repr(items).encode())}>"


def _object(value: Any) -> str:
    module = type(value).__module__.partition(".")[0]
    if module == "numpy" and hasattr(value, "tobytes"):
        is_small = value.size <= _NUMBERS_MAX
        content = literal(value.tolist()) if is_small else _digest(value.tobytes())
        return f"<{value.dtype} array of shape {value.shape}, {content}>"
    # The repr of a user's class may omit fields, but its stored form has all of them.
    encoded = None if module in _WITH_EXACT_REPR else encode(value)
    if isinstance(encoded, tuple):
        return f"{encoded[0] or type(value).__name__}({literal(encoded[1])})"
    return repr(value)
