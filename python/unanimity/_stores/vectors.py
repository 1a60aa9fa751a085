"""Code shared by the vector stores: value validation, and search matches.

A value has the form `{"vector": ..., "payload": {...}}`. Invariant: stored values are plain JSON,
so that any client of the server can read them.
"""

from __future__ import annotations

import json
import math
from collections.abc import Mapping
from ctypes import c_float
from dataclasses import dataclass, field
from datetime import date, time
from enum import Enum
from typing import Any
from uuid import UUID

from .._base.arguments import brief

# Vector stores use 32-bit floats, so a larger number would overflow to infinity.
_FLOAT32_MAX = 3.4028235677973362e38


@dataclass(frozen=True)
class Match:
    """One result of a search in a vector store.

    `score` uses the store's own metric. For a similarity, higher is nearer: Qdrant returns one for
    cosine, dot product and sparse vectors. For a distance, lower is nearer: Chroma, LanceDB and
    pgvector always return one, and Qdrant does for Euclid and Manhattan.

    Examples:
        >>> Match("sea", 0.98, {"about": "salt"}).key
        'sea'
    """

    key: str
    score: float
    payload: dict[str, Any] = field(default_factory=dict)


def plain_point(value: Any, *more: str) -> dict[str, Any]:
    """Convert a value to plain JSON. Raises ValueError if it is invalid.

    `more` lists the fields that a store supports besides the vector and the payload.
    """
    known = ("vector", "payload", *more)
    if not isinstance(value, Mapping) or "vector" not in value:
        raise ValueError('a value must have the form {"vector": [...], "payload": {...}}')
    if unknown := [name for name in value if name not in known]:
        raise ValueError(f"unknown field {unknown[0]!r}; the valid fields are {', '.join(known)}")
    if not isinstance(value.get("payload") or {}, Mapping):
        raise ValueError(f"the payload must be a dict, got {value['payload']!r}")
    point: dict[str, Any] = plain_json(dict(value))
    point["payload"] = point.get("payload") or {}
    return point


def plain_json(value: Any) -> Any:
    """Round-trip a value through JSON. Raises ValueError if JSON cannot represent it."""
    try:
        try:
            text = json.dumps(value, default=_plain, allow_nan=False, ensure_ascii=False)
        except ValueError:
            # The message from `json` identifies neither the number nor its location.
            if (location := _find_non_finite(value)) is None:
                raise
            raise ValueError(
                f"{location}, which JSON cannot represent; use a finite number or None"
            ) from None
        text.encode()
    except TypeError as error:
        raise ValueError(str(error)) from None
    except UnicodeEncodeError:
        raise ValueError(
            "the value contains a string with a lone surrogate, which is not valid Unicode"
        ) from None
    return json.loads(text)


def is_same_point(stored: Any, expected: Any) -> bool:
    """Whether a stored point equals the expected one, allowing for the server's rounding."""
    if not isinstance(stored, Mapping) or not isinstance(expected, Mapping):
        return stored is expected
    points = [plain_json(dict(point)) for point in (stored, expected)]
    for point in points:
        point["vector"] = _rounded(point.get("vector"))
        point["payload"] = point.get("payload") or {}
    return bool(points[0] == points[1])


def _rounded(vector: Any) -> Any:
    """Round the numbers in a vector to 32-bit floats."""
    if isinstance(vector, dict):
        return {name: one if name == "indices" else _rounded(one) for name, one in vector.items()}
    if isinstance(vector, list):
        return [_rounded(one) for one in vector]
    return c_float(vector).value if isinstance(vector, (int, float)) else vector


def json_bytes(value: Any) -> int:
    """Return the size in bytes of a plain JSON value, as clients encode it."""
    return len(json.dumps(value, ensure_ascii=False, separators=(",", ":")).encode())


def check_numbers(vector: Any, what: str = "the vector") -> None:
    """Raise ValueError unless a vector is a list of numbers that fit in 32-bit floats."""
    if not isinstance(vector, list) or not vector:
        raise ValueError(f"{what} must be a list of numbers, got {brief(vector, 60)}")
    if isinstance(vector[0], list):
        # Embedding models return this shape for a list of inputs.
        shape = f"({len(vector)}, {len(vector[0])})"
        raise ValueError(f"{what} has the shape {shape}; pass one of its rows, such as vector[0]")
    for number in vector:
        if type(number) not in (int, float):
            raise ValueError(f"{what} must contain only numbers, got {brief(number, 60)}")
        if abs(number) >= _FLOAT32_MAX:
            raise ValueError(f"{what} contains {number:.3g}, which is too large for a 32-bit float")


def _find_non_finite(value: Any, location: str = "the value") -> str | None:
    """Describe the first number that is infinite or NaN."""
    if isinstance(value, float):
        return None if math.isfinite(value) else f"{location} is {value}"
    if isinstance(value, Mapping):
        parts = ((f"the field {name!r}", one) for name, one in value.items())
    elif isinstance(value, (list, tuple)):
        parts = ((location, one) for one in value)
    elif hasattr(value, "tolist"):
        return _find_non_finite(value.tolist(), location)
    else:
        return None
    found = (_find_non_finite(one, inner) for inner, one in parts)
    return next((words for words in found if words is not None), None)


def _plain(value: Any) -> Any:
    if isinstance(value, (date, time)):
        return value.isoformat()
    if isinstance(value, Enum):
        return value.value
    if isinstance(value, UUID):
        return str(value)
    # NumPy arrays and scalars, and tensors.
    if hasattr(value, "tolist"):
        return value.tolist()
    if isinstance(value, Mapping):
        return dict(value)
    kind = type(value).__name__
    # Matched by name, so that Qdrant's client is not imported.
    if kind == "SparseVector" and type(value).__module__.startswith("qdrant_client."):
        return {"indices": value.indices, "values": value.values}
    raise ValueError(
        f"the value contains an object of type {kind}, which JSON cannot represent; use a string "
        "or a number"
    )
