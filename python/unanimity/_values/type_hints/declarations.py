"""Finds what a signature does not show: the effect of decorators, and how defaults are written.

A *wrapper* is the function that a decorator returns. It *forwards* its arguments if it passes all
of them on unchanged, and may *insert* others, as `db` in `function(db, *args, **kwargs)`.

Invariant: the source code is only parsed. Without it, a decorator may do anything with the
arguments, and every default is a literal.
"""

from __future__ import annotations

import ast
import inspect
import linecache
from collections.abc import Iterator
from contextlib import suppress
from functools import lru_cache, partial
from types import CodeType
from typing import Any

_Definition = ast.FunctionDef | ast.AsyncFunctionDef
_PARSE_RETRIES = 4


def _parse(source: str) -> ast.Module:
    for _ in range(_PARSE_RETRIES):
        # CPython 3.11 raises this if a finalizer parses too, as formatting a traceback does.
        with suppress(SystemError):
            return ast.parse(source)
    return ast.parse(source)


@lru_cache(maxsize=1024)
def parsed(code: CodeType, filename: str) -> _Definition | None:
    """Parse a function. The file is part of the key, because equal code can have other defaults."""
    try:
        linecache.checkcache(filename)
        lines = linecache.getlines(filename)[code.co_firstlineno - 1 :]
        is_found = lines and lines[0].lstrip().startswith(("@", "def ", "async def "))
        # `getsource` also reads archives, but first resolves the path of every imported module.
        source = "".join(inspect.getblock(lines)) if is_found else inspect.getsource(code)
        tree = _parse(f"if True:\n{source}" if source[:1].isspace() else source)
    except (OSError, SyntaxError, ValueError):
        return None
    found = next((it for it in ast.walk(tree) if isinstance(it, _Definition)), None)
    return found if found is not None and found.name == code.co_name else None


def definition_of(function: Any) -> _Definition | None:
    """Return the syntax tree of a function, if it has source code."""
    if not inspect.isfunction(function):
        return None
    return parsed(function.__code__, function.__code__.co_filename)


def free_variables(function: Any) -> dict[str, Any]:
    """Return the variables that a function takes from the functions around it."""
    values = {}
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        # The cell is empty until its variable is assigned.
        with suppress(ValueError):
            values[name] = cell.cell_contents
    return values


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
    aliases = {name for name, it in free_variables(wrapper).items() if it is wrapper.__wrapped__}
    calls = [it for it in ast.walk(node) if isinstance(it, ast.Call)]
    calls = [it for it in calls if isinstance(it.func, ast.Name) and it.func.id in aliases]
    # Any other use of `args` or `kwargs` may inspect or change them.
    variadic = [it.arg for it in (node.args.vararg, node.args.kwarg) if it]
    uses = [it for it in ast.walk(node) if isinstance(it, ast.Name) and it.id in variadic]
    if not calls or len(uses) != len(calls) * len(variadic):
        return None
    first, *others = (_inserted_by_call(call, node.args) for call in calls)
    return first if all(it == first for it in others) else None


def _inserted_by_call(call: ast.Call, parameters: ast.arguments) -> list[int] | None:
    """Like `_inserted_positions`, for one call in a wrapper with these parameters."""
    named = [it.arg for it in (*parameters.posonlyargs, *parameters.args)]
    starred = [f"*{parameters.vararg.arg}"] if parameters.vararg else []
    starred += [f"**{parameters.kwarg.arg}"] if parameters.kwarg else []
    passed = [ast.unparse(it) for it in (*call.args, *call.keywords)]
    count = sum(not isinstance(it, ast.Starred) for it in call.args)
    positional, rest = passed[:count], passed[count:]
    if rest != starred or [it for it in positional if it in named] != named:
        return None
    return [index for index, it in enumerate(positional) if it not in named]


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
