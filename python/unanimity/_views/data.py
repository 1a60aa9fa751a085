"""Converts the data of a view to plain data and JSON, for use by programs.

The conversion is one-way. Invariant: every value has a JSON form, whatever users put into metadata
and results: times are ISO 8601, bytes are base64 under "$bytes", NaN and infinity are null, and
decimals, UUIDs and paths are strings.
"""

from __future__ import annotations

import base64
import json
import math
from collections.abc import Mapping, Sequence, Set
from dataclasses import is_dataclass
from datetime import date, datetime, time, timedelta
from enum import Enum
from pathlib import PurePath
from typing import Any

from .._base.times import fields_of
from .._values import encode
from .viewed import Viewed

_BITS_MAX = 14_000
_INDENTED_MAX = 1 << 20
_SHOWN_AS_TEXT = ("decimal", "fractions", "ipaddress", "uuid")


def as_json(value: object, indent: int | None = None) -> str:
    """Serialize a value as JSON. A large document is not indented, because that is much slower."""
    plain = as_plain(value)
    text = json.dumps(plain, ensure_ascii=False)
    if indent is None or len(text) > _INDENTED_MAX:
        return text
    return json.dumps(plain, indent=indent, ensure_ascii=False)


def as_plain(value: object) -> Any:
    """Convert a value to plain data for JSON. A timedelta becomes seconds."""
    # Exports convert millions of values, and nearly all of them have one of these exact types.
    if value is None or (type(value) is str and value.isascii()):
        return value
    if type(value) is dict:
        return {str(as_plain(name)): as_plain(inner) for name, inner in value.items()}
    if type(value) is datetime:
        return value.isoformat()
    if isinstance(value, Enum):
        return as_plain(value.value)
    if isinstance(value, str):
        # A str may contain lone surrogates, which UTF-8 cannot encode.
        return str(value).encode("utf-8", "replace").decode()
    if isinstance(value, bool):
        return value
    if isinstance(value, int):
        # Python raises an error when converting larger integers to decimal.
        return value if value.bit_length() <= _BITS_MAX else hex(value)
    if isinstance(value, float):
        return value if math.isfinite(value) else None
    if isinstance(value, (date, time)):
        return value.isoformat()
    if isinstance(value, timedelta):
        return value.total_seconds()
    if isinstance(value, (bytes, bytearray, memoryview)):
        return {"$bytes": base64.b64encode(value).decode("ascii")}
    return _as_plain_object(value)


def _as_plain_object(value: object) -> Any:
    if isinstance(value, Mapping):
        return {str(as_plain(name)): as_plain(inner) for name, inner in value.items()}
    if is_dataclass(value) and not isinstance(value, type):
        plain = {name: as_plain(getattr(value, name)) for name, _ in fields_of(type(value))}
        # Attributes that are expensive to compute are not fields.
        lazy = getattr(type(value), "_lazy_fields", None)
        return plain if lazy is None else {**plain, **as_plain(lazy(value))}
    if isinstance(value, (list, tuple, Set)):
        # A fast path for vectors.
        if set(map(type, value)) == {float} and all(map(math.isfinite, value)):
            return list(value)
        return [as_plain(inner) for inner in value]
    if isinstance(value, Viewed) and isinstance(value, Sequence):
        return [as_plain(inner) for inner in value]
    module = type(value).__module__
    if isinstance(value, PurePath) or module in _SHOWN_AS_TEXT:
        return as_plain(str(value))
    if module == "numpy" and hasattr(value, "tolist"):
        return _as_plain_numpy(value)
    encoded = encode(value)
    if isinstance(encoded, tuple):
        return as_plain(encoded[1])
    # An unknown object in a user's result must not prevent the rest from being printed.
    return repr(value)


def _as_plain_numpy(value: Any) -> Any:
    """Convert a numpy array to lists, and a numpy scalar to a Python value."""
    dtype = value.dtype
    if dtype.kind == "m" and dtype.str.endswith("[ns]"):
        # `tolist` returns a timedelta for microseconds, but an int for nanoseconds.
        value = value.astype("m8[us]")
    elif dtype.char in "gG" or (dtype.kind == "M" and dtype.str.endswith("[ns]")):
        value = value.astype(str)
    plain = value.tolist()
    return repr(plain) if type(plain) is type(value) else as_plain(plain)
