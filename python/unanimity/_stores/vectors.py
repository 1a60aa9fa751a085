"""Code shared by the vector stores: value validation, and search matches.

A value has the form `{"vector": ..., "payload": {...}}`. Invariant: stored values are plain JSON,
so that any client of the server can read them.
"""

from __future__ import annotations

import json
import math
import struct
from collections.abc import Callable, Mapping
from ctypes import c_float
from dataclasses import dataclass, field, replace
from datetime import date, time
from enum import Enum
from typing import Any
from uuid import UUID

from .._base.arguments import brief
from .._base.extras import needed
from .._types import CoordinationRequest

# Vector stores use 32-bit floats, so a larger number would overflow to infinity.
_FLOAT32_MAX = 3.4028235677973362e38
# For a shorter vector, an array saves nothing.
_ARRAY_MIN = 64
# See `model/vectors.rs`.
_VECTORS_KEY = "unanimity.vectors"


@dataclass(frozen=True)
class Match:
    """One result of a search in a vector store.

    The meaning of `score` depends on the store. In Chroma, LanceDB and pgvector, it is a distance,
    so a lower score is a better match. The same is true in Qdrant with the Euclid or Manhattan
    metric. In Qdrant with cosine, dot product or sparse vectors, it is a similarity, so a higher
    score is a better match.

    Examples:
        >>> Match("sea", 0.98, {"about": "salt"}).key
        'sea'
    """

    key: str
    """The key under which the matching vector is stored."""
    score: float
    """The distance or the similarity between this vector and the query vector.

    In Qdrant with cosine, dot product or sparse vectors, a higher score is a better match. In all
    other cases, a lower score is.
    """
    payload: dict[str, Any] = field(default_factory=dict)
    """The metadata that is stored with the vector. In PostgreSQL, it is the row's other columns."""


def vector_stores(stores: Mapping[str, Any]) -> dict[str, bool]:
    """Return the names of the vector stores, and whether each keeps only four bytes of a number."""
    own = {name: it for name, it in stores.items() if hasattr(type(it), "_rounds_vectors")}
    return {name: it._rounds_vectors() for name, it in own.items()}


def with_packing(request: CoordinationRequest, stores: dict[str, bool]) -> CoordinationRequest:
    """Let the journal pack a request's puts to these `vector_stores`. Not for a hand-built one."""
    if not stores or not any(name in request.participating_stores for name in stores):
        return request
    metadata: object = {} if request.metadata is None else request.metadata
    if not isinstance(metadata, dict):
        return request
    return replace(request, metadata={**metadata, _VECTORS_KEY: stores})


def as_array(vector: Any, *, may_round: bool = False) -> Any:
    """Return a long, valid vector of floats as a NumPy array, and otherwise None.

    It has four bytes per number if that loses nothing, or with `may_round`.
    """
    # All clients depend on it.
    numpy = needed("numpy", "a vector store")
    if type(vector) in (list, tuple):
        if len(vector) < _ARRAY_MIN or set(map(type, vector)) != {float}:
            return None
        vector = numpy.frombuffer(struct.pack(f"{len(vector)}d", *vector))
    if type(vector) is not numpy.ndarray or vector.ndim != 1 or vector.dtype.char not in "efd":
        return None
    # NaN fails this comparison too.
    if len(vector) < _ARRAY_MIN or not float(abs(vector).max()) < _FLOAT32_MAX:
        return None
    with numpy.errstate(under="ignore"):
        single = vector.astype("f4", copy=False)
    return single if may_round or single is vector or (single == vector).all() else vector


def each_vector(vector: Any, convert: Callable[[Any], Any]) -> Any:
    """Convert a vector, or each one in a dict of named vectors."""
    if type(vector) is dict and all(type(name) is str for name in vector):
        return {name: convert(one) for name, one in vector.items()}
    return convert(vector)


def as_list(vector: Any) -> Any:
    """Return a vector of `plain_point` as plain JSON."""
    return each_vector(vector, lambda one: one.tolist() if hasattr(one, "tolist") else one)


def plain_point(value: Any, *more: str) -> dict[str, Any]:
    """Convert a value to plain JSON, but long vectors to arrays. Raises ValueError if invalid.

    `more` lists the fields that a store supports besides the vector and the payload.
    """
    known = ("vector", "payload", *more)
    if not isinstance(value, Mapping) or "vector" not in value:
        raise ValueError('a value must have the form {"vector": [...], "payload": {...}}')
    if unknown := [name for name in value if name not in known]:
        raise ValueError(f"unknown field {unknown[0]!r}; the valid fields are {', '.join(known)}")
    if not isinstance(value.get("payload") or {}, Mapping):
        raise ValueError(f"the payload must be a dict, got {value['payload']!r}")
    vector = value["vector"]
    arrays = each_vector(vector, as_array)
    point: dict[str, Any]
    if isinstance(arrays, dict):
        arrays = {name: one for name, one in arrays.items() if one is not None}
        point = plain_json({**value, "vector": vector | dict.fromkeys(arrays)})
        point["vector"] |= arrays
    elif arrays is not None:
        point = plain_json({**value, "vector": None}) | {"vector": arrays}
    else:
        point = plain_json(dict(value))
    return {**point, "payload": point.get("payload") or {}}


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
    if hasattr(vector, "dtype"):
        # `as_array` has checked it.
        return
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
