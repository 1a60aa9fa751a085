"""Matches metadata against the `where` argument of a search.

Stores compare values in different ways, so their filters only narrow down the candidates, and may
return false positives. Invariant: this module makes the final decision, identically for all stores.
"""

from __future__ import annotations

import json
import operator
from collections.abc import Callable, Iterator, Mapping
from decimal import Decimal
from difflib import get_close_matches
from typing import Any

from ..._exceptions import InvalidRequest

ORDERS: dict[str, Callable[[Any, Any], bool]] = {
    "$gt": operator.gt,
    "$gte": operator.ge,
    "$lt": operator.lt,
    "$lte": operator.le,
}
"""The ordering operators, which compare two numbers or two strings."""
_COMPARISONS = (*ORDERS, "$eq", "$ne", "$in", "$nin")
# The operators of other databases. Any other name, such as "$schema", is a key of the metadata.
_LOGICAL = ("$and", "$or", "$not", "$nor")
_FOREIGN = (*_LOGICAL, "$between", "$exists", "$like", "$ilike", "$regex", "$contains")


def check_bounds(where: Any) -> None:
    """Reject a numeric bound that the conversion of a filter to plain data turns into text."""
    for key, value in _entries_in(where):
        bounds = value if isinstance(value, (list, tuple)) else [value]
        if key in (*ORDERS, "$between") and any(isinstance(it, Decimal) for it in bounds):
            raise InvalidRequest(
                f"{key!r} cannot order a Decimal, because a Decimal is stored as text; use an int "
                "or a float, in the metadata too"
            )


def _entries_in(value: Any) -> Iterator[tuple[Any, Any]]:
    """Yield the entries of all dicts in a value, at any depth."""
    if isinstance(value, Mapping):
        yield from value.items()
        value = list(value.values())
    for inner in value if isinstance(value, (list, tuple)) else ():
        yield from _entries_in(inner)


def check_filters(where: Mapping[str, Any]) -> None:
    """Reject a filter that cannot be evaluated, and would otherwise find nothing."""
    for name, wanted in where.items():
        comparisons = comparisons_in(wanted)
        if name.lower() in _FOREIGN and not comparisons:
            raise InvalidRequest(
                f"where cannot have the operator {name!r}; all of its entries must match, and "
                "'$in' lists the alternatives for one key"
            )
        if isinstance(wanted, dict) and not comparisons:
            _check_literal(name, wanted)
        if not comparisons and any(key in _COMPARISONS for key, _ in _entries_in(wanted)):
            raise InvalidRequest(
                f"where cannot compare a part of {name!r}; store that part under a separate key. "
                "To compare with the value itself, write {'$eq': ...}"
            )
        for key, value in comparisons.items():
            is_list = key in ("$in", "$nin")
            if (is_list and not isinstance(value, list)) or (key in ORDERS and not _kind(value)):
                raise InvalidRequest(
                    f"{key!r} in where[{name!r}] requires "
                    f"{'a list' if is_list else 'a number or a string'}, got {type(value).__name__}"
                )


def _check_literal(name: str, wanted: dict[str, Any]) -> None:
    """Reject a dict that has other keys than the supported operators, but looks like a filter."""
    lacks_signs = all(f"${key}" in _COMPARISONS for key in wanted)
    if lacks_signs or any(key.startswith("$") for key in wanted):
        for key in (it for it in wanted if it not in _COMPARISONS):
            meant = get_close_matches(f"${key.lstrip('$')}", _COMPARISONS, 1, 0.8)
            hint = f"did you mean {meant[0]!r}?" if meant else f"use {', '.join(_COMPARISONS)}."
            raise InvalidRequest(
                f"where[{name!r}] has the unknown operator {key!r}; {hint} To compare with the "
                "dict itself, write {'$eq': {...}}"
            )


def comparisons_in(wanted: Any) -> dict[str, Any]:
    """Return the comparisons in a filter such as `{"$gte": 2}`, or `{}` for a plain value."""
    if isinstance(wanted, dict) and wanted and all(key in _COMPARISONS for key in wanted):
        return wanted
    return {}


def has_values(metadata: Any, where: Mapping[str, Any]) -> bool:
    """Whether the metadata matches `where`. A missing key counts as None."""
    if not isinstance(metadata, dict):
        # In a user's table, the column may contain any JSON value.
        return not where
    return all(_is_match(metadata.get(name), wanted) for name, wanted in where.items())


def _is_match(value: Any, wanted: Any) -> bool:
    comparisons = comparisons_in(wanted)
    if not comparisons:
        return is_equal(value, wanted)
    return all(_holds(value, key, other) for key, other in comparisons.items())


def _holds(value: Any, comparison: str, other: Any) -> bool:
    if comparison in ORDERS:
        return _kind(value) == _kind(other) != "" and ORDERS[comparison](*_comparable(value, other))
    others = other if comparison in ("$in", "$nin") else [other]
    is_there = any(is_equal(value, one) for one in others)
    return is_there == (comparison in ("$eq", "$in"))


def _kind(value: Any) -> str:
    """Return the category within which a value can be ordered, or "" if it cannot be ordered."""
    if isinstance(value, bool):
        return ""
    return "number" if isinstance(value, (int, float)) else "text" if isinstance(value, str) else ""


def is_equal(one: Any, other: Any) -> bool:
    """Whether two values are equal in JSON: 1 equals 1.0, but not True or "1"."""
    if isinstance(one, bool) or isinstance(other, bool):
        return one is other
    if isinstance(one, dict) and isinstance(other, dict):
        return one.keys() == other.keys() and all(is_equal(one[key], other[key]) for key in one)
    if isinstance(one, list) and isinstance(other, list):
        return len(one) == len(other) and all(map(is_equal, one, other))
    return bool(operator.eq(*_comparable(one, other)))


def _comparable(one: Any, other: Any) -> tuple[Any, Any]:
    """PostgreSQL returns a large float as the int with the same decimal digits."""
    if {type(one), type(other)} != {int, float}:
        return one, other
    return Decimal(repr(one)), Decimal(repr(other))


def is_unchanged(old: Any, new: Any) -> bool:
    """Whether two values serialize to the same JSON, in which 1 differs from 1.0."""
    return json.dumps(old, sort_keys=True) == json.dumps(new, sort_keys=True)


def is_scalar(value: Any) -> bool:
    """Whether every store can compare the value: a str, a number or a bool."""
    return isinstance(value, (str, int, float))
