"""Follows the names in a function's code, without running it."""

from __future__ import annotations

from collections.abc import Iterator
from inspect import getattr_static
from types import FunctionType, MethodType, ModuleType
from typing import Any

from .fingerprint import free_variables, nested_code

__all__ = ["functions_of", "referred_to"]

_VISITS_MAX = 500


def functions_of(first: Any) -> list[Any]:
    """Return a function, and the plain functions that it refers to, directly or not."""
    found = [first]
    for function in found:
        for value in referred_to(function):
            # `isinstance` would evaluate a lazy proxy.
            if type(value) is FunctionType and len(found) < _VISITS_MAX and value not in found:
                found.append(value)
    return found


def referred_to(function: Any) -> Iterator[Any]:
    """Yield the values that the names in a function may stand for."""
    owners: list[Any] = []
    if type(function) is MethodType:
        owners, function = [function.__self__], function.__func__
    if type(function) is not FunctionType:
        return
    names = sorted({name for code in nested_code(function.__code__) for name in code.co_names})
    values = [function.__globals__.get(name) for name in names]
    values += free_variables(function).values()
    yield from values
    # Two levels of attributes reach `package.module.step` and `self.client.step`.
    for _ in range(2):
        owners += [it for it in values if _may_have_steps(type(it))]
        values = [getattr_static(owner, name, None) for owner in owners for name in names]
        yield from values
        owners = []


def _may_have_steps(kind: type) -> bool:
    return kind is ModuleType or kind.__module__.partition(".")[0] not in ("builtins", "unanimity")
