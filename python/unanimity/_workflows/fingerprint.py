"""Detects whether the code of a function has changed.

Invariant: a fingerprint is the same in every process with the same source and Python version. It
does not depend on file names, line numbers or the values of variables.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from hashlib import sha256
from inspect import unwrap
from types import CodeType, FunctionType, MethodType
from typing import Any

__all__ = ["fingerprint", "free_variables", "is_same_definition", "nested_code"]

_FUNCTIONS_MAX = 200
_SIMPLE = (str, bytes, int, float, type(None))


def fingerprint(function: Callable[..., Any]) -> str:
    """Hash the code of a function, and of the global functions that it refers to by name."""
    digest, functions = sha256(), [_underlying(function)]
    for current in functions:
        if not isinstance(current, FunctionType):
            continue
        for code in nested_code(current.__code__):
            digest.update(_described(code).encode())
            for name in code.co_names:
                found = current.__globals__.get(name)
                if isinstance(found, FunctionType) and len(functions) < _FUNCTIONS_MAX:
                    functions += [] if unwrap(found) in functions else [unwrap(found)]
    return digest.hexdigest()[:16]


def _underlying(function: Any) -> Any:
    """Return the function that a wrapper, a partial, a method or a callable object runs."""
    while not isinstance(function := unwrap(function), FunctionType):
        if isinstance(function, partial):
            function = function.func
        elif isinstance(function, MethodType):
            function = function.__func__
        else:
            return unwrap(type(function).__call__)
    return function


def is_same_definition(one: Callable[..., Any], other: Callable[..., Any]) -> bool:
    """Whether two functions have the same code, and the same simple defaults and free variables."""
    return _definition(unwrap(one)) == _definition(unwrap(other))


def _definition(function: Any) -> list[object]:
    if not isinstance(function, FunctionType):
        return []
    values = [*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()]
    values += free_variables(function).values()
    simple = [repr(value) for value in values if isinstance(value, _SIMPLE)]
    return [*map(_described, nested_code(function.__code__)), *simple]


def free_variables(function: Any) -> dict[str, Any]:
    """Return the variables that a function takes from the functions around it."""
    values = {}
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        # The cell is empty until its variable is assigned.
        with suppress(ValueError):
            values[name] = cell.cell_contents
    return values


def nested_code(code: CodeType) -> Iterator[CodeType]:
    """Yield the code, and that of the functions and comprehensions in it."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from nested_code(constant)


def _described(code: CodeType) -> str:
    constants = [
        # The order of a set differs between processes.
        sorted(map(repr, it)) if isinstance(it, frozenset) else it
        for it in code.co_consts
        if not isinstance(it, CodeType)
    ]
    return repr((code.co_code, code.co_names, code.co_varnames, code.co_freevars, constants))
