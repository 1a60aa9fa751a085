"""Filters for the LangGraph store, with the semantics of `InMemoryStore`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from .._exceptions import InvalidRequest
from .._memory.matching import ORDERS

__all__ = ["check_filter", "is_match"]

_OPERATORS = ("$eq", "$ne", *ORDERS, "$in", "$nin")
_LOGICAL = ("$and", "$or", "$not", "$nor")


def check_filter(wanted: Mapping[str, Any]) -> None:
    """Reject a filter with an unsupported operator, even if no item would reach it."""
    for name, condition in wanted.items():
        if name in (*_LOGICAL, *_OPERATORS):
            raise InvalidRequest(
                f"{name!r} is not supported at the top level of a filter. A LangGraph filter maps "
                "field names to conditions, all of which must match"
            )
        _check(name, condition)


def _check(name: str, condition: Any) -> None:
    if not _has_operators(condition):
        inner = condition.values() if isinstance(condition, dict) else condition
        for one in inner if isinstance(condition, (dict, list, tuple)) else ():
            _check(name, one)
        return
    for operator, operand in condition.items():
        if operator not in _OPERATORS:
            raise InvalidRequest(
                f"Unsupported operator {operator!r} in the filter for {name!r}; the operators are "
                f"{', '.join(_OPERATORS)}"
            )
        if operator in ("$in", "$nin") and not isinstance(operand, (list, tuple)):
            raise InvalidRequest(f"{operator} for {name!r} requires a list, got {operand!r}")
        if operator in ORDERS and _number(operand) is None and not isinstance(operand, str):
            raise InvalidRequest(
                f"{operator} for {name!r} requires a number or a string, got {operand!r}"
            )


def is_match(value: Any, condition: Any) -> bool:
    """Whether a value satisfies a validated condition. A dict may have extra keys."""
    if _has_operators(condition) and all(key in _OPERATORS for key in condition):
        return all(_holds(value, *one) for one in condition.items())
    if isinstance(condition, dict):
        return isinstance(value, dict) and all(
            is_match(value.get(name), one) for name, one in condition.items()
        )
    if isinstance(condition, (list, tuple)):
        is_as_long = isinstance(value, list) and len(value) == len(condition)
        return is_as_long and all(map(is_match, value, condition))
    return bool(value == condition)


def _has_operators(condition: Any) -> bool:
    return isinstance(condition, dict) and any(str(key).startswith("$") for key in condition)


def _holds(value: Any, operator: str, operand: Any) -> bool:
    if operator in ORDERS:
        numbers = _number(value), _number(operand)
        if None not in numbers:
            return ORDERS[operator](*numbers)
        # `InMemoryStore` would raise here. We compare strings, such as ISO dates, and treat
        # anything else as no match.
        is_text = isinstance(value, str) and isinstance(operand, str)
        return is_text and ORDERS[operator](value, operand)
    candidates = operand if operator in ("$in", "$nin") else [operand]
    return (value in candidates) == (operator in ("$eq", "$in"))


def _number(value: Any) -> float | None:
    try:
        return float(value)
    except (TypeError, ValueError, OverflowError):
        return None
