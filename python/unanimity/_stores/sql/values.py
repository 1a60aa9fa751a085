"""Converts an SQL server's text values to Python values, based on the column type.

Invariant: a value that the Python type cannot represent, such as the date `infinity`, stays a str.
"""

from __future__ import annotations

import contextlib
import json
import re
import struct
from collections.abc import Callable, Iterator
from datetime import time, timedelta
from decimal import Decimal
from ipaddress import ip_interface, ip_network
from typing import Any
from uuid import UUID

from ..._values.kinds.real_dates import real

_CLOCK = re.compile(r"(\d\d:\d\d(?::\d\d)?)(?:\.(\d{1,6}))?(?:([+-]\d\d)(:\d\d(?::\d\d)?)?)?$")
_INTERVAL = re.compile(
    r"(?:(-?\d+) years? ?)?(?:([+-]?\d+) mons? ?)?(?:([+-]?\d+) days? ?)?"
    r"(?:([+-]?)(\d+):(\d\d):(\d\d)(?:\.(\d{1,6}))?)?"
)
_ITEM = re.compile(r'"((?:[^"\\]|\\.)*)"|([^{},"]+)|([{},])', re.DOTALL)
_FLOAT32_MAX = 3.4028235e38


def typed_rows(rows: list[dict[str, Any]], types: dict[str, str]) -> list[dict[str, Any]]:
    """Convert the text values in the rows to Python values, in place."""
    for column, of in types.items():
        # SQLite returns the type as declared, such as `DECIMAL(10, 2)`.
        name = of.partition("(")[0].strip().lower()
        if name in _CONVERTERS or name.startswith("_"):
            for row in rows:
                row[column] = typed_value(name, row[column])
    return rows


def typed_value(name: str, value: Any) -> Any:
    """Convert one value. The name of an array type begins with an underscore."""
    if value is None:
        return None
    if name.startswith("_"):
        if isinstance(value, str):
            if not value.startswith(("{", "[")):
                return value
            # The bounds may precede the array, as in `[0:1]={5,6}`.
            value = next(_items(_ITEM.finditer(value, value.index("{"))))
        return _each(name[1:], value)
    if name not in _CONVERTERS:
        return value
    with contextlib.suppress(ValueError, TypeError, ArithmeticError):
        return _CONVERTERS[name](value)
    return value


def _each(member: str, value: Any) -> Any:
    if isinstance(value, list):
        return [_each(member, inner) for inner in value]
    return typed_value(member, value)


def _items(marks: Iterator[re.Match[str]]) -> Iterator[Any]:
    """Parse the items of an array, such as `{1.5,NULL,"a,b"}`."""
    for mark in marks:
        quoted, plain, sign = mark.groups()
        if sign == "{":
            yield list(_items(marks))
        elif sign == "}":
            return
        elif quoted is not None:
            yield re.sub(r"\\(.)", r"\1", quoted, flags=re.DOTALL)
        elif plain is not None:
            yield None if plain == "NULL" else plain


def _iso(text: str) -> str:
    """Pad the digits of a time, as Python 3.10 requires."""

    def whole(found: re.Match[str]) -> str:
        clock, fraction, hours, minutes = found.groups()
        fraction = f".{fraction:0<6}" if fraction else ""
        return f"{clock}{fraction}{hours or ''}{minutes or (':00' if hours else '')}"

    return _CLOCK.sub(whole, text)


def _interval(text: str) -> timedelta:
    found = _INTERVAL.fullmatch(text)
    if found is None or not text:
        raise ValueError(text)
    years, months, days, sign, hours, minutes, seconds, fraction = found.groups()
    clock = timedelta(
        hours=int(hours or 0),
        minutes=int(minutes or 0),
        seconds=int(seconds or 0),
        microseconds=int(f"{fraction or 0:0<6}"),
    )
    # Count 365 days per year and 30 per month, as other drivers do.
    length = 365 * int(years or 0) + 30 * int(months or 0) + int(days or 0)
    return timedelta(length) + (-clock if sign == "-" else clock)


def _inet(text: str) -> Any:
    found = ip_interface(text)
    return found.ip if found.network.num_addresses == 1 else found


def _vector(value: str | bytes) -> Any:
    """Parse pgvector's text format, or MySQL's packed 32-bit floats."""
    if isinstance(value, str):
        return json.loads(value)
    if len(value) % 4:
        raise ValueError(value)
    return [_shortest(value[start : start + 4]) for start in range(0, len(value), 4)]


def _shortest(packed: bytes) -> float:
    """Return the shortest float with the same 32-bit encoding, so that 0.1 stays 0.1."""
    number: float = struct.unpack("<f", packed)[0]
    for digits in range(6, 9):
        short = float(f"{number:.{digits}g}")
        if abs(short) <= _FLOAT32_MAX and struct.pack("<f", short) == packed:
            return short
    return number


def _boolean(value: object) -> bool:
    # SQLite accepts any value in such a column, and bool("false") is True.
    if value not in (0, 1):
        raise ValueError(f"{value!r} is not a boolean")
    return bool(value)


_CONVERTERS: dict[str, Callable[[Any], Any]] = {
    **dict.fromkeys(
        ("datetime", "timestamp", "timestamptz"),
        lambda text: real.datetime.fromisoformat(_iso(text)),
    ),
    **dict.fromkeys(("time", "timetz"), lambda text: time.fromisoformat(_iso(text))),
    **dict.fromkeys(("numeric", "decimal"), lambda value: Decimal(str(value))),
    **dict.fromkeys(("vector", "halfvec"), _vector),
    "uint64": int,
    **dict.fromkeys(("float4", "float8"), float),
    "date": real.date.fromisoformat,
    "interval": _interval,
    "uuid": UUID,
    "inet": _inet,
    "cidr": ip_network,
    "boolean": _boolean,
}
