"""Detects whether the code of a function has changed.

Invariant: a fingerprint is the same in every process with the same source and Python version. It
does not depend on file names, line numbers or plain data.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Iterator
from functools import partial
from hashlib import sha256
from inspect import unwrap
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any

from ..._values.type_hints.declarations import free_variables

_FUNCTIONS_MAX = 200
_ITEMS_MAX = 1_000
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


def fingerprint_of_workflow(function: Callable[..., Any]) -> str:
    """Like `fingerprint`, but include the application's modules and classes that it can reach."""
    package = str(function.__module__).partition(".")[0]

    def is_own(module: object) -> bool:
        top = str(module).partition(".")[0]
        file = _fields(sys.modules.get(str(module))).get("__file__")
        is_library = (
            top in sys.stdlib_module_names or top == "unanimity" or "-packages" in str(file)
        )
        return top == package or not is_library

    found: list[Any] = [function]
    seen, codes = {id(function)}, {fingerprint(function)}
    for value in found:
        if type(value) is FunctionType and is_own(value.__module__):
            codes.add(repr([_described(it) for it in nested_code(value.__code__)]))
        for part in _parts(value, is_own):
            if type(part) not in _SIMPLE and id(part) not in seen:
                seen.add(id(part))
                found.append(part)
    return sha256(repr(sorted(codes)).encode()).hexdigest()[:16]


def _parts(value: Any, is_own: Callable[[object], bool]) -> list[Any]:
    """Return what may lead to further code. `isinstance` would evaluate a lazy proxy."""
    kind = type(value)
    if kind is FunctionType:
        return _referred_to(value, is_own) if is_own(value.__module__) else []
    if kind in (MethodType, staticmethod, classmethod, property, partial):
        return [getattr(value, it, None) for it in ("__func__", "__self__", "fget", "func")]
    if kind in (dict, list, tuple) and len(value) <= _ITEMS_MAX:
        return list(filter(callable, value.values() if kind is dict else value))
    if issubclass(kind, type):
        return [*value.__bases__, *vars(value).values()] if is_own(value.__module__) else []
    if is_own(kind.__module__):
        return [kind, *_fields(value).values()]
    # The body of a step decides no key, but the methods of its result may.
    wrapped = _fields(value).get("__wrapped__")
    return _annotated(wrapped) if type(wrapped) is FunctionType else []


def _referred_to(function: FunctionType, is_own: Callable[[object], bool]) -> list[Any]:
    names = [name for code in nested_code(function.__code__) for name in code.co_names]
    values = [*map(function.__globals__.get, names), *free_variables(function).values()]
    modules = set()
    for value in values:
        if type(value) is ModuleType and value not in modules and is_own(value.__name__):
            modules.add(value)
            values += map(vars(value).get, names)
    return [*values, *_annotated(function)]


def _annotated(function: FunctionType) -> list[Any]:
    try:
        names = re.findall(r"\w+", str(list(function.__annotations__.values())))
    except NameError:
        return []
    return [it for it in map(function.__globals__.get, names) if issubclass(type(it), type)]


def _fields(value: object) -> dict[str, Any]:
    try:
        return dict(object.__getattribute__(value, "__dict__"))
    except (AttributeError, TypeError, RuntimeError):
        return {}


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
