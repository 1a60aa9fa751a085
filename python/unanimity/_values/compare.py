"""Compares records."""

from __future__ import annotations

from typing import Any

from . import encode, is_registered
from .tags import Tagged


def is_same(one: Any, other: Any) -> bool:
    """Whether two records are equal, even if they contain arrays or NaN.

    Earlier releases recorded no tags, and recorded tuples as lists. So tags are compared only where
    both records have one, and a tuple equals a list.
    """
    return difference(one, other) is None


def difference(one: Any, other: Any) -> str | None:
    """Return the path of the first difference between two records, or None if there is none."""
    try:
        if (one == other) is True:
            return None
    except (ValueError, ArithmeticError, RecursionError):
        # An array has no truth value, and a signaling NaN cannot be compared.
        pass
    return _difference(one, other)


def _difference(one: Any, other: Any) -> str | None:
    is_object = False
    while isinstance(one, Tagged) and isinstance(other, Tagged):
        if one.tag.kind == "error" == other.tag.kind:
            return None if one.tag == other.tag and _same_text(one, other) else ""
        # An object built from plain data may contain the result of a default factory.
        is_built = one.tag.kind == "built"
        if one.tag != other.tag or not (is_built or _difference(one.state, other.state) is None):
            return ""
        is_object, one, other = one.tag.kind == "object", one.plain(), other.plain()
    while isinstance(one, Tagged):
        one = one.plain()
    while isinstance(other, Tagged):
        other = other.plain()
    if isinstance(one, dict) and isinstance(other, dict):
        keys: Any = one if one.keys() == other.keys() else None
    elif isinstance(one, (list, tuple)) and isinstance(other, (list, tuple)):
        keys = range(len(one)) if len(one) == len(other) else None
    else:
        return None if _same_leaf(one, other) else ""
    if keys is None:
        return ""
    for key in keys:
        path = _difference(one[key], other[key])
        if path is not None:
            return f".{key}{path}" if is_object else f"[{key!r}]{path}"
    return None


def _same_text(one: Tagged, other: Tagged) -> bool:
    return bool(one.plain()["text"] == other.plain()["text"])


def _same_leaf(one: Any, other: Any) -> bool:
    if hasattr(one, "tobytes") and hasattr(one, "shape"):
        is_alike = type(one) is type(other) and one.shape == other.shape
        return bool(is_alike and one.tobytes() == other.tobytes())
    if type(one) is type(other) and is_registered(type(one)):
        return _difference(encode(one), encode(other)) is None
    try:
        if (one == other) is True:
            return True
    except (ValueError, ArithmeticError):
        pass
    # NaN is not equal to itself.
    return type(one) is type(other) and repr(one) == repr(other)
