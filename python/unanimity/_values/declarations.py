"""Finds what a signature does not show: the effect of decorators, and how defaults are written.

Invariant: the source code is only parsed. Without it, a decorator may do anything with the
arguments, and every default is a literal.
"""

from __future__ import annotations

import ast
import inspect
from collections.abc import Iterator
from contextlib import suppress
from functools import lru_cache, partial
from types import CodeType
from typing import Any

__all__ = [
    "computed_defaults",
    "definition_of",
    "inserted_parameters",
    "may_alter_arguments",
    "parsed",
]

_Definition = ast.FunctionDef | ast.AsyncFunctionDef


@lru_cache(maxsize=1024)
def parsed(code: CodeType, filename: str) -> _Definition | None:
    """Parse a function. The file is part of the key, because equal code can have other defaults."""
    try:
        source = inspect.getsource(code)
        tree = ast.parse(f"if True:\n{source}" if source[:1].isspace() else source)
    except (OSError, SyntaxError, ValueError):
        return None
    found = next((it for it in ast.walk(tree) if isinstance(it, _Definition)), None)
    return found if found is not None and found.name == code.co_name else None


def definition_of(function: Any) -> _Definition | None:
    """Return the syntax tree of a function, if it has source code."""
    if not inspect.isfunction(function):
        return None
    return parsed(function.__code__, function.__code__.co_filename)


def _layers(function: Any) -> Iterator[Any]:
    """Yield the wrappers from the outermost to the innermost, and then the plain function."""
    while function is not None:
        if isinstance(function, partial):
            function = function.func
        elif inspect.ismethod(function):
            function = function.__func__
        else:
            inner = getattr(function, "__wrapped__", None)
            # What wraps an object without a name only gives it one.
            if inner is None or hasattr(inner, "__name__"):
                yield function
            function = inner


def _inserted_positions(wrapper: Any) -> list[int] | None:
    """Return where a wrapper inserts arguments, or None unless it forwards its own unchanged."""
    node = definition_of(wrapper)
    if node is None or node.args.defaults or node.args.kwonlyargs:
        return None
    names = set()
    for name, cell in zip(wrapper.__code__.co_freevars, wrapper.__closure__ or (), strict=True):
        with suppress(ValueError):
            if cell.cell_contents is wrapper.__wrapped__:
                names.add(name)
    calls = [it for it in ast.walk(node) if isinstance(it, ast.Call)]
    calls = [it for it in calls if isinstance(it.func, ast.Name) and it.func.id in names]
    star, stars = (it and it.arg for it in (node.args.vararg, node.args.kwarg))
    uses = [it for it in ast.walk(node) if isinstance(it, ast.Name) and it.id in (star, stars)]
    if not calls or len(uses) != len(calls) * (bool(star) + bool(stars)):
        return None
    own = [it.arg for it in (*node.args.posonlyargs, *node.args.args)]
    rest = [*([f"*{star}"] if star else []), *([f"**{stars}"] if stars else [])]
    found = []
    for call in calls:
        passed = [ast.unparse(it) for it in (*call.args, *call.keywords)]
        count = sum(not isinstance(it, ast.Starred) for it in call.args)
        if passed[count:] != rest or [it for it in passed[:count] if it in own] != own:
            return None
        found.append([place for place in range(count) if passed[place] not in own])
    return found[0] if found.count(found[0]) == len(found) else None


def may_alter_arguments(function: Any) -> bool:
    """Whether a decorator of the function may depend on which arguments are passed, and how."""
    *wrappers, _ = _layers(function)
    return any(_inserted_positions(it) is None for it in wrappers)


def inserted_parameters(function: Any) -> set[str]:
    """Return the parameters that a decorator fills by position, as in `function(db, *args)`."""
    if not hasattr(function, "__wrapped__") or hasattr(function, "__signature__"):
        return set()
    *wrappers, plain = _layers(function)
    if not inspect.isfunction(plain) or plain.__code__.co_flags & inspect.CO_VARARGS:
        return set()
    declared = names = plain.__code__.co_varnames[: plain.__code__.co_argcount]
    for wrapper in reversed(wrappers):
        positions = _inserted_positions(wrapper) or ()
        names = tuple(name for place, name in enumerate(names) if place not in positions)
    return set(declared).difference(names)


def computed_defaults(function: Any) -> frozenset[str]:
    """Return the parameters whose default is not a literal, and may differ in another process."""
    *_, plain = _layers(function)
    node = definition_of(plain)
    if node is None:
        return frozenset()
    positional = reversed([*node.args.posonlyargs, *node.args.args])
    defaults = [
        *zip(positional, reversed(node.args.defaults), strict=False),
        *zip(node.args.kwonlyargs, node.args.kw_defaults, strict=True),
    ]
    return frozenset(
        parameter.arg
        for parameter, default in defaults
        if default is not None and any(isinstance(it, ast.Name) for it in ast.walk(default))
    )
